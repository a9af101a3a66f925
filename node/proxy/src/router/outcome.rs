//! How an attempt ends: with a final response, or with an error that says whether the service may have processed it.

use http::{HeaderMap, HeaderName, Response};
use p2p_core::{balancer::RetryReason, outcome::CallOutcome};
use p2p_runtime::error::{Fault, attempt_outcome};
use std::time::Duration;
use tonic::{Code, body::Body};

/// The delay after which a provider accepts a retry, in milliseconds. Any other value forbids retries (gRFC A6).
const PUSHBACK: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");
/// Beside `p2p-lost`: the server itself has closed or reset the call, rather than a node or the network.
pub(crate) const CUT: HeaderName = HeaderName::from_static("p2p-cut");
/// The longest pushback that is waited for here; longer ones are left to the caller.
const PUSHBACK_MAX: Duration = Duration::from_secs(2);

pub(super) type Outcome = Result<Response<Body>, Box<AttemptError>>;

/// An attempt that another one may make up for.
#[derive(Debug)]
pub(crate) struct AttemptError {
    pub(crate) reason: RetryReason,
    /// What the caller gets otherwise: the endpoint's trailers-only response, or this node's fault.
    pub(crate) result: Result<Response<Body>, Fault>,
}

impl AttemptError {
    pub(crate) fn new(reason: RetryReason, fault: Fault) -> Box<Self> {
        Box::new(Self { reason, result: Err(fault) })
    }

    pub(super) fn is_cut_by_server(&self) -> bool {
        self.result.as_ref().is_ok_and(|response| response.headers().contains_key(CUT))
    }

    /// Whether the caller should get this error rather than an `earlier` one. The later error wins, except that the caller must
    /// learn of a call that may have been processed, and that the first lost call stays.
    pub(super) fn supersedes(&self, earlier: &Self) -> bool {
        earlier.reason != RetryReason::Lost
            && (self.reason.is_possibly_processed() || !earlier.reason.is_possibly_processed())
    }
}

/// Turns a response that allows a retry into an error, and drops its body. Any other response is final.
pub(super) fn classify(response: Response<Body>) -> Outcome {
    match retry_reason(response.headers()) {
        None => Ok(response),
        Some(reason) => Err(Box::new(AttemptError { reason, result: Ok(response.map(|_| Body::empty())) })),
    }
}

/// Why a call may be retried after a response with these headers or trailers; `None` if the response is final.
pub(super) fn retry_reason(headers: &HeaderMap) -> Option<RetryReason> {
    let pushback = || Some(Duration::from_millis(headers.get(PUSHBACK)?.to_str().ok()?.parse().ok()?));
    match attempt_outcome(headers) {
        Some(CallOutcome::Refused) => Some(RetryReason::Refused),
        Some(CallOutcome::Reset) => Some(RetryReason::Lost),
        outcome if outcome == Some(CallOutcome::of_status(Code::Unavailable)) => {
            pushback().filter(|pause| *pause <= PUSHBACK_MAX).map(RetryReason::Pushback)
        }
        Some(_) | None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn why(headers: &[(&'static str, &'static str)]) -> Option<RetryReason> {
        let pair = |(name, value)| (HeaderName::from_static(name), http::HeaderValue::from_static(value));
        retry_reason(&headers.iter().copied().map(pair).collect())
    }

    #[test]
    fn a_providers_own_status_is_its_answer_unless_it_says_when_to_come_back() {
        let unavailable = ("grpc-status", "14");
        assert_eq!(why(&[]), None);
        assert_eq!(why(&[unavailable]), None);
        assert_eq!(why(&[unavailable, ("p2p-unprocessed", "1")]), Some(RetryReason::Refused));
        assert_eq!(why(&[unavailable, ("p2p-lost", "1")]), Some(RetryReason::Lost));
        let pushback = |text| why(&[unavailable, ("grpc-retry-pushback-ms", text)]);
        assert_eq!(pushback("0"), Some(RetryReason::Pushback(Duration::ZERO)));
        assert_eq!(pushback("2000"), Some(RetryReason::Pushback(PUSHBACK_MAX)));
        for text in ["2001", "-1", "soon", ""] {
            assert_eq!(pushback(text), None, "{text:?}");
        }
        assert_eq!(
            why(&[("grpc-status", "8"), ("grpc-retry-pushback-ms", "0")]),
            None,
            "that is the caller's to wait for"
        );
    }
}
