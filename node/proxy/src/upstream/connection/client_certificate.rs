//! The certificate that this node presents to an upstream that demands one.

use p2p_config::service::CertificatePaths;
use p2p_identity::public::read_key_pair;
use p2p_types::lock;
use rustls::{SignatureScheme, client::ResolvesClientCert, sign::CertifiedKey};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// Reads a client certificate and its key. Blocks on the disk.
///
/// # Errors
///
/// A sentence on why they are unusable.
pub fn read_client_certificate(paths: &CertificatePaths) -> Result<Arc<CertifiedKey>, String> {
    read_key_pair(&paths.cert, &paths.key, "tls_key").map_err(|error| format!("tls_cert: {error}"))
}

/// The client certificate of one upstream, if it has any.
#[derive(Debug, Default)]
pub(crate) struct ClientCertificate {
    files: Option<CertificatePaths>,
    /// The last usable key pair. It is presented while the files are unusable, as when only one of the two has been renewed.
    last_usable: Mutex<Option<Arc<CertifiedKey>>>,
}

impl ClientCertificate {
    pub(crate) fn new(files: Option<CertificatePaths>) -> Self {
        Self { files, last_usable: Mutex::default() }
    }

    /// What to present in the next handshake, as the files are now.
    pub(crate) async fn offer(&self) -> Result<Arc<CertificateOffer>, String> {
        let Some(files) = self.files.clone() else { return Ok(Arc::default()) };
        let read = tokio::task::spawn_blocking(move || read_client_certificate(&files))
            .await
            .map_err(|error| error.to_string())?;
        let mut last_usable = lock(&self.last_usable);
        match read {
            Ok(key) => *last_usable = Some(key),
            Err(error) if last_usable.is_none() => return Err(error),
            Err(error) => {
                p2p_types::warn!(error, "the client certificate cannot be read; using the last one")
            }
        }
        Ok(Arc::new(CertificateOffer { key: last_usable.clone(), demanded: AtomicBool::new(false) }))
    }
}

/// The client's part of one handshake.
#[derive(Debug, Default)]
pub(crate) struct CertificateOffer {
    key: Option<Arc<CertifiedKey>>,
    /// Whether the server has requested a client certificate.
    demanded: AtomicBool,
}

impl CertificateOffer {
    /// Why the connection has probably failed; `None` if the server has not requested a certificate. With TLS 1.3, a refused
    /// client only sees the connection close.
    pub(crate) fn refusal(&self) -> Option<&'static str> {
        if !self.demanded.load(Relaxed) {
            return None;
        }
        Some(match self.key {
            Some(_) => "the process did not accept the client certificate in tls_cert",
            None => {
                "the process demands a client certificate; set tls_cert and tls_key (--tls-cert, --tls-key)"
            }
        })
    }
}

impl ResolvesClientCert for CertificateOffer {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.demanded.store(true, Relaxed);
        self.key.clone()
    }

    fn has_certs(&self) -> bool {
        self.key.is_some()
    }
}
