//! The CA certificates against which an upstream is verified.

use super::{
    Settings,
    definition::{MAX_CA_BYTES, read_bounded},
    problem::Problem,
};
use p2p_identity::tls::provider;
use p2p_transport::lock;
use rustls::{ClientConfig, RootCertStore, version::TLS12, version::TLS13};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use std::{path::PathBuf, sync::Mutex};

/// `tls_ca`.
#[derive(Debug)]
pub(super) struct Trust {
    file: Option<PathBuf>,
    /// Stands in while the file is unusable, as in the middle of its replacement.
    last: Mutex<ClientConfig>,
}

impl Trust {
    /// `None` for an upstream without TLS.
    pub(super) fn of(settings: &Settings) -> Result<Option<Self>, Problem> {
        if !settings.address.is_tls() {
            return Ok(None);
        }
        let config = client_config(settings.ca_pem.as_deref().unwrap_or_default())?;
        Ok(Some(Self { file: settings.ca_file.clone(), last: Mutex::new(config) }))
    }

    /// The configuration for the next handshake, as the file is now.
    pub(super) async fn config(&self) -> ClientConfig {
        if let Some(file) = &self.file {
            match read(file.clone()).await {
                Ok(config) => *lock(&self.last) = config,
                Err(error) => {
                    p2p_runtime::warn!(file = %file.display(), %error, "using the last CA certificates")
                }
            }
        }
        lock(&self.last).clone()
    }
}

async fn read(file: PathBuf) -> Result<ClientConfig, Problem> {
    let read = tokio::task::spawn_blocking(move || read_bounded(&file, MAX_CA_BYTES)).await;
    let pem = read.map_err(std::io::Error::from).flatten().map_err(|error| Problem::Ca(error.to_string()))?;
    client_config(&p2p_runtime::text::decode(&pem))
}

fn client_config(pem: &[u8]) -> Result<ClientConfig, Problem> {
    let unusable = |why: String| Problem::Ca(why);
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
    Ok(ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|error| unusable(error.to_string()))?
        .with_root_certificates(roots)
        .with_no_client_auth())
}
