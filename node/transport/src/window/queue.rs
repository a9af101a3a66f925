//! Limits the window on a slow link, where a large window only lets a download queue up ahead of all other streams.
//!
//! While a link is full, a long queue and a long distance look alike: both make pings slow. So once pings stay slow, the window
//! falls to almost nothing for one ping, as in BBR's ProbeRTT. That gives the unloaded round trip, and the window then follows
//! the rate times that.
//!
//! Pings and window updates also wait behind what we send ourselves, which no smaller window cures. So nothing is limited while
//! we send in bulk, and a slow ping never shrinks a window without a probe.

use super::{ROUND_TRIP_EXPIRY, WINDOW_BASE, WINDOW_LONG_LINK};
use p2p_types::MonotonicTime;
use std::time::Duration;

/// The window of a probe, and the lowest limit.
const LIMIT_MIN: u32 = 16 << 10;
/// A shorter delay is always acceptable. Busy hosts cause as much.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// How long pings must be slow before the window is limited, so that a burst passes at full speed.
const SLOW_PERIOD_MIN: Duration = Duration::from_secs(1);
/// A connection sends in bulk if it writes this many bytes within [`BULK_PERIOD`], which is half a megabit a second.
const BULK_BYTES: u64 = 16 << 10;
const BULK_PERIOD: Duration = Duration::from_millis(250);
/// The samples that bulk spoils: the ping that is on its way, and the next, which waits behind it.
const SAMPLES_SPOILED_BY_BULK: u8 = 2;

/// The measurement of one ping, sent after the other side had acknowledged the window.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The window of each stream.
    pub window: u32,
    /// The data that arrived before the response.
    pub received: u64,
    /// The time until the response.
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
enum LimitState {
    /// No limit applies. The value is how long pings have been slow.
    Unlimited(Duration),
    /// The window is [`LIMIT_MIN`] until a ping has measured the unloaded round trip. The value is the last sample under load.
    Probing(Sample),
    /// The limit is `window`, and the last probe ended at `probed_at`.
    Limited { window: u32, probed_at: MonotonicTime },
}

/// Limits the window of a connection between nodes to what its link carries without a long queue.
#[derive(Debug)]
pub struct QueueLimit {
    state: LimitState,
    /// The round trip without a queue: the shortest since the last probe began.
    unloaded_round_trip: Duration,
    /// The bytes that were written since `last_bulk_at`.
    sent: u64,
    /// When `sent` last reached [`BULK_BYTES`].
    last_bulk_at: Option<MonotonicTime>,
    /// How many of the next samples are discarded.
    samples_to_skip: u8,
}

impl QueueLimit {
    /// For a connection whose first round trip took `unloaded_round_trip`.
    pub fn new(unloaded_round_trip: Duration) -> Self {
        Self {
            state: LimitState::Unlimited(Duration::ZERO),
            unloaded_round_trip,
            sent: 0,
            last_bulk_at: None,
            samples_to_skip: 0,
        }
    }

    /// Records that we have written `bytes`, and lifts the limit if that is bulk. `now` is read only once enough bytes have added
    /// up.
    pub fn sent(&mut self, bytes: u64, now: impl FnOnce() -> MonotonicTime) {
        self.sent += bytes;
        if self.sent < BULK_BYTES {
            return;
        }
        let now = now();
        let previous = self.last_bulk_at.replace(now);
        let is_soon = previous.is_some_and(|previous| now.since(previous) < BULK_PERIOD);
        // Twice the amount is reached only by a write that is bulk by itself, however long ago the last one was.
        if is_soon || self.sent >= 2 * BULK_BYTES {
            self.state = LimitState::Unlimited(Duration::ZERO);
            self.samples_to_skip = SAMPLES_SPOILED_BY_BULK;
        }
        self.sent = 0;
    }

    /// The largest window that a stream may have.
    pub fn window(&self) -> u32 {
        match self.state {
            LimitState::Unlimited(_) => u32::MAX,
            LimitState::Probing(_) => LIMIT_MIN,
            LimitState::Limited { window, .. } => window,
        }
    }

    /// Whether a ping is due, after this much data since the last.
    pub fn needs_sample(&self, received: u64) -> bool {
        match self.state {
            LimitState::Unlimited(_) => false,
            LimitState::Probing(_) => true,
            LimitState::Limited { .. } => received >= u64::from(LIMIT_MIN / 2),
        }
    }

    /// Records a sample. `wanted` is the window that the connection would have without this limit.
    pub fn record(&mut self, now: MonotonicTime, sample: Sample, wanted: u32) {
        if self.samples_to_skip > 0 {
            self.samples_to_skip -= 1;
            return;
        }
        let is_probe = matches!(self.state, LimitState::Probing(_));
        self.unloaded_round_trip =
            if is_probe { sample.took } else { self.unloaded_round_trip.min(sample.took) };
        // The acceptable time of a ping. A receiver returns window in steps, so a window for fewer than three round trips would
        // not fill the link. `fitting` is the window at which this ping would have taken that time.
        let delay = DELAY_MIN.max(3 * self.unloaded_round_trip);
        let fitting = sample.window_for(delay);
        // Unless a quarter of the window (or of `WINDOW_BASE`, if less) has arrived meanwhile, the window does not explain the
        // time of the ping. A ping is slow only if it exceeds the acceptable time by more than a quarter.
        let is_loaded = sample.received >= u64::from(sample.window.min(WINDOW_BASE) / 4);
        let is_slow = is_loaded && sample.took > delay + delay / 4;
        self.state = match self.state {
            LimitState::Unlimited(_) if !is_slow => LimitState::Unlimited(Duration::ZERO),
            LimitState::Unlimited(slow) if slow + sample.took < SLOW_PERIOD_MIN => {
                LimitState::Unlimited(slow + sample.took)
            }
            LimitState::Unlimited(_) => LimitState::Probing(sample),
            LimitState::Probing(loaded) => {
                LimitState::Limited { window: loaded.window_for(delay), probed_at: now }
            }
            // The link carries more than any window that is wanted.
            LimitState::Limited { .. } if fitting >= wanted.max(WINDOW_LONG_LINK) => {
                LimitState::Unlimited(Duration::ZERO)
            }
            LimitState::Limited { probed_at, .. }
                if is_slow || (is_loaded && now.since(probed_at) >= ROUND_TRIP_EXPIRY) =>
            {
                LimitState::Probing(sample)
            }
            // The limit follows a fitting window that exceeds it by more than a quarter. A smaller fitting window changes nothing
            // here, because only a probe may lower the limit.
            LimitState::Limited { window, probed_at } if fitting - fitting / 5 > window => {
                LimitState::Limited { window: fitting, probed_at }
            }
            limited @ LimitState::Limited { .. } => limited,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::window::WINDOW_MAX;
    use proptest::prelude::*;

    /// Downloads for 30 s. Returns the share of the link that was used, and the slowest ping.
    fn download(
        limit: &mut QueueLimit,
        now: &mut MonotonicTime,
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
            let mut now = MonotonicTime::default();
            for (megabits, millis, streams) in links {
                let round_trip = Duration::from_millis(millis);
                let mut run = || download(&mut limit, &mut now, f64::from(megabits) * 125e3, round_trip, streams.into());
                run();
                run();
                let (share, slowest) = run();
                prop_assert!(share > 0.95, "{share}");
                prop_assert!(limit.window() == u32::MAX || slowest <= DELAY_MIN.max(3 * round_trip).mul_f64(1.3), "{slowest:?}");
                prop_assert!(slowest < SLOW_PERIOD_MIN);
            }
        }
    }

    proptest! {
        #[test]
        fn an_upload_lifts_the_limit_until_it_ends(write in 1..200_000_u64, kilobytes_a_second in 100..100_000_u64, backlog in 200..5_000_u64) {
            let round_trip = Duration::from_millis(20);
            let mut limit = QueueLimit::new(round_trip);
            let mut now = MonotonicTime::default();
            download(&mut limit, &mut now, 1.25e6, round_trip, 1.0);
            prop_assert!(limit.window() < WINDOW_BASE);
            let write = write.max(kilobytes_a_second);
            let took = Duration::from_millis(backlog);
            for _ in 0..10 {
                for _ in 0..(backlog * kilobytes_a_second).max(2 * BULK_BYTES).div_ceil(write) {
                    limit.sent(write, || now);
                    now = now + Duration::from_micros(1000 * write / kilobytes_a_second);
                }
                limit.record(now, Sample { window: WINDOW_MAX, received: 1 << 20, took }, WINDOW_MAX);
                prop_assert_eq!(limit.window(), u32::MAX);
            }
            for _ in 0..3 {
                download(&mut limit, &mut now, 1.25e6, round_trip, 1.0);
            }
            prop_assert!(limit.window() < WINDOW_BASE);
        }

        #[test]
        fn a_queue_of_others_costs_only_a_few_round_trips(megabits in 10..100_u32, queue in 150..400_u64) {
            let rate = f64::from(megabits) * 125e3;
            let mut limit = QueueLimit::new(Duration::from_millis(20));
            let mut now = MonotonicTime::default();
            download(&mut limit, &mut now, rate, Duration::from_millis(20), 1.0);
            let (share, _) = download(&mut limit, &mut now, rate, Duration::from_millis(queue), 1.0);
            prop_assert!(share > 0.85, "{share}");
        }
    }

    #[test]
    fn small_requests_do_not_lift_the_limit() {
        let mut limit = QueueLimit::new(Duration::from_millis(20));
        let mut now = MonotonicTime::default();
        download(&mut limit, &mut now, 1.25e6, Duration::from_millis(20), 1.0);
        for _ in 0..1000 {
            now = now + Duration::from_millis(10);
            limit.sent(500, || now);
        }
        assert!(limit.window() < WINDOW_BASE);
    }

    #[test]
    fn a_stall_without_data_limits_nothing() {
        let mut limit = QueueLimit::new(Duration::from_millis(1));
        limit.record(
            MonotonicTime::default(),
            Sample { window: WINDOW_BASE, received: 900, took: 9 * SLOW_PERIOD_MIN },
            WINDOW_BASE,
        );
        assert_eq!(limit.window(), u32::MAX);
    }
}
