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

/// Refuses a caller without credentials at the node's TLS port, even though the policy has admitted it.
///
/// An HTTP service may need a rule for `anonymous` at its listeners, where the requests of other sites' pages are anonymous.
/// Without this check, that rule would also open the service to everybody who can reach the TLS port.
pub(super) fn authorize(caller: &Caller) -> Result<(), Fault> {
    let connection = &caller.connection;
    let is_local = connection.listener().is_some() || connection.user().is_some();
    // The connection's principal is tested, not the caller's, so that a forwarded call passes: its connection has the certificate
    // of the entry node, which has made this check itself.
    let has_credentials = connection.principal != Principal::Anonymous || caller.token().is_some();
    if !is_local && !has_credentials {
        let message = "without credentials, HTTP services are served only at listeners";
        return Err(Fault::new(Reason::Unauthenticated, message));
    }
    Ok(())
}

/// Refuses Connect and gRPC-Web, and removes the caller's access token, which the server must not get.
pub(super) fn prepare_request(exchange: &mut Exchange<'_>) -> Result<(), Fault> {
    let Exchange { stack, request, .. } = exchange;
    if request.extensions().get::<Arc<Dialect>>().is_some() {
        return Err(Fault::new(Reason::Unknown, "an HTTP service takes no Connect or gRPC-Web calls"));
    }
    stack.auth.remove_token(request.headers_mut(), &http_call::metadata_name(&header::AUTHORIZATION));
    Ok(())
}

/// Gives a WebSocket or an event stream the slot of a connection in place of a call's slot. A reverse proxy keeps thousands of
/// them open, which would use up the limit on calls.
pub(super) fn admit_response(
    exchange: &mut Exchange<'_>,
    caller: &Caller,
    response_headers: &HeaderMap,
) -> Result<(), Fault> {
    if !http_call::is_endless(response_headers) {
        return Ok(());
    }
    match exchange.stack.limits.enter_connection(caller) {
        Ok(slot) => exchange.slot = Some(slot),
        // At the limit on connections, a WebSocket is refused.
        Err(fault) if http_call::is_upgrade(response_headers) => {
            exchange.stack.insight.refused_connections().add();
            return Err(fault);
        }
        // An event stream keeps its call's slot instead. It may be the response to a POST, which has been processed, and which a
        // refusal would cause to be repeated elsewhere.
        Err(_) => {}
    }
    Ok(())
}
