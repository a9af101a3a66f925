//! foca's timers, ordered by due time.
//!
//! foca, the SWIM library, has no clock: it requests timers, and its driver hands each back when it is due.

use super::{LifeId, settings::GOSSIP_PERIOD};
use foca::Timer;
use p2p_types::{tag::ByNode, time::MonotonicTime};
use std::collections::BTreeMap;

/// The position of a timer in the queue. The fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimerKey {
    at: MonotonicTime,
    sequence: u64,
}

/// Timers that have not fired yet. Timers due at the same time fire in the order in which they were set.
#[derive(Default)]
pub(super) struct Timers {
    pub(super) waiting: BTreeMap<TimerKey, Timer<LifeId>>,
    sequence: u64,
    /// The timers by which foca forgets nodes that are down, one per node: a later life replaces an earlier life. There may be
    /// any number of lives, and each timer runs for a day.
    removals: ByNode<TimerKey>,
    /// The timer of periodic gossip while there is no news. It would wake the node five times a second.
    resting: Option<(MonotonicTime, Timer<LifeId>)>,
}

impl Timers {
    /// Sets a timer to fire `at` that time. The timer of periodic gossip rests until [`Self::resume_gossip`].
    pub(super) fn set(&mut self, at: MonotonicTime, timer: Timer<LifeId>) {
        if matches!(timer, Timer::PeriodicGossip(_)) {
            self.resting = Some((at, timer));
        } else {
            self.push(at, timer);
        }
    }

    /// Adds a timer to the queue. A timer that removes a node replaces the earlier timer for that node.
    fn push(&mut self, at: MonotonicTime, timer: Timer<LifeId>) {
        self.sequence += 1;
        let key = TimerKey { at, sequence: self.sequence };
        if let Timer::RemoveDown(life) = &timer
            && let Some(earlier) = self.removals.insert(life.node.clone(), key)
        {
            self.waiting.remove(&earlier);
        }
        self.waiting.insert(key, timer);
    }

    /// Lets the resting timer of periodic gossip fire again, at the next beat of its former rhythm.
    pub(super) fn resume_gossip(&mut self, now: MonotonicTime) {
        if let Some((at, timer)) = self.resting.take() {
            let missed = now.since(at).as_nanos().div_ceil(GOSSIP_PERIOD.as_nanos());
            let missed = u32::try_from(missed).unwrap_or(u32::MAX);
            self.push(at + GOSSIP_PERIOD.saturating_mul(missed), timer);
        }
    }

    pub(super) fn next(&self) -> Option<MonotonicTime> {
        self.waiting.keys().next().map(|key| key.at)
    }

    /// Takes the next timer that is due.
    pub(super) fn pop_due(&mut self, now: MonotonicTime) -> Option<Timer<LifeId>> {
        let timer = self.waiting.first_entry().filter(|first| first.key().at <= now)?.remove();
        if let Timer::RemoveDown(life) = &timer {
            self.removals.remove(&life.node);
        }
        Some(timer)
    }

    pub(super) fn clear(&mut self) {
        self.waiting.clear();
        self.removals.clear();
        self.resting = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn gossip_rests_while_there_is_no_news_and_then_keeps_its_rhythm() {
        let ms = |ms| MonotonicTime::at(Duration::from_millis(ms));
        let mut timers = Timers::default();
        timers.set(ms(250), Timer::PeriodicGossip(0));
        assert_eq!(timers.next(), None, "nothing wakes the node");
        timers.resume_gossip(ms(900));
        assert_eq!(timers.next(), Some(ms(1_050)));
        assert!(timers.pop_due(ms(1_050)).is_some());
        timers.set(ms(1_250), Timer::PeriodicGossip(0));
        timers.resume_gossip(ms(1_050));
        assert_eq!(timers.next(), Some(ms(1_250)), "there is more news");
    }
}
