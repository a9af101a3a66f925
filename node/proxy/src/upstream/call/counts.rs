//! How the calls of an instance have ended since it was last enabled. A deploy judges a new release by these counts.

use p2p_proto::v1::{CallCounts, ResponseCounts};
use p2p_types::{MonotonicTime, Protocol, outcome::CallOutcome};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub(crate) struct CallCounter {
    /// When counting started, in nanoseconds. A call that started earlier went to the previous process.
    since: AtomicU64,
    succeeded: AtomicU64,
    failed: AtomicU64,
    failed_in_a_row: AtomicU64,
    client_errors: AtomicU64,
    /// A bit for each of the latest calls that have not failed, which is set for a 4xx.
    latest_client_errors: AtomicU64,
    awaited: AtomicU32,
    begun: AtomicU64,
}

/// A request that awaits its response, until this is dropped.
#[derive(Debug)]
pub(crate) struct OpenRequest<'a>(&'a CallCounter);

impl OpenRequest<'_> {
    /// Records that the server has begun its response, which may never end.
    pub(crate) fn begin_response(self) {
        self.0.begun.fetch_add(1, Relaxed);
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.0.awaited.fetch_sub(1, Relaxed);
    }
}

fn nanoseconds(moment: MonotonicTime) -> u64 {
    u64::try_from(moment.since(MonotonicTime::default()).as_nanos()).unwrap_or(u64::MAX)
}

impl CallCounter {
    /// Counts a request as awaiting its response. `None` for a long poll, whose response is never due.
    pub(crate) fn open(&self, is_long_poll: bool) -> Option<OpenRequest<'_>> {
        if is_long_poll {
            return None;
        }
        self.awaited.fetch_add(1, Relaxed);
        Some(OpenRequest(self))
    }

    /// Counts a call that has ended, unless it went to the previous process, or its `outcome` says nothing about the process.
    pub(crate) fn record(&self, started_at: MonotonicTime, outcome: CallOutcome, protocol: Protocol) {
        let is_neutral = matches!(
            outcome,
            CallOutcome::Cancelled | CallOutcome::Refused | CallOutcome::Denied | CallOutcome::Planned
        );
        if is_neutral || nanoseconds(started_at) < self.since.load(Relaxed) {
            return;
        }
        // A release that has lost a method is as bad for its callers as a release whose calls fail.
        if outcome.class().failed || outcome == CallOutcome::Unimplemented {
            self.failed.fetch_add(1, Relaxed);
            self.failed_in_a_row.fetch_add(1, Relaxed);
            return;
        }
        let is_client_error = outcome == CallOutcome::ClientError && protocol == Protocol::Http;
        let count = if is_client_error { &self.client_errors } else { &self.succeeded };
        count.fetch_add(1, Relaxed);
        self.failed_in_a_row.store(0, Relaxed);
        // Of two calls that end at once, one may be lost. That does no harm to a sample.
        let earlier = self.latest_client_errors.load(Relaxed);
        self.latest_client_errors.store((earlier << 1) | u64::from(is_client_error), Relaxed);
    }

    /// Begins to count for a new process.
    pub(crate) fn reset(&self, now: MonotonicTime) {
        self.since.store(nanoseconds(now), Relaxed);
        for count in [
            &self.succeeded,
            &self.failed,
            &self.failed_in_a_row,
            &self.client_errors,
            &self.latest_client_errors,
            &self.begun,
        ] {
            count.store(0, Relaxed);
        }
    }

    pub(crate) fn counts(&self) -> CallCounts {
        let failed = self.failed.load(Relaxed);
        CallCounts {
            ended: self.succeeded.load(Relaxed) + self.client_errors.load(Relaxed) + failed,
            failed,
            failed_in_a_row: self.failed_in_a_row.load(Relaxed),
        }
    }

    /// Read this after [`Self::counts`]. A 4xx that ends in between then does not look like a success.
    pub(crate) fn responses(&self) -> ResponseCounts {
        let client_errors = self.client_errors.load(Relaxed);
        let not_failed = self.succeeded.load(Relaxed) + client_errors;
        ResponseCounts {
            awaited: self.awaited.load(Relaxed),
            begun: self.begun.load(Relaxed),
            client_errors,
            latest: u32::try_from(not_failed).unwrap_or(u32::MAX).min(u64::BITS),
            latest_client_errors: self.latest_client_errors.load(Relaxed).count_ones(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime::at(Duration::from_secs(seconds))
    }

    #[test]
    fn only_outcomes_of_the_process_count() {
        let counter = CallCounter::default();
        for outcome in [
            CallOutcome::of_http(500),
            CallOutcome::of_http(404),
            CallOutcome::Reset,
            CallOutcome::Refused,
            CallOutcome::Cancelled,
            CallOutcome::Planned,
            CallOutcome::ConnectFailure,
            CallOutcome::Unimplemented,
        ] {
            counter.record(at(1), outcome, Protocol::Http);
        }
        assert_eq!(counter.counts(), CallCounts { ended: 5, failed: 4, failed_in_a_row: 3 });
    }

    #[test]
    fn a_call_to_the_previous_process_does_not_count() {
        let counter = CallCounter::default();
        counter.record(at(1), CallOutcome::Reset, Protocol::Http);
        counter.reset(at(5));
        counter.record(at(4), CallOutcome::Reset, Protocol::Http);
        counter.record(at(5), CallOutcome::Success, Protocol::Http);
        assert_eq!(counter.counts(), CallCounts { ended: 1, failed: 0, failed_in_a_row: 0 });
    }

    #[test]
    fn the_latest_client_errors_are_those_of_64_http_responses() {
        let counter = CallCounter::default();
        for status in [404; 70].into_iter().chain([200; 4]) {
            counter.record(at(1), CallOutcome::of_http(status), Protocol::Http);
        }
        counter.record(at(1), CallOutcome::ClientError, Protocol::Grpc);
        let expected = ResponseCounts {
            client_errors: 70,
            latest: 64,
            latest_client_errors: 59,
            ..ResponseCounts::default()
        };
        assert_eq!(counter.responses(), expected);
        counter.reset(at(2));
        assert_eq!(counter.responses(), ResponseCounts::default());
    }

    #[test]
    fn a_request_is_awaited_until_its_response_begins_or_its_caller_leaves() {
        let counter = CallCounter::default();
        let [answered, abandoned, long_poll] =
            [false, false, true].map(|is_long_poll| counter.open(is_long_poll));
        assert!(long_poll.is_none());
        assert_eq!(counter.responses().awaited, 2);
        answered.unwrap().begin_response();
        drop(abandoned);
        assert_eq!(counter.responses(), ResponseCounts { begun: 1, ..ResponseCounts::default() });
    }
}
