//! Lists services for `RegistryService`, and manages those of this node's upstreams for admins.

use super::{Parts, permit::Permitted};
use crate::{
    config::{
        HealthCheck, InstanceName, Labels, UpstreamConfig,
        service::HEALTH_INTERVAL,
        service::{HEALTH_INTERVALS, UpstreamTarget, protocol_conflict},
    },
    error::{Fault, Reason},
    registry::{Provider, Snapshot, Timeouts},
    upstream::{ClientCertificateFiles, Definition, Selector, Settings},
};
use p2p_core::{NodeId, Protocol, ServiceName, balancer};
use p2p_proto::v1::{
    CheckDrainRequest, CheckDrainResponse, CircuitState, ControlServiceRequest, ControlServiceResponse,
    DeregisterServiceResponse, EndStreamsRequest, RegisterServiceRequest, RegisterServiceResponse,
    RegisterUpstreamRequest, ServiceInfo, ServiceInstance, ServiceProvider, ServiceRecord, ServiceState,
    SetServiceStateRequest,
};
use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc, time::Duration};

/// Maximum lease: a hundred years, beyond which clocks may overflow.
const MAX_LEASE: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// All user services, sorted by name.
pub(super) fn list(parts: &Parts) -> Vec<ServiceInfo> {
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

fn one(parts: &Parts, name: &ServiceName) -> Result<ServiceInfo, Fault> {
    let found = list(parts).into_iter().find(|service| service.name == name.as_str());
    found.ok_or_else(|| Fault::new(Reason::NotFound, format!("{name} was deregistered in the meantime")))
}

fn invalid(what: impl std::fmt::Display) -> Fault {
    Fault::new(Reason::InvalidArgument, what.to_string())
}

fn name(text: &str) -> Result<ServiceName, Fault> {
    ServiceName::or_pattern(text)
        .map_err(|_| invalid("a name is package.Service or package.*, as in shop.Orders"))
}

/// Splits `NAME@INSTANCE`.
fn with_instance(text: &str) -> Result<(&str, Option<InstanceName>), Fault> {
    let Some((name, instance)) = text.split_once('@') else { return Ok((text, None)) };
    Ok((name, Some(instance.parse().map_err(invalid)?)))
}

pub(super) fn selector(text: &str) -> Result<Selector, Fault> {
    let (text, instance) = with_instance(text)?;
    Ok(Selector { name: name(text)?, instance })
}

/// Registers an upstream.
pub(super) async fn register(
    parts: &Parts,
    request: RegisterUpstreamRequest,
    switches: BTreeMap<String, bool>,
    options: BTreeMap<String, String>,
    by: String,
) -> Result<RegisterServiceResponse, Fault> {
    let RegisterUpstreamRequest { service, tls_cert_file, tls_key_file, namespace, health_url, .. } = request;
    let service = service.unwrap_or_default();
    let lease = Duration::from_secs(service.lease_seconds);
    let mut definition = definition(service)?;
    let settings = &mut definition.settings;
    settings.set_switches(&switches).map_err(invalid)?;
    settings.namespace = (!namespace.is_empty()).then(|| namespace.parse()).transpose().map_err(invalid)?;
    settings.health_url =
        (!health_url.is_empty()).then(|| health_url.parse()).transpose().map_err(invalid)?;
    for (key, value) in &options {
        settings.set_option(key, value).map_err(invalid)?;
    }
    if let Some(why) = settings.misplaced_option() {
        return Err(invalid(why));
    }
    let uses_grpc = settings.health == HealthCheck::Grpc || settings.descriptors.is_some();
    if let Some(why) = protocol_conflict(
        settings.protocol,
        definition.name.as_ref(),
        uses_grpc,
        settings.health_url.as_ref(),
    ) {
        return Err(invalid(why));
    }
    if settings.health_url.is_some() && settings.health != HealthCheck::Auto {
        return Err(invalid("give either a health check or a health URL"));
    }
    if settings.uses_tls() != settings.ca_pem.is_some() {
        return Err(invalid(
            "an https upstream or health URL needs the certificate of its CA (--tls-ca), and an http one takes none",
        ));
    }
    if !tls_cert_file.is_empty() || !tls_key_file.is_empty() {
        let files = ClientCertificateFiles { cert: tls_cert_file.into(), key: tls_key_file.into() };
        let ClientCertificateFiles { cert, key } = usable(files, settings).await?;
        (settings.tls_cert, settings.tls_key) = (Some(cert), Some(key));
    }
    if lease > MAX_LEASE {
        return Err(invalid("a lease is at most 36500d; 0 means for ever"));
    }
    if parts.running.in_force().listen_socket.is_some_and(|own| definition.settings.upstream.is_socket(&own))
    {
        return Err(invalid("that is this node's own listen_socket; name the socket of the service"));
    }
    if parts.running.in_force().listeners.iter().any(|own| own.is(&definition.settings.upstream)) {
        return Err(invalid("that is one of this node's own listeners; name the port of the service"));
    }
    let registered =
        parts.upstreams.add(definition, by, Some(lease).filter(|lease| !lease.is_zero())).await?;
    let mut services = list(parts);
    services.retain(|service| {
        let is_part =
            |name: &ServiceName| service.upstreams.iter().any(|upstream| upstream.name == name.as_str());
        registered.names.iter().any(is_part)
    });
    let service = services.first().cloned();
    Ok(RegisterServiceResponse {
        service,
        services,
        replaced: registered.replaced,
        unchanged: !registered.changed,
        warnings: registered.warnings,
    })
}

async fn usable(files: ClientCertificateFiles, settings: &Settings) -> Result<ClientCertificateFiles, Fault> {
    if !settings.uses_tls() {
        return Err(invalid("a client certificate is for https upstreams and health URLs"));
    }
    if !files.cert.is_absolute() || !files.key.is_absolute() {
        return Err(invalid("the client certificate and its key are absolute paths on the node's host"));
    }
    let read = tokio::task::spawn_blocking(move || files.read().map(|_| files)).await;
    read.map_err(|_| Fault::internal("the client certificate could not be read"))?.map_err(invalid)
}

fn definition(request: RegisterServiceRequest) -> Result<Definition, Fault> {
    let (text, instance) = with_instance(&request.name)?;
    let name = (!text.is_empty()).then(|| name(text)).transpose()?;
    let (address, protocol) = UpstreamTarget::decode(&request.upstream).map_err(invalid)?;
    let health = match request.health.as_str() {
        "" => HealthCheck::default(),
        word => word.parse().map_err(invalid)?,
    };
    let health_interval = match request.health_interval_ms {
        0 => HEALTH_INTERVAL,
        ms => Duration::from_millis(ms),
    };
    if !HEALTH_INTERVALS.contains(&health_interval) {
        return Err(invalid("the health interval is 100ms to 1h"));
    }
    let some = |bytes: bytes::Bytes| Some(bytes).filter(|bytes| !bytes.is_empty());
    let mut entry = UpstreamConfig::at(address, protocol);
    entry.reflection = !request.no_reflection;
    (entry.health, entry.health_interval) = (health, health_interval);
    entry.max_concurrent = NonZeroU32::new(request.max_concurrent);
    entry.labels = Labels::try_from(request.labels).map_err(invalid)?;
    let timeouts = Timeouts::from_millis(request.timeout_ms, request.stream_idle_timeout_ms);
    (entry.timeout, entry.stream_idle_timeout) = (timeouts.call, timeouts.stream_idle);
    let settings = Settings::new(entry, some(request.file_descriptor_set), some(request.ca_pem));
    Ok(Definition { name, instance: instance.unwrap_or_default(), settings })
}

/// Removes a registration.
pub(super) async fn deregister(parts: &Parts, service: &str) -> Result<DeregisterServiceResponse, Fault> {
    let selector = selector(service)?;
    let in_flight = parts.upstreams.delete(selector.clone()).await?;
    let configured = parts.upstreams.list().iter().any(|(_, upstream)| {
        let is_instance = selector.instance.as_ref().is_none_or(|it| it.as_str() == upstream.instance);
        upstream.configured && upstream.name == selector.name.as_str() && is_instance
    });
    Ok(DeregisterServiceResponse { in_flight, configured })
}

/// Says what would become of calls if some instances were drained.
pub(super) fn check_drain(
    parts: &Parts,
    request: &Permitted<CheckDrainRequest>,
) -> Result<CheckDrainResponse, Fault> {
    let request = request.message();
    Ok(parts.router.check_drain(&name(&request.name)?, &request.drained, &request.restored))
}

/// Ends the open streams of a service.
pub(super) fn end_streams(parts: &Parts, request: &Permitted<EndStreamsRequest>) -> Result<u32, Fault> {
    end_streams_of(parts, &selector(&request.message().name)?)
}

/// Enables, drains or disables a service.
pub(super) async fn set_state(
    parts: &Parts,
    request: &Permitted<SetServiceStateRequest>,
) -> Result<ServiceInfo, Fault> {
    let request = request.message();
    set_state_of(parts, selector(&request.name)?, request.state()).await
}

/// Does what a coordinator asks for on an admin's behalf.
pub(super) async fn control(
    parts: &Parts,
    request: &Permitted<ControlServiceRequest>,
) -> Result<ControlServiceResponse, Fault> {
    let request = request.message();
    let selector = selector(&request.name)?;
    let ended = if request.end_streams { end_streams_of(parts, &selector)? } else { 0 };
    let service = if request.state == i32::from(ServiceState::Unspecified) {
        one(parts, &selector.name)?
    } else {
        set_state_of(parts, selector, request.state()).await?
    };
    Ok(ControlServiceResponse { service: Some(service), ended })
}

fn end_streams_of(parts: &Parts, selector: &Selector) -> Result<u32, Fault> {
    let ended = parts.upstreams.end_streams(selector)?;
    Ok(u32::try_from(ended).unwrap_or(u32::MAX))
}

async fn set_state_of(parts: &Parts, selector: Selector, state: ServiceState) -> Result<ServiceInfo, Fault> {
    match state {
        ServiceState::Serving | ServiceState::Draining | ServiceState::Disabled => {}
        ServiceState::Unspecified | ServiceState::NotServing => {
            return Err(invalid("a service can be set to SERVING, DRAINING or DISABLED"));
        }
    }
    parts.upstreams.change_state(selector.clone(), state).await?;
    one(parts, &selector.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(name: &str) -> RegisterServiceRequest {
        RegisterServiceRequest {
            name: name.to_owned(),
            upstream: "http://127.0.0.1:9000".to_owned(),
            ..RegisterServiceRequest::default()
        }
    }

    #[test]
    fn empty_fields_of_a_registration_mean_the_defaults() {
        let Definition { name, instance, settings } = definition(request("")).unwrap();
        assert_eq!(name, None);
        assert_eq!(instance, InstanceName::default());
        assert_eq!(settings.health, HealthCheck::default());
        assert_eq!(settings.health_interval, HEALTH_INTERVAL);
        assert_eq!(settings.max_concurrent, None);
        assert_eq!(settings.descriptors, None);
        assert_eq!(settings.ca_pem, None);
    }

    #[test]
    fn a_registration_may_name_only_its_instance() {
        let Definition { name, instance, .. } = definition(request("@blue")).unwrap();
        assert_eq!(name, None);
        assert_eq!(instance.as_str(), "blue");
    }

    #[test]
    fn the_health_interval_of_a_registration_is_bounded() {
        for (health_interval_ms, is_valid) in
            [(99, false), (100, true), (3_600_000, true), (3_600_001, false)]
        {
            let result = definition(RegisterServiceRequest { health_interval_ms, ..request("shop.Orders") });
            assert_eq!(result.is_ok(), is_valid, "{health_interval_ms}");
        }
    }
}
