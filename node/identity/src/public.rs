//! A certificate of a public CA, for browsers. It says nothing about the node's place in its cluster.

use super::{IdentityError, pem, tls::provider};
use p2p_config::Config;
use rustls::{
    OtherError, ServerConfig,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{PrivateKeyDer, ServerName, pem::PemObject as _};
use std::{error::Error, path::PathBuf, sync::Arc};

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

    /// Reads both, and checks that they belong together.
    pub fn load(&self) -> Result<Arc<CertifiedKey>, IdentityError> {
        let read = || -> Result<_, Box<dyn Error + Send + Sync>> {
            let (chain, path) = (pem::read_certificates(&self.cert)?, self.key.display());
            let key = PrivateKeyDer::from_pem_slice(&pem::read(&self.key)?);
            let key = key.map_err(|_| format!("public_key_file {path} holds no unencrypted PEM key"))?;
            let loaded = CertifiedKey::from_der(chain, key, &provider());
            if matches!(loaded, Err(rustls::Error::InconsistentKeys(_))) {
                return Err(format!("public_key_file {path} is the key of another certificate").into());
            }
            Ok(loaded?)
        };
        read().map(Arc::new).map_err(|error| IdentityError::Tls {
            path: self.cert.clone(),
            source: OtherError(error.into()).into(),
        })
    }
}

/// `cluster`, but with the `public` certificate for clients that ask for one of its names.
pub(super) fn beside(cluster: &ServerConfig, public: Arc<CertifiedKey>) -> Arc<ServerConfig> {
    let mut config = cluster.clone();
    config.cert_resolver = Arc::new(ByName { public, cluster: config.cert_resolver });
    Arc::new(config)
}

#[derive(Debug)]
struct ByName {
    public: Arc<CertifiedKey>,
    cluster: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let covers = |name| {
            let leaf = webpki::EndEntityCert::try_from(self.public.cert.first()?).ok()?;
            leaf.verify_is_valid_for_subject_name(&ServerName::try_from(name).ok()?).ok()
        };
        let is_ours = hello.alpn().is_some_and(|mut offered| offered.any(|it| it == p2p_core::CLUSTER_ALPN));
        match hello.server_name().filter(|_| !is_ours).and_then(covers) {
            Some(()) => Some(self.public.clone()),
            None => self.cluster.resolve(hello),
        }
    }
}
