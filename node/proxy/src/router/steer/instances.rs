//! The instances of a method with their labels, which is what a route selects by.
//!
//! An *instance* is one server process. An *endpoint* is where this node sends a call: a local process, or another node. All
//! instances of another node therefore share one endpoint.

use crate::{
    registry::{Endpoint, LocalProvider, LocalServices, Method},
    router::endpoints::{EndpointIndex, Endpoints},
};
use p2p_gossip::engine::View;
use p2p_policy::{Instance, Labels};
use p2p_proto::v1::ServiceState;
use p2p_types::NodeId;
use smallvec::SmallVec;
use std::{sync::Arc, time::Instant};

pub(in crate::router) static NO_LABELS: Labels = Labels::new();

/// Where an instance takes its calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::router) enum Location {
    /// In the service inside this node, which has no endpoint.
    InProcess,
    /// At one of the method's endpoints. The instances of another node share an endpoint.
    Endpoint(EndpointIndex),
}

impl Location {
    /// Whether the instances there get calls now: their endpoint is neither ejected nor unreachable.
    pub(super) fn is_healthy(self, endpoints: Endpoints<'_>, now: Instant) -> bool {
        match self {
            Self::InProcess => true,
            Self::Endpoint(index) => endpoints.get(index).ejected_for(now).is_none(),
        }
    }

    /// Whether the instances there are at another node.
    pub(super) fn is_remote(self, endpoints: Endpoints<'_>) -> bool {
        match self {
            Self::InProcess => false,
            Self::Endpoint(index) => !endpoints.is_local(index),
        }
    }
}

/// All instances that take calls of a method.
pub(in crate::router) struct Instances<'a> {
    pub(in crate::router) all: Vec<Instance<'a>>,
    /// Where each of `all` takes its calls, by the same index.
    pub(in crate::router) locations: Vec<Location>,
}

/// An instance as its service declares it. An instance without a name stands for the whole service at its node.
struct DeclaredInstance<'a> {
    name: &'a str,
    labels: &'a Labels,
}

impl<'a> Instances<'a> {
    /// Lists the instances behind `endpoints`, and the service inside this node, which is `here`. Their names and labels come
    /// from the `local` services, and for other nodes from the `view` of the cluster.
    pub(in crate::router) fn of(
        here: &'a NodeId,
        method: &Method,
        endpoints: Endpoints<'a>,
        view: &'a View,
        local: &'a LocalServices,
    ) -> Self {
        let now = Instant::now();
        let mut instances = Self { all: Vec::new(), locations: Vec::new() };
        let mut add = |location: Location,
                       node: &'a NodeId,
                       DeclaredInstance { name, labels }: DeclaredInstance<'a>| {
            let node_labels = view.members.get(node).map_or(&NO_LABELS, |member| &member.records.node.labels);
            let healthy = location.is_healthy(endpoints, now);
            instances.all.push(Instance {
                node: node.as_str(),
                name,
                labels: [labels, node_labels],
                healthy,
            });
            instances.locations.push(location);
        };
        if let Some(instance) = DeclaredInstance::in_process(method, local) {
            add(Location::InProcess, here, instance);
        }
        for index in endpoints.indices() {
            let endpoint = endpoints.get(index);
            if endpoints.is_local(index) {
                add(Location::Endpoint(index), here, DeclaredInstance::of_process(method, endpoint, local));
            } else {
                for instance in DeclaredInstance::at_peer(endpoint, view) {
                    if method.active.as_ref().is_none_or(|active| active.has_name(instance.name)) {
                        add(Location::Endpoint(index), &endpoint.node, instance);
                    }
                }
            }
        }
        instances
    }
}

impl<'a> DeclaredInstance<'a> {
    fn unnamed(labels: &'a Labels) -> Self {
        Self { name: "", labels }
    }

    /// The service inside this node, if that serves `method`.
    fn in_process(method: &Method, local: &'a LocalServices) -> Option<Self> {
        let Some(LocalProvider::InProcess(_)) = method.local_at_entry() else { return None };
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

    /// The instances that the node of `endpoint` has published as serving. If none serves, all of them are listed: the node is
    /// still an endpoint, as a last resort, and a route can select it only by its instances.
    fn at_peer(endpoint: &Endpoint, view: &'a View) -> SmallVec<Self, 4> {
        let member = view.members.get(&endpoint.node);
        let Some(record) = member.and_then(|member| member.records.services.get(endpoint.service())) else {
            return SmallVec::from([Self::unnamed(&NO_LABELS)]);
        };
        if record.instances.is_empty() {
            return SmallVec::from([Self::unnamed(&record.labels)]);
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
