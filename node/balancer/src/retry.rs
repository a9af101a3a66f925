//! The budget for retrying calls that a provider may already have processed.

use p2p_types::MonotonicTime;

/// The length of the sliding window, in seconds.
const WINDOW_SECONDS: usize = 10;
/// The percentage of calls that may be retried.
const RETRY_PERCENT: u64 = 20;
/// The number of retries per second that is always allowed.
const RETRIES_PER_SECOND_MIN: u64 = 10;

/// A retry budget: if every call fails, unlimited retries would double the load that causes the failures. A fifth of the
/// calls of the last 10 s may be retried, or 10 per second if that is more.
#[derive(Clone, Debug, Default)]
pub struct RetryBudget {
    /// One bucket per second, at the index `second % WINDOW_SECONDS`.
    buckets: [Bucket; WINDOW_SECONDS],
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    second: u64,
    calls: u64,
    retries: u64,
}

impl RetryBudget {
    /// The bucket of the present second, emptied if it still holds an earlier second.
    fn bucket(&mut self, now: MonotonicTime) -> &mut Bucket {
        let second = now.elapsed().as_secs();
        let length = u64::try_from(WINDOW_SECONDS).unwrap_or(1);
        let index = usize::try_from(second % length).unwrap_or_default();
        let bucket = &mut self.buckets[index];
        if bucket.second != second {
            *bucket = Bucket { second, ..Bucket::default() };
        }
        bucket
    }

    /// Counts the first attempt of a call.
    pub fn record_call(&mut self, now: MonotonicTime) {
        self.bucket(now).calls += 1;
    }

    /// Takes one retry from the budget; returns whether one was left.
    pub fn take(&mut self, now: MonotonicTime) -> bool {
        let second = now.elapsed().as_secs();
        let length = u64::try_from(WINDOW_SECONDS).unwrap_or(1);
        let recent = self.buckets.iter().filter(|bucket| bucket.second + length > second);
        let mut calls = 0;
        let mut retries = 0;
        for bucket in recent {
            calls += bucket.calls;
            retries += bucket.retries;
        }
        let allowed = (calls * RETRY_PERCENT / 100).max(RETRIES_PER_SECOND_MIN * length);
        if retries >= allowed {
            return false;
        }
        self.bucket(now).retries += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn at(milliseconds: u64) -> MonotonicTime {
        MonotonicTime::at(Duration::from_millis(milliseconds))
    }

    fn taken(budget: &mut RetryBudget, now: MonotonicTime) -> usize {
        (0..100_000).take_while(|_| budget.take(now)).count()
    }

    #[test]
    fn few_calls_may_be_made_again_a_hundred_times_in_ten_seconds() {
        let mut budget = RetryBudget::default();
        assert_eq!(taken(&mut budget, at(0)), 100);
        assert_eq!(taken(&mut budget, at(9_999)), 0);
        assert_eq!(taken(&mut budget, at(10_000)), 100);
    }

    #[test]
    fn of_many_calls_a_fifth_may_be_made_again() {
        let mut budget = RetryBudget::default();
        for millisecond in 0..10_000 {
            budget.record_call(at(millisecond));
        }
        assert_eq!(taken(&mut budget, at(9_999)), 2_000);
        // One second later, the first thousand calls have left the window, and so on.
        assert_eq!(taken(&mut budget, at(10_000)), 0);
        assert_eq!(taken(&mut budget, at(19_500)), 100);
    }

    proptest::proptest! {
        #[test]
        fn whatever_happens_no_ten_seconds_see_more_than_is_allowed(
            steps in proptest::collection::vec((0_u64..700, 0_u64..60, 0_usize..40), 1..200),
        ) {
            let (mut budget, mut now) = (RetryBudget::default(), 0);
            let (mut calls, mut retries) = (Vec::new(), Vec::new());
            for (delay, called, requested) in steps {
                now += delay;
                for _ in 0..called {
                    budget.record_call(at(now));
                    calls.push(now / 1000);
                }
                for _ in 0..requested {
                    let within = |times: &[u64]| times.iter().filter(|time| **time + 10 > now / 1000).count() as u64;
                    let allowed = (within(&calls) / 5).max(100);
                    let had = within(&retries);
                    proptest::prop_assert_eq!(budget.take(at(now)), had < allowed);
                    if had < allowed {
                        retries.push(now / 1000);
                    }
                }
            }
        }
    }
}
