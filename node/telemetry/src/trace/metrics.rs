//! Metrics of spans.

use crate::Metrics;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    result: &'static str,
}

/// The outcome of a span.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpanOutcome {
    /// The collector accepted it.
    Exported,
    /// The queue was full.
    Dropped,
    /// The collector refused it.
    Refused,
    /// The collector was unavailable for too long.
    Undelivered,
}

const OUTCOMES: [(SpanOutcome, &str); 4] = [
    (SpanOutcome::Exported, "exported"),
    (SpanOutcome::Dropped, "dropped"),
    (SpanOutcome::Refused, "refused"),
    (SpanOutcome::Undelivered, "undelivered"),
];

/// Counters of spans, looked up once.
#[derive(Clone, Debug)]
pub(super) struct SpanMetrics {
    spans: [Counter; OUTCOMES.len()],
    pub(super) waiting: Gauge,
}

impl SpanMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        let spans: Family<Labels, Counter> = metrics
            .create("trace_spans", "Spans by result; all but exported ones are missing from their traces");
        metrics.constant(
            "trace_spans_waiting_limit",
            "Maximum number of waiting spans; further ones are dropped",
            super::export::QUEUE,
        );
        Self {
            spans: OUTCOMES.map(|(_, result)| spans.get_or_create_owned(&Labels { result })),
            waiting: metrics.create("trace_spans_waiting", "Spans waiting to be sent to the collector"),
        }
    }

    pub(super) fn count(&self, outcome: SpanOutcome, spans: u64) {
        let index = OUTCOMES.iter().position(|(known, _)| *known == outcome);
        if let Some(counter) = index.and_then(|index| self.spans.get(index)) {
            counter.inc_by(spans);
        }
    }
}
