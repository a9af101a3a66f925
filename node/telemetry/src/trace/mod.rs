//! Distributed tracing: requests are followed through nodes and processes by the headers of W3C Trace Context, and their
//! spans are sent to a collector by OTLP. docs/monitoring.md#tracing explains how to use it.
//!
//! | file | contents |
//! |---|---|
//! | `context` | `traceparent` and `tracestate` |
//! | `settings` `sampler` | OpenTelemetry's environment variables; the choice of traces to record |
//! | `span` `body` | spans, and the responses that end them |
//! | `export` `collector` `report` | batching; OpenTelemetry's exporter, and what it reports |
//! | `metrics` | metrics |
//!
//! ```text
//! request ─ trace_incoming ─┬ not traced: done
//!                           └ Traced ─ a span at the entry ─ a span per attempt or call (call) ─► queue ─► Exporter ─► collector
//! ```
//!
//! The headers of a traced request always name the span that is processing it. Code that forwards the request finds the parent
//! span there, in this node as in others. Without a collector nothing is recorded, and the headers are forwarded unchanged.

mod body;
mod collector;
mod context;
mod export;
mod metrics;
mod report;
mod sampler;
mod settings;
mod span;
#[cfg(test)]
mod tests;

pub use body::with_log_span;
pub(crate) use context::{TRACESTATE, TraceId};
pub use context::{TraceContext, TraceHeaders};
pub use settings::Settings;
pub use span::Span;

use super::Metrics;
use export::Exporter;
use http::HeaderMap;
use metrics::SpanMetrics;
use opentelemetry::{KeyValue, trace::SpanKind};
use opentelemetry_sdk::{Resource, trace::SpanData};
use p2p_types::SpiffeId;
use report::Reporter;
use sampler::Sampler;
use settings::SERVICE_NAME;
use std::{error::Error, sync::Arc};
use tokio::sync::mpsc;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Traces the requests of one node. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Tracer(Option<Arc<Recorder>>);

#[derive(Debug)]
struct Recorder {
    sampler: Sampler,
    queue: mpsc::Sender<SpanData>,
    metrics: SpanMetrics,
    closing: CancellationToken,
    exporter: TaskTracker,
}

/// A traced request.
#[derive(Debug)]
pub struct Traced {
    /// Its span in this node; the caller's span if this node records nothing.
    context: TraceContext,
    parent: Option<TraceContext>,
    recorder: Option<Arc<Recorder>>,
}

impl Tracer {
    /// Starts recording spans of `node` according to `settings`; without settings nothing is recorded.
    pub async fn start(settings: Option<Settings>, node: &SpiffeId, metrics: &Metrics) -> Self {
        let metrics = SpanMetrics::register(metrics);
        let Some(settings) = settings else { return Self(None) };
        let resource = Resource::builder_empty().with_attributes(resource(&settings, node)).build();
        let sampler = settings.sampler;
        // OpenTelemetry's exporter reports problems only in its own log, which `reporter` captures through `subscriber`.
        let reporter = Reporter::default();
        let subscriber = reporter.subscriber();
        let scoped = subscriber.clone();
        // Building the collector's client reads certificates from the disk, so it runs on a blocking thread.
        let build = move || {
            tracing::dispatcher::with_default(&scoped, || {
                collector::Collector::new(Arc::new(settings), resource)
            })
        };
        let collector = match tokio::task::spawn_blocking(build).await.map_err(Into::into).flatten() {
            Ok(collector) => collector,
            Err(error) => {
                let causes = std::iter::successors(Some(&*error as &dyn Error), |error| (*error).source());
                let error = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
                p2p_types::error!(error = p2p_types::redact::message(&error), "nothing is traced");
                return Self(None);
            }
        };
        if let Some(error) = reporter.take().cause {
            p2p_types::warn!(mistake = error, "tracing: ignoring an invalid environment variable");
        }
        let (sender, queue) = mpsc::channel(export::QUEUE);
        let closing = CancellationToken::new();
        let exporter = TaskTracker::new();
        let task = Exporter {
            queue,
            collector,
            files_unusable: false,
            reporter,
            subscriber,
            metrics: metrics.clone(),
            closing: closing.clone(),
            warned: false,
            warnings: p2p_types::log::Throttle::new(),
        };
        exporter.spawn(task.run());
        exporter.close();
        Self(Some(Arc::new(Recorder { sampler, queue: sender, metrics, closing, exporter })))
    }

    /// Decides whether an incoming request is traced, and writes the span that processes it to its headers. The headers of a
    /// request that is not traced change only if its caller has sampled it: they then say that it is not sampled.
    pub fn trace_incoming(&self, headers: &mut HeaderMap) -> Option<Traced> {
        let parent = TraceContext::of(headers);
        // Without a collector no span is recorded, but the log lines of a sampled request still get its trace's ids.
        let Some(recorder) = &self.0 else {
            let context = parent.filter(|parent| parent.sampled)?;
            return Some(Traced { context, parent, recorder: None });
        };
        let trace = parent.map_or_else(TraceId::random, |parent| parent.trace);
        let sampled = recorder.sampler.samples(trace, parent);
        if !sampled && parent.is_none_or(|parent| !parent.sampled) {
            return None;
        }
        if parent.is_none() {
            // `tracestate` has no meaning without a valid `traceparent`.
            headers.remove(TRACESTATE);
        }
        let context = TraceContext::new(trace, sampled);
        context.write(headers);
        if !sampled {
            return None;
        }
        Some(Traced { context, parent, recorder: Some(recorder.clone()) })
    }

    /// Starts the span of an outgoing call with `headers`, and writes it to them. `None` if the request that caused the call is
    /// not recorded; the headers then say so, and no process behind this node starts a trace of its own.
    pub fn call(&self, headers: &mut HeaderMap) -> Option<Span> {
        let recorder = self.0.as_ref()?;
        let Some(parent) = TraceContext::of(headers) else {
            headers.remove(TRACESTATE);
            TraceContext::new(recorder.sampler.unsampled_trace_id(), false).write(headers);
            return None;
        };
        if !parent.sampled {
            return None;
        }
        let context = parent.child();
        context.write(headers);
        Some(Span::new(recorder.clone(), context, Some(parent), SpanKind::Client, headers))
    }

    /// Sends the queued spans and stops. The caller sets the timeout.
    pub async fn close(&self) {
        if let Some(recorder) = &self.0 {
            recorder.closing.cancel();
            recorder.exporter.wait().await;
        }
    }
}

impl Traced {
    /// Whether the trace begins with this request: its caller sent no trace context.
    pub fn is_root(&self) -> bool {
        self.parent.is_none()
    }

    /// A log span that adds the ids of trace and span to the lines logged within it.
    pub fn log(&self) -> tracing::Span {
        let TraceContext { trace, span, .. } = self.context;
        // At the level ERROR, so that the span is enabled whenever a line within it is.
        p2p_types::with_target!(span, ERROR, "request", trace_id = %trace, span_id = %span)
    }

    /// Starts its span, if this node records it. `headers` are those of the request.
    pub fn record(self, headers: &HeaderMap) -> Option<Span> {
        let Self { context, parent, recorder } = self;
        recorder.map(|recorder| Span::new(recorder, context, parent, SpanKind::Server, headers))
    }
}

/// The resource attributes from the environment, completed by the attributes of the node.
fn resource(settings: &Settings, node: &SpiffeId) -> Vec<KeyValue> {
    let of_node = [
        (SERVICE_NAME, "p2p-node"),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.namespace", node.cluster.as_str()),
        ("service.instance.id", node.name.as_str()),
    ];
    let configured = settings.resource.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let defaults =
        of_node.into_iter().filter(|(key, _)| !settings.resource.iter().any(|(known, _)| known == key));
    configured.chain(defaults).map(|(key, value)| KeyValue::new(key.to_owned(), value.to_owned())).collect()
}
