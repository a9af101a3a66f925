//! The definition of an upstream, configured or registered.

use super::{descriptors::MAX_BYTES, problem::Problem};
use bytes::Bytes;
use p2p_config::{HealthCheck, Labels, ServiceConfig, UpstreamUrl};
use p2p_core::ServiceName;
use p2p_identity::tls::provider;
use rustls::{ClientConfig, RootCertStore, version::TLS12, version::TLS13};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use std::{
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
    pub fn load(config: &ServiceConfig) -> Result<Self, LoadError> {
        let read = |path: &Path, limit| {
            read_bounded(path, limit).map_err(|source| LoadError::Read {
                service: config.name.clone(),
                path: path.to_owned(),
                source,
            })
        };
        let spec = Self {
            name: config.name.clone(),
            url: config.upstream.clone(),
            descriptors: config.descriptors.as_deref().map(|path| read(path, MAX_BYTES)).transpose()?,
            health: config.health,
            health_interval: config.health_interval,
            max_concurrent: config.max_concurrent,
            ca_pem: config.tls_ca.as_deref().map(|path| read(path, MAX_CA_BYTES)).transpose()?,
            labels: config.labels.clone(),
        };
        spec.tls().map_err(|problem| LoadError::Unusable { service: config.name.clone(), problem })?;
        Ok(spec)
    }

    /// The TLS configuration for dialling the upstream; `None` for plain HTTP/2.
    pub(super) fn tls(&self) -> Result<Option<Arc<ClientConfig>>, Problem> {
        if !self.url.tls {
            return Ok(None);
        }
        let unusable = |why: String| Problem::Ca(why);
        let pem = self.ca_pem.as_deref().unwrap_or_default();
        if pem.len() > MAX_CA_BYTES {
            return Err(unusable(format!("more than {MAX_CA_BYTES} bytes")));
        }
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.map_err(|error| unusable(error.to_string()))?;
            roots.add(certificate).map_err(|error| unusable(error.to_string()))?;
        }
        if roots.is_empty() {
            return Err(unusable("no certificate in it".to_owned()));
        }
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13, &TLS12])
            .map_err(|error| unusable(error.to_string()))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Some(Arc::new(config)))
    }
}

fn read_bounded(path: &Path, limit: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    File::open(path)?.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        let why = format!("it is larger than {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(bytes.into())
}
