//! The CA certificates against which an upstream is verified.

use super::pinned::PinnedOrIssued;
use crate::upstream::{
    Settings,
    definition::{MAX_CA_BYTES, read_bounded},
    problem::Problem,
};
use p2p_identity::tls::provider;
use p2p_types::lock;
use rustls::{
    ClientConfig, RootCertStore,
    client::WebPkiServerVerifier,
    version::{TLS12, TLS13},
};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

/// The CA certificates of an upstream (`tls_ca`). If they come from a file, it is read again for each handshake.
#[derive(Debug)]
pub(crate) struct Trust {
    file: Option<PathBuf>,
    /// The last usable configuration. It is used while the file is unusable, as in the middle of its replacement.
    last_usable: Mutex<ClientConfig>,
}

impl Trust {
    /// `None` for an upstream without TLS.
    pub(crate) fn of(settings: &Settings) -> Result<Option<Self>, Problem> {
        if !settings.uses_tls() {
            return Ok(None);
        }
        let config = client_config(settings.ca_pem.as_deref().unwrap_or_default())?;
        Ok(Some(Self { file: settings.tls_ca.clone(), last_usable: Mutex::new(config) }))
    }

    /// The configuration for the next handshake, as the file is now.
    pub(crate) async fn config(&self) -> ClientConfig {
        if let Some(file) = &self.file {
            match read(file.clone()).await {
                Ok(config) => *lock(&self.last_usable) = config,
                Err(error) => {
                    p2p_types::warn!(file = %file.display(), %error, "using the last CA certificates")
                }
            }
        }
        lock(&self.last_usable).clone()
    }
}

async fn read(file: PathBuf) -> Result<ClientConfig, Problem> {
    let read = tokio::task::spawn_blocking(move || read_bounded(&file, MAX_CA_BYTES)).await;
    let pem = read.map_err(std::io::Error::from).flatten().map_err(|error| Problem::Ca(error.to_string()))?;
    client_config(&p2p_types::text::decode(&pem))
}

fn client_config(pem: &[u8]) -> Result<ClientConfig, Problem> {
    let unusable = |reason: String| Problem::Ca(reason);
    if pem.len() > MAX_CA_BYTES {
        return Err(unusable(format!("more than {MAX_CA_BYTES} bytes")));
    }
    let certificates: Result<_, _> = CertificateDer::pem_slice_iter(pem).collect();
    let verifier = verifier(certificates.map_err(|error| unusable(error.to_string()))?).map_err(unusable)?;
    Ok(ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|error| unusable(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

/// Trusts `certificates`, and the certificates that they have issued.
pub(crate) fn verifier(certificates: Vec<CertificateDer<'static>>) -> Result<PinnedOrIssued, String> {
    if certificates.is_empty() {
        return Err("no certificate in it".to_owned());
    }
    let mut roots = RootCertStore::empty();
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|error| error.to_string())?;
    }
    let issued = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    Ok(PinnedOrIssued { pinned: certificates, issued: issued.map_err(|error| error.to_string())? })
}
