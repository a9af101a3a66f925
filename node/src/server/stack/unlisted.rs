//! Calls of a method that is not in the registry: what their callers may learn, and how they wait for it. Generic calls, which
//! name their method in a message as with `POST /rpc`, follow the same rules.
//!
//! A method is unlisted after the reboot of its only host, for example. With `queue_timeout`, its calls wait outside the inner
//! layers, whose limits and timeouts depend on the method.

use super::{
    call,
    exchange::{Authenticated, Exchange, Target},
    run_inner_layers,
};
use crate::server::body::response::{CallRecorder, ResponseBody};
use http::{HeaderMap, Request, Response};
use p2p_auth::{Auth, Caller, access_of};
use p2p_proxy::{
    registry::{Method, Registry, RequestRole},
    router::{GRPC_TIMEOUT, Router, grpc_timeout, timeout_header, with_deadline},
};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{MethodPath, Principal};
use std::{future::pending, sync::Arc};
use tokio::time::Instant;
use tonic::body::Body;

/// The fault with which an entry node refuses a call of `wire_path`, which is not in the registry.
pub(crate) fn refusal(registry: &Registry, auth: &Auth, caller: &Caller, wire_path: &str) -> Fault {
    // Only a caller who may call the method learns that its providers are absent.
    if let Ok(path) = wire_path.parse::<MethodPath>()
        && let Some(absent) = registry.absent(wire_path)
    {
        let path = path.as_str();
        return match auth.authorize(caller, access_of(path), path, path) {
            Ok(()) => absent,
            Err(denied) => denied,
        };
    }
    // Only callers with a certificate learn the names of similar methods. Workloads are treated as anonymous here.
    match caller.proven() {
        Principal::Anonymous | Principal::Token(_) => registry.unknown_without_hints(),
        Principal::Certificate(_) => registry.unknown(wire_path),
    }
}

/// Whether a call that was refused with `fault` may wait for its method. Only an authorized call gets this reason.
pub(crate) fn may_wait(fault: &Fault) -> bool {
    fault.reason == Reason::NoProvider
}

/// Waits until a provider lists the method at `path`, the `deadline` passes or the caller's token is revoked. Returns `None` if
/// the route does not let calls wait, or its `queue_timeout` has passed.
pub(crate) async fn await_listing(
    router: &Router,
    auth: &Auth,
    path: &MethodPath,
    caller: &Caller,
    request: &mut Request<Body>,
    deadline: Option<Instant>,
) -> Result<Option<Arc<Method>>, Fault> {
    let revocation = auth.cancellation(caller).unwrap_or_else(|| Box::pin(pending()));
    tokio::select! {
        biased;
        fault = revocation => Err(fault),
        listed = with_deadline(deadline, router.await_method(path, caller, request)) => listed?,
    }
}

/// Waits until the method of a call that the layers have refused with `fault` is listed, and runs the call again. Returns the
/// fault if the call may not wait, or the method does not come.
pub(super) async fn retry(
    exchange: &mut Exchange<'_>,
    fault: Fault,
) -> Result<Response<ResponseBody>, Fault> {
    // A claim resumes a parked TCP connection. It does not wait here, because its entry node repeats it.
    if !may_wait(&fault) || exchange.is_claim() {
        return Err(fault);
    }
    let Target::Unlisted(path) = &exchange.target else { return Err(fault) };
    let Some(caller) = exchange.request.extensions().get::<Arc<Caller>>().cloned() else { return Err(fault) };
    let path = path.clone();
    let stack = exchange.stack;
    let deadline = deadline_of_caller(exchange.request.headers(), &caller);
    call::track_attempts(exchange, deadline);
    let listed =
        await_listing(&stack.router, &stack.auth, &path, &caller, &mut exchange.request, deadline).await?;
    let Some(method) = listed else { return Err(fault) };

    retarget(exchange, method, deadline);
    run_inner_layers(Authenticated { exchange, caller }).await
}

/// The deadline that the caller has set in `headers`. Other timeouts depend on the method.
pub(crate) fn deadline_of_caller(headers: &HeaderMap, caller: &Caller) -> Option<Instant> {
    let timeout = grpc_timeout(headers.get(GRPC_TIMEOUT)?)?;
    Instant::from_std(caller.arrived).checked_add(timeout)
}

/// Makes the exchange a call of `method` that begins now, with the time that is left until `deadline`.
fn retarget(exchange: &mut Exchange<'_>, method: Arc<Method>, deadline: Option<Instant>) {
    if let Some(deadline) = deadline {
        exchange.request.headers_mut().insert(GRPC_TIMEOUT, timeout_header(deadline));
    }
    if let Some(stats_guard) = &exchange.stats_guard
        && method.protocol().rules().carries_http
    {
        stats_guard.record_http_request(exchange.request.headers());
    }
    exchange.now = Instant::now();
    let call = exchange.call.insert(CallRecorder::start(method.clone(), RequestRole::Entry, exchange.now));
    call.set_stats_guard(exchange.stats_guard.clone());
    exchange.target = Target::Grpc(Some(method));
    // The inner layers admit the call again, by the limits of its method.
    exchange.slot = None;
}
