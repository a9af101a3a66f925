//! Traced requests, which pass the same layers within a span.

use super::{
    Stack,
    kind::{RequestKind, is_grpc},
};
use crate::{gateway::Endpoint, server::body::response::ResponseBody};
use http::{Request, Response};
use p2p_auth::Connection;
use p2p_proxy::limit::CallClass;
use p2p_telemetry::trace::{Span, Traced, with_log_span};
use std::sync::Arc;
use tonic::body::Body;
use tracing::Instrument as _;

impl Stack {
    /// Handles a request that belongs to a trace.
    pub(super) async fn respond_traced(
        &self,
        trace: Traced,
        connection: Arc<Connection>,
        request: Box<Request<Body>>,
    ) -> Response<ResponseBody> {
        let log = trace.log();
        let is_call = is_grpc(&request);
        let mut span = self.span(trace, &request);
        let mut response = self.respond_through_layers(connection, request).instrument(log.clone()).await;
        if let Some(span) = &mut span {
            span.record_http(response.headers());
        }
        // HTTP requests, and calls of unknown methods, have no `CallRecorder` that could end the span. They have their response
        // by now, so their span ends here.
        match span.and_then(|span| response.body_mut().end_with(span)) {
            Some(mut span) if is_call => span.record_grpc_status(response.headers()),
            Some(mut span) => span.record_http_status(response.status()),
            None => {}
        }
        response.map(|body| body.map(|inner| with_log_span(inner, log)))
    }

    /// The span of a request, if it is recorded here, named after the registered method or the endpoint.
    fn span(&self, trace: Traced, request: &Request<Body>) -> Option<Span> {
        let path = request.uri().path();
        let is_call = is_grpc(request);
        let registered = self.registry.table().methods.get(path).cloned().filter(|_| is_call);
        let endpoint = if is_call { None } else { Endpoint::of_request(request).ok() };
        let kind = if is_call {
            RequestKind::of_call(registered.as_deref())
        } else {
            RequestKind::of_endpoint(endpoint)
        };
        // Monitoring, gossip and queue tickets begin no trace here, or there would be a new trace every second.
        if trace.is_root()
            && matches!(kind.call_class, CallClass::Vital | CallClass::Watch | CallClass::Forwarded)
        {
            return None;
        }
        let span = trace.record(request.headers())?;
        Some(match registered {
            Some(method) => span.of_call(method.protocol(), &method.info.path, request.headers()),
            None if is_call => span.of_method(None),
            None => span.of_endpoint(request.method(), endpoint.map_or("other", Endpoint::path)),
        })
    }
}
