//! Registers an upstream at this node: parses the request, checks it, and reports the services that result.

use super::{UserServices, invalid, name, with_instance};
use bytes::Bytes;
use p2p_config::{
    RunningConfig,
    service::{CertificatePaths, DecodedSettings, EncodedSettings, ServiceFiles},
};
use p2p_proto::v1::{RegisterServiceResponse, RegisterWithOptionsRequest, ServiceInfo, UpstreamInfo};
use p2p_proxy::upstream::{Definition, KeptSettings, RegistrationTerms, Settings, read_client_certificate};
use p2p_transport::error::Fault;
use p2p_types::ServiceName;
use std::{collections::BTreeSet, time::Duration};

/// Maximum lease: a hundred years, beyond which clocks may overflow.
const MAX_LEASE: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// A request to register, whichever of the four methods has carried it.
pub(in crate::rpc) struct Registration {
    /// `NAME` or `NAME@INSTANCE`. The name may be empty.
    pub name: String,
    pub settings: EncodedSettings,
    descriptors: Bytes,
    ca_pem: Bytes,
    lease: Duration,
    kept_settings: KeptSettings,
    require_password: bool,
}

impl From<RegisterWithOptionsRequest> for Registration {
    /// Flattens the request. Each method wraps the request of the method before it.
    fn from(request: RegisterWithOptionsRequest) -> Self {
        let kept_settings = kept_settings(&request);
        let with_settings = request.registration.unwrap_or_default();
        let upstream = with_settings.upstream.unwrap_or_default();
        let service = upstream.service.unwrap_or_default();
        let mut client_certificate = None;
        if !upstream.tls_cert_file.is_empty() || !upstream.tls_key_file.is_empty() {
            client_certificate = Some(CertificatePaths {
                cert: upstream.tls_cert_file.into(),
                key: upstream.tls_key_file.into(),
            });
        }
        let settings = EncodedSettings {
            upstream: service.upstream,
            namespace: upstream.namespace,
            health: service.health,
            health_url: upstream.health_url,
            health_interval_ms: service.health_interval_ms,
            max_concurrent: service.max_concurrent,
            client_certificate,
            labels: service.labels,
            no_reflection: service.no_reflection,
            timeout_ms: service.timeout_ms,
            stream_idle_timeout_ms: service.stream_idle_timeout_ms,
            switches: with_settings.switches,
            options: request.options,
        };
        Self {
            name: service.name,
            settings,
            descriptors: service.file_descriptor_set,
            ca_pem: service.ca_pem,
            lease: Duration::from_secs(service.lease_seconds),
            kept_settings,
            require_password: request.require_password,
        }
    }
}

/// The settings of an earlier registration that `request` must not drop.
fn kept_settings(request: &RegisterWithOptionsRequest) -> KeptSettings {
    if request.keep_settings {
        let mut may_drop: BTreeSet<String> = request.may_drop.iter().cloned().collect();
        if request.keep_health_url {
            may_drop.remove("health_url");
        }
        return KeptSettings::AllBut(may_drop);
    }
    let mut keys = BTreeSet::new();
    if request.keep_health_url {
        keys.insert("health_url".to_owned());
    }
    KeptSettings::Only(keys)
}

impl Registration {
    /// Decodes and validates the settings.
    fn definition(&self) -> Result<Definition, Fault> {
        let (service, instance) = with_instance(&self.name)?;
        let name = if service.is_empty() { None } else { Some(name(service)?) };
        let DecodedSettings { mut entry, skipped } = self.settings.decode().map_err(invalid)?;
        if let Some(error) = skipped.first() {
            return Err(invalid(error));
        }
        entry.name.clone_from(&name);
        let files =
            ServiceFiles { has_schema: !self.descriptors.is_empty(), has_ca: !self.ca_pem.is_empty() };
        entry.validate(files).map_err(invalid)?;
        let settings = Settings::of_registration(entry, self.descriptors.clone(), self.ca_pem.clone());
        Ok(Definition { name, instance: instance.unwrap_or_default(), settings })
    }
}

/// Registers an upstream.
pub(in crate::rpc) async fn register(
    user_services: &UserServices,
    running: &RunningConfig,
    registration: Registration,
    actor: String,
) -> Result<RegisterServiceResponse, Fault> {
    let definition = registration.definition()?;
    if let Some(paths) = definition.settings.certificate_paths() {
        check_client_certificate(paths).await?;
    }
    if registration.lease > MAX_LEASE {
        return Err(invalid("a lease is at most 36500d; 0 means for ever"));
    }
    check_is_not_this_node(running, &definition.settings)?;

    let lease = if registration.lease.is_zero() { None } else { Some(registration.lease) };
    let Registration { kept_settings, require_password, .. } = registration;
    let terms = RegistrationTerms { actor, lease, kept_settings, require_password };
    let registered = user_services.upstreams.add(definition, terms).await?;
    let services = served_by(user_services.list(), &registered.names);
    Ok(RegisterServiceResponse {
        service: services.first().cloned(),
        services,
        replaced: registered.replaced,
        unchanged: !registered.changed,
        warnings: registered.warnings,
        dropped_settings: registered.dropped_settings,
    })
}

/// Refuses an upstream at this node's own socket, and an upstream or a health URL at one of its listeners.
fn check_is_not_this_node(running: &RunningConfig, settings: &Settings) -> Result<(), Fault> {
    let config = running.current();
    if config.listen_socket.is_some_and(|own| settings.upstream.is_socket(&own)) {
        return Err(invalid("that is this node's own listen_socket; name the socket of the service"));
    }
    if running.listeners().iter().any(|own| own.is_reached_at(&settings.upstream)) {
        return Err(invalid("that is one of this node's own listeners; name the port of the service"));
    }
    if let Some(url) = &settings.health_url
        && let Some(address) = url.address()
        && running.listeners().iter().any(|own| own.is_reached_at(&address))
    {
        return Err(invalid(
            "the health URL is one of this node's own listeners; name the port of the server",
        ));
    }
    Ok(())
}

/// The `services` that have an upstream at this node under one of the registered `names`.
fn served_by(mut services: Vec<ServiceInfo>, names: &[ServiceName]) -> Vec<ServiceInfo> {
    let is_registered = |upstream: &UpstreamInfo| names.iter().any(|name| upstream.name == name.as_str());
    services.retain(|service| service.upstreams.iter().any(is_registered));
    services
}

/// Checks that this node can read a client certificate and its key.
async fn check_client_certificate(paths: CertificatePaths) -> Result<(), Fault> {
    if !paths.cert.is_absolute() || !paths.key.is_absolute() {
        return Err(invalid("the client certificate and its key are absolute paths on the node's host"));
    }
    let read = tokio::task::spawn_blocking(move || read_client_certificate(&paths)).await;
    read.map_err(|_| Fault::internal("the client certificate could not be read"))?.map_err(invalid)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_config::{HealthCheck, InstanceName, service::HEALTH_INTERVAL};
    use p2p_proto::v1::{RegisterServiceRequest, RegisterUpstreamRequest, RegisterWithSettingsRequest};

    fn definition(service: RegisterServiceRequest) -> Result<Definition, Fault> {
        let upstream = RegisterUpstreamRequest { service: Some(service), ..Default::default() };
        let with_settings = RegisterWithSettingsRequest { upstream: Some(upstream), ..Default::default() };
        let request = RegisterWithOptionsRequest { registration: Some(with_settings), ..Default::default() };
        Registration::from(request).definition()
    }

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
