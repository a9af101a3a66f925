//! The cost of a call: its expected time at an endpoint, in multiples of its method's usual time.
//!
//! That is `slowness × max(1, calls / concurrency)`. Calls that start well below the concurrency measure the slowness. The other
//! calls correct the concurrency, as TCP Vegas does its window: it rises until they take a little longer than predicted.
//! Latencies are averaged as logarithms, on which a rare slow call has little effect. One call alone never makes an endpoint
//! slow.
//!
//! An endpoint's *slowness* is how much longer than usual a call takes there without a queue, and its *concurrency* is how many
//! calls each instance serves at once. A call's *excess* is the logarithm of its latency over the usual latency, so 0 is usual,
//! and 0.25 is about 28 % longer. `WINDOW` is the number of calls that longer averages follow.

use super::{LOCALITY, history::WINDOW};
use p2p_types::MonotonicTime;
use std::time::Duration;

/// Added to every latency: differences below it are noise of the scheduler.
const JITTER: Duration = Duration::from_millis(1);
/// Replaces [`JITTER`] for HTTP, whose paths differ anyway. With [`TOLERANCE`], latencies within 5 ms are equal.
const HTTP_JITTER: Duration = Duration::from_millis(20);
/// The number of calls that a method's mean follows. While it lags behind a change, whichever endpoint gets the calls looks slow.
const MEAN_WINDOW: f64 = 10.0;
const INITIAL_VARIANCE: f64 = 0.1;
/// The time constant with which measurements of slowness decay.
const DECAY: Duration = Duration::from_secs(3);
/// Endpoints within this of the usual, as a logarithm, are treated as equal.
const TOLERANCE: f64 = 0.25;
const INITIAL_CONCURRENCY: f64 = 2.0;
/// How much longer than predicted calls may take, as a logarithm, before the concurrency falls.
const QUEUEING_TARGET: f64 = 0.05;
/// The additive increase of the concurrency. Each call that queues halves it, down to a hundredth.
const INITIAL_INCREASE: f64 = 0.2;

/// The latency of one method's calls that did not queue.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Baseline {
    pub(super) is_http: bool,
    /// The mean and the variance of the logarithm of the latency in seconds.
    mean: f64,
    variance: f64,
    samples: f64,
    /// The longest recent call, with its time in queues.
    pub(super) peak: Duration,
}

impl Baseline {
    pub(super) fn is_known(&self) -> bool {
        self.samples > 0.0
    }

    /// The mean latency; `None` until a call was measured.
    pub(super) fn mean(&self) -> Option<Duration> {
        self.above_mean(0.0)
    }

    /// The latency at this many standard `deviations` above the mean.
    pub(super) fn above_mean(&self, deviations: f64) -> Option<Duration> {
        self.is_known()
            .then(|| Duration::from_secs_f64((self.mean + deviations * self.variance.sqrt()).exp()))
    }

    /// The logarithm of how much longer than usual a call took.
    fn excess(&self, took: Duration) -> f64 {
        let jitter = if self.is_http { HTTP_JITTER } else { JITTER };
        (took + jitter).as_secs_f64().ln() - self.mean
    }
}

/// What is known of one endpoint's speed.
#[derive(Clone, Debug)]
pub(super) struct LoadModel {
    /// The sum of the calls' excess over their usual time, and their number, as of `measured_at`.
    excess: f64,
    samples: f64,
    measured_at: MonotonicTime,
    /// The excess of the last call, if that alone would have made the endpoint slow. It becomes a sample only if the next call is
    /// slow, too.
    unconfirmed: Option<f64>,
    /// The variance of the method that was observed last.
    variance: f64,
    /// How many calls each instance serves at once without a queue.
    concurrency: f64,
    /// The step by which `concurrency` grows; see [`INITIAL_INCREASE`].
    increase: f64,
}

/// How much slower than usual an endpoint is, as a logarithm.
struct Slowness {
    estimate: f64,
    /// The part of `estimate` that noise does not explain.
    beyond_noise: f64,
}

impl Default for LoadModel {
    fn default() -> Self {
        Self {
            excess: 0.0,
            samples: 0.0,
            measured_at: MonotonicTime::default(),
            unconfirmed: None,
            variance: 0.0,
            concurrency: INITIAL_CONCURRENCY,
            increase: INITIAL_INCREASE,
        }
    }
}

impl LoadModel {
    /// The share of their weight that the measurements still have at `now`.
    fn decay(&self, now: MonotonicTime) -> f64 {
        (-now.since(self.measured_at).div_duration_f64(DECAY)).exp()
    }

    /// The endpoint's slowness at `now`. A noisy method needs more calls to show any slowness.
    fn slowness(&self, now: MonotonicTime) -> Slowness {
        let decay = self.decay(now);
        // The added term acts as samples without any excess, which pull the estimate towards the usual. Its minimum keeps the
        // divisor above zero.
        let samples = self.samples * decay + (self.variance / TOLERANCE).max(0.1);
        let estimate = self.excess * decay / samples;
        let noise = TOLERANCE + (self.variance / samples).sqrt();
        Slowness { estimate, beyond_noise: estimate - estimate.clamp(-noise, noise) }
    }

    /// The cost of a call with other calls `ahead` at its instance. While no call queues, those calls add less than the discount
    /// for locality.
    pub(super) fn cost(&self, now: MonotonicTime, ahead: f64) -> f64 {
        let slowness = self.slowness(now).beyond_noise;
        let queueing = ((ahead + 1.0) / self.concurrency).max(1.0);
        // Prefers the less busy of two endpoints without a queue. `ahead / (ahead + 1)` is below 1, and the factor 0.8 leaves a
        // margin to `LOCALITY`, so this alone never sends a call to a farther endpoint.
        let crowding = 1.0 + 0.8 * LOCALITY * ahead / (ahead + 1.0);
        slowness.exp() * queueing * crowding
    }

    /// Records a successful call that had others `ahead` of it. Only a call that did not queue changes the mean and the
    /// variance of what is `usual` for its method.
    pub(super) fn observe(&mut self, now: MonotonicTime, ahead: f64, took: Duration, usual: &mut Baseline) {
        if !usual.is_known() {
            *usual = Baseline {
                mean: usual.excess(took),
                variance: INITIAL_VARIANCE,
                samples: 1.0,
                peak: took,
                ..*usual
            };
        }
        if let Some(residual) = self.update(now, ahead, usual.excess(took), usual.variance) {
            usual.samples = WINDOW.min(usual.samples + 1.0);
            usual.mean += usual.excess(took) / usual.samples.min(MEAN_WINDOW);
            // The cap limits what one outlier adds to the variance.
            usual.variance += (residual.powi(2).min(4.0) - usual.variance) / (usual.samples + 1.0);
        }
        usual.peak = took.max(usual.peak.mul_f64(1.0 - 1.0 / MEAN_WINDOW));
    }

    /// Learns the concurrency from a call that may have queued, and the slowness from a call that has not. `excess` is the
    /// logarithm of how much longer than usual the call took, and `variance` that of its method.
    ///
    /// Returns by how much the prediction was too low, unless the call may have queued.
    fn update(&mut self, now: MonotonicTime, ahead: f64, excess: f64, variance: f64) -> Option<f64> {
        self.variance = variance;
        let load = (ahead + 1.0) / self.concurrency;
        let queueing = load.max(1.0);
        // 1. Classify the call. It has not queued if it started at half the concurrency or less. Nor does a queue explain that it
        //    took longer than all calls ahead of it in turn. The predicted queueing is then taken out of its excess.
        let may_have_queued =
            ahead > 0.0 && load > 0.5 && excess <= (ahead + 1.0).ln() + TOLERANCE + variance.sqrt();
        let excess = excess - queueing.ln();
        let Slowness { estimate, beyond_noise } = self.slowness(now);
        // 2. A call that may have queued corrects the concurrency: up if it was faster than predicted, and down if it was slower.
        //    The clamp limits what one outlier changes.
        if may_have_queued {
            let error = (QUEUEING_TARGET + beyond_noise - excess).clamp(-2.0, 2.0);
            // Calls near the concurrency say the most about it, and noise matters less the longer the queue is.
            let weight = load.min(1.0).powi(2) / (queueing + 4.0 * variance / queueing);
            self.concurrency = (self.concurrency + weight * error).max(1.0);
            if error < -TOLERANCE {
                self.increase = (self.increase / 2.0).max(INITIAL_INCREASE / 100.0);
            }
        }
        // 3. Without a sign of queueing, raise the concurrency by a step: calls above it are too rare to raise it in step 2. A
        //    call that has not queued does so only up to the initial value.
        if excess - estimate < QUEUEING_TARGET && (may_have_queued || self.concurrency < INITIAL_CONCURRENCY)
        {
            self.concurrency += self.increase;
        }
        // 4. A call that has not queued measures the slowness. What the lowest concurrency cannot explain is slowness, too: from
        //    other nodes' calls, for example.
        if !may_have_queued || self.concurrency == 1.0 {
            self.measure(now, excess);
        }
        if may_have_queued { None } else { Some(excess - estimate) }
    }

    /// Learns the slowness from a call's `excess`. A slow endpoint gets no calls that could clear it, so it takes two slow calls
    /// in a row to make an endpoint slow.
    fn measure(&mut self, now: MonotonicTime, excess: f64) {
        let unconfirmed = self.unconfirmed.take();
        if excess <= TOLERANCE {
            self.add_sample(now, excess);
            return;
        }
        if let Some(previous) = unconfirmed {
            self.add_sample(now, previous);
            self.add_sample(now, excess);
            return;
        }
        let mut with_call = self.clone();
        with_call.add_sample(now, excess);
        if with_call.is_slow(now) && !self.is_slow(now) {
            self.unconfirmed = Some(excess);
        } else {
            *self = with_call;
        }
    }

    /// Adds a measurement. The earlier samples decay with time, and together weigh at most half a [`WINDOW`].
    fn add_sample(&mut self, now: MonotonicTime, excess: f64) {
        let retained = self.decay(now).min(WINDOW / 2.0 / self.samples);
        self.excess = self.excess * retained + excess;
        self.samples = self.samples * retained + 1.0;
        self.measured_at = now;
    }

    fn is_slow(&self, now: MonotonicTime) -> bool {
        self.slowness(now).beyond_noise > 0.0
    }
}
