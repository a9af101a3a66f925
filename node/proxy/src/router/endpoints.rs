//! The endpoints that may serve a call, as the balancer sees them.

use crate::{
    endpoint::{Endpoint, moment},
    registry::Method,
};
use p2p_core::balancer::{CallKind, Candidate, Gate, Picker, Rotation, Subchannel, Tiers};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// What a route says about an endpoint, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// It is in the subset that was drawn.
    InSubset,
    /// It is in another subset.
    Eligible,
}

/// The endpoints that may serve a call.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Endpoints<'a> {
    pub(super) local: &'a [Arc<Endpoint>],
    pub(super) remote: &'a [Arc<Endpoint>],
    /// How many of `remote`, at its start, are in this node's zone.
    pub(super) near: usize,
    /// The rank and weight of each; empty without a route.
    pub(super) steered: &'a [(Rank, f64)],
    /// Those that a route means for the first attempt, sorted.
    pub(super) preferred: Option<&'a [usize]>,
    /// Whose turn it is among those.
    pub(super) rotation: Option<&'a Rotation>,
}

fn is_healthy(candidate: Candidate) -> bool {
    !matches!(candidate.gate, Gate::Shut { .. })
}

impl<'a> Endpoints<'a> {
    pub(super) fn only(remote: &'a Arc<Endpoint>) -> Self {
        Self { remote: std::slice::from_ref(remote), ..Self::default() }
    }

    /// All that take a call of `method` that names no node. One that was `forwarded` stays here, even at a draining service.
    pub(super) fn of(method: &'a Method, forwarded: bool) -> Self {
        let is_here = method.local.is_some() || (forwarded && method.draining.is_some());
        let local = if is_here { &method.instances[..] } else { &[] };
        match forwarded {
            true => Self { local, ..Self::default() },
            false => Self { local, remote: &method.providers, near: method.near, ..Self::default() },
        }
    }

    pub(super) fn tiers(self) -> Tiers {
        Tiers { local: self.local.len(), near: self.near, far: self.remote.len() - self.near }
    }

    /// 0 at this node, 1 in its zone, 2 elsewhere.
    pub(super) fn tier(self, index: usize) -> usize {
        self.tiers().of(index)
    }

    pub(super) fn get(self, index: usize) -> &'a Arc<Endpoint> {
        self.local.get(index).unwrap_or_else(|| &self.remote[index - self.local.len()])
    }

    pub(super) fn rank(self, index: usize) -> Rank {
        self.steered.get(index).map_or(Rank::InSubset, |(rank, _)| *rank)
    }

    fn subchannel(self, index: usize) -> Subchannel<'a> {
        let endpoint = self.get(index);
        let weight = match self.steered.get(index) {
            Some((_, weight)) => *weight,
            None if index < self.local.len() => {
                self.remote.first().map_or(1.0, |other| other.instance_weight())
            }
            None => endpoint.weight(),
        };
        Subchannel { state: &endpoint.state, weight, relayed: endpoint.is_relayed() }
    }

    /// The endpoint for the first attempt, which goes where the route prefers.
    pub(super) fn pick(
        self,
        method: &'a Method,
        workload: CallKind,
        now: Instant,
        deadline: Option<Instant>,
        has_zone: impl FnOnce() -> bool,
    ) -> Option<usize> {
        let tiers = self.preferred.map_or(self.tiers(), |among| {
            let local = among.partition_point(|index| self.tier(*index) < 1);
            let zone = among.partition_point(|index| self.tier(*index) < 2);
            Tiers { local, near: zone - local, far: among.len() - zone }
        });
        let is_ranked = tiers.local == 0 || method.protocol().rules().prefers_own_host;
        let tiers = if is_ranked { tiers } else { tiers.without_host(has_zone()) };
        let index = |nth: usize| self.preferred.map_or(nth, |among| among[nth]);
        let state = method.balancer();
        let rotation = if self.remote.is_empty() { &state.local_endpoints } else { &state.all_endpoints };
        let picker = Picker {
            method: state,
            workload,
            timeout: deadline.map(|deadline| deadline.saturating_duration_since(now)),
            tiers,
            rotation: self.rotation.unwrap_or(rotation),
        };
        picker.pick(moment(now), |nth| self.subchannel(index(nth)), &mut rand::rng()).map(index)
    }

    /// For further attempts, which stay in their subset while it has a healthy endpoint that was not `tried`.
    pub(super) fn next_candidates(
        self,
        method: &'a Method,
        tried: &[usize],
    ) -> impl Fn(usize) -> Candidate + use<'a> {
        let now = moment(Instant::now());
        let look = move |index| {
            self.get(index).state.candidate(now, method.balancer(), self.get(index).is_relayed())
        };
        let is_left = |index: usize| self.rank(index) < Rank::Eligible && !tried.contains(&index);
        let stays = (0..self.steered.len()).any(|index| is_left(index) && is_healthy(look(index)));
        move |index| match look(index) {
            candidate if stays && self.rank(index) == Rank::Eligible => {
                Candidate { gate: Gate::Shut { left: Duration::MAX }, ..candidate }
            }
            candidate => candidate,
        }
    }
}
