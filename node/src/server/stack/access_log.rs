//! What the stack does for the access log's lines about connections and streams.
//!
//! The provider logs the client's address, which only the entry node sees. That node sends it in [`ENTRY_NODE`], a header that
//! has no other use between nodes. A new header would not do: every release removes this one from incoming requests and sets it
//! anew for a server, so even an older node neither accepts it from a client nor passes it on.

use super::exchange::Exchange;
use crate::server::body::response::ResponseBody;
use http::{HeaderValue, Response};
use p2p_auth::{Caller, ENTRY_NODE};
use p2p_proxy::{
    insight::{CallToLog, LoggedCall, Opening},
    registry::Method,
};
use p2p_transport::{http_call, lookup::Lookup as _};
use p2p_types::method::StreamingKind;
use std::sync::Arc;

/// Saves the client's address that the entry node has sent, before authentication removes its header.
pub(super) fn read_client_address(exchange: &mut Exchange<'_>) {
    if exchange.stack.insight.logs_connections()
        && let Some(header) = exchange.request.headers().value(ENTRY_NODE)
        && let Ok(text) = header.to_str()
    {
        exchange.reported_address = text.parse().ok();
    }
}

/// Begins to follow a call that may be a connection or stream of a user service.
pub(super) fn begin(exchange: &mut Exchange<'_>, method: &Method, caller: &Caller) {
    let Some(opening) = opening_of(method) else { return };
    let path = &method.info.path;
    if path.is_reserved() {
        return;
    }
    // The provider may have an access log even if this node has none.
    if caller.forwarded_by.is_none()
        && is_known_to_last(exchange, opening)
        && let Ok(address) = HeaderValue::try_from(caller.address.to_string())
    {
        exchange.request.headers_mut().insert(ENTRY_NODE, address);
    }
    let insight = &exchange.stack.insight;
    if !insight.logs_connections() {
        return;
    }
    let reported_address = exchange.reported_address;
    let call = CallToLog { opening, path, call_id: &exchange.call_id, caller, reported_address };
    let logged_call = insight.log_call(call, &mut exchange.request);
    if let Some(resumable) = &exchange.resumable {
        resumable.log_as(&logged_call);
    }
    exchange.logged_call = Some(logged_call);
}

/// When a call of `method` is logged as open; `None` for a unary method.
fn opening_of(method: &Method) -> Option<Opening> {
    if method.protocol().carries_connections() {
        return Some(Opening::Accepted);
    }
    if method.protocol().rules().carries_http {
        return Some(Opening::EndlessResponse);
    }
    match method.info.streaming {
        StreamingKind::Unary => None,
        StreamingKind::Unspecified => Some(Opening::Lasting),
        StreamingKind::Server | StreamingKind::Client | StreamingKind::Bidi => Some(Opening::Sent),
    }
}

/// Whether the request already shows that the call is a connection or stream. Other calls are spared the header.
fn is_known_to_last(exchange: &Exchange<'_>, opening: Opening) -> bool {
    match opening {
        Opening::Accepted | Opening::Sent => true,
        Opening::EndlessResponse => http_call::is_upgrade(exchange.request.headers()),
        Opening::Lasting => false,
    }
}

/// Hands `logged_call` over to the body of `response`, unless the call ends here or is an ordinary HTTP request.
pub(super) fn follow(
    logged_call: Arc<LoggedCall>,
    response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    if !logged_call.record_response(response.headers()) {
        return response;
    }
    response.map(|body| body.map(|inner| logged_call.follow(inner)))
}
