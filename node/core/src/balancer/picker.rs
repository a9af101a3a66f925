//! The endpoint for a call's first attempt: the one whose turn it is, unless a better one has earned that turn.

use super::{
    CHOICES, CallKind, Candidate, Choice, EndpointState, Gate, LOCALITY, MethodState, Tiers, WEIGHT_MIN,
    endpoint::{Assessment, PENALTY, RELAY_COST},
    lock,
    method::MethodStats,
};
use crate::Moment;
use rand::{Rng, RngExt as _};
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// The share of its turns that an endpoint keeps while failures decide about them, so that they are measured again.
const PROBE_SHARE: f64 = 0.08;

/// The position of a weighted round robin over one list of endpoints.
#[derive(Debug, Default)]
pub struct Rotation(AtomicU64);

impl Rotation {
    /// The next turns. An endpoint sits out rounds in proportion to its `weight`, as in gRPC's static stride scheduler.
    fn turns(&self, count: usize, weight: impl Fn(usize) -> f64) -> impl Iterator<Item = usize> {
        std::iter::repeat_with(|| self.0.fetch_add(1, Relaxed)).filter_map(move |turn| {
            let index = (turn % count as u64) as usize;
            let round = (turn / count as u64 + index as u64) as f64;
            let weight = weight(index).max(WEIGHT_MIN);
            (((round + 1.0) * weight).floor() > (round * weight).floor()).then_some(index)
        })
    }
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
    /// The index of the endpoint. Takes constant time, unless hardly any is available.
    pub fn pick(
        &self,
        now: Moment,
        get: impl Fn(usize) -> Subchannel<'a>,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        let count = self.tiers.count();
        if count <= 1 {
            return count.checked_sub(1);
        }
        // Nodes that start together must not call in step.
        if self.rotation.0.load(Relaxed) == 0 {
            self.rotation.0.store(rng.random::<u32>().into(), Relaxed);
        }
        let stats = *lock(&self.method.stats);
        let pick = Pick { call: self, get, now, stats, is_probe: rng.random_bool(PROBE_SHARE) };
        let Some(turn) = pick.next_turn() else {
            return self.tiers.choose(&[], |index| pick.assess(index).candidate, rng);
        };
        if pick.must_go_to_owner(&turn) {
            return Some(turn.index);
        }
        if pick.probes_failing_owner(&turn) {
            // Bad requests may come in step with the rotation.
            pick.turns().next();
            return Some(turn.index);
        }
        let (chosen, lowest_cost) = pick.cheapest_eligible(&turn, rng);
        Some(turn.of_ejected.filter(|_| pick.is_overloaded(lowest_cost)).unwrap_or(chosen))
    }
}

/// The endpoint whose turn it is.
struct Turn {
    index: usize,
    owner: Assessment,
    /// An ejected endpoint that can be reached, and whose turn was passed over.
    of_ejected: Option<usize>,
}

/// One choice. Its methods are the rules of docs/design/routing.md.
struct Pick<'p, 'a, G> {
    call: &'p Picker<'a>,
    get: G,
    now: Moment,
    stats: MethodStats,
    /// Whether this call measures an owner again that would lose its turn.
    is_probe: bool,
}

impl<'a, G: Fn(usize) -> Subchannel<'a>> Pick<'_, 'a, G> {
    fn assess(&self, index: usize) -> Assessment {
        let Subchannel { state, relayed, .. } = (self.get)(index);
        state.assess(self.now, self.call.method, &self.stats, relayed)
    }

    fn turns(&self) -> impl Iterator<Item = usize> {
        self.call.rotation.turns(self.call.tiers.count(), |index| (self.get)(index).weight)
    }

    /// Available endpoints take turns. A stream passes over one that is failing.
    fn next_turn(&self) -> Option<Turn> {
        let mut of_ejected = None;
        let mut may_skip = self.call.workload == CallKind::Stream && !self.is_probe;
        self.turns().take(CHOICES).find_map(|index| {
            let owner = self.assess(index);
            of_ejected = of_ejected.or(owner.is_outlier.then_some(index));
            let is_skipped = owner.is_failing && std::mem::take(&mut may_skip);
            let is_available =
                owner.candidate.gate == Gate::Trial || (owner.candidate.gate == Gate::Free && !is_skipped);
            is_available.then_some(Turn { index, owner, of_ejected })
        })
    }

    /// Nobody can earn a trial, or a stream: one that ends early looks like one that is complete.
    fn must_go_to_owner(&self, turn: &Turn) -> bool {
        self.call.workload == CallKind::Stream || turn.owner.candidate.gate == Gate::Trial
    }

    /// A web server that hangs keeps each probe for ever, so it gets one at a time.
    fn takes_probe(&self, index: usize) -> bool {
        self.is_probe && (!self.stats.latency.is_http || (self.get)(index).state.try_probe(self.now))
    }

    fn probes_failing_owner(&self, Turn { index, owner, .. }: &Turn) -> bool {
        owner.is_failing && self.takes_probe(*index)
    }

    /// Only another call shows whether its client errors are its own, or whether an old request holds it up.
    fn probes_doubted_owner(&self, Turn { index, owner, .. }: &Turn) -> bool {
        (owner.history.has_client_errors() || owner.may_hold_poll) && self.takes_probe(*index)
    }

    /// The owner, unless a nearer or cheaper endpoint has earned its turn; and the lowest cost among those.
    fn cheapest_eligible(&self, turn: &Turn, rng: &mut impl Rng) -> Choice {
        let tiers = self.call.tiers;
        let (owners_cost, overdue) = self.owners_cost(turn);
        let cost = |index| {
            if index == turn.index { Some(owners_cost) } else { self.rivals_cost(index, turn, overdue) }
        };
        let best = tiers.cheapest(CHOICES, cost, |index| (self.get)(index).weight, rng);
        let (best, cost) = best.unwrap_or((turn.index, owners_cost));
        let discount = LOCALITY * f64::from(tiers.of(turn.index).cmp(&tiers.of(best)) as i8);
        let keeps_turn = self.probes_doubted_owner(turn) || cost - discount >= owners_cost;
        (if keeps_turn { turn.index } else { best }, cost)
    }

    /// An owner with an overdue call costs more. Also returns how long a rival's call may have waited: a late one there is no
    /// reason to send more to an owner that hangs.
    fn owners_cost(&self, Turn { owner, .. }: &Turn) -> (f64, Duration) {
        let is_timed = self.call.workload == CallKind::Unary;
        let waited = if is_timed { owner.history.waited(self.now) } else { Duration::ZERO };
        let overdue = self.stats.overdue(self.call.workload);
        (owner.candidate.cost + PENALTY * f64::from(waited > overdue), overdue.max(waited))
    }

    /// The cost of another endpoint, if its calls end no worse than the owner's.
    fn rivals_cost(&self, index: usize, turn: &Turn, overdue: Duration) -> Option<f64> {
        let Assessment { candidate: Candidate { cost, gate }, history, seems_hung, .. } = self.assess(index);
        // The history of an owner that hangs stays as good as it was.
        let is_no_worse =
            turn.owner.seems_hung || history.may_replace(&turn.owner.history, self.now, overdue);
        let has_earned = gate == Gate::Free && !seems_hung && is_no_worse;
        // Its errors may come from the very calls that it would attract by being near.
        has_earned.then(|| if history.has_errors() { cost + self.nearness(index, turn) } else { cost })
    }

    /// What an endpoint saves by being nearer than the owner.
    fn nearness(&self, index: usize, turn: &Turn) -> f64 {
        LOCALITY * f64::from(self.call.tiers.of(index) < self.call.tiers.of(turn.index))
            + RELAY_COST * f64::from((self.get)(turn.index).relayed && !(self.get)(index).relayed)
    }

    /// Whether calls would time out at the healthy endpoints, so that more would fail than at an ejected one.
    fn is_overloaded(&self, lowest_cost: f64) -> bool {
        let budget = self.call.timeout.zip(self.stats.latency.above_mean(0.0));
        lowest_cost > 2.0
            && budget.is_some_and(|(timeout, mean)| 4.0 * lowest_cost > timeout.div_duration_f64(mean))
    }
}
