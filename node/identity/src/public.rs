//! A certificate of a public CA, for browsers. It plays no part in the node's identity within its cluster.

use super::{IdentityError, pem, tls::provider};
use p2p_config::Config;
use rustls::{
    OtherError, ServerConfig,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{PrivateKeyDer, ServerName, pem::PemObject as _};
use std::{
    error::Error,
    path::{Path, PathBuf},
    sync::Arc,
};

/// `public_cert_file` and `public_key_file`.
#[derive(Clone, Debug)]
pub struct PublicFiles {
    cert: PathBuf,
    key: PathBuf,
}

impl PublicFiles {
    /// The files that `config` names, if any.
    pub fn of(config: &Config) -> Option<Self> {
        Some(Self { cert: config.public_cert_file.clone()?, key: config.public_key_file.clone()? })
    }

    /// Reads certificate and key, and checks that they belong together.
    pub fn load(&self) -> Result<Arc<CertifiedKey>, IdentityError> {
        read_key_pair(&self.cert, &self.key, "public_key_file")
    }
}

/// Reads a certificate from outside the cluster and its `key`, which errors call `setting`, and checks that they belong together.
pub fn read_key_pair(cert: &Path, key: &Path, setting: &str) -> Result<Arc<CertifiedKey>, IdentityError> {
    let read = || -> Result<_, Box<dyn Error + Send + Sync>> {
        let chain = pem::read_certificates(cert)?;
        let path = key.display();
        let key = PrivateKeyDer::from_pem_slice(&pem::read(key)?);
        let key = key.map_err(|_| format!("{setting} {path} holds no unencrypted PEM key"))?;
        let loaded = CertifiedKey::from_der(chain, key, &provider());
        if matches!(loaded, Err(rustls::Error::InconsistentKeys(_))) {
            return Err(format!("{setting} {path} is the key of another certificate").into());
        }
        Ok(loaded?)
    };
    read().map(Arc::new).map_err(|error| IdentityError::Tls {
        path: cert.to_owned(),
        source: OtherError(error.into()).into(),
    })
}

/// `cluster`, but with the `public` certificate for clients that request one of its names.
pub(super) fn with_public_certificate(
    cluster: &ServerConfig,
    public: Arc<CertifiedKey>,
) -> Arc<ServerConfig> {
    let mut config = cluster.clone();
    config.cert_resolver = Arc::new(ResolverByName { public, cluster: config.cert_resolver });
    Arc::new(config)
}

/// Chooses between the public certificate and the cluster's certificate by the server name that a client requests.
#[derive(Debug)]
struct ResolverByName {
    public: Arc<CertifiedKey>,
    cluster: Arc<dyn ResolvesServerCert>,
}

impl ResolverByName {
    /// Whether the public certificate is valid for the server name `name`.
    fn public_covers(&self, name: &str) -> bool {
        let Some(leaf) = self.public.cert.first() else { return false };
        let Ok(leaf) = webpki::EndEntityCert::try_from(leaf) else { return false };
        let Ok(name) = ServerName::try_from(name) else { return false };
        leaf.verify_is_valid_for_subject_name(&name).is_ok()
    }
}

impl ResolvesServerCert for ResolverByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // A client that offers the cluster's ALPN protocol needs the cluster's certificate, whatever name it has dialled.
        let is_cluster_client = hello
            .alpn()
            .is_some_and(|mut offered| offered.any(|protocol| protocol == p2p_types::CLUSTER_ALPN));
        if !is_cluster_client && hello.server_name().is_some_and(|name| self.public_covers(name)) {
            return Some(self.public.clone());
        }
        self.cluster.resolve(hello)
    }
}
