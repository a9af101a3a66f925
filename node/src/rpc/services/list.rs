//! The user services of the cluster, each with its providers and with this node's upstreams.

use p2p_cluster::gossip::Gossip;
use p2p_proto::v1::{
    CircuitState, ServiceInfo, ServiceInstance, ServiceProvider, ServiceRecord, ServiceState,
};
use p2p_proxy::{
    registry::{Endpoint, EndpointSnapshot, Registry},
    upstream::Upstreams,
};
use p2p_types::{NodeId, Protocol};
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

/// All user services, sorted by name.
pub(super) fn list(registry: &Registry, gossip: &Gossip, upstreams: &Upstreams) -> Vec<ServiceInfo> {
    let here = registry.node();
    let table = registry.table();
    let mut services = BTreeMap::new();

    // This node knows its own services before they appear in the view.
    for record in registry.records() {
        let service = describe(&mut services, &record);
        for instance in instances(&record).iter() {
            let endpoint = registry.instance(&record.name, &instance.name);
            service.providers.push(provider(here, instance, endpoint.as_deref()));
        }
    }
    let view = gossip.view();
    for (node, member) in &view.borrow().members {
        if node == here || !member.may_serve() {
            continue;
        }
        for record in member.records.services.values() {
            let service = describe(&mut services, record);
            let of_node = table.services.get(record.name.as_str()).and_then(|nodes| nodes.get(node));
            for instance in instances(record).iter() {
                // Another node is one endpoint, which stands for the instances that share the state of its record.
                let endpoint = if instance.state == record.state { of_node.map(Arc::as_ref) } else { None };
                service.providers.push(provider(node, instance, endpoint));
            }
        }
    }
    for (name, upstream) in upstreams.list() {
        entry(&mut services, name.as_str()).upstreams.push(upstream);
    }
    services.into_values().map(finish).collect()
}

fn entry<'a>(services: &'a mut BTreeMap<String, ServiceInfo>, name: &str) -> &'a mut ServiceInfo {
    services
        .entry(name.to_owned())
        .or_insert_with(|| ServiceInfo { name: name.to_owned(), ..ServiceInfo::default() })
}

/// Returns the service of `record`, which takes its protocol, namespace and methods from the first record that has methods.
fn describe<'a>(
    services: &'a mut BTreeMap<String, ServiceInfo>,
    record: &ServiceRecord,
) -> &'a mut ServiceInfo {
    let service = entry(services, &record.name);
    if service.methods.is_empty() {
        service.protocol = match Protocol::of(record) {
            Some(protocol) if !protocol.is_grpc() => protocol.as_str().to_owned(),
            Some(_) | None => String::new(),
        };
        if record.namespaced
            && let Some((namespace, _)) = record.name.split_once('.')
        {
            namespace.clone_into(&mut service.namespace);
        }
        service.methods = record.methods.iter().map(|method| method.name.clone()).collect();
    }
    service
}

/// The instances of `record`. A record that lists no instances describes a single instance.
fn instances(record: &ServiceRecord) -> Cow<'_, [ServiceInstance]> {
    if !record.instances.is_empty() {
        return Cow::Borrowed(&record.instances);
    }
    let sole =
        ServiceInstance { state: record.state, labels: record.labels.clone(), ..ServiceInstance::default() };
    Cow::Owned(vec![sole])
}

/// Sorts the lists of `service`, and sets its state: serving if any provider is, and else the state of the first provider.
fn finish(mut service: ServiceInfo) -> ServiceInfo {
    service.methods.sort();
    service.providers.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    service.upstream = service.upstreams.first().cloned();
    let state = if service.providers.iter().any(|provider| provider.state() == ServiceState::Serving) {
        ServiceState::Serving
    } else {
        service.providers.first().map_or(ServiceState::NotServing, ServiceProvider::state)
    };
    service.state = state.into();
    service
}

/// A provider of a service, with the circuit of its `endpoint` as this node sees it.
fn provider(node: &NodeId, instance: &ServiceInstance, endpoint: Option<&Endpoint>) -> ServiceProvider {
    let mut row = ServiceProvider {
        node_id: node.to_string(),
        instance: instance.name.clone(),
        state: instance.state,
        labels: instance.labels.clone(),
        ejection: instance.ejection.clone(),
        ..ServiceProvider::default()
    };
    let Some(endpoint) = endpoint else { return row };
    if let Some(reason) = endpoint.ejection() {
        row.ejection = reason.to_string();
    }
    let EndpointSnapshot { circuit, in_flight, latency } = endpoint.snapshot();
    match circuit {
        p2p_balancer::CircuitState::Closed => row.circuit = CircuitState::Closed.into(),
        p2p_balancer::CircuitState::HalfOpen => row.circuit = CircuitState::HalfOpen.into(),
        p2p_balancer::CircuitState::Open { left } => {
            row.circuit = CircuitState::Open.into();
            row.circuit_open_seconds = u32::try_from(left.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
        }
    }
    let condition = endpoint.condition();
    if condition != p2p_balancer::Condition::Responsive {
        row.condition = condition.as_str().to_owned();
    }
    row.in_flight = u32::try_from(in_flight).unwrap_or(u32::MAX);
    row.latency_ms = latency.map(|latency| latency.as_secs_f64() * 1000.0);
    row
}
