//! The steps of an authorized call around the router, in their order.

use super::{exchange::Exchange, http_only};
use crate::server::{
    body::messages::WholeMessages,
    resume::Resumable,
    web::{self, Dialect},
};
use http::Response;
use p2p_auth::Caller;
use p2p_proxy::{registry::Method, router::RouteSettings};
use p2p_transport::error::Fault;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::body::Body;

/// Gives the call's statistics its deadline, and lets the router record its attempts there.
pub(super) fn track_attempts(exchange: &mut Exchange<'_>, deadline: Option<Instant>) {
    if let Some(stats_guard) = &exchange.stats_guard {
        stats_guard.attach_to(&mut exchange.request, deadline);
    }
}

/// Whether the call has to wait for an instance. Only the entry node lets a call wait. A claim never waits: it resumes a TCP
/// connection, which has its instance already.
pub(super) fn lacks_instance(exchange: &Exchange<'_>, method: &Method, caller: &Caller) -> bool {
    caller.forwarded_by.is_none()
        && !exchange.is_claim()
        && !exchange.stack.router.can_route_by(&exchange.route, method)
}

/// Waits for an instance. If the instance comes in time, `method` is replaced with the registry's new entry, which lists it.
pub(super) async fn await_instance(
    exchange: &mut Exchange<'_>,
    method: &mut Arc<Method>,
    caller: &Caller,
) -> Result<(), Fault> {
    let router = &exchange.stack.router;
    if let Some(provided) = router.await_provider(method, caller, &mut exchange.request).await? {
        *method = provided;
    }
    exchange.route = RouteSettings::of(router, method);
    Ok(())
}

/// Does what only TCP and HTTP services need before the router: a connection falls back to closed ports and has its bytes
/// counted, and an HTTP request is checked and loses its access token.
pub(super) fn prepare_for_protocol(
    exchange: &mut Exchange<'_>,
    method: &mut Arc<Method>,
    caller: &Caller,
) -> Result<(), Fault> {
    if method.protocol().carries_connections() {
        // If no other instance can take a new connection, the instances whose port was found closed are tried: a restarted server
        // may be listening again.
        if !exchange.is_claim()
            && let Some(closed) = exchange.stack.router.at_closed_ports(method, caller.forwarded_by.is_some())
        {
            *method = closed;
        }
        if let Some(stats_guard) = &exchange.stats_guard {
            let body = exchange.request.body_mut();
            let is_request = true;
            *body = stats_guard.count_bytes(std::mem::take(body), is_request);
        }
    } else if method.protocol().rules().carries_http {
        http_only::prepare_request(exchange)?;
    }
    Ok(())
}

/// Takes a call to the router if the call cannot go there as it is.
pub(super) enum Adapter {
    /// A TCP connection that may outlast its call.
    Resumable(Arc<Resumable>),
    /// A call by Connect or gRPC-Web, whose messages are translated.
    Web(Arc<Dialect>),
}

/// The adapter that the call needs, if any.
pub(super) fn adapter(exchange: &Exchange<'_>) -> Option<Adapter> {
    if let Some(call) = &exchange.resumable {
        return Some(Adapter::Resumable(call.clone()));
    }
    exchange.request.extensions().get().cloned().map(Adapter::Web)
}

impl Adapter {
    pub(super) async fn call(
        self,
        exchange: &mut Exchange<'_>,
        method: &Method,
        caller: &Arc<Caller>,
        deadline: Option<Instant>,
    ) -> Result<Response<Body>, Fault> {
        let Exchange { stack, request, .. } = exchange;
        match self {
            Self::Resumable(call) => {
                stack.parking.route(&call, method, caller, deadline, std::mem::take(request)).await
            }
            Self::Web(dialect) => web::call(&stack.router, method, caller, deadline, dialect, request).await,
        }
    }
}

/// Prepares the provider's `response` for the caller. An endless HTTP response, a WebSocket or an event stream, is counted
/// against the limit on connections instead of that on calls, so a WebSocket may be refused here. A gRPC client gets only whole
/// messages.
pub(super) fn admit_response(
    exchange: &mut Exchange<'_>,
    method: &Method,
    caller: &Caller,
    response: Response<Body>,
) -> Result<Response<Body>, Fault> {
    if method.protocol().rules().carries_http {
        http_only::admit_response(exchange, caller, response.headers())?;
    }
    // A gRPC client may report a partial message in place of the status. The entry node buffers messages for it, so a response to
    // another node needs no buffering.
    let is_for_grpc_client = exchange.connection.peer().is_none() && method.protocol().is_grpc();
    Ok(if is_for_grpc_client { response.map(WholeMessages::wrap) } else { response })
}
