//! The pace at which calls that wait for busy instances are released.
//!
//! Each call that ends releases the next. A timer finds the places that other nodes free: it releases one call, and twice as
//! many each time that none was refused. A line that no refusal has opened, as after a restart, first releases all at once.

use crate::Moment;
use std::{collections::BTreeMap, time::Duration};

/// The timer pauses for this part of the time that the first call has waited, so it adds at most as much to any wait.
const PAUSE_DIVISOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A line that has waited for busy instances this long, without emptying, shows that they are overloaded.
pub const OVERLOADED_AFTER: Duration = Duration::from_secs(60);

/// The place of a call in its line, which it takes again if it is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// When the call arrived at this node.
    pub arrived: Moment,
    /// Tells apart the calls that arrived at the same moment.
    pub number: u64,
}

/// The calls that wait for the same instances. While a line exists, new calls join it, so that none overtakes a released
/// call whose refusal is on its way.
#[derive(Debug)]
pub struct Line<C> {
    waiting: BTreeMap<Position, C>,
    /// How many calls the next tick releases.
    burst: usize,
    last_tick: Moment,
    /// Whether the line has had a tick, and no call was refused since.
    is_calm: bool,
    /// The first refusal since the line was last emptied.
    busy_since: Option<Moment>,
}

/// What a tick of the timer has decided.
#[derive(Debug)]
pub struct Tick<C> {
    /// The calls to send, in order.
    pub released: Vec<C>,
    /// Whether the line has served its purpose, so that new calls can go straight to the instances again.
    pub is_over: bool,
}

impl<C> Line<C> {
    /// An empty line that is opened `now`.
    pub fn new(now: Moment) -> Self {
        Self { waiting: BTreeMap::new(), burst: usize::MAX, last_tick: now, is_calm: false, busy_since: None }
    }

    /// Adds a call.
    pub fn join(&mut self, position: Position, call: C) {
        self.waiting.insert(position, call);
    }

    /// Slows the line down, because an instance has refused a call as busy.
    pub fn note_refusal(&mut self, now: Moment) {
        self.burst = 1;
        self.is_calm = false;
        self.busy_since.get_or_insert(now);
    }

    /// Removes a call that has given up.
    pub fn leave(&mut self, position: Position) {
        if self.waiting.remove(&position).is_some() && self.waiting.is_empty() {
            self.busy_since = None;
        }
    }

    /// Takes the call that gets the place of one that has ended.
    pub fn release_next(&mut self) -> Option<C> {
        let (_, call) = self.waiting.pop_first()?;
        if self.waiting.is_empty() {
            self.busy_since = None;
        }
        Some(call)
    }

    /// When [`Self::tick`] is due.
    pub fn next_tick(&self) -> Moment {
        let waited = match self.waiting.first_key_value() {
            Some((first, _)) => self.last_tick.since(first.arrived),
            None => Duration::ZERO,
        };
        self.last_tick + (waited / PAUSE_DIVISOR).clamp(PAUSE_MIN, PAUSE_MAX)
    }

    /// Releases calls to look for free places.
    pub fn tick(&mut self, now: Moment) -> Tick<C> {
        let mut released = Vec::new();
        while released.len() < self.burst
            && let Some((_, call)) = self.waiting.pop_first()
        {
            released.push(call);
        }
        let is_over = self.is_calm && self.waiting.is_empty();
        self.burst = self.burst.saturating_mul(2);
        self.last_tick = now;
        self.is_calm = true;
        Tick { released, is_over }
    }

    /// Whether calls have waited for busy instances for [`OVERLOADED_AFTER`] without a break.
    pub fn is_overloaded(&self, now: Moment) -> bool {
        self.busy_since.is_some_and(|since| now.since(since) >= OVERLOADED_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    fn at(millis: u64) -> Moment {
        Moment::at(Duration::from_millis(millis))
    }

    fn position(call: u64) -> Position {
        Position { arrived: at(0), number: call }
    }

    #[test]
    fn the_timer_adds_at_most_a_quarter_to_a_wait() {
        for (waited, pause) in [(0, 2), (40, 10), (400, 100), (60_000, 100)] {
            let mut line = Line::new(at(waited));
            line.join(position(0), ());
            assert_eq!(line.next_tick(), at(waited + pause));
        }
    }

    #[test]
    fn a_line_outlasts_the_release_of_its_last_call_by_a_tick() {
        let mut line = Line::new(at(0));
        line.join(position(0), ());
        assert!(!line.tick(at(2)).is_over);
        line.note_refusal(at(3));
        line.join(position(0), ());
        assert!(!line.tick(at(4)).is_over);
        assert!(line.tick(at(6)).is_over);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// For the first `foreign` ticks, another node's calls take all places.
        #[test]
        fn a_backlog_drains_in_order_at_the_pace_of_its_server(
            calls in 1..500_u64, places in 1..64_u64, duration in 1..20_u64, foreign in 0..30_u64,
        ) {
            let mut line = Line::new(at(0));
            (0..calls).rev().for_each(|call| line.join(position(call), call));
            let mut ends = Vec::new();
            let mut served = Vec::new();
            let mut refusals = 0;
            let ticks = foreign + calls.div_ceil(places) * duration + 7;
            for now in 0..ticks {
                let ended = ends.extract_if(.., |end| *end == now).count();
                let mut released: Vec<_> = (0..ended).filter_map(|_| line.release_next()).collect();
                released.extend(line.tick(at(now)).released);
                for call in released {
                    if now >= foreign && (ends.len() as u64) < places {
                        ends.push(now + duration);
                        served.push(call);
                    } else {
                        refusals += 1;
                        line.note_refusal(at(now));
                        line.join(position(call), call);
                    }
                }
            }
            prop_assert_eq!(served, Vec::from_iter(0..calls));
            prop_assert!(refusals <= calls + places + ticks);
        }
    }
}
