//! The definition of an upstream, configured or registered.

use super::{
    ClientCertificateFiles, descriptors::MAX_BYTES, dial::DialError, problem::Problem, trust::Trust,
};
use crate::registry::Timeouts;
use bytes::Bytes;
use p2p_config::{
    HealthCheck, InstanceName, Labels, UpstreamAddress, UpstreamConfig, hardening,
    service::{HealthUrl, UpstreamTarget},
};
use p2p_core::{Protocol, ServiceName, namespace::Namespace};
use p2p_schema::compile::compile;
use std::{
    fmt,
    fs::File,
    io::{self, Read as _},
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

/// The maximum size of a file of CA certificates, in bytes.
pub(super) const MAX_CA_BYTES: usize = 256 * 1024;

/// Why a configured service cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file that the service names cannot be read.
    #[error("services: {service}: cannot read {}: {source}", .path.display())]
    Read {
        /// The service.
        service: ServiceName,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Its settings are unusable.
    #[error("services: {service}: {problem}")]
    Unusable {
        /// The service.
        service: ServiceName,
        /// The reason.
        problem: Problem,
    },
}

/// Identifies an upstream of this node. As text: `NAME` for the default instance, otherwise `NAME@INSTANCE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpstreamId {
    /// A service or a package pattern.
    pub name: ServiceName,
    /// Which of its processes on this host.
    pub instance: InstanceName,
}

impl UpstreamId {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (name, instance) = text.split_once('@').unwrap_or((text, "default"));
        Some(Self { name: ServiceName::or_pattern(name).ok()?, instance: instance.parse().ok()? })
    }
}

impl fmt::Display for UpstreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.instance.as_str() {
            "" => write!(f, "{}", self.name),
            instance => write!(f, "{}@{instance}", self.name),
        }
    }
}

/// A process, and what it is to provide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    /// A service or a package pattern; `None` for each service that its descriptors or its reflection list.
    pub name: Option<ServiceName>,
    /// Which of the service's processes on this host it is.
    pub instance: InstanceName,
    /// How it is reached and checked.
    pub settings: Settings,
}

/// The settings of an upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Where it listens.
    pub address: UpstreamAddress,
    /// What it speaks.
    pub protocol: Protocol,
    /// The prefix of its services' names in the cluster.
    pub namespace: Option<Namespace>,
    /// Replaces the check that `health` names.
    pub health_url: Option<HealthUrl>,
    /// Its `FileDescriptorSet`.
    pub descriptors: Option<Bytes>,
    /// Whether its reflection is used if there are no descriptors.
    pub reflection: bool,
    /// The kind of health check.
    pub health: HealthCheck,
    /// Pause between checks.
    pub health_interval: Duration,
    /// The maximum number of concurrent calls.
    pub max_concurrent: Option<NonZeroU32>,
    /// Whether the clients of one caller at one entry node share connections to its HTTP server.
    pub share_connections: bool,
    /// Whether an HTTP request is refused if its body begins with a request line.
    pub check_bodies: bool,
    /// Whether it fails its health check on purpose while another instance is the active one.
    pub standby: bool,
    /// The CA certificates against which its certificate is verified, as PEM.
    pub ca_pem: Option<Bytes>,
    /// The file on this host that they came from, which is read again for each connection.
    pub ca_file: Option<PathBuf>,
    /// What this node presents if it demands a certificate.
    pub client_certificate: Option<ClientCertificateFiles>,
    /// The labels published with the service.
    pub labels: Labels,
    /// The timeouts published with the service.
    pub timeouts: Timeouts,
}

impl Definition {
    /// Reads the files that an entry of the configuration refers to. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, is too large or does not compile, or the CA certificates are unusable.
    pub fn load(config: &UpstreamConfig) -> Result<Self, LoadError> {
        let service = || config.name.clone().unwrap_or_else(|| "unnamed".parse().expect("a valid name"));
        let unusable = |problem| LoadError::Unusable { service: service(), problem };
        let read = |path: &Path, limit| {
            read_bounded(path, limit).map_err(|source| LoadError::Read {
                service: service(),
                path: path.to_owned(),
                source,
            })
        };
        // The compiler and the reader of keys report only text, so they cannot name the unit's hardening.
        let files =
            config.proto.iter().chain(&config.import_paths).chain(&config.tls_cert).chain(&config.tls_key);
        for path in files.filter(|path| hardening::under_systemd() && path.is_absolute() && !path.exists()) {
            read(path, MAX_BYTES)?;
        }
        let descriptors = match &config.proto[..] {
            [] => config.descriptors.as_deref().map(|path| read(path, MAX_BYTES)).transpose()?,
            files => {
                let compiled = compile(files, &config.import_paths);
                Some(compiled.map_err(|error| unusable(Problem::Descriptors(error.to_string())))?.into())
            }
        };
        let settings = Settings {
            address: config.upstream.clone(),
            protocol: if config.tcp { Protocol::Tcp } else { config.protocol },
            namespace: config.namespace.clone(),
            health_url: config.health_url.clone(),
            descriptors,
            reflection: config.reflection,
            health: config.health,
            health_interval: config.health_interval,
            max_concurrent: config.max_concurrent,
            share_connections: config.share_connections,
            check_bodies: config.check_bodies,
            standby: config.standby,
            ca_pem: config
                .tls_ca
                .as_deref()
                .map(|path| read(path, MAX_CA_BYTES))
                .transpose()?
                .map(|pem| p2p_runtime::text::decode(&pem).into()),
            ca_file: config.tls_ca.clone(),
            client_certificate: (config.tls_cert.clone().zip(config.tls_key.clone()))
                .map(|(cert, key)| ClientCertificateFiles { cert, key }),
            labels: config.labels.clone(),
            timeouts: Timeouts { call: config.timeout, stream_idle: config.stream_idle_timeout },
        };
        Trust::of(&settings).map_err(unusable)?;
        if let Some(Err(why)) = settings.client_certificate.as_ref().map(ClientCertificateFiles::read) {
            return Err(unusable(Arc::new(DialError::Tls { url: settings.target(), why }).into()));
        }
        if let Some(name) = &config.name {
            settings.full_name(name).map_err(unusable)?;
        }
        Ok(Self { name: config.name.clone(), instance: config.instance.clone(), settings })
    }

    /// `None` if the full name is too long.
    pub(super) fn id(&self, name: &ServiceName) -> Option<UpstreamId> {
        Some(UpstreamId { name: self.settings.full_name(name).ok()?, instance: self.instance.clone() })
    }
}

impl Settings {
    pub(super) fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Whether the process or its `health_url` is reached over TLS.
    pub fn uses_tls(&self) -> bool {
        self.address.is_tls() || self.health_url.as_ref().is_some_and(|url| url.server.tls)
    }

    /// Whether it must get no call unless its check passes.
    pub(super) fn is_fenced_by_check(&self) -> bool {
        self.health_url.is_some() && (self.standby || self.protocol.rules().obeys_health_url)
    }

    /// Whether its schema comes from reflection.
    pub(super) fn is_reflected(&self) -> bool {
        self.protocol().is_grpc() && self.reflection && self.descriptors.is_none()
    }

    /// Its address as users write it.
    pub(super) fn target(&self) -> UpstreamTarget {
        UpstreamTarget { address: self.address.clone(), tcp: self.protocol == Protocol::Tcp }
    }

    /// The name in the cluster of a service that the process knows as `name`.
    pub(super) fn full_name(&self, name: &ServiceName) -> Result<ServiceName, Problem> {
        let full =
            self.namespace.as_ref().map_or_else(|| Ok(name.clone()), |namespace| namespace.service(name));
        full.map_err(|error| Problem::Bounds(error.to_string()))
    }

    /// The reverse.
    pub(super) fn own_name(&self, full: &ServiceName) -> ServiceName {
        let own =
            self.namespace.as_ref().and_then(|it| ServiceName::or_pattern(it.strip(full.as_str())?).ok());
        own.unwrap_or_else(|| full.clone())
    }
}

pub(super) fn read_bounded(path: &Path, limit: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| hardening::explain(error, path))?;
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let why = format!("it is larger than {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(bytes.into())
}
