//! How the recent calls of one method went at one endpoint. It counts calls, not time, so it works at any call rate.
//!
//! It also tracks the calls that wait for a response. An HTTP request is *overtaken* if it is still waiting when a much later
//! request succeeds. It is then taken for a long poll, and no longer counted as waiting (see `endpoint`).

use super::EndpointGuard;
use p2p_types::{MonotonicTime, outcome::CallOutcome};
use std::time::Duration;

/// The number of calls that the rates follow.
pub(super) const WINDOW: f64 = 64.0;
/// A difference in rates that does not justify choosing a farther endpoint: one failure in the window, but not two.
const TOLERANCE: f64 = 1.5 / WINDOW;

/// From this share of client errors on, they are normal for a method, and no sign that a server sheds load.
const USUAL_CLIENT_ERROR_RATE: f64 = 0.6;

/// The recent calls of one method at one endpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct History {
    /// The number of calls in the rates, at most [`WINDOW`].
    samples: f64,
    error_rate: f64,
    client_error_rate: f64,
    /// Unlike the count that ejects, this includes errors that all endpoints share.
    consecutive_errors: u8,
    /// The highest load at which a call has succeeded. A call's load is the number of calls that were ahead of it at its
    /// instance.
    proven_load: Option<u32>,
    /// The calls that wait for a response.
    waiting: u32,
    /// How many of the `waiting` calls had started by `oldest_since`. This bounds the age of the oldest call without a list.
    oldest_count: u32,
    oldest_since: MonotonicTime,
    /// HTTP requests that began by then are no longer `waiting`, since a later request has overtaken them.
    overtaken_until: Option<MonotonicTime>,
}

impl History {
    /// Records that a call begins to wait.
    pub(super) fn begin(&mut self, now: MonotonicTime) {
        if self.waiting == 0 {
            self.oldest_since = now;
        }
        self.waiting += 1;
        self.oldest_count += u32::from(now <= self.oldest_since);
    }

    /// Records that a call no longer waits. Returns whether the call was still `waiting`, and not overtaken.
    pub(super) fn stop_waiting(&mut self, now: MonotonicTime, started_at: MonotonicTime) -> bool {
        let was_waiting = self.overtaken_until.is_none_or(|overtaken_until| started_at > overtaken_until);
        if was_waiting {
            self.remove(now, 1, u32::from(started_at <= self.oldest_since));
        }
        was_waiting
    }

    /// Marks its oldest calls as overtaken, so that they are no longer `waiting`, and returns their number.
    pub(super) fn overtake(&mut self, now: MonotonicTime) -> u32 {
        let count = self.oldest_count;
        self.overtaken_until = Some(self.oldest_since);
        self.remove(now, count, count);
        count
    }

    /// Stops counting `count` calls, of which `of_oldest` are among the oldest. Once all the oldest calls are gone, the remaining
    /// calls become the oldest, and their age is measured from `now`.
    fn remove(&mut self, now: MonotonicTime, count: u32, of_oldest: u32) {
        self.waiting = self.waiting.saturating_sub(count);
        self.oldest_count = self.oldest_count.saturating_sub(of_oldest).min(self.waiting);
        if self.oldest_count == 0 {
            self.oldest_count = self.waiting;
            self.oldest_since = self.oldest_since.max(now);
        }
    }

    /// Adds the `outcome` of a call to the rates. A client error under more load than ever succeeded is treated as the endpoint's
    /// error, unless most calls end with client errors.
    pub(super) fn end(&mut self, guard: &EndpointGuard, outcome: CallOutcome) {
        if outcome == CallOutcome::Success {
            self.proven_load = self.proven_load.max(Some(guard.ahead));
        }
        let is_client_error = outcome == CallOutcome::ClientError;
        // A server may shed load with any status, but rare successes say little about its limit.
        let is_shed = is_client_error
            && self.client_error_rate < USUAL_CLIENT_ERROR_RATE
            && self.proven_load.is_some_and(|load| guard.ahead > load);
        let is_error = outcome.class().endpoint_error || is_shed;
        if is_error || is_client_error || outcome == CallOutcome::Success {
            self.samples = WINDOW.min(self.samples + 1.0);
            self.error_rate += (f64::from(is_error) - self.error_rate) / self.samples;
            self.client_error_rate += (f64::from(is_client_error) - self.client_error_rate) / self.samples;
            self.consecutive_errors = if is_error { self.consecutive_errors.saturating_add(1) } else { 0 };
        }
    }

    /// Clears the errors when an unreachable endpoint is reached again, so that they no longer count against it.
    pub(super) fn forget_errors(&mut self) {
        self.error_rate = 0.0;
        self.consecutive_errors = 0;
    }

    pub(super) fn has_errors(&self) -> bool {
        self.error_rate > TOLERANCE
    }

    pub(super) fn has_client_errors(&self) -> bool {
        self.client_error_rate > TOLERANCE
    }

    /// Whether the last three calls have failed, for which the balancer adds a penalty to the endpoint's cost. One failure is
    /// enough if the error rate is clearly above the method's `usual` rate, that is, more than twice as high.
    pub(super) fn is_failing(&self, usual: f64) -> bool {
        let fails_unusually_often = self.error_rate > TOLERANCE + 2.0 * usual;
        let errors_needed = if fails_unusually_often { 1 } else { 3 };
        self.consecutive_errors >= errors_needed
    }

    /// How long its oldest call has been waiting, at least.
    pub(super) fn waited(&self, now: MonotonicTime) -> Duration {
        if self.waiting == 0 { Duration::ZERO } else { now.since(self.oldest_since) }
    }

    /// Whether this endpoint may take a call that round robin has assigned to the endpoint with the history `pick`: its calls end
    /// no worse, and no call has been waiting for `overdue`. An unforeseen fault thus harms only this endpoint's own share.
    pub(super) fn may_replace(&self, pick: &Self, now: MonotonicTime, overdue: Duration) -> bool {
        // A rate may exceed the other by the tolerance, and by one standard error over the window.
        let is_no_worse = |own: f64, theirs: f64| {
            let variance = (own * (1.0 - own)).min(theirs * (1.0 - theirs));
            own <= theirs + TOLERANCE + (variance / WINDOW).sqrt()
        };
        (self.waiting == 0 || self.waited(now) < overdue)
            && is_no_worse(self.error_rate, pick.error_rate)
            && is_no_worse(self.client_error_rate, pick.client_error_rate)
    }
}
