//! Which other instances of its service are healthy beside one instance of this node, and for how long. No I/O, and no clock.
//!
//! Two healthy records prove nothing: during a switchover, the old primary has merely not been checked yet. So an *overlap* with
//! another instance is measured between passed checks that began after the other instance was seen healthy.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

/// The number of health intervals after which an overlap is no longer part of a switchover.
const LASTING_INTERVALS: u32 = 2;
/// After an overlap this long, a service without `one_active` is taken to have several active instances on purpose.
const INTENDED_AFTER: Duration = Duration::from_hours(1);

/// What this node has seen of the service since it began to check the instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum History {
    #[default]
    Unknown,
    /// The instance has declined its check while exactly one other instance was healthy.
    OneAtATime,
    /// Several instances are healthy as a rule, as read replicas are.
    Several,
}

/// Another instance that is healthy.
#[derive(Clone, Copy, Debug)]
struct OtherInstance {
    seen_at: Instant,
    /// When the first passed check of the overlap began.
    first_pass: Option<Instant>,
    /// The time from `first_pass` to the beginning of the latest passed check.
    overlap: Duration,
}

/// The overlaps of one instance.
#[derive(Clone, Debug, Default)]
pub(super) struct Overlaps {
    /// By `NODE` or `NODE/INSTANCE`.
    others: BTreeMap<String, OtherInstance>,
    history: History,
}

impl Overlaps {
    /// Records which other instances are `healthy` now. Returns whether any of them has just turned healthy.
    pub(super) fn record_others(&mut self, healthy: &BTreeSet<String>, now: Instant) -> bool {
        self.others.retain(|name, _| healthy.contains(name));
        let has_new = self.others.len() < healthy.len();
        for name in healthy {
            let new = OtherInstance { seen_at: now, first_pass: None, overlap: Duration::ZERO };
            self.others.entry(name.clone()).or_insert(new);
        }
        has_new
    }

    /// Records that the instance serves, and has passed a check that `began` then.
    pub(super) fn record_pass(&mut self, began: Instant) {
        for other in self.others.values_mut().filter(|other| other.seen_at <= began) {
            let first_pass = *other.first_pass.get_or_insert(began);
            other.overlap = began.saturating_duration_since(first_pass);
            if self.history == History::Unknown || other.overlap >= INTENDED_AFTER {
                self.history = History::Several;
            }
        }
    }

    /// Records that the instance has declined a check, as a standby does.
    pub(super) fn record_decline(&mut self) {
        if self.history == History::Several || self.others.is_empty() {
            return;
        }
        self.history = if self.others.len() == 1 { History::OneAtATime } else { History::Unknown };
    }

    /// Ends all overlaps, because the instance no longer serves.
    pub(super) fn end(&mut self) {
        for other in self.others.values_mut() {
            other.first_pass = None;
            other.overlap = Duration::ZERO;
        }
    }

    /// The other instances whose overlap has outlasted a switchover, sorted.
    pub(super) fn lasting(&self, interval: Duration) -> Vec<String> {
        let minimum = interval.saturating_mul(LASTING_INTERVALS);
        let lasting = self.others.iter().filter(|(_, other)| other.overlap >= minimum);
        lasting.map(|(name, _)| name.clone()).collect()
    }

    /// Whether an overlap is a surprise even without `one_active`.
    pub(super) fn has_had_one_at_a_time(&self) -> bool {
        self.history == History::OneAtATime
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    const INTERVAL: Duration = Duration::from_secs(5);

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_check_that_began_before_the_other_was_seen_does_not_count() {
        let start = Instant::now();
        let mut overlaps = Overlaps::default();
        assert!(overlaps.record_others(&names(&["b"]), start + INTERVAL / 2));
        for check in 0..3 {
            overlaps.record_pass(start + INTERVAL * check);
        }
        assert_eq!(overlaps.lasting(INTERVAL), Vec::<String>::new());
        overlaps.record_pass(start + INTERVAL * 3);
        assert_eq!(overlaps.lasting(INTERVAL), ["b"]);
        assert!(!overlaps.record_others(&names(&["b"]), start + INTERVAL * 3));
    }

    #[test]
    fn an_overlap_after_standing_by_is_a_surprise_for_an_hour() {
        let start = Instant::now();
        let mut overlaps = Overlaps::default();
        overlaps.record_others(&names(&["b"]), start);
        overlaps.record_decline();
        overlaps.record_pass(start);
        overlaps.record_pass(start + INTENDED_AFTER / 2);
        assert!(overlaps.has_had_one_at_a_time());
        overlaps.record_pass(start + INTENDED_AFTER);
        assert!(!overlaps.has_had_one_at_a_time());
        // Nor is it one after the next restart of the server.
        overlaps.end();
        overlaps.record_decline();
        assert!(!overlaps.has_had_one_at_a_time());
    }

    #[test]
    fn replicas_that_start_or_restart_are_no_surprise() {
        let start = Instant::now();
        let mut third = Overlaps::default();
        third.record_others(&names(&["a", "b"]), start);
        third.record_decline();
        assert!(!third.has_had_one_at_a_time());

        let mut second = Overlaps::default();
        second.record_others(&names(&["a"]), start);
        second.record_pass(start);
        second.record_decline();
        assert!(!second.has_had_one_at_a_time());
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Event {
        OtherServes,
        OtherStops,
        Passes,
        Stops,
    }

    const EVENTS: &[Event] = &[
        Event::OtherServes,
        Event::OtherServes,
        Event::OtherStops,
        Event::Passes,
        Event::Passes,
        Event::Passes,
        Event::Stops,
    ];

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_overlap_lasts_once_passes_beside_the_other_span_two_intervals(
            events in vec((select(EVENTS), 1..8_u64), 1..60),
        ) {
            let mut now = Instant::now();
            let mut overlaps = Overlaps::default();
            let mut does_other_serve = false;
            let mut passes: Vec<Instant> = Vec::new();
            for (event, seconds) in events {
                now += Duration::from_secs(seconds);
                match event {
                    Event::OtherServes => {
                        let is_new = overlaps.record_others(&names(&["b"]), now);
                        prop_assert_eq!(is_new, !does_other_serve);
                        does_other_serve = true;
                    }
                    Event::OtherStops => {
                        let is_new = overlaps.record_others(&names(&[]), now);
                        prop_assert!(!is_new);
                        does_other_serve = false;
                    }
                    Event::Passes => {
                        overlaps.record_pass(now);
                        passes.push(now);
                    }
                    Event::Stops => overlaps.end(),
                }
                if !does_other_serve || event == Event::Stops {
                    passes.clear();
                }
                let is_lasting = passes.iter().any(|pass| *pass >= passes[0] + 2 * INTERVAL);
                prop_assert_eq!(overlaps.lasting(INTERVAL).len(), usize::from(is_lasting));
            }
        }
    }
}
