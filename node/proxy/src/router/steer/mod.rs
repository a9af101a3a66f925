//! Applies a route of the cluster's policy to the endpoints of a call.
//!
//! A route's `split` divides the instances into *subsets* by their labels, and gives each a weight, as for a canary. Its
//! `hash_on` sends calls with the same key to the same instance. The entry node chooses among the instances of all nodes, and the
//! provider among its own, both in [`Steering::plan`].
//!
//! | file | contents |
//! |---|---|
//! | `mod` | draws the subset of a call, and says whether a route leaves a method any instance |
//! | `instances` | the instances of a method, with their labels and endpoints |
//! | `layout` | which instance is in which subset, cached for each method |
//! | `ranking` | the endpoints of one subset for the balancer, and the plan of one call |
//! | `header` | how the entry node tells the provider its draw |

mod header;
mod instances;
mod layout;
mod ranking;

pub(super) use header::{ANY_SUBSET, DrawnSubset, SUBSET};
pub(super) use instances::{Instances, Location, NO_LABELS};
pub(crate) use layout::Layouts;
pub(super) use ranking::{Plan, Ranking, Scope};

use super::{
    endpoints::{Endpoints, Side},
    not_provided,
};
use crate::registry::{Method, Registry};
use http::{HeaderMap, HeaderValue};
use layout::Layout;
use p2p_auth::Auth;
use p2p_policy::Route;
use p2p_transport::{
    error::{Fault, Reason},
    http_call,
};
use p2p_types::NodeId;
use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Instant,
};

/// The position of a subset in the `split` of a route. Without a split, subset 0 has all instances.
type SubsetIndex = usize;
/// The position of an instance in [`Instances`].
type InstanceIndex = usize;

/// Applies the routes of the current policy to the methods of a registry.
#[derive(Clone, Debug)]
pub(super) struct Steering {
    registry: Arc<Registry>,
    auth: Arc<Auth>,
}

impl Steering {
    pub(super) fn new(registry: Arc<Registry>, auth: Arc<Auth>) -> Self {
        Self { registry, auth }
    }

    /// Narrows the endpoints of `method` by `route`, for one call. At the entry node, `drawn` is `None`, and the subset that is
    /// drawn here is written to `headers`. At a provider, `drawn` is the subset that the entry node has drawn.
    pub(super) fn plan(
        &self,
        route: &Route,
        method: &Method,
        drawn: Option<&DrawnSubset>,
        entry_node: &NodeId,
        headers: &mut HeaderMap,
    ) -> Result<Plan, Fault> {
        match drawn {
            Some(drawn) => self.plan_at_provider(route, method, drawn, entry_node, headers),
            None => {
                let layout = self.layout(route, method, Side::Entry);
                self.plan_in(&layout, route, method, None, entry_node, headers)
            }
        }
    }

    /// Follows the subset that the entry node has `drawn`, even if the two nodes differ in their policies or in their views of
    /// the instances.
    fn plan_at_provider(
        &self,
        route: &Route,
        method: &Method,
        drawn: &DrawnSubset,
        entry_node: &NodeId,
        headers: &mut HeaderMap,
    ) -> Result<Plan, Fault> {
        let mut layout = self.layout(route, method, Side::Provider);
        let mut route = route;
        let mut subset_index = drawn.index;

        // 1. If the entry node has another version of the policy, its index means nothing here. The labels that it has sent then
        // make a split with a single subset.
        let route_of_entry_node;
        if let Some(subset) = layout.foreign_subset(drawn) {
            route_of_entry_node = Route { split: vec![subset], ..route.clone() };
            route = &route_of_entry_node;
            subset_index = 0;
            layout = self.layout(route, method, Side::Provider);
        }

        // 2. If the subset has only draining instances here, they serve the call.
        if layout.is_subset_empty(subset_index)
            && let Some(draining) = self.draining_in_subset(route, method, subset_index)
        {
            let layout = self.layout(route, &draining, Side::Provider);
            return self.plan_in(&layout, route, &draining, Some(subset_index), entry_node, headers);
        }

        // 3. Otherwise the call goes to the serving instances.
        self.plan_in(&layout, route, method, Some(subset_index), entry_node, headers)
    }

    /// Chooses a subset of `layout`, and within it an instance if the route has a `hash_on`. A provider passes the subset that
    /// its entry node has `drawn`.
    fn plan_in(
        &self,
        layout: &Layout,
        route: &Route,
        method: &Method,
        drawn: Option<SubsetIndex>,
        entry_node: &NodeId,
        headers: &mut HeaderMap,
    ) -> Result<Plan, Fault> {
        let now = Instant::now();
        let endpoints = Endpoints::of(method, layout.side);
        let is_healthy = |instance: InstanceIndex| layout.locations[instance].is_healthy(endpoints, now);
        let key = hash_key(route, method, entry_node, headers);

        // 1. Draw a subset. A provider keeps the subset of its entry node, unless it cannot serve that subset.
        let Some(subset) = route.draw(&layout.subsets, is_healthy, key, drawn, &mut rand::rng()) else {
            return Err(self.no_eligible_instance(method, layout));
        };

        // 2. A provider that cannot serve the drawn subset refuses the call, if the entry node can try another node for it.
        let scope = self.scope(route, method, drawn, now);
        if scope == Scope::DrawnSubset && drawn != Some(subset) {
            return Err(not_provided(self.registry.node(), method.info.path.as_str()));
        }

        // 3. Within the subset, the key chooses the instance. Without a key, the balancer will.
        let mut plan = Plan::balanced(layout.ranking(method, subset, scope).clone());
        if let Some(key) = key {
            if let Some(location) = layout.locate(key, subset, is_healthy) {
                plan.pin_to(location);
            }
            plan.affinity_key = key_for_circuit_breaker(route, key);
        }

        // 4. Tell the provider which subset was drawn.
        if plan.may_forward() {
            layout.write_subset_header(subset, headers);
        }
        Ok(plan)
    }

    fn layout(&self, route: &Route, method: &Method, side: Side) -> Arc<Layout> {
        Layouts::get_or_build(&self.registry, route, method, side)
    }

    /// A copy of `method` that has its draining instances, if any of them is in `subset`. A provider serves the call with them:
    /// the entry node has not heard of the drain yet, and could not repeat a large request after a refusal.
    fn draining_in_subset(&self, route: &Route, method: &Method, subset: SubsetIndex) -> Option<Method> {
        let draining = method.at_draining_instances()?;
        let layout = self.layout(route, &draining, Side::Provider);
        if layout.is_subset_empty(subset) { None } else { Some(draining) }
    }

    /// Where the attempts of a call may go. A provider leaves the subset that was `drawn` only if no other node has it. Otherwise
    /// it refuses, and the entry node tries those nodes.
    fn scope(&self, route: &Route, method: &Method, drawn: Option<SubsetIndex>, now: Instant) -> Scope {
        let Some(drawn) = drawn else { return Scope::AnySubset };
        // The index lies outside the split if it is `ANY_SUBSET`, or if the route has no split.
        let is_in_split = drawn < route.split.len();
        if is_in_split && self.has_subset_elsewhere(route, method, drawn, now) {
            Scope::DrawnSubset
        } else {
            Scope::AnySubset
        }
    }

    /// The fault of a call for which `layout` has no instance in a subset with a weight.
    fn no_eligible_instance(&self, method: &Method, layout: &Layout) -> Fault {
        let path = &method.info.path;
        if layout.side == Side::Provider {
            return not_provided(self.registry.node(), path.as_str());
        }
        if layout.locations.is_empty() {
            return self.registry.no_provider(path);
        }
        let message = format!(
            "no serving instance of {path} is in a subset to which its route gives weight; see `p2pctl rpc explain {path}`"
        );
        Fault::new(Reason::NoProvider, message)
    }

    /// Whether `method` has an instance. Under a split, the instance must be in a subset with a weight.
    pub(super) fn can_route(&self, method: &Method) -> bool {
        if !method.is_provided() {
            return false;
        }
        let policy = self.auth.cluster_policy();
        match policy.route(method.access, method.info.path.as_str()) {
            Some(route) if !route.split.is_empty() => {
                !self.layout(route, method, Side::Entry).subsets.eligible.is_empty()
            }
            Some(_) | None => true,
        }
    }

    /// The last resort of a TCP connection that no instance can take: a copy of `method` with the instances whose port was closed
    /// at the last health check, since a restarted server may be listening again. `None` if another instance can take the
    /// connection, or there is no such instance.
    pub(super) fn at_closed_ports(&self, method: &Method, side: Side) -> Option<Arc<Method>> {
        if self.is_served(method, side) {
            return None;
        }
        // The connection may have waited for a restart since its lookup.
        let current = self.registry.find(method.info.path.as_wire())?;
        let at_closed_ports = current.at_closed_ports()?;
        if self.is_served(&at_closed_ports, side) { Some(Arc::new(at_closed_ports)) } else { None }
    }

    /// Whether `method` has an instance for a call. At the entry node, the route must allow it; at a provider, it must be local.
    fn is_served(&self, method: &Method, side: Side) -> bool {
        match side {
            Side::Entry => self.can_route(method),
            Side::Provider => method.is_here(),
        }
    }

    /// Whether this node is the only healthy provider of some method, and all such methods are TCP services, as on the host of a
    /// database. Such a node stops in another order, which `app/stop.rs` explains.
    pub(super) fn is_needed_only_for_tcp(&self) -> bool {
        let table = self.registry.table();
        let mut is_needed = false;
        for method in table.served_here() {
            if self.can_route_elsewhere(&method) {
                continue;
            }
            if !method.protocol().carries_connections() {
                return false;
            }
            is_needed = true;
        }
        is_needed
    }

    /// Whether another node has a healthy instance to which the route of `method` lets calls go.
    fn can_route_elsewhere(&self, method: &Method) -> bool {
        let now = Instant::now();
        let policy = self.auth.cluster_policy();
        match policy.route(method.access, method.info.path.as_str()) {
            Some(route) if !route.split.is_empty() => (0..route.split.len()).any(|subset| {
                route.split[subset].weight > 0 && self.has_subset_elsewhere(route, method, subset, now)
            }),
            Some(_) | None => method.providers.iter().any(|provider| provider.ejected_for(now).is_none()),
        }
    }

    /// Whether another node has a healthy instance of `method` in the `subset` of `route`.
    fn has_subset_elsewhere(
        &self,
        route: &Route,
        method: &Method,
        subset: SubsetIndex,
        now: Instant,
    ) -> bool {
        let endpoints = Endpoints::of(method, Side::Entry);
        let layout = self.layout(route, method, Side::Entry);
        layout.subsets.members[subset].iter().any(|instance| {
            let location = layout.locations[*instance];
            location.is_remote(endpoints) && location.is_healthy(endpoints, now)
        })
    }
}

/// The hash of a call's `key`, by which the circuit breaker counts all errors of that key as one: a single bad key must not eject
/// an instance. `None` if the key is the entry node's name, since all calls from there share it and would never eject anything.
fn key_for_circuit_breaker(route: &Route, key: &[u8]) -> Option<u64> {
    if route.hashes_on_entry_node() {
        return None;
    }
    Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(key))
}

/// The value that the `hash_on` of `route` names for a call. Calls with the same key go to the same instance.
fn hash_key<'a>(
    route: &Route,
    method: &Method,
    entry_node: &'a NodeId,
    headers: &'a HeaderMap,
) -> Option<&'a [u8]> {
    if route.hashes_on_entry_node() {
        return Some(entry_node.as_str().as_bytes());
    }
    let name = route.hash_on.as_ref()?;
    let value = if method.protocol().rules().carries_http {
        // The headers of an HTTP request travel as metadata, some under another name.
        headers.get(http_call::metadata_name(&name.parse().ok()?))
    } else {
        headers.get(name)
    };
    value.map(HeaderValue::as_bytes)
}
