//! Calls of a method that no provider has listed yet, as after the reboot of its only host. With `queue_timeout`, they wait
//! outside the inner layers, whose limits and timeouts depend on the method.

use super::{
    call,
    exchange::{Authenticated, Exchange, Target},
    run_inner_layers,
};
use crate::{
    auth::Caller,
    error::{Fault, Reason},
    registry::Part,
    router::{GRPC_TIMEOUT, grpc_timeout, timeout_header, within},
    server::body::answer::{AnswerBody, Call},
};
use http::Response;
use std::{future::pending, sync::Arc};
use tokio::time::Instant;

/// Runs a call that the layers have refused with `fault` once its method is listed, or else returns the fault.
pub(super) async fn retry(exchange: &mut Exchange<'_>, fault: Fault) -> Result<Response<AnswerBody>, Fault> {
    let caller = exchange.request.extensions().get::<Arc<Caller>>().cloned();
    // Only an authorized call at its entry node is refused for this reason.
    let may_wait = fault.reason == Reason::NoProvider && !exchange.is_claim();
    let (Target::Unlisted(path), Some(caller)) = (&exchange.target, caller.filter(|_| may_wait)) else {
        return Err(fault);
    };
    let path = path.clone();
    let stack = exchange.stack;
    let timeout = exchange.request.headers().get(GRPC_TIMEOUT).and_then(grpc_timeout);
    let deadline = timeout.and_then(|timeout| Instant::from_std(caller.arrived).checked_add(timeout));
    call::follow(exchange, deadline);
    let withdrawn = stack.auth().withdrawn(&caller).unwrap_or_else(|| Box::pin(pending()));
    let found = tokio::select! {
        biased;
        withdrawn = withdrawn => return Err(withdrawn),
        found = within(deadline, stack.router.await_method(&path, &caller, &mut exchange.request)) => found??,
    };
    let Some(method) = found else { return Err(fault) };

    if let Some(deadline) = deadline {
        exchange.request.headers_mut().insert(GRPC_TIMEOUT, timeout_header(deadline));
    }
    if let Some(tracked) = exchange.tracked.as_ref().filter(|_| method.protocol().rules().carries_http) {
        tracked.note_http_request(exchange.request.headers());
    }
    exchange.now = Instant::now();
    exchange
        .call
        .insert(Call::start(method.clone(), Part::Entry, exchange.now))
        .keep(exchange.tracked.clone());
    (exchange.target, exchange.slot) = (Target::Grpc(Some(method)), None);
    run_inner_layers(Authenticated { exchange, caller }).await
}
