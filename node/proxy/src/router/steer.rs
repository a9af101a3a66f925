//! Applies a route of the cluster's policy to the endpoints of a call.
//!
//! The entry node chooses among the instances of all nodes, and the provider among its own by the same function.

use super::{
    endpoints::{Endpoints, Rank},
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
/// Its value when the subset that was drawn has no endpoint left.
pub(super) const ANY_SUBSET: HeaderValue = HeaderValue::from_static("4294967295");

/// What an entry node has said in [`SUBSET`].
pub(super) struct Drawn {
    index: usize,
    labels: Option<HeaderValue>,
}

impl Drawn {
    pub(super) fn take(headers: &mut HeaderMap) -> Option<Self> {
        let mut values = headers.get_all(SUBSET).iter();
        values.next()?;
        let labels = values.next().cloned();
        Some(Self { index: headers.remove(SUBSET)?.to_str().ok()?.parse().ok()?, labels })
    }

    fn is_empty_in(&self, layout: &Layout) -> bool {
        layout.subsets.members.get(self.index).is_some_and(Vec::is_empty)
    }

    /// A route to the subset that was drawn, if `layout` does not send calls there. The entry node then holds another version of
    /// the policy, and it has decided.
    fn overruling(&self, route: &Route, layout: &Layout) -> Option<Route> {
        let labels = self.labels.as_ref().filter(|_| layout.labels.get(self.index) != Some(&self.labels))?;
        let subset = Subset { labels: serde_json::from_slice(labels.as_bytes()).ok()?, weight: 1 };
        Some(Route { split: vec![subset], ..route.clone() })
    }
}

static NO_LABELS: Labels = Labels::new();

/// The maximum number of layouts of a method. Only a template, which stands for many methods, can have more than two routes.
const LAYOUTS_MAX: usize = 8;

/// The endpoints that a route leaves to the calls of one subset.
#[derive(Debug, Default)]
pub(super) struct Ranking {
    /// Whether the subset has the service inside this node.
    pub(super) in_process: bool,
    local: Vec<Arc<Endpoint>>,
    remote: Vec<Arc<Endpoint>>,
    near: usize,
    steered: Vec<(Rank, f64)>,
    /// The index of each among all endpoints of the method.
    origins: Vec<usize>,
    in_subset: Vec<usize>,
    rotation: Rotation,
}

impl Ranking {
    /// The `endpoints` of the eligible instances; if `confined`, only those of the `subset`. `places` is [`Instances::endpoint`].
    pub(super) fn of(
        subsets: &Subsets,
        subset: usize,
        places: &[Option<usize>],
        endpoints: Endpoints<'_>,
        confined: bool,
    ) -> Self {
        let mut ranking = Self::default();
        // The best rank among each endpoint's instances, and how many have it.
        let mut ranks = vec![None::<(Rank, u32)>; endpoints.local.len() + endpoints.remote.len()];
        for &instance in &subsets.eligible {
            let is_in = subsets.members[subset].binary_search(&instance).is_ok();
            let rank = if is_in { Rank::InSubset } else { Rank::Eligible };
            match places[instance].map(|at| &mut ranks[at]) {
                None => ranking.in_process = is_in,
                Some(_) if !is_in && confined => {}
                Some(Some((best, count))) if *best <= rank => *count += u32::from(*best == rank),
                Some(best) => *best = Some((rank, 1)),
            }
        }
        let most = ranks.iter().flatten().map(|(_, count)| *count).max().unwrap_or(1);
        for (at, (rank, count)) in ranks.into_iter().enumerate().filter_map(|(at, it)| Some((at, it?))) {
            let tier = endpoints.tier(at);
            if tier == 0 { &mut ranking.local } else { &mut ranking.remote }.push(endpoints.get(at).clone());
            ranking.near += usize::from(tier == 1);
            ranking.in_subset.extend((rank == Rank::InSubset).then_some(ranking.origins.len()));
            ranking.origins.push(at);
            ranking.steered.push((rank, f64::from(count) / f64::from(most)));
        }
        ranking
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
    /// The endpoint of its key.
    keyed: Option<[usize; 1]>,
    /// The hash of the call's `hash_on` header.
    pub(super) key: Option<u64>,
}

impl Plan {
    pub(super) fn endpoints(&self) -> Endpoints<'_> {
        let all = self.ranking.endpoints();
        Endpoints { preferred: self.keyed.as_ref().map(<[_; 1]>::as_slice).or(all.preferred), ..all }
    }
}

/// What the calls of a method under one split have in common. A change of its instances replaces the method, and so this.
#[derive(Debug)]
struct Layout {
    split: Vec<Subset>,
    /// Whether it is for forwarded calls, which stay at this node.
    forwarded: bool,
    subsets: Subsets,
    /// [`Drawn::labels`] of each subset that has a weight.
    labels: Vec<Option<HeaderValue>>,
    /// The node and name of each instance.
    names: Vec<(NodeId, Box<str>)>,
    /// [`Instances::endpoint`].
    places: Vec<Option<usize>>,
    /// By subset, and by whether calls are confined to it.
    rankings: Vec<[OnceLock<Arc<Ranking>>; 2]>,
    is_used: AtomicBool,
}

/// This node, the view and the services from which a method was built.
pub(crate) type Origin<'a> = (&'a NodeId, &'a View, &'a LocalServices);

impl Layout {
    fn new(route: &Route, method: &Method, forwarded: bool, (here, view, local): Origin<'_>) -> Self {
        let endpoints = Endpoints::of(method, forwarded);
        let Instances { all, endpoint: places } = Instances::of(here, method, endpoints, view, local);
        let node = |place: &Option<usize>| place.map_or(here, |at| &endpoints.get(at).node).clone();
        let subsets = route.arrange(&all);
        let labels = |at: usize| {
            let labels =
                route.split.get(at).map_or(Some(&NO_LABELS), |it| (it.weight > 0).then_some(&it.labels))?;
            HeaderValue::try_from(serde_json::to_vec(labels).ok()?).ok()
        };
        Self {
            split: route.split.clone(),
            labels: (0..subsets.members.len()).map(labels).collect(),
            forwarded,
            names: places.iter().zip(&all).map(|(place, it)| (node(place), it.name.into())).collect(),
            rankings: subsets.members.iter().map(|_| Default::default()).collect(),
            is_used: AtomicBool::new(false),
            subsets,
            places,
        }
    }

    fn ranking(&self, method: &Method, subset: usize, confined: bool) -> &Arc<Ranking> {
        let endpoints = Endpoints::of(method, self.forwarded);
        let rank = || Arc::new(Ranking::of(&self.subsets, subset, &self.places, endpoints, confined));
        self.rankings[subset][usize::from(confined)].get_or_init(rank)
    }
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
            let layout = Layout::new(&route, method, used.forwarded, origin);
            for (subset, rankings) in used.rankings.iter().enumerate() {
                for confined in
                    [false, true].into_iter().filter(|it| rankings[usize::from(*it)].get().is_some())
                {
                    layout.ranking(method, subset, confined);
                }
            }
            lock(&method.layouts.0).push(Arc::new(layout));
        }
    }
}

/// Whether nothing speaks against the instances at `place`.
fn is_healthy(place: Option<usize>, endpoints: Endpoints<'_>, now: Instant) -> bool {
    place.is_none_or(|at| endpoints.get(at).ejected_for(now).is_none())
}

/// All instances that take calls of a method.
pub(super) struct Instances<'a> {
    pub(super) all: Vec<Instance<'a>>,
    /// The index of each one's endpoint; `None` for the service inside this node.
    pub(super) endpoint: Vec<Option<usize>>,
}

impl<'a> Instances<'a> {
    pub(super) fn of(
        here: &'a NodeId,
        method: &Method,
        endpoints: Endpoints<'a>,
        view: &'a View,
        local: &'a LocalServices,
    ) -> Self {
        let (now, mut found) = (Instant::now(), Self { all: Vec::new(), endpoint: Vec::new() });
        let mut add = |endpoint: Option<usize>, node: &'a NodeId, name, labels| {
            let of_node = view.members.get(node).map_or(&NO_LABELS, |member| &member.records.node.labels);
            let healthy = is_healthy(endpoint, endpoints, now);
            found.all.push(Instance { node: node.as_str(), name, labels: [labels, of_node], healthy });
            found.endpoint.push(endpoint);
        };
        let service = method.info.path.service();
        if method.local.as_ref().is_some_and(|local| local.process.is_none()) {
            add(None, here, "", local.get(service).map_or(&NO_LABELS, |service| &service.labels));
        }
        for (at, endpoint) in endpoints.local.iter().enumerate() {
            let services = [service, endpoint.service()].into_iter().filter_map(|name| local.get(name));
            let process =
                services.flat_map(|it| &it.processes).find(|it| Arc::ptr_eq(&it.endpoint, endpoint));
            let (name, labels) =
                process.map_or(("", &NO_LABELS), |it| (it.offer.instance.as_str(), &it.offer.labels));
            add(Some(at), here, name, labels);
        }
        for (at, endpoint) in (endpoints.local.len()..).zip(endpoints.remote) {
            let member = view.members.get(&endpoint.node);
            let record = member.and_then(|member| member.records.services.get(endpoint.service()));
            let instances = record.map_or(&[][..], |record| &record.instances);
            if instances.is_empty() {
                add(Some(at), &endpoint.node, "", record.map_or(&NO_LABELS, |record| &record.labels));
            }
            let any_serves = instances.iter().any(|instance| instance.state() == ServiceState::Serving);
            for instance in instances.iter().filter(|it| !any_serves || it.state() == ServiceState::Serving) {
                add(Some(at), &endpoint.node, &instance.name, &instance.labels);
            }
        }
        found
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

    fn layout(&self, route: &Route, method: &Method, forwarded: bool) -> Arc<Layout> {
        let mut layouts = lock(&method.layouts.0);
        let known = layouts.iter().find(|it| it.forwarded == forwarded && it.split == route.split).cloned();
        let layout = known.unwrap_or_else(|| {
            let (view, local) = (self.registry.members(), self.registry.local());
            layouts.truncate(LAYOUTS_MAX - 1);
            layouts.insert(
                0,
                Arc::new(Layout::new(route, method, forwarded, (self.registry.node(), &view, &local))),
            );
            layouts[0].clone()
        });
        layout.is_used.store(true, Relaxed);
        layout
    }

    pub(super) fn can_route(&self, method: &Method) -> bool {
        let policy = self.auth.cluster_policy();
        let split = policy.route(method.access, method.info.path.as_str()).filter(|it| !it.split.is_empty());
        method.is_provided()
            && split.is_none_or(|route| !self.layout(route, method, false).subsets.eligible.is_empty())
    }

    pub(super) fn at_closed_ports(&self, method: &Method, is_forwarded: bool) -> Option<Arc<Method>> {
        let is_served =
            |method: &Method| if is_forwarded { method.is_here() } else { self.can_route(method) };
        if is_served(method) {
            return None;
        }
        // The connection may have waited for a restart since its lookup.
        self.registry.find(method.info.path.as_wire())?.at_closed_ports().filter(is_served).map(Arc::new)
    }

    pub(super) fn is_needed_only_for_tcp(&self) -> bool {
        let table = self.registry.table();
        let mut needed = table.served_here().filter(|method| !self.can_route_elsewhere(method)).peekable();
        needed.peek().is_some() && needed.all(|method| method.protocol().carries_connections())
    }

    fn can_route_elsewhere(&self, method: &Method) -> bool {
        let now = Instant::now();
        let policy = self.auth.cluster_policy();
        match policy.route(method.access, method.info.path.as_str()).filter(|it| !it.split.is_empty()) {
            Some(route) => (0..route.split.len())
                .any(|at| route.split[at].weight > 0 && self.is_elsewhere(route, method, at, now)),
            None => method.providers.iter().any(|provider| provider.ejected_for(now).is_none()),
        }
    }

    /// Whether another node has a healthy instance of `method` in the `subset` of `route`.
    fn is_elsewhere(&self, route: &Route, method: &Method, subset: usize, now: Instant) -> bool {
        let all = Endpoints::of(method, false);
        let layout = self.layout(route, method, false);
        let places = layout.subsets.members[subset].iter().map(|at| layout.places[*at]);
        places
            .filter(|place| place.is_some_and(|at| all.tier(at) > 0))
            .any(|place| is_healthy(place, all, now))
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
        let (layout, now) = (self.layout(route, method, drawn.is_some()), Instant::now());
        if let Some(route) = drawn.and_then(|drawn| drawn.overruling(route, &layout)) {
            return self.plan(&route, method, Some(&Drawn { index: 0, labels: None }), entry_node, headers);
        }
        // The entry node has not heard of the drain yet, and could not repeat a large request after a refusal.
        if let Some(drawn) = drawn.filter(|drawn| drawn.is_empty_in(&layout))
            && let Some(draining) = method.at_draining_instances()
            && !drawn.is_empty_in(&self.layout(route, &draining, true))
        {
            return self.plan(route, &draining, Some(drawn), entry_node, headers);
        }
        let drawn = drawn.map(|drawn| drawn.index);
        let endpoints = Endpoints::of(method, layout.forwarded);
        let healthy = |at: usize| is_healthy(layout.places[at], endpoints, now);
        let header = |name: &String| match method.protocol().rules().carries_http {
            true => headers.get(http_call::metadata_name(&name.parse().ok()?)),
            false => headers.get(name),
        };
        let key = match route.hashes_on_entry_node() {
            true => Some(entry_node.as_str().as_bytes()),
            false => route.hash_on.as_ref().and_then(header).map(HeaderValue::as_bytes),
        };
        let Some(subset) = route.draw(&layout.subsets, healthy, key, drawn, &mut rand::rng()) else {
            let path = &method.info.path;
            return Err(match (drawn, layout.places.is_empty()) {
                (Some(_), _) => not_provided(self.registry.node(), path.as_str()),
                (None, true) => self.registry.no_provider(path),
                (None, false) => Fault::new(
                    Reason::NoProvider,
                    format!(
                        "no serving instance of {path} is in a subset to which its route gives weight; see `p2pctl rpc explain {path}`"
                    ),
                ),
            });
        };
        // A provider leaves a subset only if no other node has it. Otherwise it refuses, and the entry node tries those.
        let confined = drawn
            .is_some_and(|drawn| drawn < route.split.len() && self.is_elsewhere(route, method, drawn, now));
        if confined && drawn != Some(subset) {
            return Err(not_provided(self.registry.node(), method.info.path.as_str()));
        }
        let ranking = layout.ranking(method, subset, confined).clone();
        let names = |at: usize| [layout.names[at].0.as_str(), &layout.names[at].1];
        let keyed = key.and_then(|key| Route::place(key, &layout.subsets.members[subset], names, healthy));
        let keyed = keyed.map(|at| layout.places[at]);
        let plan = Plan {
            in_process: keyed.map_or(ranking.in_process, |place| place.is_none()),
            keyed: keyed.flatten().and_then(|at| ranking.origins.binary_search(&at).ok()).map(|at| [at]),
            // One key for all calls of this node would pass any number of errors off as one bad request.
            key: key
                .filter(|_| !route.hashes_on_entry_node())
                .map(|key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key)),
            ranking,
        };
        if !plan.in_process && !plan.ranking.remote.is_empty() {
            headers.insert(SUBSET, subset.into());
            if let Some(labels) = &layout.labels[subset] {
                headers.append(SUBSET, labels.clone());
            }
        }
        Ok(plan)
    }
}
