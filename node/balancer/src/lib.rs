//! The choice of the endpoint for a call. It has no I/O or clock, so whole clusters are balanced in virtual time.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! An endpoint's *cost* is the expected time of a call there, in multiples of the method's usual time. Its [`CircuitStatus`] says
//! whether it accepts a call now. Its *tier* is its distance: at this node, in this node's zone, or elsewhere. Its *weight* is
//! its number of instances, relative to the endpoint that has the most. A *trial* is the call that tests a half-open circuit.
//!
//! | file | contents |
//! |---|---|
//! | `picker` `rotation` | the rules for a first attempt; the round robin that they start from |
//! | `lib` | the cheapest of a few available endpoints, with a discount for near endpoints |
//! | `attempts` | whether a call is retried or hedged, and where |
//! | `endpoint` `method` `history` | what is known of an endpoint, of a method, and of the two together |
//! | `load` | the cost of a call |
//! | `breaker` `circuit` | what ejects an endpoint, and for how long |
//! | `silence` | connections that have stopped responding |
//! | [`retry`] | the retry budget |
//! | [`backlog`] | which waiting calls present a ticket, and where |
//! | [`instance`] | what health checks mean for the calls and streams of an instance |
//! | [`active`] | which instance is active, where only one may get calls |

pub mod active;
mod attempts;
pub mod backlog;
mod breaker;
mod circuit;
mod endpoint;
mod history;
pub mod instance;
mod load;
mod method;
mod picker;
pub mod retry;
mod rotation;
mod silence;
#[cfg(test)]
mod tests;

pub use attempts::{Attempts, Progress, RetryReason};
pub use breaker::{CircuitChange, Ejection};
pub use circuit::CircuitState;
pub(crate) use circuit::{Circuit, Verdict};
pub use endpoint::{EndpointGuard, EndpointReport, EndpointState};
pub use method::{CallKind, MethodState};
pub use picker::{Picker, Subchannel};
pub use rotation::Rotation;
pub use silence::{ConnectionState, SILENCE_TIMEOUT, SilenceDetector, TICK};

use p2p_types::lock;
use rand::{Rng, RngExt as _};
use std::{cmp::Ordering, ops::Range, time::Duration};

/// The expected time of a call at an endpoint, in multiples of the method's usual time: at 2.0, a call takes twice as long.
type Cost = f64;

/// How many endpoints of each tier a choice examines. Two would leave the slowest calls twice as slow near saturation.
const CHOICES: usize = 16;
/// The least weight of an endpoint. Bounds the draws for one choice, however many instances a node claims to have.
const WEIGHT_MIN: f64 = 1.0 / 64.0;
/// A nearer endpoint wins unless it costs this much more: a quarter of a call's usual time.
const LOCALITY: Cost = 0.25;

/// The state of one provider at the time of a choice.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Candidate {
    /// The expected time of a call to it, in multiples of the method's usual time.
    pub cost: f64,
    /// The state of its circuit.
    pub status: CircuitStatus,
}

/// Whether a provider accepts a call now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitStatus {
    /// Yes: its circuit is closed.
    Closed,
    /// Its circuit is half-open: its calls have failed, and the next call tests whether it has recovered.
    HalfOpen,
    /// No: its circuit is open, so it is ejected.
    Open {
        /// The time that remains; zero while a trial is in flight.
        left: Duration,
    },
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

/// An endpoint, and the cost of a call there.
#[derive(Clone, Copy)]
struct Choice {
    index: usize,
    cost: Cost,
}

impl Tiers {
    /// Chooses an endpoint that is not `excluded`: the cheapest healthy endpoint, with a discount for nearness. If no endpoint is
    /// healthy, chooses the endpoint that is expected back first. `candidate_at` returns an endpoint's state.
    pub(crate) fn choose(
        self,
        excluded: &[usize],
        mut candidate_at: impl FnMut(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        if self.count() == 0 {
            return None;
        }
        // A random turn stands in for round robin: an endpoint that is due for a trial gets only its even share of the calls.
        let turn = rng.random_range(0..self.count());
        if !excluded.contains(&turn) && candidate_at(turn).status == CircuitStatus::HalfOpen {
            return Some(turn);
        }
        if let Some(healthy) = self.choose_healthy(excluded, &mut candidate_at, rng) {
            return Some(healthy);
        }
        self.choose_last_resort(turn, excluded, candidate_at)
    }

    fn count(self) -> usize {
        self.local + self.near + self.far
    }

    /// Drops the preference for this node's own endpoints: they rank with the endpoints of its zone, or with all if it has no
    /// zone.
    #[must_use]
    pub fn without_host(self, has_zone: bool) -> Self {
        let near = if has_zone { self.local + self.near } else { self.count() };
        Self { local: 0, near, far: self.count() - near }
    }

    /// The distance of an endpoint: 0 at this node, 1 in its zone, 2 elsewhere.
    pub fn of(self, index: usize) -> usize {
        if index < self.local {
            0
        } else if index < self.local + self.near {
            1
        } else {
            2
        }
    }

    /// The indices of each tier, nearest first.
    fn ranges(self) -> [Range<usize>; 3] {
        let end_of_zone = self.local + self.near;
        [0..self.local, self.local..end_of_zone, end_of_zone..self.count()]
    }

    /// The cheapest healthy endpoint in a sample, which takes constant time. All endpoints are examined only if the sample has no
    /// healthy endpoint.
    fn choose_healthy(
        self,
        excluded: &[usize],
        mut candidate_at: impl FnMut(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        let mut cost_if_healthy = |index: usize| {
            if excluded.contains(&index) {
                return None;
            }
            let candidate = candidate_at(index);
            if candidate.status == CircuitStatus::Closed { Some(candidate.cost) } else { None }
        };
        let equal_weight = |_| 1.0;
        if let Some(sampled) = self.cheapest(CHOICES, &mut cost_if_healthy, equal_weight, rng) {
            return Some(sampled.index);
        }
        let of_all = self.cheapest(usize::MAX, &mut cost_if_healthy, equal_weight, rng)?;
        Some(of_all.index)
    }

    /// The endpoint that is expected back first. The search begins at `start`, so that equal endpoints share the calls.
    fn choose_last_resort(
        self,
        start: usize,
        excluded: &[usize],
        mut candidate_at: impl FnMut(usize) -> Candidate,
    ) -> Option<usize> {
        let all_from_start = (start..self.count()).chain(0..start);
        let best = all_from_start
            .filter(|index| !excluded.contains(index))
            .map(|index| LastResort::new(index, candidate_at(index)))
            .min_by(LastResort::compare)?;
        Some(best.index)
    }

    /// The cheapest of up to `sample_size` endpoints of each tier. A farther tier wins only by more than [`LOCALITY`].
    ///
    /// `cost_of` returns `None` for an endpoint that must not be chosen. Endpoints that cost the same share the calls by
    /// `weight_of`, which is above 0 and at most 1.
    fn cheapest(
        self,
        sample_size: usize,
        mut cost_of: impl FnMut(usize) -> Option<f64>,
        weight_of: impl Fn(usize) -> f64,
        rng: &mut impl Rng,
    ) -> Option<Choice> {
        let mut best: Option<Choice> = None;
        for tier in self.ranges() {
            let Some(choice) = cheapest_in_tier(tier, sample_size, &mut cost_of, &weight_of, rng) else {
                continue;
            };
            match best {
                None => best = Some(choice),
                Some(nearer) if choice.cost + LOCALITY < nearer.cost => best = Some(choice),
                Some(_) => {}
            }
        }
        best
    }
}

/// The cheapest endpoint of a `tier`: of all if it has at most `sample_size`, and otherwise of that many random endpoints.
fn cheapest_in_tier(
    tier: Range<usize>,
    sample_size: usize,
    mut cost_of: impl FnMut(usize) -> Option<f64>,
    weight_of: impl Fn(usize) -> f64,
    rng: &mut impl Rng,
) -> Option<Choice> {
    let mut cheapest = CheapestSoFar::default();
    if tier.len() <= sample_size {
        for index in tier {
            let weight = weight_of(index);
            if let Some(cost) = cost_of(index) {
                cheapest.offer(Choice { index, cost }, weight, rng);
            }
        }
    } else {
        for _ in 0..sample_size {
            let index = draw_by_weight(&tier, &weight_of, rng);
            if let Some(cost) = cost_of(index) {
                // The draw has followed the weights already, so a tie must not count them again.
                cheapest.offer(Choice { index, cost }, 1.0, rng);
            }
        }
    }
    cheapest.choice
}

/// A random endpoint of a `tier`, with a chance in proportion to its weight (rejection sampling).
fn draw_by_weight(tier: &Range<usize>, weight_of: impl Fn(usize) -> f64, rng: &mut impl Rng) -> usize {
    loop {
        let index = rng.random_range(tier.clone());
        let chance_to_keep = weight_of(index).max(WEIGHT_MIN);
        if rng.random::<f64>() < chance_to_keep {
            return index;
        }
    }
}

/// The cheapest of the endpoints that were offered so far.
#[derive(Default)]
struct CheapestSoFar {
    choice: Option<Choice>,
    /// The total weight of the offered endpoints that cost as much as `choice`.
    tied_weight: f64,
}

impl CheapestSoFar {
    /// A cheaper endpoint always replaces the choice. An endpoint that costs the same does so with a chance of its share of the
    /// tied weight, so that each of them ends up chosen in proportion to its `weight` (reservoir sampling).
    fn offer(&mut self, offered: Choice, weight: f64, rng: &mut impl Rng) {
        let Some(current) = self.choice else {
            *self = Self { choice: Some(offered), tied_weight: weight };
            return;
        };
        if offered.cost < current.cost {
            *self = Self { choice: Some(offered), tied_weight: weight };
        } else if offered.cost == current.cost {
            self.tied_weight += weight;
            if rng.random::<f64>() * self.tied_weight < weight {
                self.choice = Some(offered);
            }
        }
    }
}

/// An endpoint that may get a call because no endpoint is healthy.
struct LastResort {
    index: usize,
    /// How long its circuit stays open. `None`, for an available endpoint, sorts first.
    ejected_for: Option<Duration>,
    cost: f64,
}

impl LastResort {
    fn new(index: usize, candidate: Candidate) -> Self {
        let ejected_for = match candidate.status {
            CircuitStatus::Open { left } => Some(left),
            CircuitStatus::Closed | CircuitStatus::HalfOpen => None,
        };
        Self { index, ejected_for, cost: candidate.cost }
    }

    /// The endpoint that is expected back sooner comes first, and among equals the cheaper one.
    fn compare(&self, other: &Self) -> Ordering {
        let by_return = self.ejected_for.cmp(&other.ejected_for);
        let by_cost = self.cost.total_cmp(&other.cost);
        by_return.then(by_cost)
    }
}

/// Whether an endpoint responds, as far as that is known without calling it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// No problem is known.
    #[default]
    Responsive,
    /// Its process does not respond to health checks in time: it is busy, or hangs.
    Unresponsive,
    /// The cluster suspects that its node has failed.
    Suspect,
    /// Its node does not respond to this node.
    Unreachable,
}

impl Condition {
    /// All conditions.
    pub const ALL: [Self; 4] = [Self::Responsive, Self::Unresponsive, Self::Suspect, Self::Unreachable];

    /// Its name in logs, metrics and output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Responsive => "responsive",
            Self::Unresponsive => "unresponsive",
            Self::Suspect => "suspect",
            Self::Unreachable => "unreachable",
        }
    }

    /// The status of an endpoint in this condition, given the status of its `circuit`. As a last resort, a suspect node that
    /// still responds here comes before a busy process, and an unreachable node comes last.
    pub(crate) fn status(self, circuit: CircuitStatus) -> CircuitStatus {
        // A last resort is chosen by the time that is `left`, so these times are ranks, not forecasts.
        let is_ejected = matches!(circuit, CircuitStatus::Open { .. });
        match self {
            Self::Responsive => circuit,
            Self::Suspect | Self::Unresponsive if is_ejected => circuit,
            Self::Suspect => CircuitStatus::Open { left: Duration::ZERO },
            Self::Unresponsive => CircuitStatus::Open { left: TICK },
            Self::Unreachable => CircuitStatus::Open { left: Duration::MAX },
        }
    }
}
