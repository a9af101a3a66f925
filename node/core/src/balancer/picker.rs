//! The endpoint for a call's first attempt: the one whose turn it is, unless a better one has earned that turn.
//!
//! Endpoints take turns in a weighted round robin. The one that has the turn is its *owner*, and the others are *rivals*. A
//! *probe* is a call that goes to an owner although it would lose its turn, so that its recovery is noticed. A *trial* is the
//! one call that tests an ejected endpoint. [`Picker::pick`] lists the rules, and docs/design/routing.md gives their reasons.

use super::{
    CHOICES, CallKind, Choice, EndpointState, Gate, LOCALITY, MethodState, Tiers, WEIGHT_MIN,
    endpoint::{Assessment, PENALTY, RELAY_COST},
    lock,
    method::MethodStats,
};
use crate::Moment;
use rand::{Rng, RngExt as _};
use std::{
    cmp::Ordering,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// The share of its turns that an endpoint keeps while failures decide about them, so that they are measured again.
const PROBE_SHARE: f64 = 0.08;
/// Up to this cost, an endpoint is not overloaded, however short the timeout is.
const OVERLOAD_COST: f64 = 2.0;
/// Calls are about to time out once their timeout is less than this many times their expected time.
const TIMEOUT_HEADROOM: f64 = 4.0;

/// The position of a weighted round robin over one list of endpoints.
#[derive(Debug, Default)]
pub struct Rotation(AtomicU64);

impl Rotation {
    /// Moves a new rotation to a random position, so that nodes that start together do not call in step.
    fn randomize_start(&self, rng: &mut impl Rng) {
        if self.0.load(Relaxed) == 0 {
            self.0.store(rng.random::<u32>().into(), Relaxed);
        }
    }

    /// Moves on to the next of `count` endpoints that has a turn, and returns its index.
    fn advance(&self, count: usize, weight_of: impl Fn(usize) -> f64) -> usize {
        loop {
            let position = self.0.fetch_add(1, Relaxed);
            let index = (position % count as u64) as usize;
            // The offset keeps endpoints of equal weight from sitting out the same rounds.
            let round = position / count as u64 + index as u64;
            if has_turn_in_round(round, weight_of(index).max(WEIGHT_MIN)) {
                return index;
            }
        }
    }
}

/// An endpoint earns its `weight` in each round, and has a turn whenever the sum reaches another whole number: with 0.25, in
/// every fourth round. This is gRPC's static stride scheduler.
fn has_turn_in_round(round: u64, weight: f64) -> bool {
    let earned_before = round as f64 * weight;
    let earned_after = (round as f64 + 1.0) * weight;
    earned_after.floor() > earned_before.floor()
}

/// An endpoint in the list of a [`Picker`].
#[derive(Clone, Copy, Debug)]
pub struct Subchannel<'a> {
    /// What is known of it.
    pub state: &'a EndpointState,
    /// Its instances, relative to the endpoint that has the most.
    pub weight: f64,
    /// Whether calls reach it through a relay.
    pub relayed: bool,
}

/// One call, and the endpoints that may serve it.
#[derive(Clone, Copy, Debug)]
pub struct Picker<'a> {
    /// Its method.
    pub method: &'a MethodState,
    /// Its kind.
    pub workload: CallKind,
    /// The time until its deadline.
    pub timeout: Option<Duration>,
    /// The number of endpoints.
    pub tiers: Tiers,
    /// Whose turn it is.
    pub rotation: &'a Rotation,
}

impl<'a> Picker<'a> {
    /// The index of the endpoint for this call. `get` returns the endpoint at an index. Takes constant time, unless hardly any
    /// is available.
    pub fn pick(
        &self,
        now: Moment,
        get: impl Fn(usize) -> Subchannel<'a>,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        match self.tiers.count() {
            0 => return None,
            1 => return Some(0),
            _ => {}
        }
        self.rotation.randomize_start(rng);
        let stats = *lock(&self.method.stats);
        let may_probe = rng.random_bool(PROBE_SHARE);
        let pick = Pick { call: self, get, now, stats, may_probe };

        let Some(turn) = pick.next_turn() else {
            // Hardly any endpoint is available, so search them all.
            return self.tiers.choose(&[], |index| pick.assess(index).candidate, rng);
        };
        if pick.must_go_to_owner(&turn) {
            return Some(turn.index);
        }
        if turn.owner.is_failing && pick.try_probe(turn.index) {
            // Bad requests may come in step with the rotation. Skipping a turn keeps them from always meeting this owner.
            pick.advance_rotation();
            return Some(turn.index);
        }

        let cost_to_beat = pick.cost_to_beat(&turn);
        let cheapest = pick.cheapest_eligible(&turn, cost_to_beat, rng);
        // This claims the probe, also if an overload then sends the call elsewhere.
        let probes_owner = is_in_doubt(&turn.owner) && pick.try_probe(turn.index);
        if let Some(ejected) = turn.passed_ejected
            && pick.is_overloaded(cheapest.cost)
        {
            return Some(ejected);
        }
        if probes_owner || pick.owner_is_as_cheap(&turn, cost_to_beat, cheapest) {
            return Some(turn.index);
        }
        Some(cheapest.index)
    }
}

/// One turn of the rotation.
struct Turn {
    /// The index of the owner.
    index: usize,
    /// The state of the owner.
    owner: Assessment,
    /// The first endpoint on the way to this turn that is ejected, although it can be reached.
    passed_ejected: Option<usize>,
}

/// One choice in progress. Its methods are the rules that [`Picker::pick`] applies.
struct Pick<'p, 'a, G> {
    call: &'p Picker<'a>,
    /// Returns the endpoint at an index.
    get: G,
    now: Moment,
    /// What is usual for the method, over all its endpoints.
    stats: MethodStats,
    /// Whether this call is among the [`PROBE_SHARE`] that may serve as a probe.
    may_probe: bool,
}

impl<'a, G: Fn(usize) -> Subchannel<'a>> Pick<'_, 'a, G> {
    fn endpoint(&self, index: usize) -> Subchannel<'a> {
        (self.get)(index)
    }

    fn assess(&self, index: usize) -> Assessment {
        let endpoint = self.endpoint(index);
        endpoint.state.assess(self.now, self.call.method, &self.stats, endpoint.relayed)
    }

    /// Uses up one turn, and returns the index of the endpoint that had it.
    fn advance_rotation(&self) -> usize {
        self.call.rotation.advance(self.call.tiers.count(), |index| self.endpoint(index).weight)
    }

    /// Advances the rotation to the next available endpoint; `None` if there is none within [`CHOICES`] turns.
    ///
    /// No rival can take a stream from its owner later, so a stream skips one failing endpoint here, unless it is a probe.
    fn next_turn(&self) -> Option<Turn> {
        let mut passed_ejected = None;
        let mut may_skip_failing = self.call.workload == CallKind::Stream && !self.may_probe;
        for _ in 0..CHOICES {
            let index = self.advance_rotation();
            let owner = self.assess(index);
            if owner.is_outlier && passed_ejected.is_none() {
                passed_ejected = Some(index);
            }
            let is_skipped = owner.is_failing && may_skip_failing;
            if is_skipped {
                may_skip_failing = false;
            }
            let is_available = match owner.candidate.gate {
                Gate::Free => !is_skipped,
                Gate::Trial => true,
                Gate::Shut { .. } => false,
            };
            if is_available {
                return Some(Turn { index, owner, passed_ejected });
            }
        }
        None
    }

    /// No rival can earn a trial, which is there to test the owner. Nor can it earn a stream: one that ends early looks like one
    /// that is complete, so a rival's history proves nothing.
    fn must_go_to_owner(&self, turn: &Turn) -> bool {
        self.call.workload == CallKind::Stream || turn.owner.candidate.gate == Gate::Trial
    }

    /// Makes this call a probe of the endpoint, if it may be one. Returns whether it is.
    fn try_probe(&self, index: usize) -> bool {
        if !self.may_probe {
            return false;
        }
        if self.stats.latency.is_http {
            // A web server that hangs keeps each probe for ever, so it gets one at a time.
            return self.endpoint(index).state.try_probe(self.now);
        }
        true
    }

    /// How long the owner's oldest call has been waiting. Only unary calls are timed: others may rightly stay open.
    fn owners_wait(&self, turn: &Turn) -> Duration {
        if self.call.workload == CallKind::Unary {
            turn.owner.history.waited(self.now)
        } else {
            Duration::ZERO
        }
    }

    /// The cost of the owner, which is higher while one of its calls is overdue.
    fn cost_to_beat(&self, turn: &Turn) -> CostToBeat {
        let waited = self.owners_wait(turn);
        let overdue_after = self.stats.overdue(self.call.workload);
        if waited > overdue_after {
            // The owner is late. Rivals may then be late, too, as long as they are less so.
            CostToBeat { cost: turn.owner.candidate.cost + PENALTY, rivals_wait_max: waited }
        } else {
            CostToBeat { cost: turn.owner.candidate.cost, rivals_wait_max: overdue_after }
        }
    }

    /// The cheapest in a sample of the owner and the rivals that have earned its turn. The owner, if the sample has none of them.
    fn cheapest_eligible(&self, turn: &Turn, to_beat: CostToBeat, rng: &mut impl Rng) -> Choice {
        let cost_of = |index| {
            if index == turn.index {
                Some(to_beat.cost)
            } else {
                self.rivals_cost(index, turn, to_beat.rivals_wait_max)
            }
        };
        let weight_of = |index| self.endpoint(index).weight;
        let cheapest = self.call.tiers.cheapest(CHOICES, cost_of, weight_of, rng);
        cheapest.unwrap_or(Choice { index: turn.index, cost: to_beat.cost })
    }

    /// The cost of a rival; `None` unless it has earned the turn. For that, it must be healthy, its calls must end no worse than
    /// the owner's, and none of them may have waited for `wait_max`.
    fn rivals_cost(&self, index: usize, turn: &Turn, wait_max: Duration) -> Option<f64> {
        let rival = self.assess(index);
        if rival.candidate.gate != Gate::Free || rival.seems_hung {
            return None;
        }
        // The history of an owner that hangs stays as good as it was, so a rival need not match it.
        if !turn.owner.seems_hung && !rival.history.may_replace(&turn.owner.history, self.now, wait_max) {
            return None;
        }
        if rival.history.has_errors() {
            // The errors may come from the very calls that the rival attracts by being near, so it loses that advantage.
            return Some(rival.candidate.cost + self.advantage_of_nearness(index, turn));
        }
        Some(rival.candidate.cost)
    }

    /// What a rival saves by being in a nearer tier than the owner, and by needing no relay where the owner does.
    fn advantage_of_nearness(&self, rival: usize, turn: &Turn) -> f64 {
        let mut advantage = 0.0;
        if self.call.tiers.of(rival) < self.call.tiers.of(turn.index) {
            advantage += LOCALITY;
        }
        if self.endpoint(turn.index).relayed && !self.endpoint(rival).relayed {
            advantage += RELAY_COST;
        }
        advantage
    }

    /// Whether the owner costs no more than `cheapest`, once the nearer of the two has the discount of [`LOCALITY`]. The costs
    /// themselves do not include it.
    fn owner_is_as_cheap(&self, turn: &Turn, to_beat: CostToBeat, cheapest: Choice) -> bool {
        let owners_distance = self.call.tiers.of(turn.index);
        let rivals_distance = self.call.tiers.of(cheapest.index);
        let rivals_cost = match rivals_distance.cmp(&owners_distance) {
            Ordering::Less => cheapest.cost - LOCALITY,
            Ordering::Equal => cheapest.cost,
            Ordering::Greater => cheapest.cost + LOCALITY,
        };
        to_beat.cost <= rivals_cost
    }

    /// Whether calls would time out even at the cheapest healthy endpoint, so that more would fail than at an ejected one.
    fn is_overloaded(&self, lowest_cost: f64) -> bool {
        let Some(timeout) = self.call.timeout else { return false };
        let Some(usual_time) = self.stats.latency.above_mean(0.0) else { return false };
        // Like a cost, this is in multiples of the usual time.
        let time_allowed = timeout.div_duration_f64(usual_time);
        lowest_cost > OVERLOAD_COST && TIMEOUT_HEADROOM * lowest_cost > time_allowed
    }
}

/// What a rival must beat to take the owner's turn.
#[derive(Clone, Copy)]
struct CostToBeat {
    cost: f64,
    /// A rival with a call that has waited this long cannot take the turn.
    rivals_wait_max: Duration,
}

/// Whether only another call can show if the `owner` is at fault: its client errors may be those of its callers, and its old
/// HTTP request may be a long poll.
fn is_in_doubt(owner: &Assessment) -> bool {
    owner.history.has_client_errors() || owner.may_hold_poll
}
