//! The choice of the provider for a call.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | healthy, then near, then the power of two choices |
//! | `attempts` | whether a call is retried or hedged, and where |
//! | `silence` | connections that have stopped responding |
//! | `latency` | latency per provider: a peak-sensitive moving average |
//! | `circuit` | circuit breakers, which eject failing providers |
//!
//! Of two random candidates, the cheaper one is tried, which keeps the longest queue exponentially shorter than a single
//! random choice would (Mitzenmacher 2001, "The Power of Two Choices"). The cost of a candidate is its latency times the
//! number of calls pending there. A choice examines only two candidates, however many there are; it examines all of them
//! only if it meets an ejected one.

mod attempts;
mod circuit;
mod latency;
mod silence;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

pub use attempts::{ATTEMPTS_MAX, Attempts, Progress, RetryReason};
pub use circuit::{Circuit, CircuitState, Outcome};
pub use latency::Latency;
pub use silence::{ConnectionState, SILENCE_TIMEOUT, SilenceDetector, TICK};

use rand::{Rng, RngExt as _};
use std::time::Duration;

/// The state of one provider at the time of a choice.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Candidate {
    /// The cost of a call to it; lower is better.
    pub cost: f64,
    /// The state of its circuit.
    pub gate: Gate,
}

/// Whether a provider accepts a call now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gate {
    /// Yes.
    Free,
    /// It was ejected, and the next call tests whether it has recovered.
    Trial,
    /// No, it is ejected.
    Shut {
        /// The time that remains; zero while a trial is in flight.
        left: Duration,
    },
}

/// The providers of a method, identified by their index in a list that begins with the `near`, preferred ones.
#[derive(Clone, Copy, Debug)]
pub struct Providers<'a> {
    /// The length of the list.
    pub count: usize,
    /// The number of near providers at its start.
    pub near: usize,
    /// The providers that this call has already tried.
    pub tried: &'a [usize],
}

impl Providers<'_> {
    /// [`Tiers::choose`] without local endpoints.
    pub fn choose(&self, look: impl FnMut(usize) -> Candidate, rng: &mut impl Rng) -> Option<usize> {
        let near = self.near.min(self.count);
        Tiers { local: 0, near, far: self.count - near }.choose(self.tried, look, rng)
    }
}

/// The number of a method's endpoints by distance. An endpoint is identified by its index in this order.
#[derive(Clone, Copy, Debug)]
pub struct Tiers {
    /// At this node.
    pub local: usize,
    /// In its zone.
    pub near: usize,
    /// Elsewhere.
    pub far: usize,
}

impl Tiers {
    /// Chooses an endpoint that is not `excluded`: healthy, then near, then least loaded. If none is healthy, the one that is
    /// expected back first is better than none. `look` returns an endpoint's state.
    pub fn choose(
        self,
        excluded: &[usize],
        mut look: impl FnMut(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        self.choose_healthy(excluded, &mut look, rng).or_else(|| {
            let others = (0..self.local + self.near + self.far).filter(|index| !excluded.contains(index));
            let ranked = others.map(|index| match look(index) {
                Candidate { gate: Gate::Shut { left }, cost } => (left, cost, index),
                Candidate { gate: Gate::Free | Gate::Trial, cost } => (Duration::ZERO, cost, index),
            });
            ranked.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(_, _, index)| index)
        })
    }

    fn choose_healthy(
        self,
        excluded: &[usize],
        mut look: impl FnMut(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        let mut healthy = |index: usize| {
            let candidate = (!excluded.contains(&index)).then(|| look(index))?;
            matches!(candidate.gate, Gate::Free | Gate::Trial).then_some((index, candidate))
        };
        let zone = self.local + self.near;
        [0..self.local, self.local..zone, zone..zone + self.far].into_iter().find_map(|tier| {
            better_of_two(tier.len(), |nth| healthy(tier.start + nth), rng).or_else(|| {
                let all: Vec<_> = tier.filter_map(&mut healthy).collect();
                better_of_two(all.len(), |nth| Some(all[nth]), rng)
            })
        })
    }
}

/// The better of two random endpoints out of `count`; `None` if `get` rejects one of them.
fn better_of_two(
    count: usize,
    mut get: impl FnMut(usize) -> Option<(usize, Candidate)>,
    rng: &mut impl Rng,
) -> Option<usize> {
    match count {
        0 => return None,
        1 => return Some(get(0)?.0),
        _ => {}
    }
    let nth = rng.random_range(0..count);
    let ((first, one), (second, other)) = (get(nth)?, get((nth + rng.random_range(1..count)) % count)?);
    // An endpoint that is due for a trial gets it, whatever it costs.
    let rank = |candidate: Candidate| (candidate.gate != Gate::Trial, candidate.cost);
    Some(if rank(other) < rank(one) { second } else { first })
}

/// Whether an endpoint responds, as far as that is known without calling it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// Nothing speaks against it.
    #[default]
    Responsive,
    /// Its process does not respond to health checks in time: it is busy, or hangs.
    Unresponsive,
    /// The cluster suspects that its node has failed.
    Suspect,
    /// Its node does not respond to this one.
    Unreachable,
}

impl Condition {
    /// All conditions.
    pub const ALL: [Self; 4] = [Self::Responsive, Self::Unresponsive, Self::Suspect, Self::Unreachable];

    /// Its name in logs, metrics and output.
    pub fn word(self) -> &'static str {
        match self {
            Self::Responsive => "responsive",
            Self::Unresponsive => "unresponsive",
            Self::Suspect => "suspect",
            Self::Unreachable => "unreachable",
        }
    }

    /// The gate of an endpoint in this condition, given that of its `circuit`. As a last resort, a suspect node that still
    /// responds here comes before a busy process, and one that cannot be reached comes last.
    pub fn gate(self, circuit: Gate) -> Gate {
        match (self, circuit) {
            (Self::Unreachable, _) => Gate::Shut { left: Duration::MAX },
            (Self::Responsive, gate) | (_, gate @ Gate::Shut { .. }) => gate,
            (Self::Suspect, _) => Gate::Shut { left: Duration::ZERO },
            (Self::Unresponsive, _) => Gate::Shut { left: TICK },
        }
    }
}
