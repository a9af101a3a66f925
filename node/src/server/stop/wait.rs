//! Which calls a stopping node waits for, and for how long.
//!
//! A stop has three steps. The node *finishes* the calls in flight while it still serves, *leaves* the routes of other nodes, and
//! then *cuts over*: it accepts no more connections. From then on, new clients wait for the next process, so the last step waits
//! for as few calls as it can. `grace` is `shutdown_grace`, the time that a call gets to finish.

use std::time::Duration;

/// The minimum time for which a leaving node still accepts calls, since some callers do not know yet that it is leaving.
pub(crate) const LEAVE_MIN: Duration = Duration::from_secs(1);
/// How long requests may still arrive after the cut-over has begun.
const ARRIVALS_AFTER_CUT_OVER: Duration = Duration::from_secs(1);
/// How long the host's other clients wait for a call that its client can repeat, such as a long poll.
const REPEATABLE_GRACE: Duration = Duration::from_secs(2);

/// A call in flight that will end by itself, unlike a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenCall {
    /// The time since its start.
    pub age: Duration,
    /// Where the call comes from, and where it is served.
    pub direction: Direction,
    /// Whether the call has no response yet, and its client may send it again.
    pub is_repeatable: bool,
}

/// The way of a call through a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From another node to a server of this host.
    Inbound,
    /// From a client of this node to a service that this host provides.
    Local,
    /// Any call that needs no server of this host: to another node, or to one of this node's own methods.
    Outbound,
}

/// A step of a stop in which the node waits for calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopStep {
    /// Everything serves as usual.
    Finish,
    /// The servers of the calls in this direction may need the node's listeners or TCP services, so those stay open.
    Leave(Direction),
    /// The node accepts no more connections.
    CutOver,
}

impl StopStep {
    /// The longest duration of this step, given `shutdown_grace`.
    pub(crate) fn timeout(self, grace: Duration) -> Duration {
        match self {
            Self::Finish | Self::CutOver => grace,
            Self::Leave(_) => (grace / 2).max(LEAVE_MIN),
        }
    }

    /// Whether this step, which has lasted for `elapsed`, still waits for `call`.
    pub(crate) fn awaits(self, call: OpenCall, elapsed: Duration, grace: Duration) -> bool {
        let is_awaited = match self {
            // Only calls that began before this step are awaited.
            Self::Finish => call.age >= elapsed,
            Self::Leave(direction) => call.direction == direction && call.age < grace,
            Self::CutOver => {
                let has_used_up_grace =
                    call.age >= grace || (call.is_repeatable && elapsed >= REPEATABLE_GRACE);
                // Later calls are not awaited, or a client that keeps calling could prolong the stop.
                let has_arrived_in_time = call.age + ARRIVALS_AFTER_CUT_OVER >= elapsed;
                has_arrived_in_time && !has_used_up_grace
            }
        };
        is_awaited && elapsed < self.timeout(grace)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use std::ops::Range;

    const GRACE: Duration = Duration::from_secs(10);
    const SIGNAL: u64 = 100;

    /// The seconds of the cut-over, for outbound calls that last from one second to another.
    fn cut_over(calls: &[Range<u64>], is_repeatable: bool) -> Range<u64> {
        let end_of = |step: StopStep, began: u64| {
            let awaits = |call: &Range<u64>, now: u64| {
                let age = Duration::from_secs(now - call.start);
                let open = OpenCall { age, direction: Direction::Outbound, is_repeatable };
                step.awaits(open, Duration::from_secs(now - began), GRACE)
            };
            (began..).find(|now| !calls.iter().any(|call| call.contains(now) && awaits(call, *now))).unwrap()
        };
        let began = end_of(StopStep::Finish, SIGNAL) + LEAVE_MIN.as_secs();
        began..end_of(StopStep::CutOver, began)
    }

    #[test]
    fn every_call_has_its_grace_and_only_those_after_the_signal_delay_other_clients() {
        for seed in 0..2000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut draw = |_| {
                let start = rng.random_range(80..115);
                start..start + rng.random_range(1..40)
            };
            let mut calls: Vec<_> = (0..seed % 6).map(&mut draw).collect();
            let closed = cut_over(&calls, false);
            for call in calls.iter().filter(|call| call.start <= closed.start) {
                assert!(closed.end >= call.end.min(call.start.max(SIGNAL) + 10), "seed {seed}");
            }
            assert!(closed.end <= SIGNAL + 21, "seed {seed}");
            assert!(cut_over(&calls, true).count() <= 2, "seed {seed}");
            calls.retain(|call| call.start <= SIGNAL);
            assert!(cut_over(&calls, false).is_empty(), "seed {seed}");
        }
    }
}
