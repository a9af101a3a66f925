//! Messages for failed handshakes that tell an operator what to do.

use super::{instant, pinned::NotTheCoordinator, trust::TrustError};
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};
use std::io;

/// Explains why dialling or a handshake failed. Network errors keep the system's message.
pub fn handshake(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(error) => tls(error),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the peer closed the connection during the TLS handshake".to_owned()
        }
        None => error.to_string(),
    }
}

/// Explains why a TLS handshake failed, and on which side to look.
pub(crate) fn tls(error: &Error) -> String {
    // rustls's enums are large and non-exhaustive; variants without a message here keep the message of rustls.
    #[expect(clippy::wildcard_enum_match_arm, reason = "foreign, non-exhaustive enum")]
    match error {
        Error::InvalidCertificate(reason) => peer_certificate_refused(reason),
        Error::AlertReceived(alert) => refused_by_peer(*alert),
        Error::NoCertificatesPresented => "the peer presented no certificate".to_owned(),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the peer does not speak TLS on this port (is https_enabled: false there?)".to_owned()
        }
        Error::PeerIncompatible(reason) => {
            format!("no common TLS version or cipher suite (TLS 1.2 or newer is needed): {reason:?}")
        }
        Error::NoApplicationProtocol => "the peer speaks neither HTTP/2 nor HTTP/1.1".to_owned(),
        other => format!("TLS failed: {other}"),
    }
}

/// We refused the peer's certificate.
fn peer_certificate_refused(reason: &CertificateError) -> String {
    #[expect(clippy::wildcard_enum_match_arm, reason = "foreign, non-exhaustive enum")]
    match reason {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("the peer's certificate expired on {}; renew it there", instant::rfc3339(*not_after))
        }
        CertificateError::NotValidYetContext { not_before, .. } => format!(
            "the peer's certificate is not valid until {}; check the clocks of both hosts",
            instant::rfc3339(*not_before)
        ),
        CertificateError::UnknownIssuer => {
            "the peer's certificate was issued by another CA, not one of those in ssl_ca_cert_file".to_owned()
        }
        CertificateError::Revoked => {
            "the peer, or the coordinator whose CA issued its certificate, was evicted from the cluster, or its id \
             was given to another host, or it is a revoked admin"
                .to_owned()
        }
        CertificateError::Other(other) => {
            let trust = other.0.downcast_ref::<TrustError>().map(ToString::to_string);
            let pin = || other.0.downcast_ref::<NotTheCoordinator>().map(ToString::to_string);
            match trust.or_else(pin) {
                Some(error) => format!("the peer was refused: {error}"),
                None => format!("the peer's certificate was refused: {other}"),
            }
        }
        other => format!("the peer's certificate was refused: {other}"),
    }
}

/// The peer refused us. With TLS 1.3 a client may learn this only at its first read.
fn refused_by_peer(alert: AlertDescription) -> String {
    #[expect(clippy::wildcard_enum_match_arm, reason = "foreign, non-exhaustive enum")]
    match alert {
        AlertDescription::CertificateExpired => {
            "the peer says that our certificate is expired or not yet valid; see `p2pctl certs inspect` and \
             check the clocks of both hosts"
                .to_owned()
        }
        AlertDescription::UnknownCA => {
            "the peer does not trust the CA that issued our certificate; compare ssl_ca_cert_file on both \
             hosts"
                .to_owned()
        }
        AlertDescription::CertificateUnknown | AlertDescription::AccessDenied => {
            "the peer refused our certificate, usually for its cluster id or role; the peer's log has the \
             reason"
                .to_owned()
        }
        AlertDescription::CertificateRevoked => {
            "the peer says that we, or the coordinator whose CA issued our certificate, were evicted from the \
             cluster, or our id was given to another host"
                .to_owned()
        }
        AlertDescription::CertificateRequired => "the peer requires a client certificate".to_owned(),
        AlertDescription::ProtocolVersion => {
            "no common TLS version: TLS 1.2 or newer is needed on both sides".to_owned()
        }
        AlertDescription::HandshakeFailure => "the peer found no common cipher suite".to_owned(),
        AlertDescription::NoApplicationProtocol => "the peer speaks no HTTP/2 on this port".to_owned(),
        other => format!("the peer aborted the TLS handshake: {other:?}"),
    }
}
