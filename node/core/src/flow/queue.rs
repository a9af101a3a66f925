//! A queue is not a long link. On a slow one, a large window only makes a download stand before all other streams.
//!
//! The two look alike while the link is full. So once pings stay slow, the window falls to almost nothing for one of them, as in
//! BBR's ProbeRTT. That gives the unloaded round trip, and the window then follows the rate times that.

use super::{ROUND_TRIP_EXPIRY, WINDOW_BASE, WINDOW_LONG_LINK};
use crate::Moment;
use std::time::Duration;

/// The window of a probe, and the lowest limit.
const LIMIT_MIN: u32 = 16 << 10;
/// A shorter delay is always acceptable. Busy hosts cause as much.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// How long pings must be slow before the window is limited, so that a burst passes at full speed.
const STANDING: Duration = Duration::from_secs(1);

/// A ping whose sender already knew the window.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The window of each stream.
    pub window: u32,
    /// The data that arrived before the response.
    pub received: u64,
    /// How long that took.
    pub took: Duration,
}

impl Sample {
    /// The window at which the ping would have taken `delay`.
    fn window_for(self, delay: Duration) -> u32 {
        let queued = u128::from(self.received.min(self.window.into()));
        u32::try_from(queued * delay.as_micros() / self.took.as_micros().max(1))
            .unwrap_or(u32::MAX)
            .max(LIMIT_MIN)
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Holds how long pings have been slow.
    Unlimited(Duration),
    /// Holds the last sample under load.
    Probing(Sample),
    Limited {
        window: u32,
        probed: Moment,
    },
}

/// Limits the window of a connection between nodes to what its link carries without a long queue.
#[derive(Debug)]
pub struct QueueLimit {
    state: State,
    unloaded: Duration,
}

impl QueueLimit {
    /// For a connection whose first round trip took `unloaded`.
    pub fn new(unloaded: Duration) -> Self {
        Self { state: State::Unlimited(Duration::ZERO), unloaded }
    }

    /// The largest window that a stream may have.
    pub fn window(&self) -> u32 {
        match self.state {
            State::Unlimited(_) => u32::MAX,
            State::Probing(_) => LIMIT_MIN,
            State::Limited { window, .. } => window,
        }
    }

    /// Whether a ping is due, after this much data since the last.
    pub fn needs_sample(&self, received: u64) -> bool {
        match self.state {
            State::Unlimited(_) => false,
            State::Probing(_) => true,
            State::Limited { .. } => received >= u64::from(LIMIT_MIN / 2),
        }
    }

    /// Records a sample. The connection would have the window `wanted` without this limit.
    pub fn record(&mut self, now: Moment, sample: Sample, wanted: u32) {
        let is_probe = matches!(self.state, State::Probing(_));
        self.unloaded = if is_probe { sample.took } else { self.unloaded.min(sample.took) };
        // A receiver returns window in steps, so less would not fill the link.
        let delay = DELAY_MIN.max(3 * self.unloaded);
        let fitting = sample.window_for(delay);
        // Otherwise, our own data does not explain the time.
        let is_loaded = sample.received >= u64::from(sample.window.min(WINDOW_BASE) / 4);
        let is_slow = is_loaded && sample.took > delay + delay / 4;
        self.state = match self.state {
            State::Unlimited(_) if !is_slow => State::Unlimited(Duration::ZERO),
            State::Unlimited(slow) if slow + sample.took < STANDING => State::Unlimited(slow + sample.took),
            State::Unlimited(_) => State::Probing(sample),
            State::Probing(loaded) => State::Limited { window: loaded.window_for(delay), probed: now },
            State::Limited { .. } if fitting >= wanted.max(WINDOW_LONG_LINK) => {
                State::Unlimited(Duration::ZERO)
            }
            State::Limited { probed, .. } if is_loaded && now.since(probed) >= ROUND_TRIP_EXPIRY => {
                State::Probing(sample)
            }
            State::Limited { window, probed } if is_slow || fitting - fitting / 5 > window => {
                State::Limited { window: fitting, probed }
            }
            limited @ State::Limited { .. } => limited,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::WINDOW_MAX;
    use proptest::prelude::*;

    /// Downloads for 30 s. Returns the share of the link that was used, and the slowest ping.
    fn download(
        limit: &mut QueueLimit,
        now: &mut Moment,
        rate: f64,
        round_trip: Duration,
        streams: f64,
    ) -> (f64, Duration) {
        let start = *now;
        let mut total = 0.0;
        let mut slowest = Duration::ZERO;
        while now.since(start).as_secs() < 30 {
            let window = limit.window().min(WINDOW_MAX);
            let received = streams * f64::from(window) * 2.0 / 3.0;
            let took = round_trip.max(Duration::from_secs_f64(received / rate));
            *now = *now + took;
            limit.record(*now, Sample { window, received: received as u64, took }, WINDOW_MAX);
            total += received;
            slowest = slowest.max(took);
        }
        (total / rate / now.since(start).as_secs_f64(), slowest)
    }

    proptest! {
        #[test]
        fn a_link_that_changes_stays_full_without_a_long_queue(
            links in prop::collection::vec((10..500_u32, 1..200_u64, 1..4_u32), 1..4),
        ) {
            let mut limit = QueueLimit::new(Duration::from_millis(links[0].1));
            let mut now = Moment::default();
            for (megabits, millis, streams) in links {
                let round_trip = Duration::from_millis(millis);
                let mut run = || download(&mut limit, &mut now, f64::from(megabits) * 125e3, round_trip, streams.into());
                run();
                run();
                let (share, slowest) = run();
                prop_assert!(share > 0.95, "{share}");
                prop_assert!(limit.window() == u32::MAX || slowest <= DELAY_MIN.max(3 * round_trip).mul_f64(1.3), "{slowest:?}");
                prop_assert!(slowest < STANDING);
            }
        }
    }

    #[test]
    fn a_stall_without_data_limits_nothing() {
        let mut limit = QueueLimit::new(Duration::from_millis(1));
        limit.record(
            Moment::default(),
            Sample { window: WINDOW_BASE, received: 900, took: 9 * STANDING },
            WINDOW_BASE,
        );
        assert_eq!(limit.window(), u32::MAX);
    }
}
