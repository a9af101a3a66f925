//! The pace at which waiting calls are released to a service.
//!
//! All go at once, in order, until one is refused as busy. After that, each call that ends releases the next. A timer finds
//! the places that other nodes free: it releases one call, and twice as many each time that none was refused.

use std::{collections::BTreeMap, time::Duration};

/// The interval of that timer.
pub const TICK: Duration = Duration::from_millis(100);

/// The calls that wait for the same instances, ordered by `K`.
#[derive(Debug)]
pub struct Line<K, C> {
    waiting: BTreeMap<K, C>,
    /// How many calls the next tick releases.
    burst: usize,
}

impl<K, C> Default for Line<K, C> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), burst: usize::MAX }
    }
}

impl<K: Ord, C> Line<K, C> {
    /// Whether no call waits.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds a call. One that `was_refused` as busy slows the line down.
    pub fn join(&mut self, position: K, call: C, was_refused: bool) {
        self.waiting.insert(position, call);
        if was_refused {
            self.burst = 1;
        }
    }

    /// Removes a call that waits no longer.
    pub fn leave(&mut self, position: &K) {
        self.waiting.remove(position);
    }

    /// Takes the call to release because another has ended.
    pub fn release_one(&mut self) -> Option<C> {
        self.waiting.pop_first().map(|(_, call)| call)
    }

    /// Takes the calls that the timer releases.
    pub fn tick(&mut self) -> Vec<C> {
        let burst = self.burst;
        self.burst = burst.saturating_mul(2);
        std::iter::from_fn(|| self.release_one()).take(burst).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// For the first `foreign` ticks, another node's calls take all places.
        #[test]
        fn a_backlog_drains_in_order_at_the_pace_of_its_server(
            calls in 1..500_usize, places in 1..64_usize, duration in 1..20_usize, foreign in 0..30_usize,
        ) {
            let mut line = Line::default();
            (0..calls).rev().for_each(|call| line.join(call, call, false));
            let mut ends = Vec::new();
            let mut served = Vec::new();
            let mut refusals = 0;
            let ticks = foreign + calls.div_ceil(places) * duration + 7;
            for now in 0..ticks {
                let ended = ends.extract_if(.., |end| *end == now).count();
                let mut released: Vec<_> = (0..ended).filter_map(|_| line.release_one()).collect();
                released.extend(line.tick());
                for call in released {
                    if now >= foreign && ends.len() < places {
                        ends.push(now + duration);
                        served.push(call);
                    } else {
                        refusals += 1;
                        line.join(call, call, true);
                    }
                }
            }
            prop_assert_eq!(served, Vec::from_iter(0..calls));
            prop_assert!(refusals <= calls + places + ticks);
        }
    }
}
