//! The choice of the endpoint for a call.
//!
//! | file | contents |
//! |---|---|
//! | `picker` | whose turn it is, and who may take it |
//! | `mod` | the cheapest of a few available endpoints, with a discount for near ones |
//! | `attempts` | whether a call is retried or hedged, and where |
//! | `endpoint` `method` `history` | what is known of an endpoint, of a method, and of the two together |
//! | `load` | the cost of a call |
//! | `breaker` `circuit` | what ejects an endpoint, and for how long |
//! | `silence` | connections that have stopped responding |

mod attempts;
mod breaker;
mod circuit;
mod endpoint;
mod history;
mod latency;
mod load;
mod method;
mod picker;
#[cfg(test)]
mod queues;
mod silence;
#[cfg(test)]
mod tests;

pub use attempts::{ATTEMPTS_MAX, Attempts, Progress, RetryReason};
pub use breaker::{Change, Ejection};
pub use circuit::{Circuit, CircuitState, Outcome};
pub use endpoint::{EndpointState, Report, Ticket};
#[expect(deprecated, reason = "a released item")]
pub use latency::Latency;
pub use method::{CallKind, CallKind as Workload, MethodState};
pub use picker::{Picker, Rotation, Subchannel};
pub use silence::{ConnectionState, SILENCE_TIMEOUT, SilenceDetector, TICK};

use rand::{Rng, RngExt as _};
use std::{
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// How many endpoints of each distance a choice examines. Two would leave the slowest calls twice as slow near saturation.
const CHOICES: usize = 16;
/// Bounds the draws for one choice, however many instances a node claims to have.
const WEIGHT_MIN: f64 = 1.0 / 64.0;
/// A nearer endpoint wins unless it costs this much more: a quarter of a call's usual time.
const LOCALITY: f64 = 0.25;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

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
    /// Its calls have failed, and the next one tests whether it has recovered.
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

/// An endpoint's index, and its cost.
type Choice = (usize, f64);

impl Tiers {
    /// Chooses an endpoint that is not `excluded`: the cheapest healthy one, with a discount for near ones. If none is healthy,
    /// the one that is expected back first is better than none. `look` returns an endpoint's state.
    pub fn choose(
        self,
        excluded: &[usize],
        mut look: impl FnMut(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        // An endpoint that is due for a trial gets the call if round robin would have given it to it.
        let turn = (self.count() > 0).then(|| rng.random_range(0..self.count()))?;
        if !excluded.contains(&turn) && look(turn).gate == Gate::Trial {
            return Some(turn);
        }
        self.choose_healthy(excluded, &mut look, rng).or_else(|| {
            let others = (turn..self.count()).chain(0..turn).filter(|index| !excluded.contains(index));
            let ranked = others.map(|index| match look(index) {
                Candidate { gate: Gate::Shut { left }, cost } => (Some(left), cost, index),
                Candidate { gate: Gate::Free | Gate::Trial, cost } => (None, cost, index),
            });
            ranked.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(_, _, index)| index)
        })
    }

    fn count(self) -> usize {
        self.local + self.near + self.far
    }

    /// Ranks this node's endpoints with those of its zone, or with all if it has none.
    #[must_use]
    pub fn without_host(self, has_zone: bool) -> Self {
        let near = if has_zone { self.local + self.near } else { self.count() };
        Self { local: 0, near, far: self.count() - near }
    }

    /// The distance of an endpoint: 0 at this node, 1 in its zone, 2 elsewhere.
    pub fn of(self, index: usize) -> usize {
        usize::from(index >= self.local) + usize::from(index >= self.local + self.near)
    }

    /// Takes constant time, unless none of the endpoints that it draws is healthy.
    fn choose_healthy(
        self,
        excluded: &[usize],
        mut look: impl FnMut(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        let mut cost = |index: usize| {
            let candidate = (!excluded.contains(&index)).then(|| look(index))?;
            (candidate.gate == Gate::Free).then_some(candidate.cost)
        };
        [CHOICES, usize::MAX]
            .into_iter()
            .find_map(|choices| Some(self.cheapest(choices, &mut cost, |_| 1.0, rng)?.0))
    }

    /// Among endpoints that cost the same, shares follow `weight`, which is above 0 and at most 1.
    fn cheapest(
        self,
        choices: usize,
        mut cost: impl FnMut(usize) -> Option<f64>,
        weight: impl Fn(usize) -> f64,
        rng: &mut impl Rng,
    ) -> Option<Choice> {
        let zone = self.local + self.near;
        let tiers = [0..self.local, self.local..zone, zone..self.count()].into_iter();
        let best = tiers.filter_map(|tier| cheapest(tier, choices, &mut cost, &weight, rng));
        best.reduce(|nearer, other| if other.1 + LOCALITY < nearer.1 { other } else { nearer })
    }
}

/// The cheapest of up to `choices` endpoints of a `tier`.
fn cheapest(
    tier: Range<usize>,
    choices: usize,
    mut cost: impl FnMut(usize) -> Option<f64>,
    weight: impl Fn(usize) -> f64,
    rng: &mut impl Rng,
) -> Option<Choice> {
    let (mut best, mut tied) = (None::<Choice>, 0.0);
    for nth in 0..tier.len().min(choices) {
        let (index, weight) = match tier.len() <= choices {
            true => (tier.start + nth, weight(tier.start + nth)),
            false => loop {
                let drawn = rng.random_range(tier.clone());
                if rng.random::<f64>() < weight(drawn).max(WEIGHT_MIN) {
                    break (drawn, 1.0);
                }
            },
        };
        let Some(cost) = cost(index) else { continue };
        if best.is_none_or(|(_, lowest)| cost < lowest) {
            (best, tied) = (Some((index, cost)), weight);
        } else if best.is_some_and(|(_, lowest)| cost == lowest) {
            tied += weight;
            if rng.random::<f64>() * tied < weight {
                best = Some((index, cost));
            }
        }
    }
    best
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
