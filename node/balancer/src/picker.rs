//! Chooses the endpoint for a call's first attempt: a weighted round robin, in which a cheaper endpoint can take over a turn.
//!
//! | term | meaning |
//! |---|---|
//! | *pick* | the endpoint whose turn it is in the round robin |
//! | *candidate* | any other endpoint, which may take the call from the pick |
//! | *probe* | a call that stays with the pick although a candidate would take it, so that the pick's recovery is noticed |
//! | *trial* | the one call that tests an ejected endpoint, whose circuit is half-open |
//! | *cost* | the expected time of a call at an endpoint, in multiples of the method's usual time |
//! | *tier* | how near an endpoint is: at this node, in its zone, or elsewhere |
//! | *overdue* | a call that is far later than is usual for its method |
//!
//! [`Picker::pick`] applies six rules, and the first that matches decides. docs/design/routing.md gives their reasons.

use super::{
    CHOICES, CallKind, Choice, CircuitStatus, Cost, EndpointState, LOCALITY, MethodState, Rotation, Tiers,
    endpoint::{Assessment, PENALTY, RELAY_COST},
    lock,
    method::MethodStats,
};
use p2p_types::MonotonicTime;
use rand::{Rng, RngExt as _};
use std::{cmp::Ordering, time::Duration};

/// The share of calls that may serve as probes. A failing endpoint keeps that share of its turns.
const PROBE_SHARE: f64 = 0.08;
/// An endpoint whose calls take up to twice the usual time is not overloaded, however short the timeout is.
const OVERLOAD_COST: Cost = 2.0;
/// Calls are about to time out once their timeout is less than this many times their expected time.
const TIMEOUT_HEADROOM: f64 = 4.0;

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
    /// Whether it is unary, a stream, or unknown for lack of a schema.
    pub kind: CallKind,
    /// The time until its deadline.
    pub timeout: Option<Duration>,
    /// How many endpoints there are at this node, in its zone and elsewhere.
    pub tiers: Tiers,
    /// Whose turn it is.
    pub rotation: &'a Rotation,
}

impl<'a> Picker<'a> {
    /// The index of the endpoint for this call. `get` returns the endpoint at an index. Takes constant time, unless hardly any
    /// endpoint is available.
    pub fn pick(
        &self,
        now: MonotonicTime,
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
        let selection = Selection { call: self, get, now, stats, may_probe };

        // 1. The round robin picks the next available endpoint. If it finds none soon, all endpoints are searched.
        let Some(pick) = selection.next_pick() else {
            return self.tiers.choose(&[], |index| selection.assess(index).to_candidate(), rng);
        };

        // 2. A stream or a trial stays with the pick.
        if selection.must_stay_with(&pick) {
            return Some(pick.index);
        }

        // 3. A failing pick keeps the call as a probe.
        if pick.state.is_failing && selection.claim_probe(pick.index) {
            // Bad requests may come in step with the rotation. Skipping a turn keeps them from always meeting this endpoint.
            selection.advance_rotation();
            return Some(pick.index);
        }

        // The remaining rules compare the pick with the cheapest candidate.
        let to_beat = selection.cost_to_beat(&pick);
        let cheapest = selection.cheapest_eligible(&pick, to_beat, rng);
        // A pick with client errors or an old HTTP request may be healthy, so it gets probes, too. Rule 4 can still send such a
        // call elsewhere, which merely delays the next probe.
        let is_probe = is_in_doubt(&pick.state) && selection.claim_probe(pick.index);

        // 4. If even the cheapest endpoint is overloaded, an ejected endpoint that the round robin has skipped gets the call.
        if let Some(ejected) = pick.skipped_ejected
            && selection.is_overloaded(cheapest.cost)
        {
            return Some(ejected);
        }

        // 5. The pick keeps the call as that probe, or because no candidate is cheaper.
        if is_probe || selection.pick_is_as_cheap(&pick, to_beat, cheapest) {
            return Some(pick.index);
        }

        // 6. The cheapest candidate takes the call.
        Some(cheapest.index)
    }
}

/// The endpoint whose turn it is.
struct RoundRobinPick {
    index: usize,
    state: Assessment,
    /// The first endpoint that the round robin has skipped for being ejected, although it can be reached.
    skipped_ejected: Option<usize>,
}

/// What a candidate must beat to take the call from the pick.
#[derive(Clone, Copy)]
struct CostToBeat {
    cost: Cost,
    /// A candidate whose oldest call has waited this long cannot take the call.
    wait_max: Duration,
}

/// One choice in progress. Its methods are the parts of the rules in [`Picker::pick`], in the same order.
struct Selection<'p, 'a, G> {
    call: &'p Picker<'a>,
    /// Returns the endpoint at an index.
    get: G,
    now: MonotonicTime,
    /// What is usual for the method, over all its endpoints.
    stats: MethodStats,
    /// Whether this call is among the [`PROBE_SHARE`] that may serve as a probe.
    may_probe: bool,
}

impl<'a, G: Fn(usize) -> Subchannel<'a>> Selection<'_, 'a, G> {
    fn endpoint(&self, index: usize) -> Subchannel<'a> {
        (self.get)(index)
    }

    /// The cost, circuit and recent history of an endpoint, for this call's method.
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
    /// A stream stays with its pick, so it can avoid a failing endpoint only here. It skips one such endpoint, unless the stream
    /// is a probe.
    fn next_pick(&self) -> Option<RoundRobinPick> {
        let mut skipped_ejected = None;
        let mut may_skip_failing = self.call.kind == CallKind::Stream && !self.may_probe;
        for _ in 0..CHOICES {
            let index = self.advance_rotation();
            let state = self.assess(index);
            if state.is_outlier && skipped_ejected.is_none() {
                skipped_ejected = Some(index);
            }
            let is_skipped = state.is_failing && may_skip_failing;
            if is_skipped {
                may_skip_failing = false;
            }
            let is_available = match state.status {
                CircuitStatus::Closed => !is_skipped,
                CircuitStatus::HalfOpen => true,
                CircuitStatus::Open { .. } => false,
            };
            if is_available {
                return Some(RoundRobinPick { index, state, skipped_ejected });
            }
        }
        None
    }

    /// Whether no candidate may take the call. A trial exists to test the pick. For streams, a candidate's history proves
    /// nothing, because a stream that ends early looks like a complete stream.
    fn must_stay_with(&self, pick: &RoundRobinPick) -> bool {
        self.call.kind == CallKind::Stream || pick.state.status == CircuitStatus::HalfOpen
    }

    /// Makes this call a probe of the endpoint, if the call may be one. Returns whether it is.
    fn claim_probe(&self, index: usize) -> bool {
        if !self.may_probe {
            return false;
        }
        if self.stats.latency.is_http {
            // A web server that hangs keeps each probe for ever, so it gets one probe at a time.
            return self.endpoint(index).state.try_probe(self.now);
        }
        true
    }

    /// The cost of the pick, plus [`PENALTY`] while one of its calls is overdue.
    fn cost_to_beat(&self, pick: &RoundRobinPick) -> CostToBeat {
        // Only unary calls are timed: others may rightly stay open.
        let is_timed = self.call.kind == CallKind::Unary;
        let waited = if is_timed { pick.state.history.waited(self.now) } else { Duration::ZERO };
        let overdue_after = self.stats.overdue(self.call.kind);
        if waited > overdue_after {
            // Candidates may then have overdue calls, too, if these calls have waited less than the pick's oldest call.
            CostToBeat { cost: pick.state.cost + PENALTY, wait_max: waited }
        } else {
            CostToBeat { cost: pick.state.cost, wait_max: overdue_after }
        }
    }

    /// The cheapest endpoint in a random sample, of which only the pick and the eligible candidates are considered. Returns the
    /// pick if the sample has no such endpoint.
    fn cheapest_eligible(&self, pick: &RoundRobinPick, to_beat: CostToBeat, rng: &mut impl Rng) -> Choice {
        let cost_of = |index| {
            if index == pick.index {
                Some(to_beat.cost)
            } else {
                self.cost_if_eligible(index, pick, to_beat.wait_max)
            }
        };
        let weight_of = |index| self.endpoint(index).weight;
        let cheapest = self.call.tiers.cheapest(CHOICES, cost_of, weight_of, rng);
        cheapest.unwrap_or(Choice { index: pick.index, cost: to_beat.cost })
    }

    /// The cost of a candidate; `None` if it may not take the call. An eligible candidate is healthy, its calls end no worse than
    /// the pick's, and none of them has waited for `wait_max`. So an endpoint that fails fast cannot attract all calls.
    fn cost_if_eligible(&self, index: usize, pick: &RoundRobinPick, wait_max: Duration) -> Option<Cost> {
        let candidate = self.assess(index);
        if candidate.status != CircuitStatus::Closed || candidate.seems_hung {
            return None;
        }
        // The history of a pick that hangs stays as good as it was, so any healthy candidate may take its call.
        if !pick.state.seems_hung && !candidate.history.may_replace(&pick.state.history, self.now, wait_max) {
            return None;
        }
        if candidate.history.has_errors() {
            // The errors may come from the very calls that the candidate attracts by being near, so it loses that advantage.
            return Some(candidate.cost + self.advantage_of_nearness(index, pick));
        }
        Some(candidate.cost)
    }

    /// What a candidate saves by being in a nearer tier than the pick, and by needing no relay where the pick does.
    fn advantage_of_nearness(&self, candidate: usize, pick: &RoundRobinPick) -> Cost {
        let mut advantage = 0.0;
        if self.call.tiers.of(candidate) < self.call.tiers.of(pick.index) {
            advantage += LOCALITY;
        }
        if self.endpoint(pick.index).relayed && !self.endpoint(candidate).relayed {
            advantage += RELAY_COST;
        }
        advantage
    }

    /// Whether calls are about to time out even at the cheapest available endpoint. More calls would then fail there than at an
    /// ejected endpoint.
    fn is_overloaded(&self, lowest_cost: Cost) -> bool {
        let Some(timeout) = self.call.timeout else { return false };
        let Some(usual_time) = self.stats.latency.mean() else { return false };
        let time_allowed: Cost = timeout.div_duration_f64(usual_time);
        lowest_cost > OVERLOAD_COST && TIMEOUT_HEADROOM * lowest_cost > time_allowed
    }

    /// Whether the pick costs no more than `cheapest`, once the nearer of the two has the discount of [`LOCALITY`]. The costs
    /// themselves do not include that discount.
    fn pick_is_as_cheap(&self, pick: &RoundRobinPick, to_beat: CostToBeat, cheapest: Choice) -> bool {
        let pick_distance = self.call.tiers.of(pick.index);
        let candidate_distance = self.call.tiers.of(cheapest.index);
        let candidate_cost = match candidate_distance.cmp(&pick_distance) {
            Ordering::Less => cheapest.cost - LOCALITY,
            Ordering::Equal => cheapest.cost,
            Ordering::Greater => cheapest.cost + LOCALITY,
        };
        to_beat.cost <= candidate_cost
    }
}

/// Whether only another call can show if an endpoint is at fault: its client errors may be those of its callers, and its old HTTP
/// request may be a long poll.
fn is_in_doubt(endpoint: &Assessment) -> bool {
    endpoint.history.has_client_errors() || endpoint.has_old_request
}
