//! How long a method usually takes. Endpoints are compared with this, so that a mix of fast and slow methods says nothing
//! about any of them.

use super::lock;
use std::{sync::Mutex, time::Duration};

/// Added to every latency: differences below it are noise of the scheduler.
const JITTER: f64 = 0.001;
/// The number of calls that the variance follows.
const MEMORY: f64 = 100.0;
/// The same for the mean. While it lags behind a change, whichever endpoint gets the calls looks slow.
const MEAN_MEMORY: f64 = 10.0;
/// The variance that is assumed before any is measured.
const FIRST_VARIANCE: f64 = 0.1;
/// How long a call of a method that has never succeeded may take before it counts as overdue.
const OVERDUE_UNMEASURED: Duration = Duration::from_secs(3);

/// The latency of one method, over all its endpoints.
#[derive(Debug, Default)]
pub struct Baseline(pub(super) Mutex<Usual>);

/// Latencies are averaged as logarithms, on which a rare slow call has little effect.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usual {
    /// Of calls that did not queue.
    mean: f64,
    variance: f64,
    samples: f64,
    /// The longest recent call, in seconds, with its time in queues.
    longest: f64,
}

fn logarithm(took: Duration) -> f64 {
    (took.as_secs_f64() + JITTER).ln()
}

impl Usual {
    pub(super) fn is_known(&self) -> bool {
        self.samples > 0.0
    }

    /// The logarithm of how much longer than usual a call took.
    pub(super) fn excess(&self, took: Duration) -> f64 {
        if self.is_known() { logarithm(took) - self.mean } else { 0.0 }
    }

    /// How much calls at one endpoint differ.
    pub(super) fn variance(&self) -> f64 {
        if self.is_known() { self.variance } else { FIRST_VARIANCE }
    }

    /// Records a call that did not queue, and took `surprise` longer than was expected of its endpoint.
    pub(super) fn observe(&mut self, took: Duration, surprise: f64) {
        let variance = self.variance();
        self.samples = MEMORY.min(self.samples + 1.0);
        self.mean += (logarithm(took) - self.mean) / self.samples.min(MEAN_MEMORY);
        self.variance = variance + (surprise.powi(2).min(4.0) - variance) / (self.samples + 2.0);
    }

    /// Records any successful call.
    pub(super) fn note(&mut self, took: Duration) {
        self.longest = took.as_secs_f64().max(self.longest * (1.0 - 1.0 / MEAN_MEMORY));
    }
}

impl Baseline {
    /// The usual time of a call, if one has succeeded.
    pub fn typical(&self) -> Option<Duration> {
        let usual = *lock(&self.0);
        usual.is_known().then(|| Duration::from_secs_f64(usual.mean.exp()))
    }

    /// Whether a unary call that costs this much would queue for so long that it risks its `timeout`.
    pub fn is_too_high(&self, cost: f64, timeout: impl FnOnce() -> Duration) -> bool {
        cost > 2.0 && self.typical().is_some_and(|typical| 4.0 * cost > timeout().div_duration_f64(typical))
    }

    /// Whether a call has waited far longer than recent ones. Until then, a process that does not respond to probes may just be
    /// busy with calls like it.
    pub fn is_overdue(&self, waited: Duration) -> bool {
        let usual = *lock(&self.0);
        match usual.is_known() {
            true => waited.as_secs_f64() > 3.0 * usual.longest.min(4.0 * usual.mean.exp()),
            false => waited > OVERDUE_UNMEASURED,
        }
    }
}
