//! When something was last used, cheap enough to record for every call.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};
use tokio::time::Instant;

const NEVER: u64 = u64::MAX;

/// The time of the last use, to the second.
#[derive(Debug)]
pub struct LastUse {
    created: Instant,
    /// The seconds from `created` until the last use, or [`NEVER`].
    seconds: AtomicU64,
}

impl Default for LastUse {
    fn default() -> Self {
        Self { created: Instant::now(), seconds: AtomicU64::new(NEVER) }
    }
}

/// Each value is equal only to itself.
impl PartialEq for LastUse {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for LastUse {}

impl LastUse {
    /// Records a use. Writes at most once a second, because threads share the cache line.
    pub fn record(&self, now: Instant) {
        let seconds = now.duration_since(self.created).as_secs();
        if self.seconds.load(Relaxed) != seconds {
            self.seconds.store(seconds, Relaxed);
        }
    }

    /// Whether the last use is less than `period` ago.
    pub fn is_within(&self, period: Duration) -> bool {
        let seconds = self.seconds.load(Relaxed);
        seconds != NEVER && self.created.elapsed() < Duration::from_secs(seconds) + period
    }
}
