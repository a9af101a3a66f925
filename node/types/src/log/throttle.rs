//! Limits repeated log lines by time and cause.

use crate::lock;
use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash},
    sync::Mutex,
    time::{Duration, Instant},
};

/// How often a cause that persists is logged.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// A cause that returns after this long is a new incident.
const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of causes, and so of lines per [`QUIET_PERIOD`].
const MAX_CAUSES: usize = 128;

/// Admits a log line when its cause is new or returns after 10 s, and once a minute while it persists.
#[derive(Debug, Default)]
pub struct Throttle(Mutex<BTreeMap<u64, Cause>>);

#[derive(Debug)]
struct Cause {
    logged_at: Instant,
    occurred_at: Instant,
    suppressed: u64,
}

impl Throttle {
    /// A throttle without any causes.
    pub const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Counts an event. If it is to be logged, returns the number of events since the last line about `cause`.
    pub fn admit(&self, cause: impl Hash) -> Option<u64> {
        self.admit_at(Instant::now(), BuildHasherDefault::<DefaultHasher>::new().hash_one(cause))
    }

    fn admit_at(&self, now: Instant, key: u64) -> Option<u64> {
        let mut causes = lock(&self.0);
        if let Some(cause) = causes.get_mut(&key) {
            if now - cause.occurred_at < QUIET_PERIOD && now - cause.logged_at < REPEAT_INTERVAL {
                cause.occurred_at = now;
                cause.suppressed += 1;
                return None;
            }
        } else if causes.len() == MAX_CAUSES {
            // If every cause was logged recently, the new cause is not logged.
            let (&stale, _) = causes.iter().find(|(_, cause)| now - cause.logged_at >= QUIET_PERIOD)?;
            causes.remove(&stale);
        }
        let previous = causes.insert(key, Cause { logged_at: now, occurred_at: now, suppressed: 0 });
        Some(previous.map_or(0, |cause| cause.suppressed) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_outage_hides_neither_another_cause_nor_its_own_return() {
        let throttle = Throttle::new();
        let start = Instant::now();
        let admit = |second, cause| throttle.admit_at(start + Duration::from_secs(second), cause);
        let lines: Vec<_> = (0..125).filter_map(|second| Some((second, admit(second, 0)?))).collect();
        assert_eq!(lines, [(0, 1), (60, 60), (120, 60)]);
        assert_eq!(admit(125, 1), Some(1));
        assert_eq!(admit(134, 0), Some(5));
    }

    #[test]
    fn a_flood_of_causes_is_bounded_and_then_forgotten() {
        let throttle = Throttle::new();
        let start = Instant::now();
        assert_eq!((0..1000).filter_map(|cause| throttle.admit_at(start, cause)).count(), MAX_CAUSES);
        assert_eq!(throttle.admit_at(start + QUIET_PERIOD, 1000), Some(1));
        assert_eq!(lock(&throttle.0).len(), MAX_CAUSES);
    }
}
