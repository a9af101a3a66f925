//! The endpoints for the calls of one subset, in the form that the balancer takes, and the [`Plan`] of a single call.
//!
//! A route of the policy divides the instances of a service into *subsets* with weights, as for a canary, and one subset is drawn
//! for each call. A *ranking* tells the balancer which endpoints to prefer for such a call: those with an instance in the drawn
//! subset (`Rank::InSubset`) before those with instances only in other subsets (`Rank::Eligible`), which are for retries. The
//! *eligible* instances are those of all subsets with a weight.

use super::{SubsetIndex, instances::Location};
use crate::{
    registry::Endpoint,
    router::endpoints::{EndpointIndex, Endpoints, Rank, RankAndWeight, Tier},
};
use p2p_balancer::Rotation;
use p2p_policy::Subsets;
use std::sync::Arc;

/// Where the attempts of a call may go, once its subset is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::router) enum Scope {
    /// To any subset with a weight, if the drawn one fails.
    AnySubset,
    /// Only to the drawn subset.
    DrawnSubset,
}

/// The endpoints that a route leaves to the calls of one subset.
///
/// A ranking omits some endpoints of the method, so it numbers its own from 0. Only `method_indices` and the arguments named
/// `method_index` refer to the list of all endpoints of the method.
#[derive(Debug, Default)]
pub(in crate::router) struct Ranking {
    /// Whether the subset has the service inside this node.
    pub(in crate::router) in_process: bool,
    local: Vec<Arc<Endpoint>>,
    remote: Vec<Arc<Endpoint>>,
    /// How many of `remote`, at its start, are in this node's zone.
    near: usize,
    /// The rank and weight of each endpoint, the local ones first.
    ranks: Vec<RankAndWeight>,
    /// For each endpoint, its index among all endpoints of the method. Sorted.
    method_indices: Vec<EndpointIndex>,
    /// The endpoints that have an instance in the subset. The other endpoints are for retries.
    in_subset: Vec<EndpointIndex>,
    /// The subset's own round robin.
    rotation: Rotation,
}

impl Ranking {
    /// Ranks the method's `endpoints` within `scope` for the calls of `subset`. `locations` has the location of each instance
    /// that `subsets` lists.
    pub(in crate::router) fn of(
        subsets: &Subsets,
        subset: SubsetIndex,
        locations: &[Location],
        endpoints: Endpoints<'_>,
        scope: Scope,
    ) -> Self {
        let mut ranking = Self::default();

        // An endpoint ranks as its best instances do.
        let mut best_ranks = vec![None; endpoints.len()];
        for &instance in &subsets.eligible {
            let is_in_subset = subsets.members[subset].binary_search(&instance).is_ok();
            let Location::Endpoint(method_index) = locations[instance] else {
                ranking.in_process = is_in_subset;
                continue;
            };
            let best = &mut best_ranks[method_index.position()];
            if is_in_subset {
                BestRank::count(best, Rank::InSubset);
            } else if scope == Scope::AnySubset {
                BestRank::count(best, Rank::Eligible);
            }
        }

        // An endpoint's weight is its number of such instances, so that each instance gets the same share of the calls.
        let most_instances = best_ranks.iter().flatten().map(|best| best.instances).max().unwrap_or(1);
        for method_index in endpoints.indices() {
            let Some(best) = best_ranks[method_index.position()] else { continue };
            let weight = f64::from(best.instances) / f64::from(most_instances);
            ranking.push(endpoints, method_index, RankAndWeight { rank: best.rank, weight });
        }
        ranking
    }

    /// Appends the endpoint at `method_index` among `all` endpoints of the method.
    fn push(&mut self, all: Endpoints<'_>, method_index: EndpointIndex, entry: RankAndWeight) {
        let endpoint = all.get(method_index).clone();
        match all.tier(method_index) {
            Tier::ThisNode => self.local.push(endpoint),
            Tier::ThisZone => {
                self.remote.push(endpoint);
                self.near += 1;
            }
            Tier::Elsewhere => self.remote.push(endpoint),
        }
        if entry.rank == Rank::InSubset {
            self.in_subset.push(EndpointIndex::new(self.method_indices.len()));
        }
        self.method_indices.push(method_index);
        self.ranks.push(entry);
    }

    /// The index in this ranking of the method's endpoint `method_index`; `None` if the ranking omits that endpoint.
    fn index_of(&self, method_index: EndpointIndex) -> Option<EndpointIndex> {
        self.method_indices.binary_search(&method_index).ok().map(EndpointIndex::new)
    }

    /// The ranking as the balancer takes it.
    pub(in crate::router) fn endpoints(&self) -> Endpoints<'_> {
        let Self { local, remote, near, ranks, in_subset, .. } = self;
        Endpoints {
            local,
            remote,
            near: *near,
            ranks,
            preferred: Some(in_subset),
            rotation: Some(&self.rotation),
        }
    }
}

/// The best rank among the instances of an endpoint, and how many have it.
#[derive(Clone, Copy)]
struct BestRank {
    rank: Rank,
    instances: u32,
}

impl BestRank {
    /// Counts an instance of `rank` towards the `best` of its endpoint.
    fn count(best: &mut Option<Self>, rank: Rank) {
        match best {
            Some(best) if best.rank < rank => {}
            Some(best) if best.rank == rank => best.instances += 1,
            Some(_) | None => *best = Some(Self { rank, instances: 1 }),
        }
    }
}

/// Where a route sends one call.
#[derive(Debug)]
pub(in crate::router) struct Plan {
    /// Whether the service inside this node takes the call.
    pub(in crate::router) in_process: bool,
    ranking: Arc<Ranking>,
    /// The endpoint of `ranking` to which the call's `hash_on` value leads. Only the first attempt must go there.
    pinned: Option<EndpointIndex>,
    /// The hash of the call's `hash_on` header. The circuit breaker counts the errors of one key only once.
    pub(in crate::router) affinity_key: Option<u64>,
}

impl Plan {
    /// A plan that leaves the choice within the subset to the balancer.
    pub(super) fn balanced(ranking: Arc<Ranking>) -> Self {
        Self { in_process: ranking.in_process, ranking, pinned: None, affinity_key: None }
    }

    /// Sends the first attempt to `location`, where the instance of the call's key is.
    pub(super) fn pin_to(&mut self, location: Location) {
        self.in_process = location == Location::InProcess;
        if let Location::Endpoint(method_index) = location {
            self.pinned = self.ranking.index_of(method_index);
        }
    }

    /// Whether an attempt may go to another node.
    pub(super) fn may_forward(&self) -> bool {
        !self.in_process && !self.ranking.remote.is_empty()
    }

    /// The endpoints of the call, as the balancer takes them.
    pub(in crate::router) fn endpoints(&self) -> Endpoints<'_> {
        let mut endpoints = self.ranking.endpoints();
        if let Some(pinned) = &self.pinned {
            endpoints.preferred = Some(std::slice::from_ref(pinned));
        }
        endpoints
    }
}
