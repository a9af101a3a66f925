//! Applies a route of the cluster's policy to the endpoints of a call.
//!
//! The entry node chooses among the instances of all nodes, and the provider among its own by the same function.

use super::{
    Router,
    endpoints::{Endpoints, Rank},
};
use crate::registry::{Endpoint, LocalServices, Method};
use http::{HeaderMap, HeaderName, HeaderValue};
use p2p_core::{
    NodeId,
    gossip::View,
    policy::{Instance, Labels, Route, Selection},
};
use p2p_proto::v1::ServiceState;
use p2p_runtime::error::{Fault, Reason};
use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Instant,
};

/// Tells the provider that the call follows a route, and which subset of its split was drawn.
pub(super) const SUBSET: HeaderName = HeaderName::from_static("p2p-subset");
/// Its value when the subset that was drawn has no endpoint left.
pub(super) const ANY_SUBSET: HeaderValue = HeaderValue::from_static("4294967295");

static NO_LABELS: Labels = Labels::new();

/// The endpoints that a route leaves to a call.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Whether the service inside this node takes it.
    pub(super) in_process: bool,
    local: Vec<Arc<Endpoint>>,
    remote: Vec<Arc<Endpoint>>,
    near: usize,
    steered: Vec<(Rank, f64)>,
    /// The hash of the call's `hash_on` header.
    pub(super) key: Option<u64>,
}

impl Plan {
    /// The `endpoints` of the instances in `selection`; if `confined`, only those of its subset.
    pub(super) fn of(
        route: &Route,
        selection: &Selection,
        instances: &Instances<'_>,
        endpoints: Endpoints<'_>,
        confined: bool,
    ) -> Self {
        let mut plan = Self::default();
        // The best rank among each endpoint's instances, and how many have it.
        let mut ranks = vec![None::<(Rank, u32)>; endpoints.local.len() + endpoints.remote.len()];
        for &instance in &selection.eligible {
            let rank = match route.split.get(selection.subset) {
                _ if selection.preferred.binary_search(&instance).is_ok() => Rank::Preferred,
                Some(subset) if !subset.contains(&instances.all[instance]) => Rank::Eligible,
                Some(_) | None => Rank::InSubset,
            };
            match instances.endpoint[instance].map(|at| &mut ranks[at]) {
                None => plan.in_process = rank == Rank::Preferred,
                Some(_) if rank == Rank::Eligible && confined => {}
                Some(Some((best, count))) if *best <= rank => *count += u32::from(*best == rank),
                Some(best) => *best = Some((rank, 1)),
            }
        }
        let most = ranks.iter().flatten().map(|(_, count)| *count).max().unwrap_or(1);
        for (at, (rank, count)) in ranks.into_iter().enumerate().filter_map(|(at, it)| Some((at, it?))) {
            let tier = endpoints.tier(at);
            if tier == 0 { &mut plan.local } else { &mut plan.remote }.push(endpoints.get(at).clone());
            plan.near += usize::from(tier == 1);
            plan.steered.push((rank, f64::from(count) / f64::from(most)));
        }
        plan
    }

    pub(super) fn endpoints(&self) -> Endpoints<'_> {
        Endpoints { local: &self.local, remote: &self.remote, near: self.near, steered: &self.steered }
    }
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
            let healthy = endpoint.is_none_or(|at| endpoints.get(at).ejected_for(now).is_none());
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

impl Router {
    /// Narrows `endpoints` by `route`. `drawn` is the entry node's [`SUBSET`], if this is the provider.
    pub(super) fn plan(
        &self,
        route: &Route,
        method: &Method,
        endpoints: Endpoints<'_>,
        drawn: Option<usize>,
        headers: &mut HeaderMap,
    ) -> Result<Plan, Fault> {
        let (view, local) = (self.registry.members(), self.registry.local());
        let instances = Instances::of(self.registry.node(), method, endpoints, &view, &local);
        let key = route.hash_on.as_ref().and_then(|name| headers.get(name)).map(HeaderValue::as_bytes);
        let Some(selection) = route.select(&instances.all, key, drawn, &mut rand::rng()) else {
            let path = &method.info.path;
            return Err(match (drawn, instances.all.is_empty()) {
                (Some(_), _) => self.not_provided(path.as_str()),
                (None, true) => self.registry.no_provider(path),
                (None, false) => Fault::new(
                    Reason::NoProvider,
                    format!(
                        "no provider of {path} has the labels of its route; see `p2pctl rpc explain {path}`"
                    ),
                ),
            });
        };
        // A provider leaves a subset only if no other node has it. Otherwise it refuses, and the entry node tries those.
        let confined = drawn.and_then(|drawn| route.split.get(drawn)).filter(|subset| {
            let others = Endpoints { remote: &method.providers, ..Endpoints::default() };
            let others = Instances::of(self.registry.node(), method, others, &view, &local);
            others
                .all
                .iter()
                .zip(&others.endpoint)
                .any(|(it, at)| at.is_some() && it.healthy && subset.contains(it))
        });
        if confined.is_some() && drawn != Some(selection.subset) {
            return Err(self.not_provided(method.info.path.as_str()));
        }
        let key = key.map(|key| BuildHasherDefault::<DefaultHasher>::new().hash_one(key));
        let plan = Plan { key, ..Plan::of(route, &selection, &instances, endpoints, confined.is_some()) };
        if !plan.in_process && !plan.remote.is_empty() {
            headers.insert(SUBSET, selection.subset.into());
        }
        Ok(plan)
    }
}
