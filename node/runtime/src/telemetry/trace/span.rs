//! A span: the record of one request in one process.

use super::{
    Recorder,
    context::TraceContext,
    metrics::Outcome,
    otlp::{self, KeyValue, Kind},
};
use crate::telemetry::code_word;
use http::{HeaderMap, Method};
use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use tonic::{Code, Status};

/// Maximum length of a recorded `tracestate`, in bytes: what everybody should at least propagate (W3C Trace Context § 3.3.1.5).
/// Callers may send longer ones, and many spans may be waiting for the collector.
const STATE_MAX: usize = 512;
/// Bit of `flags`: [`IS_REMOTE`] is valid.
const HAS_IS_REMOTE: u32 = 0x100;
/// Bit of `flags`: the parent is in another process.
const IS_REMOTE: u32 = 0x200;

/// A span that is being recorded. When it is dropped it ends, and is queued for the collector. Attributes follow
/// OpenTelemetry's semantic conventions for RPC (<https://opentelemetry.io/docs/specs/semconv/rpc/>).
#[derive(Debug)]
pub struct Span {
    recorder: Arc<Recorder>,
    context: TraceContext,
    parent: Option<TraceContext>,
    started: Instant,
    record: otlp::Span,
    /// Whether the outcome has been recorded.
    settled: bool,
}

impl Span {
    pub(super) fn new(
        recorder: Arc<Recorder>,
        context: TraceContext,
        parent: Option<TraceContext>,
        kind: Kind,
        headers: &HeaderMap,
    ) -> Self {
        let state = headers.get(super::TRACESTATE).and_then(|state| state.to_str().ok());
        let state = state.filter(|state| state.len() <= STATE_MAX);
        let remote = if kind == Kind::Server && parent.is_some() { IS_REMOTE } else { 0 };
        let record = otlp::Span {
            trace_id: context.trace.0.to_vec(),
            span_id: context.span.0.to_vec(),
            trace_state: state.unwrap_or_default().to_owned(),
            parent_span_id: parent.map(|parent| parent.span.0.to_vec()).unwrap_or_default(),
            kind: kind.into(),
            start_time_unix_nano: nanos(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
            flags: u32::from(context.sampled) | HAS_IS_REMOTE | remote,
            ..otlp::Span::default()
        };
        Self { recorder, context, parent, started: Instant::now(), record, settled: false }
    }

    /// Names it after the gRPC method `path`, `package.Service/Method`; `None` for an unknown method.
    pub fn of_method(mut self, path: Option<&str>) -> Self {
        self.record.name = path.unwrap_or("grpc").to_owned();
        self.with("rpc.system.name", "grpc").with("rpc.method", path.unwrap_or("_OTHER"))
    }

    /// Names it after the HTTP endpoint at `route`.
    pub fn of_endpoint(mut self, method: &Method, route: &str) -> Self {
        let method = known(method).then(|| method.as_str());
        self.record.name = format!("{} {route}", method.unwrap_or("HTTP"));
        self.with("http.request.method", method.unwrap_or("_OTHER")).with("http.route", route)
    }

    /// Adds the address of the server.
    pub fn at(self, host: impl Into<String>, port: u16) -> Self {
        let mut span = self.with("server.address", host);
        span.record.attributes.push(KeyValue::number("server.port", port));
        span
    }

    /// Adds an attribute.
    pub fn with(mut self, key: &str, value: impl Into<String>) -> Self {
        self.record.attributes.push(KeyValue::text(key, value));
        self
    }

    /// Restores the parent in `headers`, so that the request can be sent again in another span.
    pub fn give_back(&self, headers: &mut HeaderMap) {
        if let Some(parent) = self.parent {
            parent.write(headers);
        }
    }

    /// Records the gRPC status of the response.
    pub fn answered(&mut self, code: Code) {
        let word = code_word(code);
        self.record.attributes.push(KeyValue::text("rpc.response.status_code", word));
        let failed = match code {
            Code::Ok => false,
            Code::Unknown
            | Code::DeadlineExceeded
            | Code::Unimplemented
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => true,
            // Caused by the caller, so not an error of the server.
            Code::Cancelled
            | Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unauthenticated => self.record.kind == i32::from(Kind::Client),
        };
        self.settle(failed.then_some(word), "");
    }

    /// Records the HTTP status of the response.
    pub fn answered_http(&mut self, status: http::StatusCode) {
        self.record.attributes.push(KeyValue::number("http.response.status_code", status.as_u16()));
        self.settle(status.is_server_error().then_some(status.as_str()), "");
    }

    /// Records that there was no response. `error` is one of a small set of values, `message` a sentence.
    pub fn failed(&mut self, error: &str, message: &str) {
        self.settle(Some(error), message);
    }

    /// Records the status, if these headers or trailers contain one.
    pub fn note(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(Status::GRPC_STATUS).filter(|_| !self.settled) {
            self.answered(Code::from_bytes(status.as_bytes()));
        }
    }

    fn settle(&mut self, error: Option<&str>, message: &str) {
        self.settled = true;
        if let Some(error) = error {
            self.record.attributes.push(KeyValue::text("error.type", error));
            let code = otlp::StatusCode::Error.into();
            self.record.status = Some(otlp::Status { message: message.to_owned(), code });
        }
    }

    /// The reference to this span.
    pub fn context(&self) -> TraceContext {
        self.context
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if !self.settled {
            // The caller has gone away.
            self.answered(Code::Cancelled);
        }
        let mut record = std::mem::take(&mut self.record);
        record.end_time_unix_nano = record.start_time_unix_nano.saturating_add(nanos(self.started.elapsed()));
        let Recorder { queue, metrics, .. } = &*self.recorder;
        metrics.waiting.inc();
        if queue.try_send(record).is_err() {
            metrics.waiting.dec();
            metrics.count(Outcome::Dropped, 1);
        }
    }
}

/// Whether the semantic conventions list the method. Others may have any length.
fn known(method: &Method) -> bool {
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

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
