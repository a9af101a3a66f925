//! The interval between comparisons of records: the more gossip a node receives anyway, the longer it is.
//!
//! The load is the mean rate of received gossip frames over [`PERIOD`], without those of failure detection, which say nothing
//! about how much there is to repair. A load of up to [`QUIET`] leads to the shortest interval, and a load from [`BUSY`] on to
//! the longest, with linear interpolation in between. After each period, the interval moves towards that target by at most a
//! fifth, so that a single burst changes little.

use p2p_proto::v1::gossip_message::Kind;
use p2p_types::MonotonicTime;
use std::time::Duration;

/// The period over which the load is measured, and after which the interval is adjusted.
const PERIOD: Duration = Duration::from_secs(60);
/// The load, in frames per second, up to which the interval is the shortest.
const QUIET: f64 = 1.0;
/// The load, in frames per second, from which the interval is the longest.
const BUSY: f64 = 5.0;
/// The interval changes by at most `1 / STEP_PARTS` of itself.
const STEP_PARTS: u32 = 5;

/// The bounds and the initial value of the interval between digest exchanges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IntervalSettings {
    min: Duration,
    current: Duration,
    max: Duration,
}

impl IntervalSettings {
    /// An interval that starts at `current` and stays between `min` and `max`. A `max` below `min` is raised to `min`, and
    /// `current` is clamped to the bounds.
    pub fn new(min: Duration, current: Duration, max: Duration) -> Self {
        let max = max.max(min);
        Self { min, current: current.clamp(min, max), max }
    }

    /// An interval that never changes.
    pub fn fixed(interval: Duration) -> Self {
        Self::new(interval, interval, interval)
    }

    /// The target interval for a load of `load` frames per second.
    fn target(&self, load: f64) -> Duration {
        let share = ((load - QUIET) / (BUSY - QUIET)).clamp(0.0, 1.0);
        (self.min + (self.max - self.min).mul_f64(share)).min(self.max)
    }
}

/// The present interval, and the load that adjusts it.
#[derive(Debug)]
pub(crate) struct AdaptiveInterval {
    settings: IntervalSettings,
    current: Duration,
    load: f64,
    /// The number of frames since `since`, which is `None` before the first tick.
    frames: u64,
    since: Option<MonotonicTime>,
}

impl AdaptiveInterval {
    pub(crate) fn new(settings: IntervalSettings) -> Self {
        Self { settings, current: settings.current, load: 0.0, frames: 0, since: None }
    }

    /// The present interval between digest exchanges.
    pub(crate) fn current(&self) -> Duration {
        self.current
    }

    /// Frames per second over the last complete period; zero before the first period has ended.
    pub(crate) fn load(&self) -> f64 {
        self.load
    }

    /// Counts a received frame. `None` stands for a kind that only newer releases know.
    pub(crate) fn count_frame(&mut self, kind: Option<&Kind>) {
        let is_load = match kind {
            Some(Kind::Membership(_) | Kind::Accusation(_)) => false,
            Some(
                Kind::Hello(_)
                | Kind::MemberList(_)
                | Kind::States(_)
                | Kind::Digest(_)
                | Kind::StatesRequest(_)
                | Kind::Revocations(_)
                | Kind::RevocationPositions(_)
                | Kind::Policy(_)
                | Kind::TrustBundle(_),
            )
            | None => true,
        };
        self.frames = self.frames.saturating_add(u64::from(is_load));
    }

    /// The time when [`Self::tick`] has something to do.
    pub(crate) fn next_deadline(&self) -> MonotonicTime {
        self.since.map_or(MonotonicTime::default(), |since| since + PERIOD)
    }

    /// At the end of a period, measures the load and adjusts the interval.
    pub(crate) fn tick(&mut self, now: MonotonicTime) {
        let since = *self.since.get_or_insert(now);
        let elapsed = now.since(since);
        if elapsed >= PERIOD {
            // The time that has really passed: a process that was stopped for an hour received no frames in that hour.
            self.load = self.frames as f64 / elapsed.as_secs_f64();
            self.frames = 0;
            self.since = Some(now);
            self.step();
        }
    }

    /// Moves the interval towards the target for the present load, by at most a fifth.
    fn step(&mut self) {
        let max_step = self.current / STEP_PARTS;
        let target = self.settings.target(self.load);
        self.current = target.clamp(self.current.saturating_sub(max_step), self.current + max_step);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::{
        Accusation, Digest, Hello, OwnerStates, RevocationPositions, StatesRequest, TrustBundle,
    };
    use proptest::prelude::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// The default settings: 5 s, 10 s, 30 s.
    fn defaults() -> IntervalSettings {
        IntervalSettings::new(seconds(5), seconds(10), seconds(30))
    }

    fn digest() -> Kind {
        Kind::Digest(Digest::default())
    }

    /// Runs `periods` periods with `frames` frames in each, and returns the interval after each of them.
    fn run(interval: &mut AdaptiveInterval, start: u64, periods: u64, frames: u64) -> Vec<Duration> {
        let mut intervals = Vec::new();
        for period in start..start + periods {
            interval.tick(MonotonicTime::at(PERIOD * u32::try_from(period).expect("small")));
            (0..frames).for_each(|_| interval.count_frame(Some(&digest())));
            let end = MonotonicTime::at(PERIOD * u32::try_from(period + 1).expect("small"));
            interval.tick(end);
            intervals.push(interval.current());
        }
        intervals
    }

    #[test]
    fn the_load_decides_what_the_interval_moves_to() {
        let settings = defaults();
        let cases = [
            (0.0, 5_000),
            (0.5, 5_000),
            (1.0, 5_000),
            (1.5, 8_125),
            (2.0, 11_250),
            (3.0, 17_500),
            (4.0, 23_750),
            (4.5, 26_875),
            (5.0, 30_000),
            (5.1, 30_000),
            (1_000.0, 30_000),
        ];
        for (load, millis) in cases {
            assert_eq!(settings.target(load), Duration::from_millis(millis), "at {load} frames/s");
        }
    }

    #[test]
    fn a_quiet_node_shortens_its_interval_step_by_step() {
        let mut interval = AdaptiveInterval::new(defaults());
        assert_eq!(interval.current(), seconds(10), "starts at the configured value");
        // 59 frames in 60 s are less than one per second.
        let steps: Vec<u128> = run(&mut interval, 0, 5, 59).iter().map(Duration::as_millis).collect();
        assert_eq!(steps, [8_000, 6_400, 5_120, 5_000, 5_000]);
    }

    #[test]
    fn a_busy_node_lengthens_it_step_by_step() {
        let mut interval = AdaptiveInterval::new(defaults());
        // 301 frames in 60 s are more than five per second.
        let steps: Vec<u128> = run(&mut interval, 0, 8, 301).iter().map(Duration::as_millis).collect();
        assert_eq!(steps, [12_000, 14_400, 17_280, 20_736, 24_883, 29_859, 30_000, 30_000]);
        assert!((interval.load() - 301.0 / 60.0).abs() < 1e-9);
    }

    #[test]
    fn a_load_between_leads_to_a_value_between() {
        let mut interval = AdaptiveInterval::new(defaults());
        // Two frames per second.
        let steps: Vec<u128> = run(&mut interval, 0, 3, 120).iter().map(Duration::as_millis).collect();
        assert_eq!(steps, [11_250; 3]);
    }

    #[test]
    fn nothing_changes_within_a_period() {
        let mut interval = AdaptiveInterval::new(defaults());
        let start = MonotonicTime::at(seconds(1_000));
        interval.tick(start);
        assert_eq!(interval.next_deadline(), start + PERIOD);
        interval.tick(start + seconds(59));
        assert_eq!((interval.current(), interval.load()), (seconds(10), 0.0));
        interval.tick(start + seconds(60));
        assert_eq!(interval.current(), seconds(8));
        assert_eq!(interval.next_deadline(), start + seconds(120));
    }

    #[test]
    fn all_frames_but_failure_detection_are_load() {
        let mut interval = AdaptiveInterval::new(defaults());
        let counted = [
            (Some(Kind::Membership(bytes::Bytes::new())), 0),
            (Some(Kind::Accusation(Accusation::default())), 0),
            (Some(digest()), 1),
            (Some(Kind::States(OwnerStates::default())), 2),
            (Some(Kind::StatesRequest(StatesRequest::default())), 3),
            (Some(Kind::Revocations(p2p_proto::v1::RevocationSegments::default())), 4),
            (Some(Kind::RevocationPositions(RevocationPositions::default())), 5),
            (Some(Kind::TrustBundle(TrustBundle::default())), 6),
            (Some(Kind::Hello(Hello::default())), 7),
            (Some(Kind::MemberList(bytes::Bytes::new())), 8),
            (None, 9),
        ];
        for (kind, frames) in counted {
            interval.count_frame(kind.as_ref());
            assert_eq!(interval.frames, frames, "{kind:?}");
        }
    }

    #[test]
    fn a_late_look_takes_the_mean_over_what_passed() {
        let mut interval = AdaptiveInterval::new(defaults());
        interval.tick(MonotonicTime::at(Duration::ZERO));
        (0..1_200).for_each(|_| interval.count_frame(None));
        // Over one minute this would be 20 per second; over ten it is 2. The interval moves by one step, not
        // by ten.
        interval.tick(MonotonicTime::at(seconds(600)));
        assert_eq!((interval.load(), interval.current()), (2.0, Duration::from_millis(11_250)));
    }

    #[test]
    fn settings_that_do_not_fit_are_brought_into_order() {
        let settings = |min, current, max| {
            let IntervalSettings { min, current, max } =
                IntervalSettings::new(seconds(min), seconds(current), seconds(max));
            (min.as_secs(), current.as_secs(), max.as_secs())
        };
        assert_eq!(settings(5, 1, 30), (5, 5, 30));
        assert_eq!(settings(5, 40, 30), (5, 30, 30));
        assert_eq!(settings(9, 7, 3), (9, 9, 9));
        assert_eq!(
            IntervalSettings::fixed(seconds(2)),
            IntervalSettings::new(seconds(2), seconds(9), seconds(1))
        );
    }

    fn any_settings() -> impl Strategy<Value = IntervalSettings> {
        let millis = 1_u64..3_600_000;
        (millis.clone(), millis.clone(), millis).prop_map(|(a, b, c)| {
            let millis = Duration::from_millis;
            IntervalSettings::new(millis(a.min(b)), millis(c), millis(a.max(b)))
        })
    }

    proptest! {
        #[test]
        fn it_stays_within_bounds_and_never_jumps(
            settings in any_settings(),
            loads in prop::collection::vec((0_u64..1_000, 60_000_u64..200_000), 1..40),
        ) {
            let mut interval = AdaptiveInterval::new(settings);
            let mut now = MonotonicTime::at(Duration::ZERO);
            interval.tick(now);
            for (frames, delay) in loads {
                let before = interval.current();
                (0..frames).for_each(|_| interval.count_frame(None));
                now = now + Duration::from_millis(delay);
                interval.tick(now);
                let after = interval.current();
                prop_assert!((settings.min..=settings.max).contains(&after), "{after:?} of {settings:?}");
                prop_assert!(after.abs_diff(before) * 5 <= before, "{before:?} to {after:?}");
            }
        }

        #[test]
        fn a_constant_load_leads_to_its_target(settings in any_settings(), frames in 0_u64..400) {
            let mut interval = AdaptiveInterval::new(settings);
            // The widest range, from 1 ms to 1 h, takes 83 steps of a fifth.
            run(&mut interval, 0, 90, frames);
            prop_assert_eq!(interval.current(), settings.target(frames as f64 / 60.0));
        }
    }
}
