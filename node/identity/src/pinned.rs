//! TLS to a coordinator while only the hash of its root's key is known, from a join token.
//!
//! Coordinators include their root in the chain (`tls::server_configs`). TLS servers may omit it (RFC 8446 § 4.4.2), but a pin
//! without the root cannot verify a chain. Nothing is sent until the handshake has proven that the root's key is pinned and that
//! the peer is a coordinator of the token's cluster with a currently valid certificate below that root.

pub use super::join_token::RootPin;
use super::{
    JoinToken, certificate, tls,
    trust::{Trust, TrustError, Usage},
};
use aws_lc_rs::digest::{SHA256, digest};
use p2p_types::{ClusterId, Role, SpiffeId, lock};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::verify_tls13_signature,
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::{Arc, Mutex};

/// Why the peer is not the coordinator that the token is for. Nothing was sent.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NotTheCoordinator {
    /// The chain contains no pinned root.
    #[error(
        "it shows no CA certificate that the join token pins, so it is a node of another cluster, not a coordinator, or \
         a proxy in between, unless the CA was rotated after the token was created"
    )]
    Pin,
    /// The chain does not verify.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The peer is a node but not a coordinator.
    #[error("{0} is not a coordinator")]
    Role(SpiffeId),
}

/// The SHA-256 of the public key in a CA certificate; `None` for other certificates.
pub(super) fn pin_of(der: &[u8]) -> Option<RootPin> {
    let x509 = certificate::parse_x509(der).ok().filter(certificate::is_ca)?;
    digest(&SHA256, x509.public_key().raw).as_ref().try_into().ok()
}

/// Verifies the coordinator during a join, and remembers why a peer was refused.
#[derive(Debug)]
pub struct PinnedCoordinator {
    pins: Vec<RootPin>,
    cluster: ClusterId,
    last_refusal: Mutex<Option<NotTheCoordinator>>,
}

impl PinnedCoordinator {
    /// A verifier for the coordinators that `token` is for.
    pub fn new(token: &JoinToken) -> Arc<Self> {
        Arc::new(Self {
            pins: token.pins.clone(),
            cluster: token.cluster.clone(),
            last_refusal: Mutex::default(),
        })
    }

    /// TLS 1.3 only, anonymous, ALPN `h2`, no resumption.
    ///
    /// # Errors
    ///
    /// If rustls does not offer TLS 1.3, which is a bug.
    pub fn client_config(self: &Arc<Self>) -> Result<Arc<ClientConfig>, Error> {
        let mut config = ClientConfig::builder_with_provider(tls::provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.clone())
            .with_no_client_auth();
        // `CLUSTER_ALPN` requests the cluster's certificate, even if the coordinator has a public one for the dialled name.
        config.alpn_protocols = vec![b"h2".to_vec(), p2p_types::CLUSTER_ALPN.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// Takes the reason why we refused the last handshake, if we did.
    pub fn take_refusal(&self) -> Option<NotTheCoordinator> {
        lock(&self.last_refusal).take()
    }

    /// Checks that `chain` contains a pinned root, and that its leaf is a coordinator below that root.
    fn check(&self, chain: &[&[u8]], now: UnixTime) -> Result<(), NotTheCoordinator> {
        let pinned = |der: &&&[u8]| pin_of(der).is_some_and(|pin| self.pins.contains(&pin));
        let root = chain.iter().skip(1).find(pinned).ok_or(NotTheCoordinator::Pin)?;
        let root = CertificateDer::from(root.to_vec());
        let trust = Trust::new(self.cluster.clone(), vec![root]).map_err(|_| NotTheCoordinator::Pin)?;
        let peer = trust.verify(chain, Usage::Server, now)?;
        if peer.spiffe.role == Role::Coordinator { Ok(()) } else { Err(NotTheCoordinator::Role(peer.spiffe)) }
    }
}

impl ServerCertVerifier for PinnedCoordinator {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain: Vec<&[u8]> = std::iter::once(leaf).chain(intermediates).map(AsRef::as_ref).collect();
        if let Err(refusal) = self.check(&chain, now) {
            *lock(&self.last_refusal) = Some(refusal.clone());
            return Err(Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(refusal)))));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("joining requires TLS 1.3".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, signature, &tls::provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls::provider().signature_verification_algorithms.supported_schemes()
    }
}
