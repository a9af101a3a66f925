//! The model of an endpoint: how slow it is, and how many calls it serves at once.
//!
//! A call is expected to take `slowness × max(1, calls / concurrency)` times its method's usual time. Calls that start well
//! below the concurrency measure the slowness. The others correct the concurrency, as TCP Vegas does its window: it rises until
//! they take a little longer than predicted.

use super::baseline::Usual;
use crate::Moment;
use std::time::Duration;

/// The time constant with which measurements of slowness fade.
const FADE: Duration = Duration::from_secs(3);
/// The number of calls that the slowness follows.
const MEMORY: f64 = 30.0;
/// How much endpoints are assumed to differ, as a variance. Noisy methods need more calls to show a difference.
const PRIOR: f64 = 0.25;
/// Endpoints within this of the usual, as a logarithm, count as equal, and so share the calls.
const TOLERANCE: f64 = 0.25;
/// The concurrency of an instance until it is measured.
const FIRST_CONCURRENCY: f64 = 2.0;
/// How much longer than predicted calls may take, as a logarithm, before the concurrency falls.
const QUEUEING: f64 = 0.05;
/// The least and the first step by which the concurrency is raised on trial. Each call that queues halves it.
const CURIOSITY: (f64, f64) = (0.002, 0.2);
/// The most that calls in flight add to the cost while none of them queues. Below the discount for locality.
const BUSY: f64 = 0.2;

/// What is known of one endpoint's speed.
#[derive(Clone, Debug)]
pub(super) struct Pace {
    /// The sum of the calls' excess over their usual time, and their number, as of `measured`.
    excess: f64,
    samples: f64,
    measured: Moment,
    variance: f64,
    /// Of each instance.
    concurrency: f64,
    curiosity: f64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            excess: 0.0,
            samples: 0.0,
            measured: Moment::default(),
            variance: 0.0,
            concurrency: FIRST_CONCURRENCY,
            curiosity: CURIOSITY.1,
        }
    }
}

/// The fraction of a value that remains after `elapsed`.
pub(super) fn left(elapsed: Duration, fade: Duration) -> f64 {
    (-elapsed.div_duration_f64(fade)).exp()
}

impl Pace {
    /// The logarithm of its slowness, and the number of calls that this rests on.
    fn estimate(&self, now: Moment) -> (f64, f64) {
        let left = left(now.since(self.measured), FADE);
        let samples = self.samples * left + (self.variance / PRIOR).max(0.1);
        (self.excess * left / samples, samples)
    }

    /// The part of that estimate that is beyond noise.
    fn slowness(&self, now: Moment) -> f64 {
        let (slowness, samples) = self.estimate(now);
        let noise = TOLERANCE + (self.variance / samples).sqrt();
        slowness - slowness.clamp(-noise, noise)
    }

    fn queueing(&self, ahead: f64) -> f64 {
        ((ahead + 1.0) / self.concurrency).max(1.0)
    }

    /// The expected time of a call with others `ahead` of it at its instance, in multiples of the usual.
    pub(super) fn cost(&self, now: Moment, ahead: f64) -> f64 {
        self.slowness(now).exp() * self.queueing(ahead) * (1.0 + BUSY * ahead / (ahead + 1.0))
    }

    /// Records a successful call.
    pub(super) fn observe(&mut self, now: Moment, ahead: f64, took: Duration, usual: &mut Usual) {
        let unqueued = self.is_unqueued(ahead, usual.excess(took), usual.variance());
        let surprise = self.learn(now, ahead, usual.excess(took), usual.variance());
        if unqueued || !usual.is_known() {
            usual.observe(took, surprise);
        }
        usual.note(took);
    }

    /// Records a call that was abandoned. It would have taken longer still, which is news only if it was late already.
    pub(super) fn gave_up(&mut self, now: Moment, ahead: f64, waited: Duration, usual: &Usual) {
        let excess = usual.excess(waited);
        if excess > self.estimate(now).0.max(0.0) + usual.variance().sqrt() {
            self.learn(now, ahead, excess + std::f64::consts::LN_2, usual.variance());
        }
    }

    /// Whether a call's time is not due to those `ahead` of it: they were few, or it took longer than all of them in turn.
    fn is_unqueued(&self, ahead: f64, excess: f64, variance: f64) -> bool {
        ahead == 0.0
            || 2.0 * (ahead + 1.0) <= self.concurrency
            || excess > (ahead + 1.0).ln() + TOLERANCE + variance.sqrt()
    }

    /// Returns by how much the prediction was too low.
    fn learn(&mut self, now: Moment, ahead: f64, excess: f64, variance: f64) -> f64 {
        self.variance = variance;
        let (queueing, unqueued) = (self.queueing(ahead), self.is_unqueued(ahead, excess, variance));
        let excess = excess - queueing.ln();
        let surprise = excess - self.estimate(now).0;
        if !unqueued {
            let error = (QUEUEING + self.slowness(now) - excess).clamp(-2.0, 2.0);
            // Calls near the concurrency say the most about it, and noise matters less the longer the queue is.
            let weight =
                ((ahead + 1.0) / self.concurrency).min(1.0).powi(2) / (queueing + 4.0 * variance / queueing);
            self.concurrency = (self.concurrency + weight * error).max(1.0);
            if error < -TOLERANCE {
                self.curiosity = CURIOSITY.0.max(self.curiosity / 2.0);
            }
        }
        // Without a sign of queueing, try more: calls above the concurrency are too rare to raise it.
        if surprise < QUEUEING && (!unqueued || self.concurrency < FIRST_CONCURRENCY) {
            self.concurrency += self.curiosity;
        }
        // What the lowest concurrency cannot explain is slowness, too: from other nodes' calls, for example.
        if unqueued || self.concurrency == 1.0 {
            let kept = left(now.since(self.measured), FADE).min((MEMORY - 1.0) / self.samples);
            (self.excess, self.samples, self.measured) =
                (self.excess * kept + excess, self.samples * kept + 1.0, now);
        }
        surprise
    }
}
