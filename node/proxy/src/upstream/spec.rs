//! The released API, for upstreams with one service name on a TCP port. It only translates.

use super::{Definition, LoadError, Selector, Settings, Upstreams};
use bytes::Bytes;
use p2p_config::{
    HealthCheck, InstanceName, Labels, ServiceConfig, UpstreamAddress, UpstreamConfig, UpstreamUrl,
};
use p2p_core::ServiceName;
use p2p_proto::v1::{ServiceState, UpstreamInfo};
use p2p_runtime::error::Fault;
use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc, time::Duration};

/// The settings of an upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spec {
    /// The service that it implements.
    pub name: ServiceName,
    /// The URL at which it listens.
    pub url: UpstreamUrl,
    /// Its `FileDescriptorSet`; `None` to use gRPC reflection.
    pub descriptors: Option<Bytes>,
    /// The kind of health check.
    pub health: HealthCheck,
    /// Pause between checks.
    pub health_interval: Duration,
    /// The maximum number of concurrent calls.
    pub max_concurrent: Option<NonZeroU32>,
    /// The CA certificates against which its certificate is verified, as PEM.
    pub ca_pem: Option<Bytes>,
    /// The labels published with the service.
    pub labels: Labels,
}

impl Spec {
    /// Reads the files that a configured service refers to. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or is too large, or the CA certificates are unusable.
    #[deprecated(note = "configure upstreams through `Config::services`")]
    pub fn load(config: &ServiceConfig) -> Result<Self, LoadError> {
        let Settings { descriptors, ca_pem, .. } = Definition::load(&config.clone().into())?.settings;
        let ServiceConfig { name, upstream: url, health, health_interval, max_concurrent, labels, .. } =
            config.clone();
        Ok(Self { name, url, descriptors, health, health_interval, max_concurrent, ca_pem, labels })
    }
}

impl From<Spec> for Definition {
    fn from(spec: Spec) -> Self {
        let Spec { name, url, descriptors, health, health_interval, max_concurrent, ca_pem, labels } = spec;
        let mut entry = UpstreamConfig::at(UpstreamAddress::Tcp(url), p2p_core::Protocol::Grpc);
        (entry.health, entry.health_interval) = (health, health_interval);
        (entry.max_concurrent, entry.labels) = (max_concurrent, labels);
        let settings = Settings::new(entry, descriptors, ca_pem);
        Self { name: Some(name), instance: InstanceName::default(), settings }
    }
}

/// A request to register an upstream.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The upstream.
    pub spec: Spec,
    /// The admin who requests it.
    pub by: String,
    /// How long it remains once the process has stopped responding; `None` for ever.
    pub lease: Option<Duration>,
}

impl Upstreams {
    /// By how many services the limit would be exceeded with these in the configuration.
    #[deprecated(note = "configure upstreams through `Config::services`")]
    pub fn excess(&self, configured: &[Spec]) -> usize {
        self.excess_with(&configured.iter().cloned().map(Definition::from).collect::<Vec<_>>())
    }

    /// Starts the configured and the registered upstreams. Returns whether anything has changed.
    #[deprecated(note = "configure upstreams through `Config::services`")]
    pub async fn configure(self: &Arc<Self>, configured: Vec<Spec>) -> bool {
        self.reconfigure(configured.into_iter().map(Definition::from).collect()).await
    }

    /// Registers an upstream.
    ///
    /// # Errors
    ///
    /// If the upstream is not allowed or unusable, or cannot be saved. Nothing has changed in that case.
    #[deprecated(note = "call RegistryService.RegisterService")]
    pub async fn register(self: &Arc<Self>, registration: Registration) -> Result<(), Fault> {
        self.add(registration.spec.into(), registration.by, registration.lease).await.map(drop)
    }

    /// Removes the registrations of a service. Returns the number of calls still in flight, which finish.
    ///
    /// # Errors
    ///
    /// If there is none, or the change cannot be saved.
    #[deprecated(note = "call RegistryService.DeregisterService")]
    pub async fn deregister(self: &Arc<Self>, name: &ServiceName) -> Result<u32, Fault> {
        self.delete(Selector { name: name.clone(), instance: None }).await
    }

    /// Enables, drains or disables all instances of a service.
    ///
    /// # Errors
    ///
    /// If there is no such service, or the change cannot be saved.
    #[deprecated(note = "call RegistryService.SetServiceState")]
    pub async fn set_state(self: &Arc<Self>, name: &ServiceName, state: ServiceState) -> Result<(), Fault> {
        self.change_state(Selector { name: name.clone(), instance: None }, state).await
    }

    /// The first instance of each service, with its state.
    #[deprecated(note = "call RegistryService.ListServices")]
    pub fn infos(&self) -> BTreeMap<ServiceName, UpstreamInfo> {
        // Reversed, because the last entry with a name is the one that stays in the map.
        self.list().into_iter().rev().collect()
    }
}
