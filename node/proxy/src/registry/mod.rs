//! The method registry: the only list of methods that this node can serve or route.
//!
//! It has two sources: this node's services ([`Registry::install`], and those of its `process`es, which come
//! and go), and the view of the cluster ([`Registry::update`]). They are combined into one immutable [`Table`], which is swapped
//! as a whole (`upkeep`). Routing, health, reflection, `/rpc`, metric labels and rate limits all read it.
//!
//! A path is looked up among the methods that providers describe, then by its service and its packages (`undescribed`).
//! `precedence` says which providers get calls, by the policy and if names and patterns overlap; `overruled` reports the other
//! providers. `closed_ports` has what a TCP connection tries if it finds no provider.
//!
//! `active` leaves a service with `one_active` a single instance.
//! `together` names the instances of a service that are healthy at the same time.

mod active;
mod ages;
mod clash;
mod closed_ports;
mod kinds;
mod known;
mod metrics;
mod overruled;
mod precedence;
mod process;
mod releases;
mod service;
mod table;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod together;
pub(crate) mod traffic;
mod undescribed;
mod upkeep;

pub use crate::endpoint::{Endpoint, EndpointSnapshot};
pub(crate) use active::ActiveRoute;
pub use active::{Absence, ActiveChange, ActiveInstance, ActiveInstancesFile};
pub use known::KnownServices;
pub(crate) use known::names;
pub(crate) use metrics::MethodMetrics;
pub use metrics::{MetricsGuard, RequestRole};
pub use overruled::{OverruleCause, Overruled};
pub use process::Timeouts;
pub(crate) use process::{DescribedService, Offer, Process};
pub(crate) use service::Handler;
pub use service::{LocalService, ServiceError};
pub(crate) use table::LocalProvider;
pub use table::{Method, Table};
pub use traffic::CallCounts;

use crate::endpoint::Transport;
use arc_swap::{ArcSwap, ArcSwapOption};
use metrics::RequestMetrics;
use p2p_gossip::engine::View;
use p2p_policy::Policy;
use p2p_proto::v1::{Coverage, ServiceRecord};
use p2p_schema::SchemaCache;
use p2p_telemetry::Metrics;
use p2p_transport::{
    count::GuardCount,
    error::{Fault, Reason},
};
use p2p_types::{MethodPath, NodeId, ServiceName, lock, method::MethodInfo, suggest};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::sync::{broadcast, watch};
use upkeep::{Inputs, Upkeep};

/// The services of a node, by name.
pub(crate) type LocalServices = BTreeMap<ServiceName, LocalService>;

/// The registry of one node.
#[derive(Debug)]
pub struct Registry {
    node: NodeId,
    local: ArcSwap<LocalServices>,
    metrics: RequestMetrics,
    table: ArcSwap<Table>,
    /// Locked while the table or its inputs change.
    upkeep: Mutex<Upkeep>,
    /// The view of the cluster, for calls, which must not wait for a rebuild.
    members: ArcSwap<View>,
    /// The members that do not respond to this node.
    unreachable: ArcSwap<BTreeSet<NodeId>>,
    /// The members that are reached through a relay although they are not outbound-only.
    detoured: ArcSwap<BTreeSet<NodeId>>,
    /// The outbound-only members that are reached directly.
    on_lan: ArcSwap<BTreeSet<NodeId>>,
    /// The cluster's policy, for its `providers`.
    policy: ArcSwapOption<Policy>,
    /// The services that the cluster has known. Calls of one that nobody serves now get UNAVAILABLE, which clients retry.
    remembered: ArcSwap<known::Remembered>,
    /// The calls that wait for a restarting provider.
    waiting_calls: GuardCount,
    /// The active instances as of the current table, for readers that must not wait for a rebuild.
    choices: watch::Sender<active::ChoicesByService>,
    active_changed: broadcast::Sender<ActiveChange>,
    updated: watch::Sender<()>,
    local_changed: watch::Sender<()>,
    schemas: SchemaCache,
}

impl Registry {
    /// An empty registry for `node`.
    pub fn new(node: NodeId, metrics: &Metrics) -> Self {
        Self {
            node,
            local: ArcSwap::default(),
            metrics: RequestMetrics::register(metrics),
            table: ArcSwap::default(),
            upkeep: Mutex::default(),
            members: ArcSwap::default(),
            unreachable: ArcSwap::default(),
            detoured: ArcSwap::default(),
            on_lan: ArcSwap::default(),
            policy: ArcSwapOption::empty(),
            remembered: ArcSwap::default(),
            waiting_calls: GuardCount::default(),
            choices: watch::Sender::new(BTreeMap::new()),
            active_changed: broadcast::Sender::new(active::CHANGES_MAX),
            updated: watch::Sender::new(()),
            local_changed: watch::Sender::new(()),
            schemas: SchemaCache::default(),
        }
    }

    /// Installs the services that this node implements itself. Call it once, before serving. It is separate from [`Self::new`]
    /// because services may need the router, and the router needs the registry.
    ///
    /// # Errors
    ///
    /// If two services have the same name.
    pub fn install(&self, services: Vec<LocalService>) -> Result<(), DuplicateService> {
        let mut upkeep = self.upkeep();
        let mut local = LocalServices::clone(&self.local());
        for service in services {
            let name = service.name.clone();
            if local.insert(name.clone(), service).is_some() {
                return Err(DuplicateService(name));
            }
        }
        self.local.store(Arc::new(local));
        self.rebuild(&mut upkeep);
        Ok(())
    }

    /// Replaces the services of all processes behind this node. The services that the node implements itself stay.
    pub(crate) fn host_processes(&self, processes: &[Arc<Process>]) {
        let mut upkeep = self.upkeep();
        let mut local = process::combine(processes);
        let before = self.local();
        // A service inside the node accepts only the methods that it lists. A process may have more methods than its descriptors,
        // so its coverage is wider.
        let own = before.iter().filter(|(_, service)| service.coverage == Coverage::Listed);
        local.extend(own.map(|(name, service)| (name.clone(), service.clone())));
        self.replace_local(local, &mut upkeep);
    }

    /// A new endpoint at this node.
    pub(crate) fn endpoint(&self, service: &ServiceName, transport: Transport) -> Arc<Endpoint> {
        let endpoint = Endpoint::local(self.node.clone(), transport);
        Arc::new(endpoint.with_service(Some(service.clone()), self.metrics.ejections.clone()))
    }

    /// The endpoint of an instance at this node, while it serves.
    pub fn instance(&self, service: &str, instance: &str) -> Option<Arc<Endpoint>> {
        let local = self.local();
        let processes = &local.get(service)?.processes;
        let process = processes.iter().find(|process| process.offer.instance.as_str() == instance)?;
        if process.is_serving() { Some(process.endpoint.clone()) } else { None }
    }

    /// Replaces this node's services, and triggers their publication.
    fn replace_local(&self, local: LocalServices, upkeep: &mut Upkeep) {
        self.local.store(Arc::new(local));
        self.rebuild(upkeep);
        self.local_changed.send_replace(());
    }

    /// Notifies of changes to this node's services, which must be published.
    pub fn local_changes(&self) -> watch::Receiver<()> {
        self.local_changed.subscribe()
    }

    /// Why this node cannot provide `methods`: another node provides one of them with a different streaming kind. Methods that
    /// this node already hosts do not conflict. Otherwise a provider that took over while their process was restarting would
    /// keep them out.
    pub(crate) fn streaming_conflict_error(&self, methods: &[MethodInfo]) -> Option<String> {
        let table = self.table();
        let local = self.local();
        for ours in methods {
            let Some(known) = table.methods.get(ours.path.as_wire()) else { continue };
            let Some(other) = known.providers.first() else { continue };
            if known.info.streaming == ours.streaming {
                continue;
            }
            if let Some(service) = local.get(ours.path.service())
                && service
                    .methods
                    .iter()
                    .any(|method| method.path == ours.path && method.streaming == ours.streaming)
            {
                continue;
            }
            return Some(format!(
                "{} is {} here and {} at node {}; callers could not use both",
                ours.path,
                ours.streaming.as_str(),
                known.info.streaming.as_str(),
                other.node
            ));
        }
        None
    }

    /// The current methods and providers.
    pub fn table(&self) -> arc_swap::Guard<Arc<Table>> {
        self.table.load()
    }

    /// The current view of the cluster.
    pub fn cluster(&self) -> Arc<View> {
        self.upkeep().inputs.view.clone()
    }

    /// Whether this node is in a zone.
    pub(crate) fn has_zone(&self) -> bool {
        self.members().members.get(&self.node).is_some_and(|own| !own.records.node.zone.is_empty())
    }

    /// The view of the cluster, without the lock that `cluster` takes.
    pub(crate) fn members(&self) -> arc_swap::Guard<Arc<View>> {
        self.members.load()
    }

    /// Updates the providers from a new view of the cluster.
    pub fn update(&self, view: Arc<View>) {
        let mut upkeep = self.upkeep();
        self.members.store(view);
        self.rebuild(&mut upkeep);
    }

    /// [`Self::update`], with the members that do not respond to this node.
    pub fn update_with_unreachable(&self, view: Arc<View>, unreachable: BTreeSet<NodeId>) {
        self.unreachable.store(Arc::new(unreachable));
        self.update(view);
    }

    /// Marks the endpoints of members that are reached through a relay although they are not outbound-only. Takes effect with
    /// the next update.
    pub fn set_detoured(&self, nodes: BTreeSet<NodeId>) {
        self.detoured.store(Arc::new(nodes));
    }

    /// Marks the endpoints of outbound-only members that are reached directly. Takes effect with the next update.
    pub fn set_on_lan(&self, nodes: BTreeSet<NodeId>) {
        self.on_lan.store(Arc::new(nodes));
    }

    /// Ignores the providers that `policy` does not permit.
    pub fn set_policy(&self, policy: Option<Arc<Policy>>) {
        let mut upkeep = self.upkeep();
        let has_providers = |policy: &Arc<Policy>| !policy.providers.entries().is_empty();
        let policy = policy.filter(has_providers);
        let has_providers_now = policy.is_some();
        let had_providers = self.policy.swap(policy).is_some();
        if has_providers_now || had_providers {
            self.rebuild(&mut upkeep);
        }
    }

    fn upkeep(&self) -> MutexGuard<'_, Upkeep> {
        lock(&self.upkeep)
    }

    /// Brings the table up to date with all its inputs, and notifies of the update.
    fn rebuild(&self, upkeep: &mut Upkeep) {
        let inputs = Inputs {
            view: self.members.load_full(),
            local: self.local(),
            policy: self.policy.load_full(),
            unreachable: self.unreachable.load_full(),
            detoured: self.detoured.load_full(),
            on_lan: self.on_lan.load_full(),
        };
        upkeep.update(&self.node, inputs, &self.metrics, |table| self.table.store(table));
        self.publish_choices(&mut upkeep.choices);
        self.updated.send_replace(());
    }

    /// Notifies of each update, once it is in the table.
    pub fn updates(&self) -> watch::Receiver<()> {
        self.updated.subscribe()
    }

    /// The node whose registry this is.
    pub fn node(&self) -> &NodeId {
        &self.node
    }

    /// The current services of this node, by name.
    pub fn local(&self) -> Arc<LocalServices> {
        self.local.load_full()
    }

    /// Schemas fetched from other nodes.
    pub(crate) fn schemas(&self) -> &SchemaCache {
        &self.schemas
    }

    /// Finds a method by its wire path, `/package.Service/Method`. If no provider describes it, but some may serve it, its
    /// streaming kind is unspecified.
    pub fn find(&self, path: &str) -> Option<Arc<Method>> {
        let table = self.table.load();
        table.methods.get(path).cloned().or_else(|| table.undescribed.method(path))
    }

    /// Whether the method at `path` is known and unary.
    pub fn is_unary(&self, path: &str) -> bool {
        let table = self.table.load();
        table
            .methods
            .get(path)
            .is_some_and(|method| method.info.streaming == p2p_types::method::StreamingKind::Unary)
    }

    /// The error for anonymous clients that call an unknown method. It suggests no name, and searches for no similar name.
    #[cold]
    pub fn unknown_without_hints(&self) -> Fault {
        self.metrics.unknown.inc();
        Fault::new(Reason::Unknown, "no node of this cluster provides this method")
    }

    /// The error for all other clients that call an unknown method.
    #[cold]
    pub fn unknown(&self, path: &str) -> Fault {
        self.metrics.unknown.inc();
        // Only a well-formed path is repeated in the message.
        let Ok(path) = path.parse::<MethodPath>() else {
            return Fault::new(Reason::Unknown, "the path is not of the form /package.Service/Method");
        };
        let table = self.table();
        let known = table.methods.values().map(|method| method.info.path.as_str());
        let nearest = suggest::nearest(path.as_str(), known);
        let hint = if nearest.is_some() { "" } else { "; `p2pctl rpc list` shows the known methods" };
        Fault::new(Reason::Unknown, format!("no node of this cluster provides {path}{hint}"))
            .suggesting(nearest)
    }

    /// Counts of calls to users' services since the node started.
    pub fn calls(&self) -> CallCounts {
        self.metrics.traffic.counts_now()
    }

    /// The records of this node's services to publish. Built-in services are left out, since every node has them.
    pub fn records(&self) -> Vec<ServiceRecord> {
        self.local()
            .values()
            .filter(|service| !service.name.is_reserved())
            .map(LocalService::record)
            .collect()
    }
}

/// Two services of this node have the same name.
#[derive(Debug, thiserror::Error)]
#[error("service {0} is added twice")]
pub struct DuplicateService(pub ServiceName);
