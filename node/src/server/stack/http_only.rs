//! What the stack does only for requests to HTTP services.

use super::exchange::Exchange;
use crate::server::web::Dialect;
use http::{HeaderMap, header};
use p2p_auth::Caller;
use p2p_transport::{
    error::{Fault, Reason},
    http_call,
};
use p2p_types::Principal;
use std::sync::Arc;

/// Refuses a caller without credentials, unless it has come through a listener or the local socket.
pub(super) fn authorize(caller: &Caller) -> Result<(), Fault> {
    let connection = &caller.connection;
    let is_local = connection.listener().is_some() || connection.user().is_some();
    if !is_local && connection.principal == Principal::Anonymous && caller.token().is_none() {
        let text = "without credentials, HTTP services are served only at listeners";
        return Err(Fault::new(Reason::Unauthenticated, text));
    }
    Ok(())
}

/// Refuses the dialects of gRPC, and keeps the caller's access token from the server.
pub(super) fn prepare_request(Exchange { stack, request, .. }: &mut Exchange<'_>) -> Result<(), Fault> {
    if request.extensions().get::<Arc<Dialect>>().is_some() {
        return Err(Fault::new(Reason::Unknown, "an HTTP service takes no Connect or gRPC-Web calls"));
    }
    stack.auth.remove_token(request.headers_mut(), &http_call::metadata_name(&header::AUTHORIZATION));
    Ok(())
}

/// Counts a WebSocket or an event stream as a connection instead of a call: a reverse proxy holds thousands.
pub(super) fn admit_response(
    exchange: &mut Exchange<'_>,
    caller: &Caller,
    response: &HeaderMap,
) -> Result<(), Fault> {
    if !http_call::is_endless(response) {
        return Ok(());
    }
    match exchange.stack.limits.enter_connection(caller) {
        Ok(slot) => exchange.slot = Some(slot),
        Err(fault) if http_call::is_upgrade(response) => {
            exchange.stack.insight.refused_connections().add();
            return Err(fault);
        }
        // An event stream stays a call: it may be the response to a POST, which a refusal would have repeated elsewhere.
        Err(_) => {}
    }
    Ok(())
}
