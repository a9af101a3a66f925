//! The leaky bucket behind the limits on gossip, enrolments and cancelled calls.

use crate::MonotonicTime;
use std::time::Duration;

/// A leaky bucket whose content is measured in the time that it takes to drain.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeakyBucket {
    empty_at: MonotonicTime,
}

impl LeakyBucket {
    /// Adds `cost`, and returns the new level.
    pub fn add(&mut self, now: MonotonicTime, cost: Duration) -> Duration {
        self.empty_at = self.empty_at.max(now) + cost;
        self.level(now)
    }

    /// Takes back a `cost` that was added.
    pub fn remove(&mut self, cost: Duration) {
        self.empty_at = self.falls_to(cost);
    }

    /// The level at `now`: the time until the bucket is empty.
    pub fn level(self, now: MonotonicTime) -> Duration {
        self.empty_at.since(now)
    }

    /// When the bucket has drained to `level`.
    pub fn falls_to(self, level: Duration) -> MonotonicTime {
        MonotonicTime::at(self.empty_at.elapsed().saturating_sub(level))
    }

    /// Drops what exceeds `level`.
    pub fn cap(&mut self, now: MonotonicTime, level: Duration) {
        self.empty_at = self.empty_at.min(now + level);
    }
}
