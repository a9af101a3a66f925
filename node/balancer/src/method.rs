//! What is usual for one method over all its endpoints, as the baseline with which each endpoint is compared.
//!
//! Endpoints take calls in *turns*, in the order of a `Rotation`. A cheaper endpoint may take over the turn of another, unless
//! one of its own calls is *overdue*: far later than is usual for the method.

use super::{Rotation, history::WINDOW, load::Baseline, lock};
use p2p_types::{MonotonicTime, Protocol};
use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

/// How long a call of a method that has never succeeded may take before it is overdue.
const OVERDUE_UNMEASURED: Duration = Duration::from_secs(3);
/// Added to the time after which a call is overdue, since a busy host may delay any call by this much.
const OVERDUE_MIN: Duration = Duration::from_millis(50);
/// An HTTP request of this age may always be a long poll. Long polls raise the usual latency of their verb, so that alone would
/// not reveal them.
const POLL_AGE_MAX: Duration = Duration::from_secs(1);

/// How long after a large response the next responses of its method are expected to be large.
const LARGE_FOR: Duration = Duration::from_secs(300);

/// How a call loads its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// It occupies the endpoint until its response, and is timed.
    Unary,
    /// It may be idle for ever.
    Stream,
    /// Its method has no schema. It is treated as unary once a call of that method has ended like a unary call.
    Unknown,
}

/// One method as seen from this node.
#[derive(Debug, Default)]
pub struct MethodState {
    pub(super) id: u64,
    pub(super) stats: Mutex<MethodStats>,
    large_response_at: Mutex<Option<MonotonicTime>>,
    sends_bytes: AtomicBool,
    /// For calls that enter here.
    pub all_endpoints: Rotation,
    /// For calls that must stay at this node.
    pub local_endpoints: Rotation,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MethodStats {
    pub(super) latency: Baseline,
    /// The recent calls, and their server errors, at endpoints whose previous call had none.
    calls: f64,
    errors: f64,
    /// When a server last responded without such an error.
    pub(super) responded_at: MonotonicTime,
}

impl MethodStats {
    /// Counts a response that is no server error.
    pub(super) fn count_response(&mut self) {
        self.count(false);
    }

    pub(super) fn count_server_error(&mut self) {
        self.count(true);
    }

    /// Adds a call to both sums, which decay so that they follow about the last [`WINDOW`] calls.
    fn count(&mut self, is_server_error: bool) {
        self.calls += 1.0 - self.calls / WINDOW;
        self.errors += f64::from(is_server_error) - self.errors / WINDOW;
    }

    /// How often a working endpoint responds with a server error, as to bad requests.
    pub(super) fn error_rate(&self) -> f64 {
        self.errors / (self.calls + 1.0)
    }

    /// [`Self::error_rate`] as if the next call failed, so that it is never zero.
    pub(super) fn error_rate_with_one_more_error(&self) -> f64 {
        (self.errors + 1.0) / (self.calls + 1.0)
    }

    /// Whether the calls of a `CallKind::Unknown` method load their endpoints as unary calls do: they are HTTP requests, or one
    /// of them has ended like a unary call, and so was timed.
    pub(super) fn is_like_unary(&self) -> bool {
        self.latency.is_http || self.latency.is_known()
    }

    /// After how long an HTTP request may be a long poll; `None` for other protocols.
    pub(super) fn poll_age(&self) -> Option<Duration> {
        if !self.latency.is_http {
            return None;
        }
        Some(self.overdue(CallKind::Unary).min(POLL_AGE_MAX))
    }

    /// After how long a call is overdue: four times a rare latency (four standard deviations above the mean), plus
    /// [`OVERDUE_MIN`]. Before any call was timed, only a unary call gets time, since the others may stay open for ever.
    pub(super) fn overdue(&self, kind: CallKind) -> Duration {
        let unmeasured = if kind == CallKind::Unary { OVERDUE_UNMEASURED } else { Duration::ZERO };
        self.latency.above_mean(4.0).map_or(unmeasured, |rare| 4 * rare + OVERDUE_MIN)
    }
}

impl MethodState {
    /// `id` distinguishes the method from the other methods of its service.
    pub(crate) fn new(id: u64) -> Self {
        Self { id, ..Self::default() }
    }

    /// `Self::new`, with the rules for the `protocol` of its service.
    pub fn of(id: u64, protocol: Protocol) -> Self {
        let method = Self::new(id);
        lock(&method.stats).latency.is_http = protocol.rules().carries_http;
        method
    }

    /// Records that a server of this TCP service has sent bytes.
    pub fn record_bytes(&self) {
        self.sends_bytes.store(true, Relaxed);
    }

    /// Whether a server of this TCP service has ever sent bytes. Only then is it a failure if a server ends a connection at once:
    /// some servers never send anything.
    pub fn sends_bytes(&self) -> bool {
        self.sends_bytes.load(Relaxed)
    }

    /// Records that a response of this method is large enough to delay others on its connection.
    pub fn record_large_response(&self, now: MonotonicTime) {
        *lock(&self.large_response_at) = Some(now);
    }

    /// Whether a recent response was that large.
    pub fn has_large_responses(&self, now: MonotonicTime) -> bool {
        lock(&self.large_response_at).is_some_and(|at| now.since(at) < LARGE_FOR)
    }

    /// Whether calls of this method usually take longer than `waited`. A caller that gives up so early is no evidence against the
    /// endpoint.
    pub fn is_early(&self, waited: Duration) -> bool {
        lock(&self.stats).latency.mean().is_some_and(|mean| waited < mean)
    }

    /// Whether a call at a silent process has waited three times as long as recent calls, and so may be hedged: also sent to
    /// another endpoint. Until then, the process may just be busy with calls like it.
    pub fn is_worth_hedging(&self, waited: Duration) -> bool {
        let latency = lock(&self.stats).latency;
        let Some(mean) = latency.mean() else { return waited > OVERDUE_UNMEASURED };
        // The cap keeps a single very slow call from postponing the hedging of all others.
        let longest_recent = latency.peak.min(4 * mean);
        waited > longest_recent * 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_method_counts_as_large_only_after_a_recent_large_response() {
        let method = MethodState::new(1);
        let start = MonotonicTime::default();
        assert!(!method.has_large_responses(start));
        method.record_large_response(start);
        assert!(method.has_large_responses(start + LARGE_FOR / 2));
        assert!(!method.has_large_responses(start + LARGE_FOR));
    }
}
