//! Whether an endpoint's calls fail more often than those of its siblings.
//!
//! The score is Page's CUSUM: the log-likelihood ratio of "it fails clearly more" to "it fails as they do". So an error counts
//! for much beside siblings without any, and for little when a caller's requests fail everywhere. It takes no minimum number of
//! hosts or calls, unlike gRFC A50.

use super::pace::left;
use crate::Moment;
use std::time::Duration;

/// The score from which an endpoint is on probation: calls prefer others, which shows whether they fail, too.
const PROBATION: f64 = 5.0;
/// The highest score, which bounds how long that lasts.
const SCORE_MAX: f64 = 12.0;
/// It is ejected after this many errors in a row, once its siblings' error rate makes them this unlikely.
const EJECTION: (u32, f64) = (5, 1e-7);
/// What probation adds to the cost: enough to outweigh locality, and this for each error per call above the siblings'.
const PENALTY: (f64, f64) = (0.3, 30.0);
/// An error rate this much above theirs is not worth longer queues elsewhere.
const TOLERATED: f64 = 0.02;
/// What a call counts for at a node with several instances. That node needs some errors to find the instance that makes them,
/// and calls that went elsewhere would leave its healthy ones idle.
const MULTI_INSTANCE_WEIGHT: f64 = 0.25;
/// What the score loses each second.
const FORGIVEN: f64 = 0.4;
/// The pause between trials on probation.
const TRIAL_PAUSE: Duration = Duration::from_millis(200);
/// For how long a sibling must outlast an endpoint. The errors of a shared outage arrive one endpoint after the other.
const CONFIRMATION: Duration = Duration::from_millis(500);
/// How long an error speaks for the present.
const CURRENT: Duration = Duration::from_secs(2);
/// The number of calls that the error rate follows, and the time constant with which it fades without any.
const MEMORY: f64 = 100.0;
const FADE: Duration = Duration::from_secs(30);
/// The error rates of siblings are taken to lie between these.
const RATES: (f64, f64) = (0.002, 0.9);

/// The errors of one endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Errors {
    /// As of `at`, the time of the latest outcome.
    score: f64,
    at: Moment,
    /// As of its latest error: the error rate of its siblings, and by how much its own is surely higher.
    usual: f64,
    excess: f64,
    calls: f64,
    errors: f64,
    /// The error rate of its last few calls.
    lately: f64,
    in_a_row: u32,
    /// When the first of those was.
    since: Moment,
    succeeded: Option<Moment>,
    is_multi_instance: bool,
    /// The keys of the latest errors of calls that had no choice of endpoint.
    keys: [Option<u64>; 4],
}

/// What the siblings of an endpoint have seen.
#[derive(Debug, Default)]
pub(super) struct Siblings {
    count: u32,
    /// Those whose latest call has just failed.
    failing: u32,
    /// The calls and errors of all, and of those that are not failing continuously.
    all: (f64, f64),
    working: (f64, f64),
    /// The latest success of one that has hardly any errors.
    succeeded: Option<Moment>,
}

impl Siblings {
    pub(super) fn add(&mut self, now: Moment, sibling: &Errors) {
        let errors = sibling.errors * left(now.since(sibling.at), FADE);
        let add = |sum: (f64, f64)| (sum.0 + sibling.calls, sum.1 + errors);
        self.count += 1;
        self.failing += u32::from(sibling.in_a_row > 0 && now.since(sibling.at) < CURRENT);
        self.all = add(self.all);
        if sibling.in_a_row < 3 {
            self.working = add(self.working);
        }
        self.succeeded = self.succeeded.max(sibling.succeeded.filter(|_| sibling.lately < 0.35));
    }

    /// Whether the fault is a shared one, or the caller's. Also without any sibling.
    pub(super) fn fail_alike(&self) -> bool {
        self.failing == self.count
    }

    /// Their error rate, had there been `more` errors.
    fn rate(&self, more: f64) -> f64 {
        let (calls, errors) = if self.working.0 > 0.0 { self.working } else { self.all };
        (errors + more) / (calls + more).max(1.0)
    }
}

impl Errors {
    fn score(&self, now: Moment) -> f64 {
        (self.score - FORGIVEN * now.since(self.at).as_secs_f64()).max(0.0)
    }

    /// What an error and a success add to the score.
    fn weights(&self) -> (f64, f64) {
        let usual = self.usual.clamp(RATES.0, RATES.1);
        let worse = (4.0 * usual / (1.0 + 3.0 * usual)).max(usual + 0.05);
        let part = if self.is_multi_instance { MULTI_INSTANCE_WEIGHT } else { 1.0 };
        (part * (worse / usual).ln(), part * ((1.0 - worse) / (1.0 - usual)).ln())
    }

    fn count(&mut self, now: Moment, failed: bool) {
        let failed = f64::from(u8::from(failed));
        self.calls += 1.0 - self.calls / MEMORY;
        self.errors += failed - self.errors / MEMORY;
        self.lately += (failed - self.lately) / 5.0;
        (self.score, self.at) = (self.score(now), now);
    }

    pub(super) fn succeeded(&mut self, now: Moment) {
        self.count(now, false);
        (self.in_a_row, self.succeeded) = (0, Some(now));
        if self.score > 0.0 {
            self.score = (self.score + self.weights().1).max(0.0);
        }
    }

    /// Whether a call with this `key` has failed here lately. One user's bad requests always reach the same endpoint.
    pub(super) fn is_repeated(&mut self, key: u64) -> bool {
        let repeated = self.keys.contains(&Some(key));
        if !repeated {
            self.keys.rotate_right(1);
            self.keys[0] = Some(key);
        }
        repeated
    }

    /// Records an error. Returns whether the endpoint should be ejected.
    pub(super) fn failed(&mut self, now: Moment, siblings: &Siblings) -> bool {
        self.count(now, true);
        self.in_a_row = self.in_a_row.saturating_add(1);
        if self.in_a_row == 1 {
            self.since = now;
        }
        if siblings.fail_alike() {
            self.absolve(now);
            return false;
        }
        self.usual = siblings.rate(0.0);
        self.excess = ((self.errors - self.errors.sqrt()) / self.calls - siblings.rate(2.0)).max(0.0);
        self.score = SCORE_MAX.min(self.score + self.weights().0);
        self.in_a_row >= EJECTION.0
            && siblings.rate(2.0).powf(self.in_a_row.into()) < EJECTION.1
            && siblings.succeeded.is_some_and(|at| at >= self.since + CONFIRMATION)
    }

    /// Drops the suspicion if it is recent, since all endpoints have turned out to fail.
    pub(super) fn absolve(&mut self, now: Moment) {
        if now.since(self.since) < CURRENT {
            self.score = 0.0;
        }
    }

    /// Whether any of its last ten calls or so has failed.
    pub(super) fn is_recent(&self) -> bool {
        self.lately > 0.05
    }

    /// Starts afresh, after an ejection.
    pub(super) fn restore(&mut self) {
        *self = Self { is_multi_instance: self.is_multi_instance, ..Self::default() };
    }

    /// Notes a change in the number of its healthy instances. The errors may have gone with one of them.
    pub(super) fn instances_changed(&mut self, before: u32, now: u32) {
        self.is_multi_instance = now > 1;
        if now < before {
            self.score = 0.0;
        }
    }

    /// What its errors add to its cost; above 0 on probation.
    pub(super) fn penalty(&self, now: Moment) -> f64 {
        if self.score(now) <= PROBATION {
            return 0.0;
        }
        PENALTY.0 + PENALTY.1 * (self.excess - TOLERATED).max(0.0)
    }

    /// Whether its next call is a trial, which ejects it or helps to clear it.
    pub(super) fn is_due(&self, now: Moment) -> bool {
        self.in_a_row > 1 && now.since(self.at) >= TRIAL_PAUSE
    }
}
