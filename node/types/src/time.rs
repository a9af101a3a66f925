//! The clock that callers pass in.
//!
//! Gossip and the balancer read no clock themselves, so tests can run them in virtual time. Unlike an `Instant`, this time can be
//! made from any number.

use std::{ops::Add, time::Duration};

/// A point on the caller's monotonic clock, as the time since that clock started. Only differences are
/// meaningful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonotonicTime(Duration);

impl MonotonicTime {
    /// The moment `elapsed` after the clock's start.
    pub const fn at(elapsed: Duration) -> Self {
        Self(elapsed)
    }

    /// Time since the clock's start.
    pub const fn elapsed(self) -> Duration {
        self.0
    }

    /// Time since `earlier`, or zero if that lies in the future.
    pub fn since(self, earlier: MonotonicTime) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for MonotonicTime {
    type Output = MonotonicTime;
    fn add(self, duration: Duration) -> MonotonicTime {
        MonotonicTime(self.0.saturating_add(duration))
    }
}
