//! How late this node's timers fire. When many nodes start at once on few cores, their gossip takes the time that their seed
//! needs, so each of them gathers its news for longer, and gives its suspects more time.

use std::time::Duration;

/// A single stall counts for no more than this.
const SAMPLE_MAX: Duration = Duration::from_millis(200);
/// Intervals are at least this many times the lag.
const STRETCH: u32 = 20;
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// From this lag on, a late wake-up adds a multiple of itself to the time of suspects.
const BUSY: (Duration, u32) = (Duration::from_millis(25), 10);

/// A moving average.
#[derive(Debug, Default)]
pub(super) struct Lag(Duration);

impl Lag {
    /// Records that a timer has fired this `late`. Returns the time that suspects gain by it.
    pub(super) fn note(&mut self, late: Duration) -> Duration {
        let (was_busy, late) = (self.0 >= BUSY.0, late.min(SAMPLE_MAX));
        self.0 = (3 * self.0 + late) / 4;
        if was_busy { late * BUSY.1 } else { Duration::ZERO }
    }

    pub(super) fn stretch(&self, interval: Duration) -> Duration {
        (self.0 * STRETCH).min(INTERVAL_MAX).max(interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_is_late_again_and_again_slows_down_for_long() {
        let (mut lag, ms) = (Lag::default(), Duration::from_millis);
        assert!((0..100).all(|_| lag.note(ms(2)).is_zero()));
        assert_eq!(lag.stretch(ms(200)), ms(200));
        assert_eq!(lag.note(ms(60_000)), ms(0), "a single stall");
        let gained: Duration = (0..10).map(|_| lag.note(ms(300))).sum();
        assert_eq!((gained, lag.stretch(ms(200))), (ms(20_000), INTERVAL_MAX));
        let gained: Duration = (0..12).map(|_| lag.note(ms(0))).sum();
        assert_eq!((gained, lag.stretch(ms(200))), (ms(0), ms(200)));
    }
}
