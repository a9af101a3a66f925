//! What became of a batch of spans. OpenTelemetry's exporter reports rejected spans and the cause of a failure only in its own
//! log, so that log is read here instead of being printed: it would warn of every batch, and its debug lines contain headers.

use p2p_types::lock;
use std::{
    fmt::Debug,
    sync::{Arc, Mutex},
};
use tracing::{
    Dispatch, Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    layer::{Context, SubscriberExt as _},
};

/// What the exporter has logged.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// The collector will never accept the batch.
    pub(super) refused: bool,
    /// The number of spans that the collector rejected in a batch that it accepted.
    pub(super) rejected: u64,
    pub(super) cause: Option<String>,
}

/// Collects a [`Report`].
#[derive(Clone, Debug, Default)]
pub(super) struct Reporter(Arc<Mutex<Report>>);

impl Reporter {
    /// The subscriber under which the exporter must run.
    pub(super) fn subscriber(&self) -> Dispatch {
        let filter = Targets::new().with_target("opentelemetry-otlp", Level::DEBUG);
        tracing_subscriber::registry().with(self.clone()).with(filter).into()
    }

    /// What was logged since the last call.
    pub(super) fn take(&self) -> Report {
        std::mem::take(&mut lock(&self.0))
    }
}

impl<S: Subscriber> Layer<S> for Reporter {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut report = lock(&self.0);
        let name = event.metadata().name();
        report.refused |= name == "Export.Failed.NonRetryable";
        // These events have the cause, or the number of rejected spans, in their fields. For another warning, the name serves as
        // the cause unless a field replaces it. The `Export.` warnings say only that the exporter has given up, and must not
        // replace the cause.
        if name == "HttpClient.NetworkError" || name.ends_with(".PartialSuccess") {
            event.record(&mut *report);
        } else if *event.metadata().level() == Level::WARN && !name.starts_with("Export.") {
            report.cause = Some(name.to_owned());
            event.record(&mut *report);
        }
    }
}

impl Visit for Report {
    fn record_i64(&mut self, field: &Field, value: i64) {
        if field.name() == "rejected_spans" {
            self.rejected = u64::try_from(value).unwrap_or(0);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if matches!(field.name(), "error" | "error_message" | "message") {
            self.cause = Some(p2p_types::redact::message(value).chars().take(500).collect());
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}
