//! Accepts a server whose own certificate is in `tls_ca`, as curl does.
//!
//! `openssl req -x509` marks its certificates as CAs, and often names the host only in the subject. WebPKI refuses both.

use rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::sync::Arc;

/// Accepts a certificate that is itself in `tls_ca`, or that a CA in `tls_ca` has issued.
#[derive(Debug)]
pub(crate) struct PinnedOrIssued {
    pub(crate) pinned: Vec<CertificateDer<'static>>,
    /// Verifies all other certificates, and the server's proof that it has the key.
    pub(crate) issued: Arc<WebPkiServerVerifier>,
}

/// Checks that a pinned certificate is valid at `now`, and for the server `name`.
fn check_dates_and_name(der: &CertificateDer<'_>, name: &ServerName<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, certificate) =
        x509_parser::parse_x509_certificate(der).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    let mut common_names =
        certificate.subject().iter_common_name().filter_map(|attribute| attribute.as_str().ok());
    // RFC 6125 § 6.4.4: the subject names the host only if there are no alternative names.
    if matches!(certificate.subject_alternative_name(), Ok(None))
        && common_names.any(|common_name| common_name.eq_ignore_ascii_case(&name.to_str()))
    {
        return Ok(());
    }
    verify_server_name(&ParsedCertificate::try_from(der)?, name)
}

impl ServerCertVerifier for PinnedOrIssued {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = x509_parser::parse_x509_certificate(end_entity).ok().map(|(_, certificate)| certificate);
        if parsed
            .as_ref()
            .is_some_and(|certificate| certificate.version() != x509_parser::x509::X509Version::V3)
        {
            let message = "its certificate is of X.509 version 1; make one with a subjectAltName";
            return Err(Error::General(message.to_owned()));
        }
        if self.pinned.iter().any(|pinned| pinned.as_ref() == end_entity.as_ref()) {
            return check_dates_and_name(end_entity, name, now).map(|()| ServerCertVerified::assertion());
        }
        self.issued.verify_server_cert(end_entity, intermediates, name, ocsp_response, now).map_err(|error| {
            let is_self_signed =
                parsed.is_some_and(|certificate| certificate.subject() == certificate.issuer());
            // WebPKI would complain that it is a CA, which is not what the operator has to change.
            if is_self_signed {
                Error::General("its certificate is self-signed, and is not in tls_ca".to_owned())
            } else {
                error
            }
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.issued.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.issued.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.issued.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};
    use std::time::Duration;

    /// As `openssl req -x509` makes it, valid in the year 2001.
    fn self_signed(common_name: &str, alternative_names: &[&str]) -> CertificateDer<'static> {
        let mut params =
            CertificateParams::new(Vec::from_iter(alternative_names.iter().map(|name| name.to_string())))
                .unwrap();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(2002, 1, 1);
        params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().into()
    }

    fn accepts(
        pinned: &CertificateDer<'static>,
        presented: &CertificateDer<'_>,
        host: &str,
        year: u64,
    ) -> bool {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(((year - 1970) * 365 + 180) * 86_400));
        let verifier = crate::upstream::connection::trust::verifier(vec![pinned.clone()]).unwrap();
        verifier.verify_server_cert(presented, &[], &host.try_into().unwrap(), &[], now).is_ok()
    }

    #[test]
    fn a_pinned_certificate_needs_the_right_name() {
        let named = self_signed("other", &["db", "127.0.0.1"]);
        let plain = self_signed("DB", &[]);
        let hosts = ["db", "127.0.0.1", "other"];
        assert_eq!(hosts.map(|host| accepts(&named, &named, host, 2001)), [true, true, false]);
        assert_eq!(hosts.map(|host| accepts(&plain, &plain, host, 2001)), [true, false, false]);
    }

    #[test]
    fn a_pinned_certificate_is_valid_only_within_its_dates() {
        let own = self_signed("db", &["db"]);
        assert_eq!([2000, 2001, 2002].map(|year| accepts(&own, &own, "db", year)), [false, true, false]);
    }

    #[test]
    fn another_self_signed_certificate_is_refused() {
        assert!(!accepts(&self_signed("db", &["db"]), &self_signed("db", &["db"]), "db", 2001));
    }
}
