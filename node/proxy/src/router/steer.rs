//! Applies a route of the cluster's policy to the endpoints of a call.
//!
//! The entry node chooses among the instances of all nodes, and the provider among its own by the same function.
//!
//! A [`Layout`] divides the [`Instances`] of a method among the subsets of a split, and keeps a [`Ranking`] of the endpoints for
//! each subset. Calls share both. For each call, [`Steering::plan`] only draws a subset, and returns its ranking in a [`Plan`].

use super::{
    endpoints::{EndpointIndex, Endpoints, Rank, Side, Steered, Tier},
    not_provided,
};
use crate::registry::{Endpoint, LocalServices, Method, Registry};
use http::{HeaderMap, HeaderName, HeaderValue};
use p2p_auth::auth::Auth;
use p2p_core::{
    NodeId,
    balancer::Rotation,
    gossip::View,
    policy::{Instance, Labels, Route, Subset, Subsets},
};
use p2p_proto::v1::ServiceState;
use p2p_runtime::error::{Fault, Reason};
use p2p_transport::{http_call, lock};
use smallvec::{SmallVec, smallvec};
use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

/// Tells the provider that the call follows a route, and which subset of its split was drawn: its index, and in a second
/// value its labels as JSON. Nodes before 0.4.0 neither send nor read the second.
pub(super) const SUBSET: HeaderName = HeaderName::from_static("p2p-subset");
/// The value of [`SUBSET`] when the subset that was drawn has no endpoint left.
pub(super) const ANY_SUBSET: HeaderValue = HeaderValue::from_static("4294967295");

/// What an entry node has said in [`SUBSET`].
pub(super) struct Drawn {
    /// The index of the subset in the split of the entry node.
    index: usize,
    labels: Option<HeaderValue>,
}

impl Drawn {
    /// The choice under a route that has only one subset.
    const ONLY_SUBSET: Self = Self { index: 0, labels: None };

    /// Removes [`SUBSET`] from `headers`, and reads it.
    pub(super) fn take(headers: &mut HeaderMap) -> Option<Self> {
        let mut values = headers.get_all(SUBSET).iter();
        let index = values.next()?.to_str().ok().and_then(|text| text.parse().ok());
        let labels = values.next().cloned();
        headers.remove(SUBSET);
        Some(Self { index: index?, labels })
    }

    /// Whether `layout` has the subset that was drawn, but no instance in it.
    fn is_empty_in(&self, layout: &Layout) -> bool {
        layout.subsets.members.get(self.index).is_some_and(Vec::is_empty)
    }

    /// A route to the subset that was drawn, if `layout` does not send calls there. The entry node then holds another version of
    /// the policy, and it has decided.
    fn overruling(&self, route: &Route, layout: &Layout) -> Option<Route> {
        let labels = self.labels.as_ref()?;
        if layout.labels.get(self.index) == Some(&self.labels) {
            return None;
        }
        let subset = Subset { labels: serde_json::from_slice(labels.as_bytes()).ok()?, weight: 1 };
        Some(Route { split: vec![subset], ..route.clone() })
    }
}

pub(super) static NO_LABELS: Labels = Labels::new();

/// The maximum number of layouts of a method. Only a template, which stands for many methods, can have more than two routes.
const LAYOUTS_MAX: usize = 8;

/// Where an instance takes its calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Location {
    /// In the service inside this node, which has no endpoint.
    InProcess,
    /// At one of the method's endpoints. The instances of another node share one.
    Endpoint(EndpointIndex),
}

impl Location {
    /// Whether nothing speaks against the instances there.
    fn is_healthy(self, endpoints: Endpoints<'_>, now: Instant) -> bool {
        match self {
            Self::InProcess => true,
            Self::Endpoint(index) => endpoints.get(index).ejected_for(now).is_none(),
        }
    }

    fn is_remote(self, endpoints: Endpoints<'_>) -> bool {
        match self {
            Self::InProcess => false,
            Self::Endpoint(index) => !endpoints.is_local(index),
        }
    }
}

/// Where the attempts of a call may go, once its subset is drawn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// To any subset with a weight, if the drawn one fails.
    AnySubset,
    /// Only to the drawn subset.
    DrawnSubset,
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

/// The endpoints that a route leaves to the calls of one subset.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    /// Whether the subset has the service inside this node.
    pub(super) in_process: bool,
    local: Vec<Arc<Endpoint>>,
    remote: Vec<Arc<Endpoint>>,
    /// How many of `remote`, at its start, are in this node's zone.
    near: usize,
    /// The rank and weight of each endpoint, the local ones first.
    steered: Vec<Steered>,
    /// The index of each endpoint among all endpoints of the method.
    origins: Vec<EndpointIndex>,
    /// The endpoints that have an instance in the subset, by their index in this ranking.
    in_subset: Vec<EndpointIndex>,
    rotation: Rotation,
}

impl Ranking {
    /// Ranks the `endpoints` within `scope` for the calls of `subset`. `locations` is [`Instances::locations`].
    pub(super) fn of(
        subsets: &Subsets,
        subset: usize,
        locations: &[Location],
        endpoints: Endpoints<'_>,
        scope: Scope,
    ) -> Self {
        let mut ranking = Self::default();
        let mut best_ranks = vec![None; endpoints.len()];
        for &instance in &subsets.eligible {
            let is_in_subset = subsets.members[subset].binary_search(&instance).is_ok();
            let Location::Endpoint(index) = locations[instance] else {
                ranking.in_process = is_in_subset;
                continue;
            };
            let best = &mut best_ranks[index.position()];
            if is_in_subset {
                BestRank::count(best, Rank::InSubset);
            } else if scope == Scope::AnySubset {
                BestRank::count(best, Rank::Eligible);
            }
        }
        let most_instances = best_ranks.iter().flatten().map(|best| best.instances).max().unwrap_or(1);
        for index in endpoints.indices() {
            let Some(best) = best_ranks[index.position()] else { continue };
            let weight = f64::from(best.instances) / f64::from(most_instances);
            ranking.push(endpoints, index, Steered { rank: best.rank, weight });
        }
        ranking
    }

    /// Appends the endpoint at `origin` among `all` of the method.
    fn push(&mut self, all: Endpoints<'_>, origin: EndpointIndex, steered: Steered) {
        let endpoint = all.get(origin).clone();
        match all.tier(origin) {
            Tier::ThisNode => self.local.push(endpoint),
            Tier::ThisZone => {
                self.remote.push(endpoint);
                self.near += 1;
            }
            Tier::Elsewhere => self.remote.push(endpoint),
        }
        if steered.rank == Rank::InSubset {
            self.in_subset.push(EndpointIndex::new(self.origins.len()));
        }
        self.origins.push(origin);
        self.steered.push(steered);
    }

    /// The index in this ranking of the endpoint at `origin` among all of the method.
    fn index_of(&self, origin: EndpointIndex) -> Option<EndpointIndex> {
        self.origins.binary_search(&origin).ok().map(EndpointIndex::new)
    }

    pub(super) fn endpoints(&self) -> Endpoints<'_> {
        let Self { local, remote, near, steered, in_subset, .. } = self;
        Endpoints {
            local,
            remote,
            near: *near,
            steered,
            preferred: Some(in_subset),
            rotation: Some(&self.rotation),
        }
    }
}

/// Where a route sends one call.
#[derive(Debug)]
pub(super) struct Plan {
    /// Whether the service inside this node takes it.
    pub(super) in_process: bool,
    ranking: Arc<Ranking>,
    /// The endpoint to which the call's key leads, for the first attempt.
    keyed: Option<EndpointIndex>,
    /// The hash of the call's `hash_on` header.
    pub(super) key: Option<u64>,
}

impl Plan {
    /// A plan that leaves the choice within the subset to the balancer.
    fn balanced(ranking: Arc<Ranking>) -> Self {
        Self { in_process: ranking.in_process, ranking, keyed: None, key: None }
    }

    /// Sends the first attempt to `location`, where the instance of the call's key is.
    fn pin_to(&mut self, location: Location) {
        self.in_process = location == Location::InProcess;
        if let Location::Endpoint(origin) = location {
            self.keyed = self.ranking.index_of(origin);
        }
    }

    /// Whether an attempt may go to another node.
    fn may_forward(&self) -> bool {
        !self.in_process && !self.ranking.remote.is_empty()
    }

    pub(super) fn endpoints(&self) -> Endpoints<'_> {
        let mut endpoints = self.ranking.endpoints();
        if let Some(keyed) = &self.keyed {
            endpoints.preferred = Some(std::slice::from_ref(keyed));
        }
        endpoints
    }
}

/// What identifies an instance when a key is placed.
#[derive(Debug)]
struct InstanceName {
    node: NodeId,
    name: Box<str>,
}

/// The rankings of one subset, each made at its first call.
#[derive(Debug, Default)]
struct Rankings {
    any_subset: OnceLock<Arc<Ranking>>,
    drawn_subset: OnceLock<Arc<Ranking>>,
}

impl Rankings {
    fn within(&self, scope: Scope) -> &OnceLock<Arc<Ranking>> {
        match scope {
            Scope::AnySubset => &self.any_subset,
            Scope::DrawnSubset => &self.drawn_subset,
        }
    }
}

/// What the calls of a method under one split have in common. A change of its instances replaces the method, and so this.
#[derive(Debug)]
struct Layout {
    split: Vec<Subset>,
    /// Forwarded calls have a layout of their own, since they stay at this node.
    side: Side,
    subsets: Subsets,
    /// [`Drawn::labels`] of each subset that has a weight.
    labels: Vec<Option<HeaderValue>>,
    /// The name of each instance.
    names: Vec<InstanceName>,
    /// [`Instances::locations`].
    locations: Vec<Location>,
    /// The rankings of each subset.
    rankings: Vec<Rankings>,
    /// Whether a call has asked for this layout. Only then is it prepared for the method that replaces this one.
    is_used: AtomicBool,
}

/// This node, the view and the services from which a method was built.
pub(crate) type Origin<'a> = (&'a NodeId, &'a View, &'a LocalServices);

impl Layout {
    fn new(route: &Route, method: &Method, side: Side, (here, view, local): Origin<'_>) -> Self {
        let endpoints = Endpoints::of(method, side);
        let Instances { all, locations } = Instances::of(here, method, endpoints, view, local);
        let mut names = Vec::with_capacity(all.len());
        for (instance, location) in all.iter().zip(&locations) {
            let node = match location {
                Location::InProcess => here,
                Location::Endpoint(index) => &endpoints.get(*index).node,
            };
            names.push(InstanceName { node: node.clone(), name: instance.name.into() });
        }
        let subsets = route.arrange(&all);
        Self {
            split: route.split.clone(),
            side,
            labels: (0..subsets.members.len()).map(|subset| labels_header(route, subset)).collect(),
            names,
            locations,
            rankings: subsets.members.iter().map(|_| Rankings::default()).collect(),
            is_used: AtomicBool::new(false),
            subsets,
        }
    }

    /// The ranking for the calls of `subset` within `scope`, which is made at its first use.
    fn ranking(&self, method: &Method, subset: usize, scope: Scope) -> &Arc<Ranking> {
        self.rankings[subset].within(scope).get_or_init(|| {
            let endpoints = Endpoints::of(method, self.side);
            Arc::new(Ranking::of(&self.subsets, subset, &self.locations, endpoints, scope))
        })
    }

    /// Makes the rankings that calls have needed under the layout `before`.
    fn rank_like(&self, before: &Self, method: &Method) {
        for (subset, rankings) in before.rankings.iter().enumerate() {
            for scope in [Scope::AnySubset, Scope::DrawnSubset] {
                if rankings.within(scope).get().is_some() {
                    self.ranking(method, subset, scope);
                }
            }
        }
    }

    /// Where the instance of `subset` is that gets the calls with `key`.
    fn locate(&self, key: &[u8], subset: usize, is_healthy: impl Fn(usize) -> bool) -> Option<Location> {
        let names = |instance: usize| {
            let InstanceName { node, name } = &self.names[instance];
            [node.as_str(), &**name]
        };
        let instance = Route::place(key, &self.subsets.members[subset], names, is_healthy)?;
        Some(self.locations[instance])
    }

    /// Tells the provider in [`SUBSET`] that `subset` was drawn.
    fn announce(&self, subset: usize, headers: &mut HeaderMap) {
        headers.insert(SUBSET, subset.into());
        if let Some(labels) = &self.labels[subset] {
            headers.append(SUBSET, labels.clone());
        }
    }
}

/// The labels of a `subset` of `route` as they travel in [`SUBSET`]; `None` if the subset has no weight.
fn labels_header(route: &Route, subset: usize) -> Option<HeaderValue> {
    let labels = match route.split.get(subset) {
        Some(subset) if subset.weight == 0 => return None,
        Some(subset) => &subset.labels,
        // Without a split, one subset has all instances.
        None => &NO_LABELS,
    };
    let json = serde_json::to_vec(labels).ok()?;
    HeaderValue::try_from(json).ok()
}

/// The layouts of a method, each made at its first call.
#[derive(Debug, Default)]
pub(crate) struct Layouts(Mutex<Vec<Arc<Layout>>>);

impl Layouts {
    /// Makes for a new `method` the layouts that calls of the one `before` have used, so that no call has to wait for that.
    pub(crate) fn prepare(method: &Method, before: &Method, origin: Origin<'_>) {
        let layouts = lock(&before.layouts.0).clone();
        for used in layouts.iter().filter(|layout| layout.is_used.load(Relaxed)) {
            let route = Route { split: used.split.clone(), ..Route::default() };
            let layout = Layout::new(&route, method, used.side, origin);
            layout.rank_like(used, method);
            lock(&method.layouts.0).push(Arc::new(layout));
        }
    }
}

/// All instances that take calls of a method.
pub(super) struct Instances<'a> {
    pub(super) all: Vec<Instance<'a>>,
    /// Where each of them takes its calls.
    pub(super) locations: Vec<Location>,
}

/// An instance as its service declares it. One without a name stands for the whole service at its node.
struct Declared<'a> {
    name: &'a str,
    labels: &'a Labels,
}

impl<'a> Instances<'a> {
    pub(super) fn of(
        here: &'a NodeId,
        method: &Method,
        endpoints: Endpoints<'a>,
        view: &'a View,
        local: &'a LocalServices,
    ) -> Self {
        let now = Instant::now();
        let mut found = Self { all: Vec::new(), locations: Vec::new() };
        let mut add = |location: Location, node: &'a NodeId, Declared { name, labels }: Declared<'a>| {
            let of_node = view.members.get(node).map_or(&NO_LABELS, |member| &member.records.node.labels);
            let healthy = location.is_healthy(endpoints, now);
            found.all.push(Instance { node: node.as_str(), name, labels: [labels, of_node], healthy });
            found.locations.push(location);
        };
        if let Some(instance) = Declared::in_process(method, local) {
            add(Location::InProcess, here, instance);
        }
        for index in endpoints.indices() {
            let endpoint = endpoints.get(index);
            if endpoints.is_local(index) {
                add(Location::Endpoint(index), here, Declared::of_process(method, endpoint, local));
            } else {
                for instance in Declared::at_peer(endpoint, view) {
                    add(Location::Endpoint(index), &endpoint.node, instance);
                }
            }
        }
        found
    }
}

impl<'a> Declared<'a> {
    fn unnamed(labels: &'a Labels) -> Self {
        Self { name: "", labels }
    }

    /// The service inside this node, if that serves `method`.
    fn in_process(method: &Method, local: &'a LocalServices) -> Option<Self> {
        if method.local.as_ref()?.process.is_some() {
            return None;
        }
        let service = local.get(method.info.path.service());
        Some(Self::unnamed(service.map_or(&NO_LABELS, |service| &service.labels)))
    }

    /// The process behind this node at `endpoint`, which is registered under the service of `method` or under a pattern.
    fn of_process(method: &Method, endpoint: &Arc<Endpoint>, local: &'a LocalServices) -> Self {
        for name in [method.info.path.service(), endpoint.service()] {
            let Some(service) = local.get(name) else { continue };
            for process in &service.processes {
                if Arc::ptr_eq(&process.endpoint, endpoint) {
                    return Self { name: process.offer.instance.as_str(), labels: &process.offer.labels };
                }
            }
        }
        Self::unnamed(&NO_LABELS)
    }

    /// The instances that the node of `endpoint` has published: those that serve, or all if none does.
    fn at_peer(endpoint: &Endpoint, view: &'a View) -> SmallVec<[Self; 4]> {
        let member = view.members.get(&endpoint.node);
        let Some(record) = member.and_then(|member| member.records.services.get(endpoint.service())) else {
            return smallvec![Self::unnamed(&NO_LABELS)];
        };
        if record.instances.is_empty() {
            return smallvec![Self::unnamed(&record.labels)];
        }
        let any_serves = record.instances.iter().any(|instance| instance.state() == ServiceState::Serving);
        let mut declared = SmallVec::new();
        for instance in &record.instances {
            if instance.state() == ServiceState::Serving || !any_serves {
                declared.push(Self { name: &instance.name, labels: &instance.labels });
            }
        }
        declared
    }
}

/// Applies the routes of the policy in force to the methods of a registry.
#[derive(Clone, Debug)]
pub(super) struct Steering {
    registry: Arc<Registry>,
    auth: Arc<Auth>,
}

impl Steering {
    pub(super) fn new(registry: Arc<Registry>, auth: Arc<Auth>) -> Self {
        Self { registry, auth }
    }

    /// The layout of `method` under the split of `route`. A new one displaces the oldest beyond [`LAYOUTS_MAX`].
    fn layout(&self, route: &Route, method: &Method, side: Side) -> Arc<Layout> {
        let mut layouts = lock(&method.layouts.0);
        if let Some(known) = layouts.iter().find(|layout| layout.side == side && layout.split == route.split)
        {
            known.is_used.store(true, Relaxed);
            return known.clone();
        }
        let view = self.registry.members();
        let local = self.registry.local();
        let layout = Arc::new(Layout::new(route, method, side, (self.registry.node(), &view, &local)));
        layout.is_used.store(true, Relaxed);
        layouts.truncate(LAYOUTS_MAX - 1);
        layouts.insert(0, layout.clone());
        layout
    }

    /// Whether `method` has an instance, and under a split one in a subset with a weight.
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

    /// `method` at the instances whose port was closed, if only those could take a connection.
    pub(super) fn at_closed_ports(&self, method: &Method, side: Side) -> Option<Arc<Method>> {
        if self.is_served(method, side) {
            return None;
        }
        // The connection may have waited for a restart since its lookup.
        let current = self.registry.find(method.info.path.as_wire())?;
        let at_closed_ports = current.at_closed_ports()?;
        if self.is_served(&at_closed_ports, side) { Some(Arc::new(at_closed_ports)) } else { None }
    }

    /// Whether `method` has an instance for a call on this `side`: one that its route allows, or one at this provider.
    fn is_served(&self, method: &Method, side: Side) -> bool {
        match side {
            Side::Entry => self.can_route(method),
            Side::Provider => method.is_here(),
        }
    }

    /// Whether some calls can go to this node alone, and all of those are TCP connections.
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
                route.split[subset].weight > 0 && self.is_elsewhere(route, method, subset, now)
            }),
            Some(_) | None => method.providers.iter().any(|provider| provider.ejected_for(now).is_none()),
        }
    }

    /// Whether another node has a healthy instance of `method` in the `subset` of `route`.
    fn is_elsewhere(&self, route: &Route, method: &Method, subset: usize, now: Instant) -> bool {
        let endpoints = Endpoints::of(method, Side::Entry);
        let layout = self.layout(route, method, Side::Entry);
        layout.subsets.members[subset].iter().any(|instance| {
            let location = layout.locations[*instance];
            location.is_remote(endpoints) && location.is_healthy(endpoints, now)
        })
    }

    /// Narrows the endpoints of `method` by `route`. `drawn` is the entry node's [`SUBSET`], if this is the provider.
    pub(super) fn plan(
        &self,
        route: &Route,
        method: &Method,
        drawn: Option<&Drawn>,
        entry_node: &NodeId,
        headers: &mut HeaderMap,
    ) -> Result<Plan, Fault> {
        let side = if drawn.is_some() { Side::Provider } else { Side::Entry };
        let layout = self.layout(route, method, side);
        let now = Instant::now();

        // A provider follows its entry node, even if their policies or their views of the instances differ.
        if let Some(drawn) = drawn {
            if let Some(route) = drawn.overruling(route, &layout) {
                return self.plan(&route, method, Some(&Drawn::ONLY_SUBSET), entry_node, headers);
            }
            if drawn.is_empty_in(&layout)
                && let Some(draining) = self.draining_in_subset(route, method, drawn)
            {
                return self.plan(route, &draining, Some(drawn), entry_node, headers);
            }
        }

        // Draw the subset. A provider keeps that of its entry node, if it can serve it.
        let drawn = drawn.map(|drawn| drawn.index);
        let endpoints = Endpoints::of(method, side);
        let is_healthy = |instance: usize| layout.locations[instance].is_healthy(endpoints, now);
        let key = hash_key(route, method, entry_node, headers);
        let Some(subset) = route.draw(&layout.subsets, is_healthy, key, drawn, &mut rand::rng()) else {
            return Err(self.no_eligible_instance(method, &layout));
        };
        let scope = self.scope(route, method, drawn, now);
        if scope == Scope::DrawnSubset && drawn != Some(subset) {
            return Err(not_provided(self.registry.node(), method.info.path.as_str()));
        }

        // Within the subset, the key chooses the instance, or else the balancer will.
        let mut plan = Plan::balanced(layout.ranking(method, subset, scope).clone());
        if let Some(key) = key {
            if let Some(location) = layout.locate(key, subset, is_healthy) {
                plan.pin_to(location);
            }
            // One key for all calls of this node would pass any number of errors off as one bad request.
            if !route.hashes_on_entry_node() {
                plan.key = Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(key));
            }
        }
        if plan.may_forward() {
            layout.announce(subset, headers);
        }
        Ok(plan)
    }

    /// `method` at its draining instances, if the subset that was `drawn` has any. The entry node has not heard of the drain yet,
    /// and could not repeat a large request after a refusal.
    fn draining_in_subset(&self, route: &Route, method: &Method, drawn: &Drawn) -> Option<Method> {
        let draining = method.at_draining_instances()?;
        let layout = self.layout(route, &draining, Side::Provider);
        if drawn.is_empty_in(&layout) { None } else { Some(draining) }
    }

    /// Where the attempts of a call may go. A provider leaves the subset that was `drawn` only if no other node has it. Otherwise
    /// it refuses, and the entry node tries those nodes.
    fn scope(&self, route: &Route, method: &Method, drawn: Option<usize>, now: Instant) -> Scope {
        let Some(drawn) = drawn else { return Scope::AnySubset };
        // The index lies outside the split if it is `ANY_SUBSET`, or if the route has no split.
        let is_in_split = drawn < route.split.len();
        if is_in_split && self.is_elsewhere(route, method, drawn, now) {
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
        let text = format!(
            "no serving instance of {path} is in a subset to which its route gives weight; see `p2pctl rpc explain {path}`"
        );
        Fault::new(Reason::NoProvider, text)
    }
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
