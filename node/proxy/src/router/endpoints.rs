//! The endpoints that may serve a call, as the balancer sees them.
//!
//! A *route* of the policy divides the endpoints into *subsets*, of which one is drawn for each call.

use crate::{
    endpoint::{Endpoint, monotonic_time},
    registry::Method,
};
use p2p_auth::Caller;
use p2p_balancer::{CallKind, Candidate, CircuitStatus, Picker, Rotation, Subchannel, Tiers};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The part that this node plays in a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// The call entered the cluster here, and may go to any node.
    Entry,
    /// Another node has forwarded the call, which therefore stays here.
    Provider,
}

impl Side {
    pub(super) fn of(caller: &Caller) -> Self {
        if caller.forwarded_by.is_some() { Self::Provider } else { Self::Entry }
    }
}

/// One of the [`Endpoints`] of a call, by its position: local endpoints come first, then this zone's, then the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EndpointIndex(usize);

impl EndpointIndex {
    pub(super) fn new(position: usize) -> Self {
        Self(position)
    }

    /// The plain number by which the balancer knows the endpoint.
    pub(super) fn position(self) -> usize {
        self.0
    }
}

/// How far an endpoint is from this node, nearest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    ThisNode,
    ThisZone,
    Elsewhere,
}

/// What a route says about an endpoint, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// It is in the subset that was drawn.
    InSubset,
    /// It is in another subset.
    Eligible,
}

/// What a route gives an endpoint.
#[derive(Clone, Copy, Debug)]
pub(super) struct RankAndWeight {
    pub(super) rank: Rank,
    /// Its share of the calls, relative to the endpoint with the most instances.
    pub(super) weight: f64,
}

/// The endpoints that may serve a call.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Endpoints<'a> {
    pub(super) local: &'a [Arc<Endpoint>],
    pub(super) remote: &'a [Arc<Endpoint>],
    /// How many of `remote`, at its start, are in this node's zone.
    pub(super) near: usize,
    /// The rank and weight of each endpoint; empty without a route.
    pub(super) ranks: &'a [RankAndWeight],
    /// The endpoints that a route prefers for the first attempt, sorted; `None` without a route.
    pub(super) preferred: Option<&'a [EndpointIndex]>,
    /// Whose turn it is among the preferred endpoints.
    pub(super) rotation: Option<&'a Rotation>,
}

fn is_healthy(candidate: Candidate) -> bool {
    !matches!(candidate.status, CircuitStatus::Open { .. })
}

impl<'a> Endpoints<'a> {
    pub(super) fn only(remote: &'a Arc<Endpoint>) -> Self {
        Self { remote: std::slice::from_ref(remote), ..Self::default() }
    }

    /// All endpoints that take a call of `method` that names no node.
    pub(super) fn of(method: &'a Method, side: Side) -> Self {
        match side {
            Side::Entry => {
                let local = method.instances_at_entry();
                Self { local, remote: &method.providers, near: method.near, ..Self::default() }
            }
            // A draining service still serves calls from nodes that do not know yet that it is draining.
            Side::Provider if method.is_here() => Self { local: &method.instances, ..Self::default() },
            Side::Provider => Self::default(),
        }
    }

    pub(super) fn len(self) -> usize {
        self.local.len() + self.remote.len()
    }

    pub(super) fn is_empty(self) -> bool {
        self.len() == 0
    }

    pub(super) fn indices(self) -> impl Iterator<Item = EndpointIndex> + use<> {
        (0..self.len()).map(EndpointIndex)
    }

    pub(super) fn tiers(self) -> Tiers {
        Tiers { local: self.local.len(), near: self.near, far: self.remote.len() - self.near }
    }

    pub(super) fn tier(self, index: EndpointIndex) -> Tier {
        match self.tiers().of(index.position()) {
            0 => Tier::ThisNode,
            1 => Tier::ThisZone,
            _ => Tier::Elsewhere,
        }
    }

    /// Whether the endpoint is a process behind this node, rather than another node.
    pub(super) fn is_local(self, index: EndpointIndex) -> bool {
        index.position() < self.local.len()
    }

    pub(super) fn get(self, index: EndpointIndex) -> &'a Arc<Endpoint> {
        let position = index.position();
        if self.is_local(index) { &self.local[position] } else { &self.remote[position - self.local.len()] }
    }

    /// Whether a route has chosen these endpoints.
    pub(super) fn is_steered(self) -> bool {
        !self.ranks.is_empty()
    }

    pub(super) fn rank(self, index: EndpointIndex) -> Rank {
        self.ranks.get(index.position()).map_or(Rank::InSubset, |entry| entry.rank)
    }

    /// The endpoint at `index` with its weight, as the balancer takes it.
    fn subchannel(self, index: EndpointIndex) -> Subchannel<'a> {
        let endpoint = self.get(index);
        let weight = match self.ranks.get(index.position()) {
            Some(entry) => entry.weight,
            // A process here weighs as much as one instance at another node.
            None if self.is_local(index) => self.remote.first().map_or(1.0, |other| other.instance_weight()),
            None => endpoint.weight(),
        };
        Subchannel { state: &endpoint.state, weight, relayed: endpoint.is_relayed() }
    }

    /// The endpoint for the first attempt, which goes where the route prefers.
    pub(super) fn pick(
        self,
        method: &'a Method,
        call_kind: CallKind,
        now: Instant,
        deadline: Option<Instant>,
        has_zone: impl FnOnce() -> bool,
    ) -> Option<EndpointIndex> {
        let mut tiers = self.preferred_tiers();
        // For HTTP, this node's own endpoints rank with those of its zone, or with all if it has no zone: a broken web server
        // must get no more than its share of the calls.
        if tiers.local > 0 && !method.protocol().rules().prefers_own_host {
            tiers = tiers.without_host(has_zone());
        }
        let state = method.balancer();
        // A rotation says whose turn it is. Calls that must stay at this node take turns separately from the others.
        let rotation = if self.remote.is_empty() { &state.local_endpoints } else { &state.all_endpoints };
        let picker = Picker {
            method: state,
            kind: call_kind,
            timeout: deadline.map(|deadline| deadline.saturating_duration_since(now)),
            tiers,
            rotation: self.rotation.unwrap_or(rotation),
        };
        let nth = picker.pick(
            monotonic_time(now),
            |nth| self.subchannel(self.nth_preferred(nth)),
            &mut rand::rng(),
        )?;
        Some(self.nth_preferred(nth))
    }

    /// How many of the preferred endpoints are in each tier. Without a route, all are preferred.
    fn preferred_tiers(self) -> Tiers {
        let Some(preferred) = self.preferred else { return self.tiers() };
        let local = preferred.partition_point(|index| self.tier(*index) == Tier::ThisNode);
        let within_zone = preferred.partition_point(|index| self.tier(*index) <= Tier::ThisZone);
        Tiers { local, near: within_zone - local, far: preferred.len() - within_zone }
    }

    fn nth_preferred(self, nth: usize) -> EndpointIndex {
        self.preferred.map_or(EndpointIndex(nth), |preferred| preferred[nth])
    }

    /// The endpoints that are neither ejected nor due for a trial, or all if there is no such endpoint.
    pub(super) fn healthy_or_all(self, method: &Method) -> Vec<Arc<Endpoint>> {
        let now = monotonic_time(Instant::now());
        let has_closed_circuit = |endpoint: &Arc<Endpoint>| {
            endpoint.state.candidate(now, method.balancer(), endpoint.is_relayed()).status
                == CircuitStatus::Closed
        };
        let mut endpoints = [self.local, self.remote].concat();
        if endpoints.iter().any(has_closed_circuit) {
            endpoints.retain(has_closed_circuit);
        }
        endpoints
    }

    /// The state of the endpoint at each position, for retries and hedges. They stay in their subset while it has a healthy
    /// endpoint that was not `tried`.
    pub(super) fn next_candidates(
        self,
        method: &'a Method,
        tried: &[usize],
    ) -> impl Fn(usize) -> Candidate + use<'a> {
        let now = monotonic_time(Instant::now());
        let candidate_at = move |index| {
            let endpoint = self.get(index);
            endpoint.state.candidate(now, method.balancer(), endpoint.is_relayed())
        };
        let stays_in_subset = self.is_steered()
            && self.indices().any(|index| {
                self.rank(index) == Rank::InSubset
                    && !tried.contains(&index.position())
                    && is_healthy(candidate_at(index))
            });
        move |position| {
            let index = EndpointIndex(position);
            let mut candidate = candidate_at(index);
            if stays_in_subset && self.rank(index) == Rank::Eligible {
                // An endpoint of another subset appears to the balancer as ejected for good.
                candidate.status = CircuitStatus::Open { left: Duration::MAX };
            }
            candidate
        }
    }
}
