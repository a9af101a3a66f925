//! A call that failed without a response of the server, as a problem document with `Proxy-Status` (RFC 9209).

use crate::{
    auth::CALL_ID,
    error::{Fault, Reason},
    gateway::secure,
};
use http::{HeaderName, HeaderValue, Response};
use tonic::{Status, body::Body};
use tonic_types::StatusExt as _;

const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");

pub(super) fn response(status: &Status) -> Response<Body> {
    let mut fault = Fault::from(status.clone());
    if let Some(info) = status.get_details_error_info() {
        let named = Reason::ALL.into_iter().find(|reason| reason.row().word == info.reason);
        fault.reason = named.unwrap_or(fault.reason);
        if info.metadata.contains_key("oversized") {
            fault.reason = Reason::UpstreamInvalid;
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
        // Their own statuses would pass for the server's.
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
    let value = format!("p2p; error={error}; details=\"{}\"", fault.reason.row().word);
    let mut response = fault.into_http();
    let headers = response.headers_mut();
    secure(headers);
    headers.insert(PROXY_STATUS, HeaderValue::try_from(value).expect("the words are ASCII"));
    headers.extend(status.metadata().as_ref().get(CALL_ID).map(|id| (CALL_ID, id.clone())));
    response
}
