//! The endpoints that may serve a call, as the balancer sees them.

use crate::{
    endpoint::{Endpoint, moment},
    registry::Method,
};
use p2p_core::balancer::{Candidate, Gate, Tiers, Workload};
use std::{
    sync::{Arc, OnceLock},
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
}

fn is_healthy(candidate: Candidate) -> bool {
    !matches!(candidate.gate, Gate::Shut { .. })
}

/// A healthy `candidate` becomes the best of the last resorts.
fn yielding(candidate: Candidate) -> Candidate {
    if is_healthy(candidate) {
        Candidate { gate: Gate::Shut { left: Duration::ZERO }, ..candidate }
    } else {
        candidate
    }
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
        usize::from(index >= self.local.len()) + usize::from(index >= self.local.len() + self.near)
    }

    pub(super) fn get(self, index: usize) -> &'a Arc<Endpoint> {
        self.local.get(index).unwrap_or_else(|| &self.remote[index - self.local.len()])
    }

    pub(super) fn rank(self, index: usize) -> Rank {
        self.steered.get(index).map_or(Rank::InSubset, |(rank, _)| *rank)
    }

    pub(super) fn weight(self, index: usize) -> f64 {
        self.steered.get(index).map_or_else(|| self.get(index).weight(), |(_, weight)| *weight)
    }

    /// For the first attempt, which goes where the route prefers.
    pub(super) fn first_candidates(self, workload: Workload) -> impl Fn(usize, bool) -> Candidate {
        self.candidates(workload, self.preferred)
    }

    /// For further attempts, which stay in their subset while it has a healthy endpoint that was not `tried`.
    pub(super) fn next_candidates(
        self,
        workload: Workload,
        tried: &[usize],
    ) -> impl Fn(usize) -> Candidate + use<'a> {
        let look = self.candidates(workload, None);
        let is_left = |index: usize| self.rank(index) < Rank::Eligible && !tried.contains(&index);
        let stays = (0..self.steered.len()).any(|index| is_left(index) && is_healthy(look(index, false)));
        move |index| match look(index, false) {
            candidate if stays && self.rank(index) == Rank::Eligible => {
                Candidate { gate: Gate::Shut { left: Duration::MAX }, ..candidate }
            }
            candidate => candidate,
        }
    }

    /// An endpoint behind a relay is a last resort while a direct one is healthy `among` these, or else in the subset.
    fn candidates(
        self,
        workload: Workload,
        among: Option<&'a [usize]>,
    ) -> impl Fn(usize, bool) -> Candidate + use<'a> {
        let (now, has_direct) = (moment(Instant::now()), OnceLock::new());
        let look = move |index, lenient| self.get(index).standing.candidate(now, workload, lenient);
        let is_direct = move |index| {
            self.rank(index) == Rank::InSubset
                && !self.get(index).is_relayed()
                && is_healthy(look(index, false))
        };
        move |index, lenient| {
            let any_direct = || match among {
                Some(among) => among.iter().copied().any(is_direct),
                None => (0..self.local.len() + self.remote.len()).any(is_direct),
            };
            let yields = self.get(index).is_relayed() && *has_direct.get_or_init(any_direct);
            if yields { yielding(look(index, lenient)) } else { look(index, lenient) }
        }
    }
}
