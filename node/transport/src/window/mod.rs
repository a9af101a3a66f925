//! Flow control: how large the windows of a connection should be.
//!
//! A window caps throughput at one window per round trip, and is also how much we must buffer for a stalled reader. So each
//! connection grows its window toward the link's bandwidth-delay product ([`WindowEstimator`]), and all of them stay below a
//! limit that falls as the node's memory budget fills ([`window_limit`]). Between nodes, a window also shrinks to fit a slow link
//! ([`QueueLimit`]).

mod queue;

pub use queue::{QueueLimit, Sample};

use p2p_types::MonotonicTime;
use std::time::Duration;

/// The window of a stream on a short link, in bytes.
pub const WINDOW_BASE: u32 = 256 << 10;
/// The largest window: about two gigabits a second at a round trip of 100 ms.
pub const WINDOW_MAX: u32 = 32 << 20;
/// The smallest window, which keeps calls moving when the budget is used up.
pub const WINDOW_MIN: u32 = 4 << 10;
/// The first window on a long link. gRPC's C core starts with as much, so a first large message is no slower through us.
const WINDOW_LONG_LINK: u32 = 4 << 20;
/// From this round trip on, [`WINDOW_BASE`] would not fill half a gigabit link.
const LONG_LINK: Duration = Duration::from_millis(4);
/// How long the shortest round trip stays valid, as in BBR. Routes change.
const ROUND_TRIP_EXPIRY: Duration = Duration::from_secs(10);
/// The data that must arrive between two samples. gRPC servers close a connection that pings without it.
const SAMPLE_AFTER: u64 = 32 << 10;
/// Delay after a sample that did not grow the window. It doubles up to [`DELAY_MAX`].
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// Estimates the window that a link needs, from the data that arrives while a ping is on its way.
#[derive(Debug)]
pub struct WindowEstimator {
    window: u32,
    /// Whether the window rests only on one long round trip, which may as well be due to a busy host.
    is_guess: bool,
    /// The shortest recent round trip. Longer ones include time in queues.
    round_trip: Option<RoundTrip>,
    /// The data since the last ping or its response.
    received: u64,
    ping_sent: Option<MonotonicTime>,
    sample_delay: Duration,
    next_sample: MonotonicTime,
}

#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    took: Duration,
    measured_at: MonotonicTime,
}

impl Default for WindowEstimator {
    fn default() -> Self {
        Self {
            window: WINDOW_BASE,
            is_guess: false,
            round_trip: None,
            received: 0,
            ping_sent: None,
            sample_delay: DELAY_MIN,
            next_sample: MonotonicTime::at(Duration::ZERO),
        }
    }
}

impl WindowEstimator {
    /// The window of each stream, in bytes.
    pub fn window(&self) -> u32 {
        self.window
    }

    /// Records that the connection, which began at the zero of its clock, has completed its first round trip.
    pub fn established(&mut self, now: MonotonicTime) {
        self.round_trip = Some(RoundTrip { took: now.elapsed(), measured_at: now });
        if now.elapsed() >= LONG_LINK {
            self.window = WINDOW_LONG_LINK;
            self.is_guess = true;
        }
    }

    /// Records that data has arrived. Returns whether to send a ping; `now` is read only if one may be due.
    pub fn received(&mut self, bytes: u64, now: impl FnOnce() -> MonotonicTime) -> bool {
        self.received += bytes;
        if self.ping_sent.is_some() || self.received < SAMPLE_AFTER {
            return false;
        }
        self.received = 0;
        now() >= self.next_sample
    }

    /// Records that a ping was sent, for whatever reason.
    pub fn ping_sent(&mut self, now: MonotonicTime) {
        self.ping_sent = Some(now);
        self.received = 0;
    }

    /// Whether a ping awaits its response.
    pub fn is_sampling(&self) -> bool {
        self.ping_sent.is_some()
    }

    /// Records the response to the ping.
    pub fn pong_received(&mut self, now: MonotonicTime) {
        let Some(sent) = self.ping_sent.take() else { return };
        let took = now.since(sent).max(Duration::from_micros(1));
        let received = std::mem::take(&mut self.received);
        let shortest = self.update_shortest_round_trip(now, took);
        self.update_guess(took, received);

        let wanted = window_for(received, took, shortest);
        if wanted > self.window {
            self.window = wanted;
            self.is_guess = false;
            self.sample_delay = DELAY_MIN;
            self.next_sample = now;
        } else {
            self.next_sample = now + self.sample_delay;
            self.sample_delay = DELAY_MAX.min(2 * self.sample_delay);
        }
    }

    /// Records a round trip, and returns the shortest one that has not expired.
    fn update_shortest_round_trip(&mut self, now: MonotonicTime, took: Duration) -> Duration {
        if let Some(shortest) = self.round_trip
            && shortest.took < took
            && now.since(shortest.measured_at) < ROUND_TRIP_EXPIRY
        {
            return shortest.took;
        }
        self.round_trip = Some(RoundTrip { took, measured_at: now });
        took
    }

    /// A short round trip refutes the guess that the link is long, and a long round trip under load supports it. The link
    /// counts as loaded if at least a quarter of the window was `received` during the round trip.
    fn update_guess(&mut self, took: Duration, received: u64) {
        let is_long = took >= LONG_LINK;
        let is_loaded = received >= u64::from(self.window / 4);
        if self.is_guess && !is_long {
            self.window = WINDOW_BASE;
            self.is_guess = false;
        } else if is_long && is_loaded && self.window < WINDOW_LONG_LINK {
            // The route may have become longer. `round_trip` keeps the old, short time until it expires, so the window for a long
            // link is guessed meanwhile.
            self.window = WINDOW_LONG_LINK;
            self.is_guess = true;
        }
    }
}

/// The window for a link that has delivered `received` bytes while a ping `took` its time: three times the bandwidth-delay
/// product, as a power of two.
fn window_for(received: u64, took: Duration, shortest_round_trip: Duration) -> u32 {
    let product = u128::from(received) * shortest_round_trip.as_micros() / took.as_micros();
    // A receiver returns window in steps, so a sender is already slowed at two thirds of it.
    let wanted = (3 * product).min(WINDOW_MAX.into());
    u32::try_from(wanted).unwrap_or(WINDOW_MAX).next_power_of_two()
}

/// The largest window that any stream may have while `buffered` bytes of the `budget` are in use. Always a power of two.
///
/// Windows above `WINDOW_BASE` share the first half of the budget: each may take a third of what is left of that half, which
/// leaves room for the next. In the second half, a stream gets a 512th of what is left, so that thousands of them fit.
pub fn window_limit(budget: usize, buffered: usize) -> u32 {
    let free = budget.saturating_sub(buffered);
    let grown_limit = free.saturating_sub(budget / 2) / 3;
    let base_limit = (free / 512).min(WINDOW_BASE as usize);
    1 << grown_limit.max(base_limit).clamp(WINDOW_MIN as usize, WINDOW_MAX as usize).ilog2()
}

/// How much a connection whose streams have this `window` may have on its way: the windows of 16 streams, within
/// `WINDOW_BASE` and `WINDOW_LONG_LINK`, but at least of two, so that one stream cannot take all. The buffered data of stalled
/// streams comes on top, so that they block no other stream.
pub fn connection_window(window: u32) -> u32 {
    (16 * window).clamp(WINDOW_BASE, WINDOW_LONG_LINK).max(2 * window)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Sends over a link for `rounds` round trips, and returns the share of its bandwidth that the last one used. What the
    /// window allows beyond the link's capacity waits in a queue, and delays the ping.
    fn transfer(
        estimator: &mut WindowEstimator,
        now: &mut MonotonicTime,
        link: (f64, Duration),
        rounds: u32,
    ) -> f64 {
        let (bandwidth, round_trip) = link;
        let mut share = 0.0;
        for _ in 0..rounds {
            let usable = f64::from(estimator.window()) * 2.0 / 3.0;
            let took = round_trip.max(Duration::from_secs_f64(usable / bandwidth));
            share = usable / took.as_secs_f64() / bandwidth;
            if estimator.received(SAMPLE_AFTER, || *now) {
                estimator.ping_sent(*now);
            }
            estimator.received(usable as u64, || *now);
            *now = *now + took;
            estimator.pong_received(*now);
        }
        share
    }

    fn connected(round_trip: Duration) -> (WindowEstimator, MonotonicTime) {
        let (mut estimator, now) = (WindowEstimator::default(), MonotonicTime::at(round_trip));
        estimator.established(now);
        (estimator, now)
    }

    proptest! {
        #[test]
        fn a_window_fills_its_link_within_a_few_round_trips(megabytes in 1..100_u32, micros in 50..100_000_u64) {
            let link = (f64::from(megabytes) * 1e6, Duration::from_micros(micros));
            let (mut estimator, mut now) = connected(link.1);
            prop_assert!(transfer(&mut estimator, &mut now, link, 4) > 0.99);
            let product = link.0 * link.1.as_secs_f64();
            prop_assert!(estimator.window() <= WINDOW_LONG_LINK || f64::from(estimator.window()) <= 6.1 * product);
        }

        #[test]
        fn stalled_streams_stay_within_the_budget(megabytes in 64..2048_usize, streams in 1..1200_usize) {
            let (budget, mut buffered) = (megabytes << 20, 0);
            for _ in 0..streams {
                buffered += window_limit(budget, buffered) as usize;
            }
            prop_assert!(buffered <= budget, "{buffered}");
        }

        #[test]
        fn the_limit_only_falls_as_the_budget_fills(
            budget in 0..1_usize << 32,
            buffered in 0..1_usize << 32,
            more in 0..1_usize << 24,
        ) {
            prop_assert!(window_limit(budget, buffered + more) <= window_limit(budget, buffered));
        }
    }

    #[test]
    fn a_window_follows_a_route_that_has_become_longer() {
        let (mut estimator, mut now) = connected(Duration::from_micros(200));
        let link = (50e6, Duration::from_millis(100));
        assert!(transfer(&mut estimator, &mut now, link, 2) > 0.5);
        assert!(transfer(&mut estimator, &mut now, link, 130) > 0.99);
    }

    #[test]
    fn a_slow_start_on_a_short_link_leaves_no_large_window() {
        let (mut estimator, mut now) = connected(Duration::from_millis(50));
        estimator.ping_sent(now);
        now = now + Duration::from_micros(200);
        estimator.pong_received(now);
        assert_eq!(estimator.window(), WINDOW_BASE);
    }

    #[test]
    fn no_ping_is_due_without_new_data() {
        let (mut estimator, now) = connected(Duration::from_millis(1));
        assert!(estimator.received(SAMPLE_AFTER, || now));
        estimator.ping_sent(now);
        assert!(!estimator.received(1 << 20, || now));
        estimator.pong_received(now);
        assert!(!estimator.received(SAMPLE_AFTER - 1, || now + DELAY_MAX));
    }
}
