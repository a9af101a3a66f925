//! Faults: what went wrong with a request, as one value from which every response is made.
//!
//! A [`Fault`] has a [`Reason`], and one table ([`Reason::row`]) gives each reason its gRPC status, HTTP status, source and
//! retry advice, so the two protocols always agree.

mod outcome;
mod reason;

pub use outcome::{attempt_outcome, call_outcome, remove_marks};
pub use reason::{FaultSource, Reason, ReasonRow, Retry};

use http::{HeaderMap, HeaderName, HeaderValue, header};
use p2p_types::outcome::CallOutcome;
use serde_json::json;
use std::{collections::HashMap, time::Duration};
use tonic::{Code, Status, body::Body};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The domain of `google.rpc.ErrorInfo` in our responses.
pub const ERROR_DOMAIN: &str = "p2p.v1";

/// Response header: the call was not processed, and another provider may take it. Only nodes set it.
pub const UNPROCESSED: HeaderName = HeaderName::from_static("p2p-unprocessed");

/// Response header: the provider's connection broke while it served the call. The call may have been processed, so it is
/// retried only if it is idempotent. Only nodes set it.
pub const LOST: HeaderName = HeaderName::from_static("p2p-lost");

/// Trailer: a node ended the stream as planned: idle, drained or shut down. Its UNAVAILABLE is no evidence against the provider.
pub const IDLE: HeaderName = HeaderName::from_static("p2p-idle");

/// Response header: a node rejected the request, with a status that would otherwise count as a failure.
const REJECTED: HeaderName = HeaderName::from_static("p2p-rejected");

/// The metadata key that names the planned work which ended a stream.
const PLANNED: &str = "planned";

/// The metadata key that marks a limit as exceeded by the response, not by the request.
const OVERSIZED: &str = "oversized";

/// The metadata key that names the setting by which an idle stream was ended.
const IDLE_TIMEOUT: &str = "idle_timeout";

/// The metadata key that names a header which a compressed message needs.
const MISSING_HEADER: &str = "missing_header";

/// The `Retry-After` of a busy provider. gRPC gets no such pushback, which would override the backoff of its clients.
pub const BUSY_RETRY_AFTER: Duration = Duration::from_secs(1);

/// A request that failed here, with what its caller needs to know.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Fault {
    /// Why the request failed.
    pub reason: Reason,
    /// A sentence for people: what is wrong and what to do about it.
    pub message: String,
    /// How long to wait before a retry can succeed, if known.
    pub retry_after: Option<Duration>,
    /// The HTTP methods that the path supports, for [`Reason::MethodNotAllowed`].
    pub allow: Option<&'static str>,
    /// How long the response is delayed, because the caller is refused again and again.
    pub response_delay: Option<Duration>,
    /// Whether the caller presented an invalid token, for [`Reason::Unauthenticated`].
    pub is_token_invalid: bool,
    /// A key and a value for programs, carried by `google.rpc.ErrorInfo` and HTTP problems.
    pub metadata: Option<Box<(&'static str, String)>>,
}

impl Fault {
    /// Creates a fault with a `message` for the caller.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            retry_after: None,
            allow: None,
            response_delay: None,
            is_token_invalid: false,
            metadata: None,
        }
    }

    /// A bug in this node: logged in full, reported to the caller without details.
    pub fn internal(error: impl std::fmt::Display) -> Self {
        p2p_types::error!(%error, "internal fault");
        Self::new(Reason::Internal, "internal error; see the node's log")
    }

    /// The end of a stream that has been idle for `timeout`, the value of `setting`. Its code is UNAVAILABLE, which watchers
    /// retry.
    pub fn idle(timeout: Duration, setting: &str) -> Self {
        let message = format!("the stream has been idle for {} s ({setting})", timeout.as_secs_f64());
        Self {
            metadata: Some(Box::new((IDLE_TIMEOUT, setting.to_owned()))),
            ..Self::new(Reason::DeadlineExceeded, message)
        }
    }

    /// A compressed message without the name of its compression. gRPC and Connect both prescribe INTERNAL for this error.
    pub fn unnamed_compression() -> Self {
        Self {
            metadata: Some(Box::new((MISSING_HEADER, "encoding".to_owned()))),
            ..Self::new(Reason::InvalidArgument, "a message is compressed, but no header says how")
        }
    }

    /// Marks the end of a stream as caused by planned `work`, so that no node counts it as a failure.
    #[must_use]
    pub fn planned(self, work: &str) -> Self {
        Self { metadata: Some(Box::new((PLANNED, work.to_owned()))), ..self }
    }

    /// Adds the known name that is `nearest` to the unknown one, if any is near.
    #[must_use]
    pub fn suggesting(self, nearest: Option<&str>) -> Self {
        let Some(name) = nearest else { return self };
        let message = format!("{}; did you mean {name}?", self.message);
        Self { message, metadata: Some(Box::new(("nearest", name.to_owned()))), ..self }
    }

    /// Marks a size limit as exceeded by the service's response, so that it counts as a failure.
    #[must_use]
    pub fn in_response(self) -> Self {
        Self { metadata: Some(Box::new((OVERSIZED, "response".to_owned()))), ..self }
    }

    fn has_metadata(&self, key: &str) -> bool {
        self.metadata.as_deref().is_some_and(|(own_key, _)| *own_key == key)
    }

    /// Converts to a gRPC status with `google.rpc` details and, if `retry_after` is known, retry pushback.
    pub fn to_status(&self) -> Status {
        if self.has_metadata(IDLE_TIMEOUT) || self.has_metadata(PLANNED) {
            let mut status = self.to_status_with(Code::Unavailable);
            status.metadata_mut().as_mut().insert(IDLE, HeaderValue::from_static("1"));
            return status;
        }
        let code = if self.has_metadata(MISSING_HEADER) { Code::Internal } else { self.reason.row().code };
        self.to_status_with(code)
    }

    /// [`Self::to_status`], where gRPC's specification prescribes another `code` than that of the reason.
    pub fn to_status_with(&self, code: Code) -> Status {
        let row = self.reason.row();
        let mut details = ErrorDetails::new();
        let mut metadata = HashMap::new();
        if let Some((key, value)) = self.metadata.as_deref() {
            metadata.insert((*key).to_owned(), value.clone());
        }
        details.set_error_info(row.label, ERROR_DOMAIN, metadata);
        if let Some(delay) = self.retry_after {
            details.set_retry_info(Some(delay));
        }
        let mut status = Status::with_error_details(code, self.message.clone(), details);
        if let Some(name) = self.mark_header(code) {
            status.metadata_mut().as_mut().insert(name, HeaderValue::from_static("1"));
        }
        if let Some(delay) = self.retry_after {
            let millis = u64::try_from(delay.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
            status.metadata_mut().insert("grpc-retry-pushback-ms", millis.into());
        }
        if let Some(Ok(challenge)) = self.challenge().map(|challenge| challenge.parse()) {
            status.metadata_mut().insert("www-authenticate", challenge);
        }
        status
    }

    /// The header that lets other nodes classify a response with `code`, if the code is not enough.
    fn mark_header(&self, code: Code) -> Option<HeaderName> {
        let row = self.reason.row();
        // Another provider may take the call.
        if row.retry == Retry::Elsewhere && row.source != FaultSource::Caller {
            return Some(UNPROCESSED);
        }
        // The provider's connection broke, and no planned work was the cause.
        if self.reason == Reason::ProviderLost && !self.has_metadata(PLANNED) {
            return Some(LOST);
        }
        // The request is at fault, although its code alone would be counted as a failure. An oversized response is no fault of
        // the request.
        if row.source == FaultSource::Caller
            && CallOutcome::of_status(code).class().failed
            && !self.has_metadata(OVERSIZED)
        {
            return Some(REJECTED);
        }
        None
    }

    /// The value of `WWW-Authenticate` (RFC 6750 § 3): credentials are missing, or the token is invalid.
    fn challenge(&self) -> Option<String> {
        const BARE: &str = "Bearer realm=\"p2p\"";
        if self.reason != Reason::Unauthenticated {
            return None;
        }
        if !self.is_token_invalid {
            return Some(BARE.to_owned());
        }
        Some(format!("{BARE}, error=\"invalid_token\", error_description=\"{}\"", self.message))
    }

    /// Converts to a trailers-only gRPC response.
    pub fn into_grpc(self) -> http::Response<Body> {
        self.to_status().into_http()
    }

    /// Converts to the trailers of a gRPC response whose headers were sent.
    pub fn to_trailers(&self) -> HeaderMap {
        trailers_of(self.to_status())
    }

    /// Converts to a problem document (RFC 9457).
    pub fn to_problem(&self) -> serde_json::Value {
        let row = self.reason.row();
        let mut problem = json!({
            "type": "about:blank",
            "title": row.http.canonical_reason().unwrap_or("error"),
            "status": row.http.as_u16(),
            "detail": self.message,
            "reason": row.label,
        });
        if let Some((key, value)) = self.metadata.as_deref() {
            problem[*key] = json!(value);
        }
        problem
    }

    /// Converts to an HTTP response with `application/problem+json`.
    pub fn into_http(self) -> http::Response<Body> {
        let challenge =
            self.challenge().and_then(|challenge| HeaderValue::from_bytes(challenge.as_bytes()).ok());
        let problem = bytes::Bytes::from(self.to_problem().to_string());
        let mut response = http::Response::new(Body::new(http_body_util::Full::new(problem)));
        *response.status_mut() = self.reason.row().http;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(delay) = self.retry_after {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(retry_after_seconds(delay)));
        } else if self.reason == Reason::ProviderBusy {
            headers.insert(header::RETRY_AFTER, HeaderValue::from(BUSY_RETRY_AFTER.as_secs()));
        }
        if let Some(challenge) = challenge {
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
        if let Some(allow) = self.allow {
            headers.insert(header::ALLOW, HeaderValue::from_static(allow));
        }
        response
    }
}

/// Converts `status` to the trailers of a gRPC response whose headers were sent.
pub fn trailers_of(status: Status) -> HeaderMap {
    let (head, _body) = status.into_http::<Body>().into_parts();
    let mut trailers = head.headers;
    trailers.remove(header::CONTENT_TYPE);
    trailers
}

/// Whole seconds for `Retry-After`: rounded up, and at least 1, so that a client that obeys never retries too early.
fn retry_after_seconds(delay: Duration) -> u64 {
    (delay.as_secs() + u64::from(delay.subsec_nanos() > 0)).max(1)
}

impl From<Status> for Fault {
    /// For statuses raised by our own services.
    fn from(status: Status) -> Self {
        let reason = match status.code() {
            Code::InvalidArgument => Reason::InvalidArgument,
            Code::NotFound => Reason::NotFound,
            Code::ResourceExhausted | Code::OutOfRange => Reason::TooLarge,
            Code::Unimplemented => Reason::Unknown,
            Code::DeadlineExceeded => Reason::DeadlineExceeded,
            Code::Unavailable => Reason::NoProvider,
            Code::Unauthenticated => Reason::Unauthenticated,
            Code::PermissionDenied => Reason::Denied,
            Code::FailedPrecondition => Reason::Precondition,
            Code::Ok
            | Code::Cancelled
            | Code::Unknown
            | Code::AlreadyExists
            | Code::Aborted
            | Code::Internal
            | Code::DataLoss => Reason::Internal,
        };
        Self::new(reason, status.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::StatusCode;

    #[test]
    fn both_protocols_carry_the_challenge_and_the_coordinators() {
        let mut fault = Fault::new(Reason::Unauthenticated, "the access token has expired");
        fault.is_token_invalid = true;
        let challenge = "Bearer realm=\"p2p\", error=\"invalid_token\", \
                         error_description=\"the access token has expired\"";
        assert_eq!(fault.to_status().metadata().get("www-authenticate").expect("a challenge"), challenge);
        assert_eq!(fault.into_http().headers()["www-authenticate"], challenge);
        let bare = Fault::new(Reason::Unauthenticated, "none was presented").into_http();
        assert_eq!(
            (bare.status().as_u16(), &bare.headers()["www-authenticate"]),
            (401, &HeaderValue::from_static("Bearer realm=\"p2p\""))
        );

        let mut fault = Fault::new(Reason::NotCoordinator, "w1 is not a coordinator");
        fault.metadata = Some(Box::new(("coordinators", "10.0.0.1:8001,10.0.0.2:8001".to_owned())));
        let info = fault.to_status().get_details_error_info().expect("ErrorInfo");
        assert_eq!(
            (info.reason.as_str(), info.metadata["coordinators"].as_str()),
            ("NOT_COORDINATOR", "10.0.0.1:8001,10.0.0.2:8001")
        );
        assert_eq!(fault.into_http().status(), StatusCode::CONFLICT);
    }

    #[test]
    fn both_protocols_round_the_retry_delay_up() {
        let mut fault = Fault::new(Reason::RateLimited, "too many requests");
        fault.retry_after = Some(Duration::from_micros(597_970));
        let status = fault.to_status();
        assert_eq!(status.code(), Code::ResourceExhausted);
        let details = status.get_details_retry_info().expect("RetryInfo");
        assert_eq!(details.retry_delay, Some(Duration::from_micros(597_970)));
        assert_eq!(status.metadata().get("grpc-retry-pushback-ms").expect("trailer"), "598");
        let http = fault.into_http();
        assert_eq!(http.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(http.headers()["retry-after"], "1");
        assert_eq!(retry_after_seconds(Duration::from_millis(1001)), 2);
        assert_eq!(retry_after_seconds(Duration::ZERO), 1);
    }
}
