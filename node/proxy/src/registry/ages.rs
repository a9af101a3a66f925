//! The age of the oldest unary call in flight, without a list of all calls.
//!
//! Calls that begin within the same second share a slot, which holds that second and the number of calls still in flight. A slot
//! whose calls have all ended is reused for another second. So starting and ending a call each cost a single addition.
//!
//! The metrics export that age, because a call that hangs is in no histogram of durations until it ends.

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// The number of seconds that can be distinguished at a time. With calls from more seconds in flight, newer calls may appear
/// older than they are, but the oldest call is never reported as too young.
const SLOTS: usize = 64;

/// The slot in which a call is counted.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotIndex(u8);

#[derive(Debug)]
pub(super) struct Ages {
    start: Instant,
    slots: [SecondSlot; SLOTS],
    /// The slot for new calls: the current second times [`SLOTS`], plus the index, so that one atomic has both.
    current: AtomicU64,
}

/// A slot: the calls in flight that began in one second, counted from the start of `Ages`.
#[derive(Debug, Default)]
struct SecondSlot {
    second: AtomicU64,
    calls: AtomicU32,
}

impl Default for Ages {
    fn default() -> Self {
        let slots = std::array::from_fn(|_| SecondSlot::default());
        Self { start: Instant::now(), slots, current: AtomicU64::new(0) }
    }
}

impl Ages {
    /// Records the start of a call. Pass the returned slot to [`Self::end`].
    pub(super) fn begin(&self, now: Instant) -> SlotIndex {
        let second = now.saturating_duration_since(self.start).as_secs();
        let current = self.current.load(Ordering::Relaxed);
        let mut index = (current % SLOTS as u64) as usize;
        if current / SLOTS as u64 != second {
            index = self.assign_slot(second, index);
        }
        self.slots[index].calls.fetch_add(1, Ordering::Relaxed);
        SlotIndex(index as u8)
    }

    /// Assigns a free slot to a new `second`, and returns it. If no slot is free, the `current` slot goes on with its older
    /// second. Called by the first call that begins in that second.
    #[cold]
    fn assign_slot(&self, second: u64, current: usize) -> usize {
        let free = self.slots.iter().position(|slot| slot.calls.load(Ordering::Relaxed) == 0);
        let index = free.unwrap_or(current);
        if free.is_some() {
            self.slots[index].second.store(second, Ordering::Relaxed);
        }
        self.current.store(second * SLOTS as u64 + index as u64, Ordering::Relaxed);
        index
    }

    pub(super) fn end(&self, SlotIndex(index): SlotIndex) {
        self.slots[usize::from(index)].calls.fetch_sub(1, Ordering::Relaxed);
    }

    /// The number of calls in flight, and the age of the oldest.
    pub(super) fn in_flight(&self, now: Instant) -> (u64, Duration) {
        let mut calls = 0;
        let mut oldest_second: Option<u64> = None;
        for slot in &self.slots {
            let calls_in_slot = slot.calls.load(Ordering::Relaxed);
            if calls_in_slot > 0 {
                calls += u64::from(calls_in_slot);
                let second = slot.second.load(Ordering::Relaxed);
                oldest_second = Some(oldest_second.map_or(second, |oldest| oldest.min(second)));
            }
        }
        let Some(oldest_second) = oldest_second else { return (0, Duration::ZERO) };
        let since_start = now.saturating_duration_since(self.start);
        (calls, since_start.saturating_sub(Duration::from_secs(oldest_second)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_call_is_reported_however_many_came_after_it() {
        let ages = Ages::default();
        let at = |seconds| ages.start + Duration::from_secs(seconds);
        assert_eq!(ages.in_flight(at(5)), (0, Duration::ZERO));
        let (first, second) = (ages.begin(at(5)), ages.begin(at(5)));
        let later = ages.begin(at(8));
        assert_eq!(ages.in_flight(at(10)), (3, Duration::from_secs(5)));
        ages.end(first);
        assert_eq!(ages.in_flight(at(10)), (2, Duration::from_secs(5)));
        ages.end(second);
        assert_eq!(ages.in_flight(at(10)), (1, Duration::from_secs(2)));
        ages.end(later);
        assert_eq!(ages.in_flight(at(10)), (0, Duration::ZERO));
    }

    #[test]
    fn with_too_many_ages_no_call_is_reported_too_young() {
        let ages = Ages::default();
        let at = |seconds| ages.start + Duration::from_secs(seconds);
        let slots: Vec<_> = (0..SLOTS as u64 + 10).map(|second| ages.begin(at(second))).collect();
        assert_eq!(ages.in_flight(at(100)), (slots.len() as u64, Duration::from_secs(100)));
        for index in &slots[..SLOTS] {
            ages.end(*index);
        }
        let (calls, age) = ages.in_flight(at(100));
        assert!(calls == 10 && age >= Duration::from_secs(27), "{calls}, {age:?}");
        // With free slots again, new calls are distinguished.
        let last = ages.begin(at(200));
        for index in &slots[SLOTS..] {
            ages.end(*index);
        }
        assert_eq!(ages.in_flight(at(201)), (1, Duration::from_secs(1)));
        ages.end(last);
    }
}
