//! TLS 1.2 and 1.3 with our own verifiers: peers are identified by SPIFFE id, never by DNS name.

use super::{
    key::NodeKey,
    trust::{Trust, TrustError, Usage},
};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError, ServerConfig,
    SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    server::{
        ClientHello,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;

/// The number of session tickets that the peer client remembers; rustls keeps up to eight for each server.
const CLIENT_SESSIONS: usize = 8 * 256;

/// The ALPN protocol of a connection between nodes that carries no calls. It is HTTP/2.
pub const GOSSIP_ALPN: &[u8] = b"p2p-gossip";

/// The cryptography for every TLS connection: aws-lc with AEAD suites only. rustls's process-wide default is neither
/// read nor set.
pub fn provider() -> Arc<CryptoProvider> {
    p2p_transport::tls::provider()
}

/// A node's two server configurations, which differ only in their key exchange groups. There are two because rustls would prefer
/// P-384, and so cost most clients a second round trip.
#[derive(Debug)]
pub(super) struct ServerConfigs {
    /// Without P-384.
    pub(super) fast: Arc<ServerConfig>,
    /// With all groups.
    pub(super) complete: Arc<ServerConfig>,
}

impl ServerConfigs {
    /// The configuration for one client. Only a client that lists none of the fast groups is offered P-384.
    pub(super) fn for_client(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let groups = hello.named_groups().unwrap_or_default();
        if groups.iter().copied().any(p2p_transport::tls::is_fast) {
            Arc::clone(&self.fast)
        } else {
            Arc::clone(&self.complete)
        }
    }
}

/// The server configurations. Client certificates are optional, but must be of our cluster if presented. ALPN `GOSSIP_ALPN`,
/// `h2`, `http/1.1` and `http/1.0`.
///
/// Session tickets are encrypted with keys that both share (rotated every 6 h), so replacing the two configurations ends the
/// resumption of sessions that were verified with older trust. A resumed session is not verified again: code that
/// accepts the connection has to check the validity period and revocations of the peer's certificate.
///
/// `root`, if given, is sent after the chain, because a joining node knows only the hash of its key.
pub(super) fn server_configs(
    mut chain: Vec<CertificateDer<'static>>,
    root: Option<CertificateDer<'static>>,
    key: &NodeKey,
    trust: Arc<Trust>,
) -> Result<ServerConfigs, rustls::Error> {
    chain.extend(root);
    let certificate =
        Arc::new(SingleCertAndKey::from(CertifiedKey::from_der(chain, key.to_der(), &provider())?));
    let verifier = Arc::new(Verifier::new(trust));
    let ticketer = aws_lc_rs::Ticketer::new()?;
    let config_with = |provider| -> Result<Arc<ServerConfig>, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13, &TLS12])?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(certificate.clone());
        config.alpn_protocols = [GOSSIP_ALPN, b"h2", b"http/1.1", b"http/1.0"].map(<[u8]>::to_vec).into();
        config.ticketer = ticketer.clone();
        Ok(Arc::new(config))
    };
    Ok(ServerConfigs {
        fast: config_with(p2p_transport::tls::fast_provider())?,
        complete: config_with(provider())?,
    })
}

/// The client configuration for connections between nodes: presents our certificate and accepts nodes of our cluster,
/// whatever name was dialled; ALPN `h2`. Sessions are remembered by the dialled IP address. Nodes that share an address displace
/// each other's sessions, and then complete full handshakes.
pub(super) fn peer_client_config(
    chain: Vec<CertificateDer<'static>>,
    key: &NodeKey,
    trust: Arc<Trust>,
) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13, &TLS12])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(trust)))
        .with_client_auth_cert(chain, key.to_der())?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::in_memory_sessions(CLIENT_SESSIONS);
    Ok(Arc::new(config))
}

/// The client configuration for a node whose certificate has expired: presents no certificate, accepts nodes of its cluster; ALPN
/// `h2`, TLS 1.3 only, no resumption.
pub(super) fn anonymous_client_config(trust: Arc<Trust>) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(trust)))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// [`Trust`] as a rustls verifier for both sides.
#[derive(Debug)]
pub(super) struct Verifier {
    trust: Arc<Trust>,
    hints: Vec<DistinguishedName>,
}

impl Verifier {
    pub(super) fn new(trust: Arc<Trust>) -> Self {
        Self { hints: trust.hints(), trust }
    }

    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let chain: Vec<&[u8]> = std::iter::once(leaf).chain(intermediates).map(AsRef::as_ref).collect();
        self.trust.verify(&chain, usage, now).map(drop).map_err(|error| {
            p2p_types::debug!(%error, "peer certificate refused");
            to_rustls(error, now)
        })
    }
}

/// Uses rustls's own variants where they lose no detail, since the variant determines the alert that the peer
/// receives. Other errors are wrapped, for [`explain`](super::explain).
fn to_rustls(error: TrustError, now: UnixTime) -> rustls::Error {
    let reason = match error {
        TrustError::Expired(peer) => {
            CertificateError::ExpiredContext { time: now, not_after: peer.not_after }
        }
        TrustError::NotYetValid(peer) => {
            CertificateError::NotValidYetContext { time: now, not_before: peer.not_before }
        }
        TrustError::OtherCa { .. } => CertificateError::UnknownIssuer,
        TrustError::Banned(_) => CertificateError::Revoked,
        error @ (TrustError::NoCertificate
        | TrustError::LongChain(_)
        | TrustError::Certificate(_)
        | TrustError::OtherCluster { .. }
        | TrustError::WrongRole { .. }
        | TrustError::OtherCoordinator { .. }
        | TrustError::Chain { .. }
        | TrustError::Signature(_)) => CertificateError::Other(OtherError(Arc::new(error))),
    };
    rustls::Error::InvalidCertificate(reason)
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check(leaf, intermediates, Usage::Client, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(leaf, intermediates, Usage::Server, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
