//! How long the calls in flight may take once their instance is drained.

use super::routing::NewCalls;
use std::time::Duration;

/// The wait if no new call waits for the restart.
const WITHOUT_QUEUE: Duration = Duration::from_secs(30);
/// The shortest wait while new calls are queued.
const WITH_QUEUE_MIN: Duration = Duration::from_secs(5);

/// Both times start with the drain.
#[derive(Clone, Copy, Debug)]
pub(super) struct DrainWait {
    /// For streams, TCP connections and long polls, which rarely end by themselves.
    pub(super) streams: Duration,
    /// For unanswered requests, which the server may already have executed. Never shorter than `streams`.
    pub(super) requests: Duration,
}

impl DrainWait {
    /// `flag` is `--drain-wait`.
    pub(super) fn new(flag: Option<Duration>, new_calls: NewCalls) -> Self {
        if let Some(wait) = flag {
            return Self { streams: wait, requests: wait };
        }
        match new_calls {
            NewCalls::GoElsewhere | NewCalls::Fail => {
                Self { streams: WITHOUT_QUEUE, requests: WITHOUT_QUEUE }
            }
            // The other two thirds are left for the restart.
            NewCalls::Wait(queue_timeout) => {
                Self { streams: WITH_QUEUE_MIN, requests: WITH_QUEUE_MIN.max(queue_timeout / 3) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds for streams, and for requests.
    fn seconds(flag: Option<u64>, new_calls: NewCalls) -> [u64; 2] {
        let wait = DrainWait::new(flag.map(Duration::from_secs), new_calls);
        [wait.streams.as_secs(), wait.requests.as_secs()]
    }

    fn queue(seconds: u64) -> NewCalls {
        NewCalls::Wait(Duration::from_secs(seconds))
    }

    #[test]
    fn requests_get_a_third_of_the_queue_timeout_and_at_least_five_seconds() {
        assert_eq!(seconds(None, queue(3)), [5, 5]);
        assert_eq!(seconds(None, queue(30)), [5, 10]);
        assert_eq!(seconds(None, queue(150)), [5, 50]);
    }

    #[test]
    fn all_calls_get_the_same_time_without_a_queue_or_with_the_flag() {
        assert_eq!(seconds(None, NewCalls::GoElsewhere), [30, 30]);
        assert_eq!(seconds(Some(2), queue(30)), [2, 2]);
    }
}
