//! Detection of clients that cancel calls as soon as they have made them (rapid reset, CVE-2023-44487).

use p2p_types::{MonotonicTime, bucket::LeakyBucket};
use std::time::Duration;

/// How many calls a client may keep cancelling immediately per `RESETS_WINDOW` without being cut off.
pub const RESETS_MAX: u32 = 1000;
/// The period of that rate.
const RESETS_WINDOW: Duration = Duration::from_secs(10);
/// A cancellation within this time of the call's start is immediate. Later cancellations are legitimate: the caller ran out of
/// time or changed its mind.
pub const IMMEDIATE_WITHIN: Duration = Duration::from_millis(50);

/// How many calls a client may cancel at once, for each stream that it may have. After a stall, all calls that timed out in it
/// arrive together with their cancellations, and each may count twice.
const BURST_PER_STREAM: u32 = 4;

/// Judges the rate at which one client cancels calls immediately.
#[derive(Debug)]
pub struct ResetLimiter {
    /// How many calls may be cancelled at once.
    burst: u32,
    bucket: LeakyBucket,
}

impl ResetLimiter {
    /// For a client that may have this many concurrent calls.
    pub fn for_streams(streams: u32) -> Self {
        Self { burst: Self::burst(streams), bucket: LeakyBucket::default() }
    }

    /// How many calls a client with this many concurrent `streams` may cancel at once.
    pub fn burst(streams: u32) -> u32 {
        streams.saturating_mul(BURST_PER_STREAM).max(RESETS_MAX)
    }

    /// Records a call cancelled at `now`, when it had the age `call_age`. Returns whether the client has exceeded its limit.
    pub fn record_cancellation(&mut self, now: MonotonicTime, call_age: Duration) -> bool {
        if call_age > IMMEDIATE_WITHIN {
            return false;
        }
        let cost_per_reset = RESETS_WINDOW / RESETS_MAX;
        self.bucket.add(now, cost_per_reset) > cost_per_reset * self.burst
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn stalls_are_forgiven_and_floods_are_not(streams in 1..3000_u32, start in 0..100_000_u64) {
            let (mut resets, mut now) = (ResetLimiter::for_streams(streams), MonotonicTime::at(Duration::from_millis(start)));
            for _stall in 0..5 {
                prop_assert!(!(0..2 * streams).any(|_| resets.record_cancellation(now, Duration::ZERO)));
                prop_assert!(!(0..10_000).any(|_| resets.record_cancellation(now, 2 * IMMEDIATE_WITHIN)), "these ran out of time");
                now = now + Duration::from_secs(60);
            }
            let mut flood = (0..20_000).map(|millis| now + Duration::from_millis(millis));
            prop_assert!(flood.any(|now| resets.record_cancellation(now, IMMEDIATE_WITHIN)));
        }
    }
}
