//! Records a call in the metrics, the statistics, the audit log and its span.

use http::HeaderMap;
use p2p_auth::audit::AuditEvent;
use p2p_proxy::{
    insight::StatsGuard,
    registry::{Method, MetricsGuard, RequestRole},
    router::TICKETS,
};
use p2p_telemetry::{code_label, trace::Span};
use p2p_transport::error::call_outcome;
use p2p_types::{method::StreamingKind, outcome::CallOutcome};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::Code;

/// Collects how a call goes, and records that when it is dropped: at the end of the response, or when the caller cancels.
#[derive(Debug)]
pub(in crate::server) struct CallRecorder {
    pub(super) method: Arc<Method>,
    metrics_guard: MetricsGuard,
    started: Instant,
    /// The status of the response; `None` until there is one.
    code: Option<Code>,
    outcome: CallOutcome,
    /// The time that the deadline has left the call at its start.
    timeout: Option<Duration>,
    is_stream: bool,
    /// Whether this node was too busy for the call, which now waits at its entry node and will arrive again.
    is_deferred: bool,
    audit_event: Option<Box<AuditEvent>>,
    /// The call's span, if it is traced.
    pub(super) span: Option<Box<Span>>,
    stats_guard: Option<Arc<StatsGuard>>,
}

impl CallRecorder {
    /// Begins to record a call of `method`. `part` says whether this node is its entry node or its provider.
    pub(in crate::server) fn start(method: Arc<Method>, part: RequestRole, started: Instant) -> Self {
        let mut metrics_guard = method.metrics.begin(part, started.into_std());
        let is_stream = !matches!(method.info.streaming, StreamingKind::Unary | StreamingKind::Unspecified);
        if is_stream {
            method.metrics.record_stream(&mut metrics_guard);
        }
        Self {
            method,
            metrics_guard,
            started,
            code: None,
            outcome: CallOutcome::Cancelled,
            timeout: None,
            is_stream,
            is_deferred: false,
            audit_event: None,
            span: None,
            stats_guard: None,
        }
    }

    pub(in crate::server) fn set_deadline(&mut self, deadline: Option<Instant>) {
        self.timeout = deadline.map(|deadline| deadline - self.started);
    }

    /// Marks a long poll, a WebSocket or an event stream, whose duration must not be recorded as latency.
    pub(in crate::server) fn record_stream(&mut self) {
        self.is_stream = true;
        self.method.metrics.record_stream(&mut self.metrics_guard);
    }

    /// Attaches an audit event, which is logged when the call ends, however it does.
    pub(in crate::server) fn audit(&mut self, audit_event: AuditEvent) {
        self.audit_event = Some(Box::new(audit_event));
    }

    /// Counts the call in the statistics until it ends.
    pub(in crate::server) fn set_stats_guard(&mut self, stats_guard: Option<Arc<StatsGuard>>) {
        self.stats_guard = stats_guard;
    }

    /// Takes the status from the headers or trailers of the response, or learns from them that the response is a stream.
    pub(in crate::server) fn read_headers(&mut self, headers: &HeaderMap) {
        if let Some(status) = p2p_transport::status::code(headers) {
            self.code = Some(Code::from_bytes(status.as_bytes()));
            self.outcome = call_outcome(headers).unwrap_or(self.outcome);
            // With the header `TICKETS`, a busy provider tells the entry node that the call may wait.
            self.is_deferred = self.outcome == CallOutcome::Overloaded && headers.contains_key(TICKETS);
            if let Some(stats_guard) = &self.stats_guard {
                stats_guard.record_status(headers);
            }
        } else if self.method.protocol().rules().carries_http && p2p_transport::http_call::is_endless(headers)
        {
            self.record_stream();
        }
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        let code = self.code.unwrap_or(Code::Cancelled);
        if let Some(audit_event) = &mut self.audit_event {
            audit_event.set_result(code_label(code));
        }
        let now = Instant::now();
        let outcome = match self.stats_guard.take() {
            // The statistics have seen the call's waits and attempts, so they know its outcome better.
            Some(stats_guard) => stats_guard.release(now.into_std()),
            None => self.outcome.with_timeout(self.timeout, self.is_stream),
        };
        if let Some(span) = &mut self.span {
            span.finish(code, outcome);
        }
        // A deferred call is counted when it arrives again, so that it does not appear twice, or as a failure.
        if self.is_deferred {
            self.method.metrics.withdraw(&self.metrics_guard);
        } else {
            self.method.metrics.finish(&self.metrics_guard, code, outcome, now - self.started);
        }
    }
}
