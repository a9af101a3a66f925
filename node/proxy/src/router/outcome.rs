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
/// Accompanies `p2p-lost`, the header of a call that broke while it was served. It says that the server itself has closed or
/// reset the call, rather than a node or the network.
pub(crate) const CUT_BY_SERVER: HeaderName = HeaderName::from_static("p2p-cut");
/// The longest pushback that is waited for here; a longer pushback is left to the caller.
const PUSHBACK_MAX: Duration = Duration::from_secs(2);

pub(super) type Outcome = Result<Response<Body>, Box<AttemptError>>;

/// The failure of an attempt, which a retry may make up for.
#[derive(Debug)]
pub(crate) struct AttemptError {
    pub(crate) reason: RetryReason,
    /// What the caller gets without a retry: the endpoint's trailers-only response, or this node's fault.
    pub(crate) result: Result<Response<Body>, Fault>,
    /// Whether the endpoint is merely busy, so that the call could wait for it, and how many tickets wait there. `Unavailable`
    /// for any other failure.
    pub(super) queue_depth: QueueDepth,
}

impl AttemptError {
    pub(crate) fn new(reason: RetryReason, fault: Fault) -> Box<Self> {
        Box::new(Self { reason, result: Err(fault), queue_depth: QueueDepth::Unavailable })
    }

    /// The refusal of an instance that has no capacity for the call.
    pub(crate) fn busy(queue_depth: QueueDepth, fault: Fault) -> Box<Self> {
        Box::new(Self { reason: RetryReason::Refused, result: Err(fault), queue_depth })
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.queue_depth != QueueDepth::Unavailable
    }

    /// The response that tells an entry node of this refusal. Its header `TICKETS` has the number of tickets that wait here,
    /// which offers the call a ticket, too; or `none` if there is no such offer.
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
        self.result.as_ref().is_ok_and(|response| response.headers().has(CUT_BY_SERVER))
    }

    /// Whether the caller should get this error rather than an `earlier` error. The later error wins, with three exceptions.
    pub(super) fn supersedes(&self, earlier: &Self) -> bool {
        // 1. The error of the first lost attempt stays.
        if earlier.reason == RetryReason::Lost {
            return false;
        }
        if self.reason.is_possibly_processed() {
            return true;
        }
        // 2. The caller must learn that its call may have been processed.
        if earlier.reason.is_possibly_processed() {
            return false;
        }
        // 3. A busy endpoint says more than an endpoint that is away.
        self.is_busy() || !earlier.is_busy()
    }
}

/// Turns a response that allows a retry into an error, and drops its body. Any other response is final.
pub(super) fn classify(mut response: Response<Body>) -> Outcome {
    let Some(reason) = retry_reason(response.headers()) else { return Ok(response) };
    let queue_depth = if reason == RetryReason::Refused {
        take_queue_depth(response.headers_mut())
    } else {
        QueueDepth::Unavailable
    };
    Err(Box::new(AttemptError { reason, result: Ok(response.map(|_| Body::empty())), queue_depth }))
}

/// Reads the queue depth from the `headers` of another node's refusal, and removes [`TICKETS`], which no caller should see.
fn take_queue_depth(headers: &mut HeaderMap) -> QueueDepth {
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
            pushback().filter(|delay| *delay <= PUSHBACK_MAX).map(RetryReason::Pushback)
        }
        Some(_) | None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason_for(headers: &[(&'static str, &'static str)]) -> Option<RetryReason> {
        let pair = |(name, value)| (HeaderName::from_static(name), http::HeaderValue::from_static(value));
        retry_reason(&headers.iter().copied().map(pair).collect())
    }

    #[test]
    fn a_providers_own_status_is_final_unless_it_has_a_pushback() {
        let unavailable = ("grpc-status", "14");
        assert_eq!(reason_for(&[]), None);
        assert_eq!(reason_for(&[unavailable]), None);
        assert_eq!(reason_for(&[unavailable, ("p2p-unprocessed", "1")]), Some(RetryReason::Refused));
        assert_eq!(reason_for(&[unavailable, ("p2p-lost", "1")]), Some(RetryReason::Lost));
        let pushback = |text| reason_for(&[unavailable, ("grpc-retry-pushback-ms", text)]);
        assert_eq!(pushback("0"), Some(RetryReason::Pushback(Duration::ZERO)));
        assert_eq!(pushback("2000"), Some(RetryReason::Pushback(PUSHBACK_MAX)));
        for text in ["2001", "-1", "soon", ""] {
            assert_eq!(pushback(text), None, "{text:?}");
        }
        assert_eq!(
            reason_for(&[("grpc-status", "8"), ("grpc-retry-pushback-ms", "0")]),
            None,
            "that is the caller's to wait for"
        );
    }
}
