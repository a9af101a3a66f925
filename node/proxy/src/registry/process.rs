//! The processes behind this node, and how they add up to its services.
//!
//! Other nodes see one record per name, however many instances there are. The provider's node chooses among the instances.

use super::{Endpoint, LocalService, LocalServices, precedence::specificity};
use p2p_balancer::Ejection;
use p2p_config::InstanceName;
use p2p_proto::v1::{Coverage, ServiceRecord, ServiceState};
use p2p_schema::Schema;
use p2p_types::{
    Protocol, ServiceName,
    method::{Idempotency, MethodInfo},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The timeouts of a service. `None` means the node's setting, and zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timeouts {
    /// For calls without a deadline.
    pub call: Option<Duration>,
    /// For streams without messages.
    pub stream_idle: Option<Duration>,
}

impl Timeouts {
    /// From milliseconds, as in records and requests.
    pub fn from_millis(call: Option<u64>, stream_idle: Option<u64>) -> Self {
        let duration = |millis| Duration::from_millis(millis).min(p2p_config::duration::MAX_DURATION);
        Self { call: call.map(duration), stream_idle: stream_idle.map(duration) }
    }

    pub(crate) fn to_millis(self) -> (Option<u64>, Option<u64>) {
        let millis = |timeout: Duration| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        (self.call.map(millis), self.stream_idle.map(millis))
    }

    pub(super) fn of(record: &ServiceRecord) -> Self {
        Self::from_millis(record.timeout_ms, record.stream_idle_timeout_ms)
    }

    /// The longer of each timeout, since a call's timeout starts before its provider is chosen. Zero means no limit, and so is
    /// the longest.
    pub(super) fn or_longer(self, other: Self) -> Self {
        let longer = |one: Option<Duration>, other| {
            [one, other].into_iter().flatten().max_by_key(|timeout| (timeout.is_zero(), *timeout))
        };
        Self { call: longer(self.call, other.call), stream_idle: longer(self.stream_idle, other.stream_idle) }
    }
}

/// A service with its schema.
#[derive(Clone, Debug)]
pub(crate) struct DescribedService {
    pub(crate) name: ServiceName,
    pub(crate) schema: Arc<Schema>,
    pub(crate) methods: Vec<MethodInfo>,
}

/// What a process provides, apart from its state.
#[derive(Clone, Debug)]
pub(crate) struct Offer {
    /// The service or pattern under which it is registered.
    pub(crate) name: ServiceName,
    pub(crate) instance: InstanceName,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) protocol: Protocol,
    pub(crate) timeouts: Timeouts,
    /// Whether `name` begins with a namespace.
    pub(crate) namespaced: bool,
    /// Whether only one instance of the service may get calls at a time.
    pub(crate) one_active: bool,
    /// The services below `name` that its schema has; empty without a schema.
    pub(crate) described: Arc<[DescribedService]>,
}

impl Offer {
    /// The names under which it is published.
    pub(crate) fn names(&self) -> impl Iterator<Item = &ServiceName> {
        let described = self.described.iter().map(|service| &service.name);
        std::iter::once(&self.name).chain(described.filter(|name| **name != self.name))
    }

    fn service(&self, name: &str) -> Option<&DescribedService> {
        self.described.iter().find(|service| service.name.as_str() == name)
    }

    pub(crate) fn methods(&self, service: &str) -> &[MethodInfo] {
        self.service(service).map_or(&[], |service| &service.methods)
    }
}

/// A process in its current state.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) offer: Offer,
    pub(crate) state: ServiceState,
    /// Whether it is busy or hangs, and gets calls only as a last resort.
    pub(crate) unresponsive: bool,
    /// Whether it is a TCP server that would serve if its port were open.
    pub(crate) port_closed: bool,
    /// The services of its pattern that get no calls, whatever its state.
    pub(crate) not_serving: BTreeSet<ServiceName>,
    /// The other instances that it has stayed healthy beside, although only one should be healthy.
    pub(crate) healthy_beside: Vec<String>,
    /// The leases of deploys on it.
    pub(crate) leases: Vec<p2p_proto::v1::DeployLease>,
    /// Why its endpoint is ejected.
    pub(crate) ejection: Option<Ejection>,
    /// Which methods it accepts: only its listed methods, also methods that nobody lists, or all methods.
    pub(crate) coverage: Coverage,
    pub(crate) endpoint: Arc<Endpoint>,
}

impl std::fmt::Debug for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Process").field("offer", &self.offer).finish_non_exhaustive()
    }
}

impl Process {
    /// The process as it appears under `name`. A service of a pattern may have a state of its own. It may also lack its schema;
    /// it then lists no methods, and so accepts all.
    fn under_name(self: &Arc<Self>, name: &ServiceName) -> Arc<Self> {
        let mut process = self.clone();
        if self.is_serving() && self.not_serving.contains(name) {
            let process = Arc::make_mut(&mut process);
            process.state = ServiceState::NotServing;
            process.unresponsive = false;
        }
        if self.offer.service(name.as_str()).is_some_and(|service| service.methods.is_empty()) {
            Arc::make_mut(&mut process).coverage = Coverage::All;
        }
        process
    }

    /// Whether it gets new calls, if only as a last resort.
    pub(super) fn is_serving(&self) -> bool {
        self.unresponsive || self.state == ServiceState::Serving
    }

    /// Whether it serves, or is draining and still takes calls from nodes that do not know that yet.
    pub(crate) fn takes_calls(&self) -> bool {
        self.is_serving() || self.state == ServiceState::Draining
    }

    /// Whether it may get calls of `method`; `None` stands for the methods that no provider describes.
    pub(super) fn accepts(&self, method: Option<&MethodInfo>) -> bool {
        let Some(method) = method else { return self.coverage != Coverage::Listed };
        let is_same = |own: &MethodInfo| own.path == method.path && own.streaming == method.streaming;
        self.coverage == Coverage::All || self.offer.methods(method.path.service()).iter().any(is_same)
    }
}

/// The services that `processes` provide.
pub(super) fn combine(processes: &[Arc<Process>]) -> LocalServices {
    let mut by_name = BTreeMap::<&ServiceName, Vec<Arc<Process>>>::new();
    for process in processes {
        for name in process.offer.names() {
            by_name.entry(name).or_default().push(process.under_name(name));
        }
    }
    by_name.into_iter().map(|(name, processes)| (name.clone(), combine_service(name, processes))).collect()
}

/// Keeps the processes that get the calls of their name: processes without a namespace win, and then the processes that were
/// registered under the narrowest name. The same holds between nodes, in `precedence`.
fn retain_winners(processes: &mut Vec<Arc<Process>>) {
    if processes.iter().any(|process| !process.offer.namespaced) {
        processes.retain(|process| !process.offer.namespaced);
    }
    let rank = |process: &Arc<Process>| specificity(process.offer.name.as_str());
    let best = processes.iter().map(rank).max();
    processes.retain(|process| Some(rank(process)) == best);
}

/// Orders processes from the healthiest to the least healthy: serving, unresponsive, draining, any other state, disabled.
fn health_rank(process: &Process) -> impl Ord + use<> {
    (
        !process.is_serving(),
        process.unresponsive,
        !process.takes_calls(),
        process.state == ServiceState::Disabled,
    )
}

/// Each of the `listed` methods once. If two instances disagree on the idempotency of a method, it becomes unknown.
fn merge_methods<'a>(listed: impl Iterator<Item = &'a MethodInfo>) -> Vec<MethodInfo> {
    let mut methods: Vec<MethodInfo> = Vec::new();
    let mut positions = BTreeMap::<_, usize>::new();
    for method in listed {
        let Some(&index) = positions.get(&method.path) else {
            positions.insert(&method.path, methods.len());
            methods.push(method.clone());
            continue;
        };
        if methods[index].idempotency != method.idempotency {
            methods[index].idempotency = Idempotency::Unknown;
        }
    }
    methods
}

/// The service `name` as its `processes` provide it together. `processes` is not empty.
fn combine_service(name: &ServiceName, mut processes: Vec<Arc<Process>>) -> LocalService {
    retain_winners(&mut processes);
    // The service is as healthy as its best instance.
    let best = processes.iter().min_by_key(|process| health_rank(process)).expect("a name has a process");
    // While any instance serves, only the serving instances determine the methods.
    let active = || processes.iter().filter(|process| process.is_serving() == best.is_serving());
    let described = || active().filter_map(|process| process.offer.service(name.as_str()));

    let methods = merge_methods(described().flat_map(|service| &service.methods));
    // During an upgrade, the newer release tends to have more methods.
    let schema =
        described().max_by_key(|service| service.methods.len()).map(|service| service.schema.clone());
    // The service has the labels on which all instances agree.
    let mut labels = best.offer.labels.clone();
    labels.retain(|label, value| {
        processes.iter().all(|process| process.offer.labels.get(label) == Some(value))
    });
    let schema = schema.unwrap_or_else(|| Arc::new(Schema::built_in(&[])));
    let mut service = LocalService::of_upstream(name.clone(), methods, schema, best.state);
    service.labels = labels;
    service.unresponsive = best.unresponsive;
    service.coverage = active().map(|process| process.coverage).max().unwrap_or(Coverage::Listed);
    service.processes = processes;
    service
}
