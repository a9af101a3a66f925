//! How late this node's timers fire. When many nodes start at once on few cores, their gossip takes the CPU time that their seed
//! needs. So a node with late timers gathers its news for longer, and gives its probes and suspects more time.

use super::settings::{PROBE_RTT, PROBE_TIMEOUT_MAX};
use std::time::Duration;

/// The cap on the sample from a single stall.
const SAMPLE_MAX: Duration = Duration::from_millis(200);
/// The cap on a sample at a node that is late again and again.
const LASTING_SAMPLE_MAX: Duration = Duration::from_millis(800);
/// Intervals are at least this many times the lag.
const STRETCH: u32 = 20;
/// The highest factor that replaces [`STRETCH`] while many nodes join.
const JOINING_STRETCH_MAX: u32 = 256;
/// The longest interval that results from that factor.
const JOINING_INTERVAL_MAX: Duration = Duration::from_secs(8);
/// Timers are this late on an idle host, too.
const TIMER_SLACK: Duration = Duration::from_millis(3);
/// From this lag on, the node is busy.
const BUSY_LAG: Duration = Duration::from_millis(25);
/// At a busy node, a late wake-up adds this multiple of itself to the time of suspects.
const BUSY_GAIN: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The moving average of how late timers fire.
    average: Duration,
    /// Follows `average` up at once, but down only with acknowledged probes: a starved host has quiet moments.
    probe_timeout: Duration,
    /// The highest recent `average`.
    peak: Duration,
    /// The number of members, while this node is still meeting newcomers; afterwards 0.
    joining: u32,
}

impl Lag {
    /// Records that a timer has fired this `late`. Returns the time that suspects gain by it.
    pub(super) fn record(&mut self, late: Duration) -> Duration {
        let was_busy = self.average >= BUSY_LAG;
        // The cap rises with the average, so that one long stall has little effect, but lasting lag has.
        let late = late.min((3 * self.average).clamp(SAMPLE_MAX, LASTING_SAMPLE_MAX));
        // The new sample weighs a quarter in the average. The peak fades by a sixteenth with each sample.
        self.average = (3 * self.average + late) / 4;
        self.probe_timeout = (self.average * STRETCH).clamp(self.probe_timeout, PROBE_TIMEOUT_MAX);
        self.peak = self.average.max(self.peak * 15 / 16);
        if was_busy { late * BUSY_GAIN } else { Duration::ZERO }
    }

    /// The time for a direct response to a probe.
    pub(super) fn probe_timeout(&self) -> Duration {
        self.probe_timeout.max(PROBE_RTT)
    }

    /// Records an acknowledged probe, which shortens the probe timeout by an eighth.
    pub(super) fn relax(&mut self) {
        self.probe_timeout -= self.probe_timeout / 8;
    }

    /// Sets the number of known `members` while this node is still meeting newcomers; 0 once that has ended.
    pub(super) fn set_joining(&mut self, members: usize) {
        self.joining = u32::try_from(members).unwrap_or(u32::MAX);
    }

    /// `interval`, or longer on a busy host. While many nodes join, it also grows with their number: each newcomer wakes all the
    /// others, and a seed on the same host would get only an nth of its time.
    ///
    /// The result is the longest of `interval`, `STRETCH` times the average lag, and, while more than `STRETCH` members are
    /// known during such a join, the peak lag beyond `TIMER_SLACK` times twice their number, within the two `JOINING` limits.
    pub(super) fn stretch(&self, interval: Duration) -> Duration {
        let joining_factor =
            if self.joining > STRETCH { (2 * self.joining).min(JOINING_STRETCH_MAX) } else { 0 };
        let while_joining =
            (self.peak.saturating_sub(TIMER_SLACK) * joining_factor).min(JOINING_INTERVAL_MAX);
        (self.average * STRETCH).max(while_joining).max(interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_is_late_again_and_again_slows_down_for_long() {
        let (mut lag, ms) = (Lag::default(), Duration::from_millis);
        assert!((0..100).all(|_| lag.record(ms(2)).is_zero()));
        assert_eq!(lag.stretch(ms(200)), ms(200));
        assert_eq!(lag.record(ms(60_000)), ms(0), "a single stall");
        let gained: Duration = (0..10).map(|_| lag.record(ms(200))).sum();
        assert_eq!((gained, lag.probe_timeout()), (ms(20_000), PROBE_TIMEOUT_MAX));
        assert!((ms(3800)..=ms(4000)).contains(&lag.stretch(ms(200))));
        let gained: Duration = (0..12).map(|_| lag.record(ms(0))).sum();
        assert_eq!((gained, lag.stretch(ms(200))), (ms(0), ms(200)));
        (0..13).for_each(|_| lag.relax());
        assert_eq!(lag.probe_timeout(), PROBE_RTT);
        assert!((0..30).map(|_| lag.record(ms(5000))).all(|gained| gained <= ms(8000)));
        assert!((ms(15_000)..=ms(16_000)).contains(&lag.stretch(ms(200))));
    }
}
