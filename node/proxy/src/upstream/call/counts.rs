//! How the calls of an instance have ended since it was last enabled. A deploy judges a new release by these counts.

use p2p_proto::v1::CallCounts;
use p2p_types::{MonotonicTime, outcome::CallOutcome};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub(crate) struct CallCounter {
    /// When counting started, in nanoseconds. A call that started earlier went to the previous process.
    since: AtomicU64,
    succeeded: AtomicU64,
    failed: AtomicU64,
    failed_in_a_row: AtomicU64,
}

fn nanoseconds(moment: MonotonicTime) -> u64 {
    u64::try_from(moment.since(MonotonicTime::default()).as_nanos()).unwrap_or(u64::MAX)
}

impl CallCounter {
    /// Counts a call that has ended, unless it went to the previous process, or its `outcome` says nothing about the process.
    pub(crate) fn record(&self, started_at: MonotonicTime, outcome: CallOutcome) {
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
        } else {
            self.succeeded.fetch_add(1, Relaxed);
            self.failed_in_a_row.store(0, Relaxed);
        }
    }

    /// Begins to count for a new process.
    pub(crate) fn reset(&self, now: MonotonicTime) {
        self.since.store(nanoseconds(now), Relaxed);
        for count in [&self.succeeded, &self.failed, &self.failed_in_a_row] {
            count.store(0, Relaxed);
        }
    }

    pub(crate) fn counts(&self) -> CallCounts {
        let failed = self.failed.load(Relaxed);
        CallCounts {
            ended: self.succeeded.load(Relaxed) + failed,
            failed,
            failed_in_a_row: self.failed_in_a_row.load(Relaxed),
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
            counter.record(at(1), outcome);
        }
        assert_eq!(counter.counts(), CallCounts { ended: 5, failed: 4, failed_in_a_row: 3 });
    }

    #[test]
    fn a_call_to_the_previous_process_does_not_count() {
        let counter = CallCounter::default();
        counter.record(at(1), CallOutcome::Reset);
        counter.reset(at(5));
        counter.record(at(4), CallOutcome::Reset);
        counter.record(at(5), CallOutcome::Success);
        assert_eq!(counter.counts(), CallCounts { ended: 1, failed: 0, failed_in_a_row: 0 });
    }
}
