//! How an attempt ends: with a final response, or with an error that says whether the service may have processed it.

use super::queue::TICKETS;
use crate::insight::reason_in;
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use p2p_balancer::{RetryReason, backlog::QueueDepth};
use p2p_transport::{
    error::{Fault, Reason, attempt_outcome},
    lookup::Lookup as _,
};
use p2p_types::outcome::CallOutcome;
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
    /// Whether the call could wait for this endpoint.
    pub(super) queue_depth: QueueDepth,
}

impl AttemptError {
    pub(crate) fn new(reason: RetryReason, fault: Fault) -> Box<Self> {
        Box::new(Self { reason, result: Err(fault), queue_depth: QueueDepth::Unavailable })
    }

    /// The refusal of an instance that has no room for the call.
    pub(crate) fn busy(queue_depth: QueueDepth, fault: Fault) -> Box<Self> {
        Box::new(Self { reason: RetryReason::Refused, result: Err(fault), queue_depth })
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.queue_depth != QueueDepth::Unavailable
    }

    /// The response that tells an entry node of this refusal, and whether its call can present a ticket.
    pub(super) fn into_offer(self) -> Response<Body> {
        let tickets = match self.queue_depth {
            QueueDepth::Tickets(tickets) => tickets.into(),
            QueueDepth::Busy | QueueDepth::Unavailable => HeaderValue::from_static("none"),
        };
        let mut response = self.result.unwrap_or_else(Fault::into_grpc);
        response.headers_mut().insert(TICKETS, tickets);
        response
    }

    pub(super) fn is_cut_by_server(&self) -> bool {
        self.result.as_ref().is_ok_and(|response| response.headers().has(CUT))
    }

    /// Whether the caller should get this error rather than an `earlier` one. The later error wins, except that the caller must
    /// learn of a call that may have been processed, that the first lost call stays, and that a busy endpoint says more than
    /// one that is away.
    pub(super) fn supersedes(&self, earlier: &Self) -> bool {
        if earlier.reason == RetryReason::Lost {
            return false;
        }
        if self.reason.is_possibly_processed() {
            return true;
        }
        !earlier.reason.is_possibly_processed() && (self.is_busy() || !earlier.is_busy())
    }
}

/// Turns a response that allows a retry into an error, and drops its body. Any other response is final.
pub(super) fn classify(mut response: Response<Body>) -> Outcome {
    let Some(reason) = retry_reason(response.headers()) else { return Ok(response) };
    let queue_depth = if reason == RetryReason::Refused {
        take_report(response.headers_mut())
    } else {
        QueueDepth::Unavailable
    };
    Err(Box::new(AttemptError { reason, result: Ok(response.map(|_| Body::empty())), queue_depth }))
}

/// Reads the `headers` of another node's refusal, and removes what is only meant for this node.
fn take_report(headers: &mut HeaderMap) -> QueueDepth {
    let offer = headers.remove(TICKETS);
    if reason_in(headers) != Some(Reason::ProviderBusy) {
        return QueueDepth::Unavailable;
    }
    match offer.and_then(|tickets| tickets.to_str().ok()?.parse().ok()) {
        Some(tickets) => QueueDepth::Tickets(tickets),
        None => QueueDepth::Busy,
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
