//! A span: the record of one request in one process.
//!
//! The outcome is recorded in one of three ways: a gRPC status (`finish`, `record_status`, `record_grpc_status`), the HTTP status
//! of one of the node's own endpoints (`record_http_status`), or no response at all (`record_failure`). A request to an HTTP
//! service has two statuses: first its server's (`record_http`), and then that of the gRPC call that carries it, which says
//! whether the body was complete.

use super::{Recorder, context::TraceContext, metrics::SpanOutcome};
use crate::code_label;
use http::{HeaderMap, Method};
use opentelemetry::{
    InstrumentationScope, KeyValue, Value,
    trace::{self, SpanContext, SpanKind, TraceFlags},
};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use p2p_transport::{error::call_outcome, http_call};
use p2p_types::{MethodPath, Protocol, outcome::CallOutcome};
use std::{
    mem::take,
    sync::Arc,
    time::{Instant, SystemTime},
};
use tonic::{Code, Status};

/// Maximum length of a recorded `tracestate`, in bytes: what everybody should at least propagate (W3C Trace Context § 3.3.1.5).
/// Callers may send longer values, and many spans may be waiting for the collector.
const STATE_MAX: usize = 512;
/// Maximum length of the recorded path of an HTTP request, in bytes.
const PATH_MAX: usize = 512;

/// A span that is being recorded. When it is dropped it ends, and is queued for the collector. Attributes follow
/// OpenTelemetry's semantic conventions for RPC (<https://opentelemetry.io/docs/specs/semconv/rpc/>).
#[derive(Debug)]
pub struct Span {
    recorder: Arc<Recorder>,
    context: TraceContext,
    parent: Option<TraceContext>,
    started: Instant,
    start_time: SystemTime,
    kind: SpanKind,
    name: String,
    state: trace::TraceState,
    attributes: Vec<KeyValue>,
    status: trace::Status,
    /// Whether the outcome has been recorded.
    has_outcome: bool,
    /// Whether the span records a request to an HTTP service, whose gRPC status is internal.
    is_http: bool,
}

impl Span {
    pub(super) fn new(
        recorder: Arc<Recorder>,
        context: TraceContext,
        parent: Option<TraceContext>,
        kind: SpanKind,
        headers: &HeaderMap,
    ) -> Self {
        let state = headers.get(super::TRACESTATE).and_then(|state| state.to_str().ok());
        let state = state.filter(|state| state.len() <= STATE_MAX);
        Self {
            recorder,
            context,
            parent,
            started: Instant::now(),
            start_time: SystemTime::now(),
            kind,
            name: String::new(),
            state: state.and_then(|state| state.parse().ok()).unwrap_or_default(),
            attributes: Vec::new(),
            status: trace::Status::Unset,
            has_outcome: false,
            is_http: false,
        }
    }

    /// Names the span after the gRPC method `path`, `package.Service/Method`; `None` for an unknown method.
    pub fn of_method(mut self, path: Option<&str>) -> Self {
        self.name = path.unwrap_or("grpc").to_owned();
        self.with("rpc.system.name", "grpc").with("rpc.method", path.unwrap_or("_OTHER"))
    }

    /// Names the span after the method `path` of a service that speaks `protocol`, which is called with `headers`.
    pub fn of_call(mut self, protocol: Protocol, path: &MethodPath, headers: &HeaderMap) -> Self {
        if protocol != Protocol::Http {
            return self.of_method(Some(path.as_str()));
        }
        let verb = Some(path.method()).filter(|verb| verb.parse().is_ok_and(|verb| is_known_method(&verb)));
        let verb = verb.unwrap_or("_OTHER");
        let target = http_call::path(headers).unwrap_or_default();
        self.name = format!("{}/{verb}", path.service());
        self.is_http = true;
        self.with("http.request.method", verb)
            .with("url.path", &target[..target.floor_char_boundary(PATH_MAX)])
    }

    /// Names the span after the HTTP endpoint at `route`.
    pub fn of_endpoint(mut self, method: &Method, route: &str) -> Self {
        let method = is_known_method(method).then(|| method.as_str());
        self.name = format!("{} {route}", method.unwrap_or("HTTP"));
        self.with("http.request.method", method.unwrap_or("_OTHER")).with("http.route", route)
    }

    /// Adds the address of the server.
    pub fn with_server_address(self, host: impl Into<String>, port: u16) -> Self {
        let mut span = self.with("server.address", host);
        span.attributes.push(KeyValue::new("server.port", i64::from(port)));
        span
    }

    /// Adds an attribute.
    pub fn with(mut self, key: &str, value: impl Into<String>) -> Self {
        self.attributes.push(KeyValue::new(key.to_owned(), Value::from(value.into())));
        self
    }

    /// Records the gRPC status of the response.
    pub(crate) fn record_status(&mut self, code: Code) {
        self.finish(code, CallOutcome::of_status(code));
    }

    /// Records the gRPC status of the response, with an `outcome` that may say more than the status.
    pub fn finish(&mut self, code: Code, outcome: CallOutcome) {
        let label = code_label(code);
        if !self.is_http {
            self.attributes.push(KeyValue::new("rpc.response.status_code", label));
        } else if self.status != trace::Status::Unset {
            // The HTTP status was an error already.
            return;
        }
        let class = outcome.class();
        // By OpenTelemetry's conventions, any error that a server returns is an error of the client span.
        let is_client_span_error = class.failed || outcome == CallOutcome::ClientError;
        let failed = class.span_error || (is_client_span_error && self.kind == SpanKind::Client);
        self.record_outcome(failed.then_some(label), "");
    }

    /// Records the HTTP status of the response.
    pub fn record_http_status(&mut self, status: http::StatusCode) {
        self.attributes.push(KeyValue::new("http.response.status_code", i64::from(status.as_u16())));
        self.record_outcome(status.is_server_error().then_some(status.as_str()), "");
    }

    /// Records the status of an HTTP service, if the `headers` of a response have one. Its body may still fail.
    pub fn record_http(&mut self, headers: &HeaderMap) {
        let Some(status) = http_call::status(headers).filter(|_| self.is_http) else { return };
        self.attributes.push(KeyValue::new("http.response.status_code", i64::from(status.as_u16())));
        let is_client_span_error = status.is_client_error() && self.kind == SpanKind::Client;
        if is_client_span_error || CallOutcome::of_http(status.as_u16()).class().span_error {
            self.record_outcome(Some(status.as_str()), "");
        }
    }

    /// Records that there was no response. `error` is one of a small set of values, `message` a sentence.
    pub fn record_failure(&mut self, error: &str, message: &str) {
        self.record_outcome(Some(error), message);
    }

    /// Records the status, if these headers or trailers contain one.
    pub fn record_grpc_status(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(Status::GRPC_STATUS).filter(|_| !self.has_outcome)
            && let Some(outcome) = call_outcome(headers)
        {
            // A timeout counts as cancelled if the caller's deadline was very short. The span of an attempt does not know that
            // deadline, so the elapsed time stands in for it. Nor is the call taken for a stream (`false`).
            let outcome = outcome.with_timeout(Some(self.started.elapsed()), false);
            self.finish(Code::from_bytes(status.as_bytes()), outcome);
        }
    }

    fn record_outcome(&mut self, error: Option<&str>, message: &str) {
        self.has_outcome = true;
        if let Some(error) = error {
            self.attributes.push(KeyValue::new("error.type", error.to_owned()));
            self.status = trace::Status::error(message.to_owned());
        }
    }

    /// The reference to this span.
    #[cfg(test)]
    pub(super) fn context(&self) -> TraceContext {
        self.context
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if !self.has_outcome {
            // The caller has gone away.
            self.record_status(Code::Cancelled);
        }
        let id = |context: TraceContext| trace::SpanId::from_bytes(context.span.0);
        let trace = trace::TraceId::from_bytes(self.context.trace.0);
        let flags = TraceFlags::SAMPLED;
        let record = SpanData {
            span_context: SpanContext::new(trace, id(self.context), flags, false, take(&mut self.state)),
            parent_span_id: self.parent.map_or(trace::SpanId::INVALID, id),
            parent_span_is_remote: self.kind == SpanKind::Server && self.parent.is_some(),
            span_kind: self.kind.clone(),
            name: take(&mut self.name).into(),
            start_time: self.start_time,
            end_time: self.start_time + self.started.elapsed(),
            attributes: take(&mut self.attributes),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: take(&mut self.status),
            instrumentation_scope: InstrumentationScope::builder("p2p-node")
                .with_version(env!("CARGO_PKG_VERSION"))
                .build(),
        };
        let Recorder { queue, metrics, .. } = &*self.recorder;
        metrics.waiting.inc();
        if queue.try_send(record).is_err() {
            metrics.waiting.dec();
            metrics.count(SpanOutcome::Dropped, 1);
        }
    }
}

/// Whether the semantic conventions list the method. Other methods are not recorded by name, because they may have any length.
fn is_known_method(method: &Method) -> bool {
    let known = [
        Method::GET,
        Method::HEAD,
        Method::POST,
        Method::PUT,
        Method::PATCH,
        Method::DELETE,
        Method::OPTIONS,
        Method::CONNECT,
        Method::TRACE,
    ];
    known.contains(method)
}
