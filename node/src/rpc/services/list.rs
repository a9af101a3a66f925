//! The user services of the cluster, each with its providers and with this node's upstreams.

use crate::{
    registry::{Provider, Snapshot},
    rpc::Parts,
};
use p2p_core::{NodeId, Protocol, balancer};
use p2p_proto::v1::{
    CircuitState, ServiceInfo, ServiceInstance, ServiceProvider, ServiceRecord, ServiceState,
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// All user services, sorted by name.
pub(in crate::rpc) fn list(parts: &Parts) -> Vec<ServiceInfo> {
    let registry = parts.router.registry();
    let (here, table) = (registry.node(), registry.table());
    let mut services: BTreeMap<String, ServiceInfo> = BTreeMap::new();
    let mut add = |node: &NodeId, record: &ServiceRecord| {
        let service = services
            .entry(record.name.clone())
            .or_insert_with(|| ServiceInfo { name: record.name.clone(), ..ServiceInfo::default() });
        if service.methods.is_empty() {
            let protocol = Protocol::of(record).filter(|protocol| !protocol.is_grpc());
            service.protocol = protocol.map(Protocol::word).unwrap_or_default().into();
            service.methods = record.methods.iter().map(|method| method.name.clone()).collect();
        }
        let sole = [ServiceInstance {
            state: record.state,
            labels: record.labels.clone(),
            ..ServiceInstance::default()
        }];
        for instance in if record.instances.is_empty() { &sole[..] } else { &record.instances } {
            let endpoint = match node == here {
                true => registry.instance(&record.name, &instance.name),
                false => table.services.get(record.name.as_str()).and_then(|nodes| nodes.get(node)).cloned(),
            };
            let serves = node == here || instance.state == record.state;
            service.providers.push(provider(node, instance, endpoint.filter(|_| serves)));
        }
    };
    // This node knows its own services before they appear in the view.
    for record in registry.records() {
        add(here, &record);
    }
    let view = parts.gossip.view();
    for (node, member) in
        view.borrow().members.iter().filter(|(node, member)| *node != here && member.may_serve())
    {
        for record in member.records.services.values() {
            add(node, record);
        }
    }
    for (name, upstream) in parts.upstreams.list() {
        let unknown = || ServiceInfo { name: name.to_string(), ..ServiceInfo::default() };
        services.entry(name.to_string()).or_insert_with(unknown).upstreams.push(upstream);
    }
    let mut services: Vec<_> = services.into_values().collect();
    for service in &mut services {
        service.methods.sort();
        service.upstream = service.upstreams.first().cloned();
        service.providers.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        let serving = |provider: &&ServiceProvider| provider.state() == ServiceState::Serving;
        let stands = service.providers.iter().find(serving).or(service.providers.first());
        service.state = stands.map_or(ServiceState::NotServing, ServiceProvider::state).into();
    }
    services
}

/// A provider of a service, with its circuit as this node sees it.
fn provider(node: &NodeId, instance: &ServiceInstance, endpoint: Option<Arc<Provider>>) -> ServiceProvider {
    let found = endpoint.as_ref();
    let mut row = ServiceProvider {
        node_id: node.to_string(),
        instance: instance.name.clone(),
        state: instance.state,
        labels: instance.labels.clone(),
        ejection: found
            .and_then(|it| it.ejection())
            .map_or_else(|| instance.ejection.clone(), |why| why.to_string()),
        ..ServiceProvider::default()
    };
    let Some(Snapshot { circuit, in_flight, latency }) = found.map(|provider| provider.snapshot()) else {
        return row;
    };
    let (state, left) = match circuit {
        balancer::CircuitState::Closed => (CircuitState::Closed, Duration::ZERO),
        balancer::CircuitState::Open { left } => (CircuitState::Open, left),
        balancer::CircuitState::HalfOpen => (CircuitState::HalfOpen, Duration::ZERO),
    };
    row.circuit = state.into();
    let condition =
        found.map(|provider| provider.condition()).filter(|it| *it != balancer::Condition::Responsive);
    row.condition = condition.map(balancer::Condition::word).unwrap_or_default().to_owned();
    row.circuit_open_seconds = u32::try_from(left.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    row.in_flight = u32::try_from(in_flight).unwrap_or(u32::MAX);
    row.latency_ms = latency.map(|latency| latency.as_secs_f64() * 1000.0);
    row
}
