//! Recognises a member by its id. After the member has moved to another address, its certificate lacks the address that it
//! advertises, so the usual check of the server's name would fail. `p2pctl doctor` must still reach such a member.

use crate::{
    connection::ConnectOptions,
    error::{ConnectError, files_error},
    tls,
};
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use std::{net::Ipv4Addr, sync::Arc};

impl ConnectOptions {
    /// These options for the member `node`, whose certificate is accepted at any address.
    ///
    /// # Errors
    ///
    /// There is no CA to trust, or a file cannot be used.
    #[doc(hidden)]
    pub fn for_member(&self, node: &str) -> Result<Self, ConnectError> {
        let mut config = ClientConfig::clone(&*tls::client_config(self)?);
        let standard = WebPkiServerVerifier::builder_with_provider(
            tls::roots(self)?.into(),
            config.crypto_provider().clone(),
        );
        let standard = standard.build().map_err(|error| files_error(&error))?;
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(MemberVerifier { standard, node: node.to_owned() }));
        Ok(Self { tls: Some(config.into()), ..self.clone() })
    }
}

/// Verifies certificates as usual, but accepts the certificate of the member `node` under any name.
#[derive(Debug)]
struct MemberVerifier {
    standard: Arc<WebPkiServerVerifier>,
    node: String,
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialled: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify =
            |name: &ServerName<'_>| self.standard.verify_server_cert(leaf, intermediates, name, ocsp, now);
        let is_member =
            tls::id_of(leaf).is_some_and(|id| id.node().is_some_and(|node| node.as_str() == self.node));
        match verify(dialled) {
            // Every node's certificate has the loopback address, so verifying for that checks everything but the dialled name.
            Err(_) if is_member => verify(&Ipv4Addr::LOCALHOST.into()),
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
