//! Calls that resume a TCP connection. They bypass routes and the balancer, because only one endpoint has the server's socket.
//!
//! While a node restarts, the sockets of a TCP connection are *parked*: held open without a call. A later call resumes the
//! connection. Its affinity key, `UNBALANCED_KEY`, marks it as a call that names its endpoint, and so never moves to another.

use super::{
    Router,
    attempt::Attempt,
    endpoints::Endpoints,
    retry::{Call, UNBALANCED_KEY},
};
use crate::{
    endpoint::Transport,
    insight::{INSTANCE, TrackedCall},
    registry::{Endpoint, Method, Registry},
    upstream::{ConnectionGuard, TcpInstance, Upstream},
};
use http::{Request, Response};
use p2p_auth::Caller;
use p2p_transport::{
    error::{Fault, Reason},
    tcp::Parked,
};
use p2p_types::NodeId;
use std::sync::Arc;
use tonic::body::Body;

/// An extension of the response to a TCP connection: the relay that carries it.
#[derive(Clone, Debug)]
pub struct ViaRelay(pub NodeId);

/// The endpoint of the TCP server `instance` behind this node, in whatever state.
fn endpoint_of(registry: &Registry, instance: &TcpInstance) -> Option<Arc<Endpoint>> {
    let local = registry.local();
    let mut endpoints =
        local.get(instance.service.as_str())?.processes.iter().map(|process| &process.endpoint);
    let is_instance = |upstream: &Upstream| {
        upstream.protocol().carries_connections() && upstream.as_tcp_instance() == *instance
    };
    endpoints.find(|endpoint| endpoint.upstream().is_some_and(is_instance)).cloned()
}

/// Counts a parked connection at `instance`; `None` if the instance was removed.
pub(super) fn connection_guard(registry: &Registry, instance: &TcpInstance) -> Option<ConnectionGuard> {
    match &endpoint_of(registry, instance)?.transport {
        Transport::Upstream(upstream) => Some(upstream.connection_guard()),
        Transport::Peer => None,
    }
}

/// Joins `request` to the `parked` socket of `instance`, and tracks it as an attempt there. See [`Router::resume_here`].
#[expect(clippy::boxed_local, reason = "requests are boxed where they arrive, to keep futures small")]
pub(super) fn here(
    router: &Router,
    method: &Method,
    caller: &Caller,
    instance: &TcpInstance,
    (parked, connection_guard): (Parked, ConnectionGuard),
    mut request: Box<Request<Body>>,
) -> Result<Response<Body>, Fault> {
    let removed = || Fault::new(Reason::NotFound, "the instance of this connection was removed");
    let endpoint = endpoint_of(&router.registry, instance).ok_or_else(removed)?;
    router.check_resumed_is_active(method, caller, &endpoint, request.headers_mut())?;
    let name = endpoint.upstream().and_then(|upstream| upstream.instance());
    if let Some(tracked_call) = request.extensions_mut().remove::<Arc<TrackedCall>>() {
        tracked_call.record_attempt(router.registry.node(), name);
    }
    let response = connection_guard.resume(parked, request.into_body())?;
    let outcome = Attempt::start(
        &endpoint,
        method,
        method.call_kind(),
        Some(UNBALANCED_KEY),
        std::time::Instant::now(),
    )
    .track(Ok(response));
    let mut response = router.mark_served_here(outcome.or_else(|error| error.result)?);
    response.headers_mut().extend(name.map(|name| (INSTANCE, name.clone())));
    Ok(response)
}

/// Sends `request` to the node `provider`, even if that node is not listed as serving `method`. See [`Router::resume_at`].
pub(super) async fn at(
    router: &Router,
    provider: &NodeId,
    method: &Method,
    caller: &Arc<Caller>,
    request: Box<Request<Body>>,
) -> Result<Response<Body>, Fault> {
    let serving = method.providers.iter().find(|endpoint| endpoint.node == *provider).cloned();
    let endpoint = serving.or_else(|| router.registry.table().nodes.get(provider).cloned());
    let endpoint =
        endpoint.ok_or_else(|| Fault::new(Reason::NoProvider, format!("{provider} is not back yet")))?;
    let endpoints = Endpoints::only(&endpoint);
    let call = Call {
        router,
        method,
        caller,
        deadline: None,
        endpoints,
        idempotent: false,
        is_long_poll: false,
        has_queue: false,
        queue_context: None,
        affinity_key: Some(UNBALANCED_KEY),
    };
    Ok(call.run(request).await?.0)
}
