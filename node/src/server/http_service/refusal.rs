//! A call that failed without a response of the server, as a problem document with `Proxy-Status` (RFC 9209).

use crate::gateway::secure;
use http::{HeaderName, HeaderValue, Response};
use p2p_auth::CALL_ID;
use p2p_transport::error::{Fault, Reason};
use tonic::{Status, body::Body};
use tonic_types::StatusExt as _;

const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");

/// The key in an error's metadata which says that a denied request had already been sent.
const SENT: &str = "sent";

/// Rewords `fault` for a request that the server may be executing. A plain 401 or 403 would imply that it was not forwarded.
pub(in crate::server) fn after_sending(mut fault: Fault) -> Fault {
    if [Reason::Denied, Reason::Unauthenticated].contains(&fault.reason) {
        fault.message = format!("access ended during the request, which may have been processed: {fault}");
        fault.reason = Reason::Denied;
        fault.metadata = Some(Box::new((SENT, true.to_string())));
    }
    fault
}

/// The HTTP response for a call that has failed with `status`, with the cause in `Proxy-Status`.
pub(super) fn response(status: &Status) -> Response<Body> {
    let mut fault = Fault::from(status.clone());
    if let Some(info) = status.get_details_error_info() {
        let named = Reason::ALL.into_iter().find(|reason| reason.row().label == info.reason);
        fault.reason = named.unwrap_or(fault.reason);
        // Two keys of the metadata override the reason: a message was too large, or access ended after the request was sent.
        if info.metadata.contains_key("oversized") {
            fault.reason = Reason::UpstreamInvalid;
        } else if info.metadata.contains_key(SENT) {
            fault.reason = Reason::ProviderLost;
        }
    }
    fault.retry_after = status.get_details_retry_info().and_then(|info| info.retry_delay);
    let error = match fault.reason {
        Reason::Unknown | Reason::NotFound => "destination_not_found",
        Reason::NoProvider | Reason::NotProvided | Reason::ProviderUnreachable | Reason::ShuttingDown => {
            "destination_unavailable"
        }
        Reason::ProviderLost => "connection_terminated",
        Reason::ProviderBusy | Reason::Overloaded => "connection_limit_reached",
        Reason::DeadlineExceeded => "http_response_timeout",
        Reason::Unauthenticated | Reason::Denied => "http_request_denied",
        Reason::RateLimited
        | Reason::TooManyCalls
        | Reason::InvalidArgument
        | Reason::HeadersTooLarge
        | Reason::RequestLate => "http_request_error",
        // The usual HTTP statuses of these reasons could be mistaken for a response of the server.
        Reason::UpstreamInvalid
        | Reason::ProviderGarbled
        | Reason::Precondition
        | Reason::NotCoordinator
        | Reason::TooLarge
        | Reason::MethodNotAllowed
        | Reason::UnsupportedMediaType
        | Reason::NotAcceptable
        | Reason::Internal => {
            fault.reason = Reason::UpstreamInvalid;
            "http_protocol_error"
        }
    };
    let value = format!("p2p; error={error}; details=\"{}\"", fault.reason.row().label);
    let mut response = fault.into_http();
    let headers = response.headers_mut();
    secure(headers);
    headers.insert(PROXY_STATUS, HeaderValue::try_from(value).expect("the words are ASCII"));
    headers.extend(status.metadata().as_ref().get(CALL_ID).map(|id| (CALL_ID, id.clone())));
    response
}
