//! Parsing of certificates: what they state about their holder.

use super::{
    authority,
    grant::{self, coordinator_oid, grant_oid, held_since_oid, vouchers_oid},
    instant,
    san::San,
    vouchers,
};
use p2p_types::{
    ClusterId, NodeId, Role, SpiffeId,
    grant::{Grant, InvalidGrant},
    spiffe::InvalidSpiffeId,
};
use rustls_pki_types::UnixTime;
use std::{net::IpAddr, time::Duration};
use x509_parser::{
    asn1_rs::{self, FromDer, Oid},
    certificate::X509Certificate,
    extensions::GeneralName,
};

/// The largest certificate that is parsed, in bytes; enough for a full grant.
pub(crate) const MAX_CERTIFICATE_LEN: usize = 32 * 1024;

/// Why a certificate does not identify its holder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCertificate {
    /// Not one DER-encoded X.509 certificate.
    #[error("it is not a DER-encoded X.509 certificate")]
    Encoding,
    /// Longer than `MAX_CERTIFICATE_LEN`.
    #[error("it has {0} bytes, at most {MAX_CERTIFICATE_LEN} are allowed")]
    TooLong(usize),
    /// No URI SAN.
    #[error("it carries no SPIFFE id (a URI subject alternative name)")]
    NoSpiffeId,
    /// Several URI SANs (X.509-SVID § 2 allows exactly one).
    #[error("it carries {0} URI names where exactly one SPIFFE id is allowed")]
    ManySpiffeIds(usize),
    /// The URI SAN is not a SPIFFE id of this system.
    #[error("its SPIFFE id {uri:?} is invalid: {reason}")]
    SpiffeId {
        /// The URI as found.
        uri: String,
        /// The reason.
        reason: InvalidSpiffeId,
    },
    /// The grant extension is present and unreadable.
    #[error("its service grant is invalid: {0}")]
    Grant(#[from] InvalidGrant),
    /// The extension that names a CA's coordinator is present and unreadable.
    #[error("its extension with the CA's coordinator is invalid")]
    Coordinator,
    /// The extension that names the issuers of its predecessors is present and unreadable.
    #[error("its extension with the issuers of its predecessors is invalid")]
    Vouchers,
}

/// The contents of a peer's certificate. Parsing proves nothing; verification is up to [`Trust`](super::Trust).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The holder's id and role.
    pub spiffe: SpiffeId,
    /// Host names and addresses, for TLS clients that do not verify the SPIFFE id.
    pub names: Vec<San>,
    /// The first second of validity.
    pub not_before: UnixTime,
    /// The last second of validity.
    pub not_after: UnixTime,
    /// The services that the holder may provide; `None` means all except the reserved ones.
    pub grant: Option<Grant>,
    /// The coordinators whose own CAs the certificate depends on. After parsing, the coordinators that issued its predecessors;
    /// after verification, also the coordinators whose CAs are in its chain.
    pub vouchers: Vec<NodeId>,
    /// When a worker obtained its id: the start of its first certificate, of which this certificate is a renewal. After a
    /// handover, it is always later than the former holder's, even in the future if a clock was ahead. For an admin, when the
    /// certificate was issued, or else its start. For other roles, whose ids cannot be handed over this way, the end of time. A
    /// handover, or the revocation of an admin, voids the certificates with an earlier time.
    pub held_since: UnixTime,
    /// The holder's public key: a DER SubjectPublicKeyInfo (RFC 5280 § 4.1.2.7).
    pub public_key: Vec<u8>,
}

impl PeerCertificate {
    /// Parses a certificate. It must contain exactly one URI SAN, a SPIFFE id of this system (SPIFFE X.509-SVID § 2);
    /// other kinds of names are allowed.
    pub fn parse(der: &[u8]) -> Result<Self, InvalidCertificate> {
        let x509 = parse_x509(der)?;
        let spiffe = spiffe_id(&x509)?;
        Ok(Self {
            held_since: held_since(&x509, spiffe.role)?,
            spiffe,
            names: names(&x509),
            not_before: instant::from_seconds(x509.validity().not_before.timestamp()),
            not_after: instant::from_seconds(x509.validity().not_after.timestamp()),
            grant: grant(&x509)?,
            vouchers: vouchers(&x509)?,
            public_key: x509.public_key().raw.to_vec(),
        })
    }

    /// Whether the certificate is valid at `now`.
    ///
    /// Resumed TLS sessions are not verified again, so code that retains a peer's certificate has to check this.
    pub fn is_valid_at(&self, now: UnixTime) -> bool {
        self.not_before <= now && now <= self.not_after
    }

    /// Whether the holder may provide `service`. Reserved names are never granted.
    pub fn may_provide(&self, service: &p2p_types::ServiceName) -> bool {
        p2p_types::grant::may_provide(self.grant.as_ref(), service)
    }
}

/// Parses a single certificate within the size limit, without trailing data.
pub(super) fn parse_x509(der: &[u8]) -> Result<X509Certificate<'_>, InvalidCertificate> {
    if der.len() > MAX_CERTIFICATE_LEN {
        return Err(InvalidCertificate::TooLong(der.len()));
    }
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], x509)) => Ok(x509),
        Ok(_) | Err(_) => Err(InvalidCertificate::Encoding),
    }
}

/// The URI names.
pub(super) fn uris<'a>(x509: &'a X509Certificate<'_>) -> Result<Vec<&'a str>, InvalidCertificate> {
    let extension = x509.subject_alternative_name().map_err(|_| InvalidCertificate::Encoding)?;
    let Some(extension) = extension else { return Ok(Vec::new()) };
    let mut uris = Vec::new();
    for name in &extension.value.general_names {
        if let GeneralName::URI(uri) = name {
            uris.push(*uri);
        }
    }
    Ok(uris)
}

/// The DNS names and IP addresses, unchanged.
pub(super) fn hosts(x509: &X509Certificate<'_>) -> (Vec<String>, Vec<IpAddr>) {
    let mut dns = Vec::new();
    let mut ips = Vec::new();
    let extension = x509.subject_alternative_name().ok().flatten();
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        if let GeneralName::DNSName(name) = name {
            dns.push((*name).to_owned());
        } else if let GeneralName::IPAddress(bytes) = name {
            if let Ok(v4) = <[u8; 4]>::try_from(*bytes) {
                ips.push(IpAddr::from(v4));
            } else if let Ok(v6) = <[u8; 16]>::try_from(*bytes) {
                ips.push(IpAddr::from(v6));
            }
        }
    }
    (dns, ips)
}

/// The [`hosts`] as [`San`]s, without non-ASCII names, which are not DNS names (RFC 5280 § 4.2.1.6) and could not be issued
/// again.
fn names(x509: &X509Certificate<'_>) -> Vec<San> {
    let (dns, ips) = hosts(x509);
    let dns = dns.into_iter().filter(|name| name.is_ascii()).map(|name| San::Dns(name.to_ascii_lowercase()));
    dns.chain(ips.into_iter().map(San::from)).collect()
}

fn spiffe_id(x509: &X509Certificate<'_>) -> Result<SpiffeId, InvalidCertificate> {
    match uris(x509)?.as_slice() {
        [] => Err(InvalidCertificate::NoSpiffeId),
        [uri] => uri
            .parse()
            .map_err(|reason| InvalidCertificate::SpiffeId { uri: uri.chars().take(256).collect(), reason }),
        many => Err(InvalidCertificate::ManySpiffeIds(many.len())),
    }
}

/// The cluster of a CA certificate: its only URI SAN, `spiffe://<cluster_id>` (SPIFFE-ID § 2: a trust domain). `None`
/// for external CAs.
pub(super) fn ca_cluster(x509: &X509Certificate<'_>) -> Option<ClusterId> {
    match uris(x509).ok()?.as_slice() {
        [uri] => uri.strip_prefix("spiffe://")?.parse().ok(),
        _ => None,
    }
}

/// The grant extension, if present. A certificate that contains it twice is refused.
pub(super) fn grant(x509: &X509Certificate<'_>) -> Result<Option<Grant>, InvalidCertificate> {
    let oid = Oid::from(&grant_oid()).map_err(|_| InvalidCertificate::Encoding)?;
    let extension = x509.get_extension_unique(&oid).map_err(|_| InvalidCertificate::Encoding)?;
    Ok(extension.map(|extension| grant::from_der(extension.value)).transpose()?)
}

/// The coordinators that issued the certificate's predecessors. A certificate that contains the extension twice is refused.
fn vouchers(x509: &X509Certificate<'_>) -> Result<Vec<NodeId>, InvalidCertificate> {
    let oid = Oid::from(&vouchers_oid()).map_err(|_| InvalidCertificate::Encoding)?;
    let extension = x509.get_extension_unique(&oid).map_err(|_| InvalidCertificate::Encoding)?;
    Ok(extension.map(|extension| vouchers::from_der(extension.value)).transpose()?.unwrap_or_default())
}

/// [`PeerCertificate::held_since`]: the value of its extension, or the start of the certificate's validity if the extension is
/// missing. A certificate that contains the extension twice is refused.
fn held_since(x509: &X509Certificate<'_>, role: Role) -> Result<UnixTime, InvalidCertificate> {
    if !matches!(role, Role::Worker | Role::Admin) {
        return Ok(UnixTime::since_unix_epoch(Duration::MAX));
    }
    let oid = Oid::from(&held_since_oid()).map_err(|_| InvalidCertificate::Encoding)?;
    let extension = x509.get_extension_unique(&oid).map_err(|_| InvalidCertificate::Encoding)?;
    let Some(extension) = extension else {
        return Ok(instant::from_seconds(x509.validity().not_before.timestamp()));
    };
    let (_, seconds) = <u64 as FromDer<'_, asn1_rs::Error>>::from_der(extension.value)
        .map_err(|_| InvalidCertificate::Encoding)?;
    Ok(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
}

/// The coordinator whose own CA this is; `None` for roots, external CAs and leaves. A certificate that contains the
/// extension twice is refused.
pub(super) fn coordinator(x509: &X509Certificate<'_>) -> Result<Option<NodeId>, InvalidCertificate> {
    let oid = Oid::from(&coordinator_oid()).map_err(|_| InvalidCertificate::Encoding)?;
    let extension = x509.get_extension_unique(&oid).map_err(|_| InvalidCertificate::Encoding)?;
    extension.map(|extension| authority::coordinator_from_der(extension.value)).transpose()
}

/// The coordinator whose own CA a DER certificate belongs to, if any.
pub fn coordinator_of(der: &[u8]) -> Option<NodeId> {
    coordinator(&parse_x509(der).ok()?).ok().flatten()
}

/// The public key (a DER SubjectPublicKeyInfo) of a CA certificate; `None` for other certificates.
pub fn ca_key_of(der: &[u8]) -> Option<Vec<u8>> {
    let x509 = parse_x509(der).ok().filter(is_ca)?;
    Some(x509.public_key().raw.to_vec())
}

/// The path length in BasicConstraints: how many CAs may be below this one; `None` if unlimited.
pub(super) fn path_len(x509: &X509Certificate<'_>) -> Option<u32> {
    x509.basic_constraints().ok().flatten().and_then(|extension| extension.value.path_len_constraint)
}

/// Whether BasicConstraints mark it as a CA certificate.
pub(super) fn is_ca(x509: &X509Certificate<'_>) -> bool {
    x509.basic_constraints().ok().flatten().is_some_and(|extension| extension.value.ca)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{issuer, request};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
            prop_assert!(PeerCertificate::parse(&bytes).is_err());
        }

        #[test]
        fn a_damaged_certificate_never_panics(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let mut der = DAMAGED.clone();
            let at = at.index(der.len());
            der[at] = byte;
            if let Ok(parsed) = PeerCertificate::parse(&der) {
                prop_assert!(parsed.public_key.len() < der.len());
            }
        }
    }

    static DAMAGED: std::sync::LazyLock<Vec<u8>> = std::sync::LazyLock::new(|| {
        let mut request = request("spiffe://c/worker/w-1");
        request.grant = Some(Grant::parse(&["demo.*"]).unwrap());
        issuer("c").issue(&request).unwrap().der().to_vec()
    });

    #[test]
    fn a_certificate_states_holder_expiry_and_grant() {
        let parsed = PeerCertificate::parse(&DAMAGED).unwrap();
        assert_eq!(parsed.spiffe.to_string(), "spiffe://c/worker/w-1");
        assert!(parsed.may_provide(&"demo.v1.Greeter".parse().unwrap()));
        assert!(!parsed.may_provide(&"other.Service".parse().unwrap()));
        assert!(!parsed.is_valid_at(instant::from_seconds(0)));
        assert!(parsed.is_valid_at(parsed.not_after));
    }

    #[test]
    fn without_a_grant_all_but_the_reserved_names_may_be_provided() {
        let issued = issuer("c").issue(&request("spiffe://c/worker/w-1")).unwrap();
        let parsed = PeerCertificate::parse(issued.der()).unwrap();
        assert!(parsed.may_provide(&"other.Service".parse().unwrap()));
        assert!(!parsed.may_provide(&"p2p.v1.AuthService".parse().unwrap()));
    }

    #[test]
    fn a_name_is_the_same_however_it_is_written() {
        let mut request = request("spiffe://c/worker/w-1");
        request.sans = vec![San::Dns("Web.Example".into()), San::Ip("::ffff:10.0.0.1".parse().unwrap())];
        let parsed = PeerCertificate::parse(issuer("c").issue(&request).unwrap().der()).unwrap();
        assert_eq!(parsed.names, ["web.example", "10.0.0.1"].map(|name| name.parse::<San>().unwrap()));
    }

    #[test]
    fn exactly_one_spiffe_id_is_accepted() {
        let with = |uris: &[&str]| {
            let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
            for uri in uris {
                params.subject_alt_names.push(rcgen::SanType::URI((*uri).try_into().unwrap()));
            }
            let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
            PeerCertificate::parse(params.self_signed(&key).unwrap().der())
        };
        assert_eq!(with(&[]), Err(InvalidCertificate::NoSpiffeId));
        let two = with(&["spiffe://c/worker/a", "https://example.org"]);
        assert_eq!(two, Err(InvalidCertificate::ManySpiffeIds(2)));
        let king = with(&["spiffe://c/king/a"]).unwrap_err().to_string();
        assert_eq!(king, r#"its SPIFFE id "spiffe://c/king/a" is invalid: unknown role "king""#);
        assert_eq!(
            PeerCertificate::parse(&vec![0; MAX_CERTIFICATE_LEN + 1]),
            Err(InvalidCertificate::TooLong(MAX_CERTIFICATE_LEN + 1))
        );
    }
}
