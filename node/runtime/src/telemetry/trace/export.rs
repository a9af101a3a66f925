//! The background task that sends spans to the collector, in batches and without delaying calls.

use super::{
    collector::{Collector, Failure},
    metrics::{Outcome, SpanMetrics},
    otlp::{Export, Resource, ResourceSpans, Scope, ScopeSpans, Span},
};
use bytes::Bytes;
use prost::Message as _;
use std::time::Duration;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;

/// Maximum number of queued spans; further ones are dropped, and counted. This and the next two are the defaults of
/// OpenTelemetry's libraries.
pub(super) const QUEUE: usize = 2048;
/// Maximum number of spans in a batch.
const BATCH: usize = 512;
/// Maximum time to fill a batch.
const GATHER: Duration = Duration::from_secs(5);
/// Pauses before a batch that was not accepted is resent; after the last attempt it is dropped.
const PAUSES: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(5), Duration::from_secs(10)];
/// Minimum interval between warnings that spans are not accepted.
const COMPLAIN: Duration = Duration::from_secs(60);

/// Sends spans to the collector.
#[derive(Debug)]
pub(super) struct Exporter {
    pub(super) queue: mpsc::Receiver<Span>,
    pub(super) collector: Collector,
    pub(super) resource: Resource,
    pub(super) timeout: Duration,
    pub(super) metrics: SpanMetrics,
    /// Cancelled when the node stops: queued spans are then sent at once, without retries.
    pub(super) closing: CancellationToken,
    /// Time of the last warning; `None` once the collector accepts spans again.
    pub(super) complained: Option<Instant>,
}

impl Exporter {
    /// Sends spans until the node stops and none are left.
    pub(super) async fn run(mut self) {
        while let Some(first) = self.next().await {
            let mut spans = Vec::with_capacity(BATCH.min(self.queue.len() + 1));
            spans.push(first);
            let gathered = async {
                while spans.len() < BATCH
                    && let Some(span) = self.queue.recv().await
                {
                    spans.push(span);
                }
            };
            tokio::select! {
                () = gathered => {}
                () = tokio::time::sleep(GATHER) => {}
                () = self.closing.cancelled() => {}
            }
            while spans.len() < BATCH
                && let Ok(span) = self.queue.try_recv()
            {
                spans.push(span);
            }
            self.metrics.waiting.dec_by(i64::try_from(spans.len()).unwrap_or(i64::MAX));
            self.deliver(spans).await;
        }
    }

    async fn next(&mut self) -> Option<Span> {
        tokio::select! {
            biased;
            span = self.queue.recv() => span,
            () = self.closing.cancelled() => None,
        }
    }

    async fn deliver(&mut self, spans: Vec<Span>) {
        let count = spans.len() as u64;
        let message = self.encode(spans);
        let mut pauses = PAUSES.into_iter();
        loop {
            let sent = tokio::time::timeout(self.timeout, self.collector.send(&message)).await;
            let late = |_elapsed| Failure::Later(format!("no answer within {:?}", self.timeout));
            let failure = match sent.map_err(late).flatten() {
                Ok(rest) => return self.delivered(count, rest),
                Err(failure) => failure,
            };
            self.complain(&failure.to_string());
            let outcome = match failure {
                Failure::Never(_) => Outcome::Refused,
                Failure::Later(_) => match pauses.next().filter(|_| !self.closing.is_cancelled()) {
                    Some(pause) => {
                        tokio::select! {
                            () = tokio::time::sleep(pause) => {}
                            () = self.closing.cancelled() => {}
                        }
                        continue;
                    }
                    None => Outcome::Undelivered,
                },
            };
            return self.metrics.count(outcome, count);
        }
    }

    fn delivered(&mut self, count: u64, rest: Option<super::otlp::PartialSuccess>) {
        let rest = rest.filter(|rest| rest.rejected_spans > 0);
        let rejected = rest.as_ref().map_or(0, |rest| rest.rejected_spans.unsigned_abs().min(count));
        self.metrics.count(Outcome::Exported, count - rejected);
        self.metrics.count(Outcome::Refused, rejected);
        match rest {
            Some(rest) => self.complain(&rest.error_message),
            None if self.complained.take().is_some() => crate::info!("the collector accepts spans again"),
            None => {}
        }
    }

    fn complain(&mut self, why: &str) {
        if self.complained.is_none_or(|at| at.elapsed() >= COMPLAIN) {
            self.complained = Some(Instant::now());
            crate::warn!(
                error = why,
                "the collector does not accept spans; calls continue, and p2p_trace_spans_total counts lost spans"
            );
        }
    }

    fn encode(&self, spans: Vec<Span>) -> Bytes {
        let scope = Scope { name: "p2p-node".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
        let scope_spans = vec![ScopeSpans { scope: Some(scope), spans }];
        let resource = Some(self.resource.clone());
        Export { resource_spans: vec![ResourceSpans { resource, scope_spans }] }.encode_to_vec().into()
    }
}
