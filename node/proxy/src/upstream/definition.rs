//! The definition of an upstream, configured or registered.

use super::{
    connection::{dial::DialError, trust::Trust},
    problem::Problem,
    read_client_certificate,
    schema::{descriptors::MAX_BYTES, interner::Interner},
};
use crate::registry::Timeouts;
use bytes::Bytes;
use p2p_config::{HealthCheck, InstanceName, UpstreamConfig, hardening, service::UpstreamTarget};
use p2p_schema::compile::compile;
use p2p_types::{Database, Protocol, ServiceName};
use std::{
    fmt,
    fs::File,
    io::{self, Read as _},
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    sync::Arc,
};

/// The maximum size of a file of CA certificates, in bytes.
pub(super) const MAX_CA_BYTES: usize = 256 * 1024;

/// The descriptor sets of all [`Settings`].
static DESCRIPTOR_SETS: Interner<Bytes> = Interner::new();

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
    /// The settings of the service are unusable.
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
pub(crate) struct UpstreamId {
    /// A service or a package pattern.
    pub name: ServiceName,
    /// Which of the service's processes on this host it is.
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
    /// How the process is reached and checked.
    pub settings: Settings,
}

/// The settings of an upstream: those of an entry of `services:`, with the contents of the files that it names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    entry: UpstreamConfig,
    /// The encoded `FileDescriptorSet` of its services.
    pub descriptors: Option<Arc<Bytes>>,
    /// The CA certificates against which its certificate is verified, as PEM. If they came from `tls_ca`, that file is read
    /// again for each connection.
    pub ca_pem: Option<Bytes>,
}

impl Deref for Settings {
    type Target = UpstreamConfig;

    fn deref(&self) -> &UpstreamConfig {
        &self.entry
    }
}

impl DerefMut for Settings {
    fn deref_mut(&mut self) -> &mut UpstreamConfig {
        &mut self.entry
    }
}

impl Definition {
    /// Reads the files that an entry of the configuration refers to. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, is too large or does not compile, or the CA certificates are unusable.
    pub fn load(config: &UpstreamConfig) -> Result<Self, LoadError> {
        let unusable = |problem| LoadError::Unusable { service: name_in_errors(config), problem };
        check_hidden_files(config)?;
        let descriptors = load_descriptors(config)?;
        let ca_pem = match &config.tls_ca {
            Some(path) => Some(read_file(config, path, MAX_CA_BYTES)?),
            None => None,
        };
        let settings = Settings::new(
            config.clone(),
            descriptors,
            ca_pem.map(|pem| p2p_types::text::decode(&pem).into()),
        );
        Trust::of(&settings).map_err(unusable)?;
        if let Some(files) = settings.certificate_paths()
            && let Err(reason) = read_client_certificate(&files)
        {
            return Err(unusable(Arc::new(DialError::Tls { url: settings.target(), reason }).into()));
        }
        if let Some(name) = &config.name {
            settings.full_name(name).map_err(unusable)?;
        }
        Ok(Self { name: config.name.clone(), instance: config.instance.clone(), settings })
    }

    /// The id of this definition's upstream for the service `name`; `None` if the name is too long with its namespace.
    pub(super) fn id(&self, name: &ServiceName) -> Option<UpstreamId> {
        Some(UpstreamId { name: self.settings.full_name(name).ok()?, instance: self.instance.clone() })
    }
}

fn name_in_errors(config: &UpstreamConfig) -> ServiceName {
    config.name.clone().unwrap_or_else(|| "unnamed".parse().expect("a valid name"))
}

/// Reads a file that `config` names, of at most `limit` bytes.
fn read_file(config: &UpstreamConfig, path: &Path, limit: usize) -> Result<Bytes, LoadError> {
    read_bounded(path, limit).map_err(|source| LoadError::Read {
        service: name_in_errors(config),
        path: path.to_owned(),
        source,
    })
}

/// Fails with the system's error for a file that the hardening of a systemd unit may hide. The compiler and the reader of keys
/// report only text, so their errors could not name that cause.
fn check_hidden_files(config: &UpstreamConfig) -> Result<(), LoadError> {
    let files =
        config.proto.iter().chain(&config.import_paths).chain(&config.tls_cert).chain(&config.tls_key);
    for path in files {
        if hardening::under_systemd() && path.is_absolute() && !path.exists() {
            read_file(config, path, MAX_BYTES)?;
        }
    }
    Ok(())
}

/// The schema that `config` names: its `proto` files compiled, or else its file of `descriptors`.
fn load_descriptors(config: &UpstreamConfig) -> Result<Option<Bytes>, LoadError> {
    if !config.proto.is_empty() {
        let compiled = compile(&config.proto, &config.import_paths).map_err(|error| LoadError::Unusable {
            service: name_in_errors(config),
            problem: Problem::Descriptors(error.to_string()),
        })?;
        return Ok(Some(compiled.into()));
    }
    let Some(path) = &config.descriptors else { return Ok(None) };
    read_file(config, path, MAX_BYTES).map(Some)
}

impl Settings {
    /// Keeps only the parts of `entry` that determine how the process is reached and checked. A change of the other parts then
    /// leaves the settings equal, and does not replace the upstream.
    pub fn new(mut entry: UpstreamConfig, descriptors: Option<Bytes>, ca_pem: Option<Bytes>) -> Self {
        entry.name = None;
        entry.instance = InstanceName::default();
        entry.descriptors = None;
        entry.proto.clear();
        entry.import_paths.clear();
        let descriptors = descriptors.map(|set| DESCRIPTOR_SETS.get(&set, || set.clone()));
        Self { entry, descriptors, ca_pem }
    }

    /// Like [`Self::new`], for a request or a stored registration. There, a file that was not given is empty.
    pub fn of_registration(entry: UpstreamConfig, descriptors: Bytes, ca_pem: Bytes) -> Self {
        let if_given = |bytes: Bytes| if bytes.is_empty() { None } else { Some(bytes) };
        Self::new(entry, if_given(descriptors), if_given(ca_pem))
    }

    /// The timeouts published with the service.
    pub(super) fn timeouts(&self) -> Timeouts {
        Timeouts { call: self.timeout, stream_idle: self.stream_idle_timeout }
    }

    pub(super) fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Whether the operator has declared that an instance fails its check on purpose while another is active.
    pub(super) fn declares_standby(&self) -> bool {
        self.standby || self.one_active
    }

    /// Whether the process must get no call unless its check passes.
    pub(super) fn is_fenced_by_check(&self) -> bool {
        self.health_url.is_some() && (self.declares_standby() || self.obeys_health_url())
    }

    /// Whether one failed check of a `health_url` stops its calls, and ends its streams. Otherwise the rules for HTTP services
    /// apply.
    pub(super) fn obeys_health_url(&self) -> bool {
        self.fence && self.protocol.rules().obeys_health_url
    }

    /// Whether its schema comes from reflection.
    pub(super) fn is_reflected(&self) -> bool {
        self.protocol().is_grpc() && self.reflection && self.descriptors.is_none()
    }

    /// The database whose protocol the health check speaks. Only `health: auto` speaks such a protocol.
    pub(super) fn checked_database(&self) -> Option<Database> {
        if self.health == HealthCheck::Auto { self.database } else { None }
    }

    /// Its address as it is stored and published.
    pub(super) fn target(&self) -> UpstreamTarget {
        UpstreamTarget::plain(self.upstream.clone(), self.protocol)
    }

    /// The name in the cluster of a service that the process knows as `name`.
    pub(super) fn full_name(&self, name: &ServiceName) -> Result<ServiceName, Problem> {
        let Some(namespace) = &self.namespace else { return Ok(name.clone()) };
        namespace.service(name).map_err(|error| Problem::Bounds(error.to_string()))
    }

    /// The name by which the process knows the service that the cluster calls `full`.
    pub(super) fn own_name(&self, full: &ServiceName) -> ServiceName {
        if let Some(namespace) = &self.namespace
            && let Some(stripped) = namespace.strip(full.as_str())
            && let Ok(own) = ServiceName::or_pattern(stripped)
        {
            return own;
        }
        full.clone()
    }
}

/// Reads the file at `path`, and fails if it has more than `limit` bytes.
pub(super) fn read_bounded(path: &Path, limit: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| hardening::explain(error, path))?;
    file.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let reason = format!("it is larger than {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(bytes.into())
}
