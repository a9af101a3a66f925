//! The endpoint for a call's first attempt: the one whose turn it is, unless a better one has earned that turn.

use super::{
    CHOICES, Candidate, EndpointState, Gate, LOCALITY, MethodState, Tiers, WEIGHT_MIN, Workload,
    endpoint::{PENALTY, RELAY_COST},
    lock,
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
    pub workload: Workload,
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
        let usual = *lock(&self.method.usual);
        let look = |index| get(index).state.look(now, self.method, &usual, get(index).relayed);
        let weight = |index| get(index).weight;
        let is_stream = self.workload == Workload::Stream;
        let is_probe = rng.random_bool(PROBE_SHARE);

        // 1. Whose turn is it?
        let mut ejected = None;
        let mut may_skip = is_stream && !is_probe;
        let mut turns = self.rotation.turns(count, weight).map(|index| (index, look(index)));
        let found = turns.by_ref().take(CHOICES).find(|(index, it)| {
            ejected = ejected.or(it.is_outlier.then_some(*index));
            let is_skipped = it.is_failing && std::mem::take(&mut may_skip);
            it.candidate.gate == Gate::Trial || (it.candidate.gate == Gate::Free && !is_skipped)
        });
        let Some((turn, mut owner)) = found else {
            return self.tiers.choose(&[], |index| look(index).candidate, rng);
        };
        // A stream that ends early looks like one that is complete, so no endpoint can earn another's.
        if is_stream || owner.candidate.gate == Gate::Trial {
            return Some(turn);
        }
        if is_probe && owner.is_failing && now >= owner.history.probe_at {
            // Bad requests may come in step with the rotation.
            turns.next();
            return Some(turn);
        }

        // 2. Has a nearer or cheaper endpoint earned it?
        // A late call elsewhere is no reason to send more to an owner that hangs.
        let is_timed = self.workload == Workload::Unary;
        let waited = if is_timed { owner.history.waited(now) } else { Duration::ZERO };
        let overdue = usual.overdue(self.workload);
        let penalty = PENALTY * f64::from(waited > overdue);
        let overdue = overdue.max(waited);
        owner.candidate.cost += penalty;
        let is_relayed = get(turn).relayed;
        let earned = |index| {
            let rival = look(index);
            let Candidate { cost, gate } = rival.candidate;
            let may_replace = !rival.is_failing && rival.history.may_replace(&owner.history, now, overdue);
            // Its errors may come from the very calls that it would attract by being near.
            let discount = LOCALITY * f64::from(self.tiers.of(index) < self.tiers.of(turn))
                + RELAY_COST * f64::from(is_relayed && !get(index).relayed);
            let cost = if rival.history.has_errors() { cost + discount } else { cost };
            let cost = cost + penalty * f64::from(index == turn);
            (gate == Gate::Free && (may_replace || index == turn)).then_some(cost)
        };
        let (best, cost) =
            self.tiers.cheapest(CHOICES, earned, weight, rng).unwrap_or((turn, owner.candidate.cost));
        let discount = LOCALITY * f64::from(self.tiers.of(turn).cmp(&self.tiers.of(best)) as i8);
        let keeps_turn =
            cost - discount >= owner.candidate.cost || (is_probe && owner.history.has_client_errors());
        let chosen = if keeps_turn { turn } else { best };

        // 3. An ejected endpoint keeps its turn if the others would time out under it, and fail more calls than it does.
        let budget = self.timeout.zip(usual.latency.above_mean(0.0));
        let is_overloaded =
            cost > 2.0 && budget.is_some_and(|(timeout, mean)| 4.0 * cost > timeout.div_duration_f64(mean));
        Some(ejected.filter(|_| is_overloaded).unwrap_or(chosen))
    }
}
