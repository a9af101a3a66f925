//! The background task that passes spans to OpenTelemetry's exporter, in batches and without delaying calls. The SDK's own
//! batch processor does not count the spans that it drops, and needs a thread and a blocking client.

use super::{
    collector::Collector,
    metrics::{SpanMetrics, SpanOutcome},
    report::Reporter,
};
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use p2p_types::log::Throttle;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{Dispatch, instrument::WithSubscriber as _};

/// Maximum number of queued spans; further spans are dropped, and counted. This and the next two are the defaults of
/// OpenTelemetry's libraries.
pub(super) const QUEUE: usize = 2048;
/// Maximum number of spans in a batch.
const BATCH: usize = 512;
/// Maximum time to fill a batch.
const BATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node that stops waits for a batch to be accepted.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends spans to the collector.
#[derive(Debug)]
pub(super) struct Exporter {
    pub(super) queue: mpsc::Receiver<SpanData>,
    pub(super) collector: Collector,
    /// Whether the certificate files were unusable at the last batch.
    pub(super) files_unusable: bool,
    pub(super) reporter: Reporter,
    /// The subscriber of `reporter`, under which the exporter runs. The exporter states rejected spans and causes only in its own
    /// log, which `reporter` reads.
    pub(super) subscriber: Dispatch,
    pub(super) metrics: SpanMetrics,
    /// Cancelled when the node stops: queued spans are then sent at once.
    pub(super) closing: CancellationToken,
    /// Whether the log's latest line about the collector is a warning.
    pub(super) warned: bool,
    pub(super) warnings: Throttle,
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
                () = tokio::time::sleep(BATCH_TIMEOUT) => {}
                () = self.closing.cancelled() => {}
            }
            // A timeout or a stop may have ended the wait while spans were still queued.
            while spans.len() < BATCH
                && let Ok(span) = self.queue.try_recv()
            {
                spans.push(span);
            }
            self.metrics.waiting.dec_by(i64::try_from(spans.len()).unwrap_or(i64::MAX));
            self.deliver(spans).await;
        }
    }

    /// The first span of the next batch. `None` once the node stops and the queue is empty, which is why the queue comes first.
    async fn next(&mut self) -> Option<SpanData> {
        tokio::select! {
            biased;
            span = self.queue.recv() => span,
            () = self.closing.cancelled() => None,
        }
    }

    /// Sends a batch, and counts what became of its spans. A node that stops gives up after `FLUSH_TIMEOUT`.
    async fn deliver(&mut self, spans: Vec<SpanData>) {
        let count = spans.len() as u64;
        let flush_timeout = async {
            self.closing.cancelled().await;
            tokio::time::sleep(FLUSH_TIMEOUT).await;
        };
        let export = async {
            let error =
                self.collector.follow_files().await.err().map(|error| p2p_types::error_chain(&*error));
            if error.is_some() && !self.files_unusable {
                p2p_types::warn!(
                    error,
                    "the certificates for the collector are unusable; using the last ones"
                );
            }
            self.files_unusable = error.is_some();
            self.collector.otlp.export(spans).with_subscriber(self.subscriber.clone()).await
        };
        let result = tokio::select! {
            result = export => result,
            () = flush_timeout => return self.abandon(count),
        };
        let report = self.reporter.take();
        if let Err(error) = result {
            self.metrics
                .count(if report.refused { SpanOutcome::Refused } else { SpanOutcome::Undelivered }, count);
            return self.warn_of_failure(&report.cause.unwrap_or_else(|| error.to_string()));
        }
        let rejected = report.rejected.min(count);
        self.metrics.count(SpanOutcome::Exported, count - rejected);
        self.metrics.count(SpanOutcome::Refused, rejected);
        if rejected > 0 {
            self.warn_of_failure(&report.cause.unwrap_or_default());
        } else if std::mem::take(&mut self.warned) {
            p2p_types::info!("the collector accepts spans again");
        }
    }

    /// Gives up `count` spans and those that are queued.
    fn abandon(&mut self, count: u64) {
        self.queue.close();
        let queued = std::iter::from_fn(|| self.queue.try_recv().ok()).count();
        self.metrics.waiting.set(0);
        self.metrics.count(SpanOutcome::Undelivered, count + queued as u64);
    }

    fn warn_of_failure(&mut self, cause: &str) {
        // Exports that time out are too far apart for the throttle to see one outage.
        if !self.warned && self.warnings.admit(cause).is_some() {
            self.warned = true;
            p2p_types::warn!(
                error = p2p_types::redact::message(cause),
                "the collector does not accept spans; calls continue, and p2p_trace_spans_total counts lost spans"
            );
        }
    }
}
