//! The user services of the cluster, each with its providers and with this node's upstreams.

use crate::rpc::active_log;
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
            let state = registry.listed_state(here, &record.name, instance.state());
            service.providers.push(provider(here, instance, state, endpoint.as_deref()));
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
                let state = registry.listed_state(node, &record.name, instance.state());
                service.providers.push(provider(node, instance, state, endpoint));
            }
        }
    }
    for (name, mut upstream) in upstreams.list() {
        upstream.excluded = registry.is_excluded(here, name.as_str());
        entry(&mut services, name.as_str()).upstreams.push(upstream);
    }
    for service in services.values_mut() {
        if registry.has_one_active(&service.name) {
            mark_active(service, registry);
        }
    }
    services.into_values().map(finish).collect()
}

/// Marks each serving instance of a service with `one_active` as active or as inactive.
///
/// An inactive instance keeps its state, since it is ready: `enable` and `deploy` wait for that.
fn mark_active(service: &mut ServiceInfo, registry: &Registry) {
    let active = registry.active_instance(&service.name);
    for provider in &mut service.providers {
        if provider.state() != ServiceState::Serving {
            continue;
        }
        if let Some(active) = &active
            && active.node.as_str() == provider.node_id
            && active.instance == provider.instance
        {
            provider.active_since = Some(active_log::since(active));
            continue;
        }
        provider.inactive = true;
        if provider.node_id == registry.node().as_str()
            && let Some(upstream) =
                service.upstreams.iter_mut().find(|upstream| upstream.instance == provider.instance)
        {
            upstream.inactive = true;
        }
    }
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

/// Sorts the lists of `service`, and sets its state.
fn finish(mut service: ServiceInfo) -> ServiceInfo {
    service.methods.sort();
    service.providers.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    service.upstream = service.upstreams.first().cloned();
    service.state = state_of(&service.providers).into();
    service
}

/// A service is serving if any provider is. Otherwise it has the state of its first provider, and excluded providers come last.
fn state_of(providers: &[ServiceProvider]) -> ServiceState {
    if providers.iter().any(|provider| provider.state() == ServiceState::Serving) {
        return ServiceState::Serving;
    }
    let permitted = providers.iter().find(|provider| provider.state() != ServiceState::Excluded);
    permitted.or(providers.first()).map_or(ServiceState::NotServing, ServiceProvider::state)
}

/// A provider of a service, with the circuit of its `endpoint` as this node sees it.
fn provider(
    node: &NodeId,
    instance: &ServiceInstance,
    state: ServiceState,
    endpoint: Option<&Endpoint>,
) -> ServiceProvider {
    let mut row = ServiceProvider {
        node_id: node.to_string(),
        instance: instance.name.clone(),
        state: state.into(),
        labels: instance.labels.clone(),
        ejection: instance.ejection.clone(),
        ..ServiceProvider::default()
    };
    let Some(endpoint) = endpoint else { return row };
    if state == ServiceState::Excluded {
        return row;
    }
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
