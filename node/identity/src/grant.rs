//! The service grant of a certificate: the services that its holder may provide to the cluster.
//!
//! The grant is a private, non-critical X.509 extension, so other software still accepts the certificate:
//!
//! ```text
//! OID    1.2.840.113556.1.8000.2554.28022.36474.15594.16448.43535.1512418.8209325.1
//! value  SEQUENCE SIZE (0..64) OF UTF8String (SIZE (1..256))
//! ```
//!
//! The same arc contains: `.3`, the coordinator that a CA belongs to ([`authority`](super::authority)); `.4`, the
//! coordinators that issued a leaf's predecessors ([`vouchers`](super::vouchers)); `.5`, when the holder obtained its
//! id ([`PeerCertificate::held_since`](super::PeerCertificate)).
//!
//! Microsoft publishes this arc for OIDs derived from a UUID, here 6d768e7a-3cea-4040-aa0f-1713e27d43ad. Unlike those
//! of 2.25, its numbers fit into 64 bits, as DER libraries expect. Without the extension, a certificate may provide
//! everything except the reserved `p2p.` and `grpc.` names, which no glob ever grants.

use p2p_types::{
    grant::{Grant, InvalidGrant},
    portable,
};
use x509_parser::asn1_rs::{FromDer, ToDer, Utf8String};

/// The arc of our private X.509 OIDs: `.1` the grant, `.2` the key purpose of token signers, `.3` the coordinator that
/// a CA belongs to, `.4` the coordinators that issued a leaf's predecessors, `.5` when its holder obtained the id.
const ARC: [u64; 14] =
    [1, 2, 840, 113_556, 1, 8000, 2554, 28_022, 36_474, 15_594, 16_448, 43_535, 1_512_418, 8_209_325];

/// The extension's OID.
pub(super) fn grant_oid() -> Vec<u64> {
    ARC.into_iter().chain([1]).collect()
}

/// The extended key usage of token signers. Their certificates have no other, so every TLS stack rejects them.
pub(super) fn token_signing_oid() -> Vec<u64> {
    ARC.into_iter().chain([2]).collect()
}

/// The extension in the certificate of a coordinator's CA: a UTF8String, the coordinator's node id.
pub(super) fn coordinator_oid() -> Vec<u64> {
    ARC.into_iter().chain([3]).collect()
}

/// The extension in a leaf: the coordinators whose CAs issued its predecessors.
pub(super) fn vouchers_oid() -> Vec<u64> {
    ARC.into_iter().chain([4]).collect()
}

/// The extension in the leaf of a worker or an admin: an INTEGER, the Unix time at which the worker obtained its id, or the
/// admin's certificate was issued. If it is absent, that time is the start of the leaf's validity.
pub(super) fn held_since_oid() -> Vec<u64> {
    ARC.into_iter().chain([5]).collect()
}

/// [`token_signing_oid`] as the content octets of its DER.
pub(super) const TOKEN_SIGNING_OID_DER: &[u8] = &[
    42, 134, 72, 134, 247, 20, 1, 190, 64, 147, 122, 129, 218, 118, 130, 156, 122, 249, 106, 129, 128, 64,
    130, 212, 15, 220, 167, 98, 131, 245, 135, 45, 2,
];

/// Encodes the extension's value.
pub(super) fn to_der(grant: &Grant) -> Result<Vec<u8>, InvalidGrant> {
    let globs = grant.globs();
    let strings: Vec<Utf8String<'_>> = globs.iter().map(|glob| Utf8String::from(glob.as_str())).collect();
    strings.to_der_vec().map_err(|_| InvalidGrant::Encoding)
}

/// Decodes the extension's value. Globs are unescaped, since releases up to 0.10.0 wrote those with a hyphen in an escaped form.
pub(super) fn from_der(der: &[u8]) -> Result<Grant, InvalidGrant> {
    let (rest, strings) = <Vec<Utf8String<'_>> as FromDer<'_, x509_parser::asn1_rs::Error>>::from_der(der)
        .map_err(|_| InvalidGrant::Encoding)?;
    if !rest.is_empty() {
        return Err(InvalidGrant::Encoding);
    }
    let globs: Vec<String> = strings.iter().map(|glob| portable::unescape(&glob.string())).collect();
    Grant::parse(&globs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_types::grant::MAX_GLOBS;

    #[test]
    fn an_escaped_glob_in_a_stored_certificate_reads_back() {
        let der = vec![Utf8String::from("_hyphenated.shop_hapi")].to_der_vec().unwrap();
        assert_eq!(from_der(&der), Grant::parse(&["shop-api"]));
    }

    #[test]
    fn the_extension_reads_back_as_it_was_written() {
        for globs in [vec![], vec!["*".to_owned()], vec![format!("{}.*", "x".repeat(200)); MAX_GLOBS]] {
            let grant = Grant::parse(&globs).unwrap();
            let der = to_der(&grant).unwrap();
            assert_eq!(from_der(&der), Ok(grant));
            let trailing = [der.as_slice(), &[0]].concat();
            assert_eq!(from_der(&trailing), Err(InvalidGrant::Encoding));
        }
        let demo = to_der(&Grant::parse(&["d.*"]).unwrap()).unwrap();
        assert_eq!(demo, [0x30, 5, 0x0c, 3, b'd', b'.', b'*']);
        assert_eq!(from_der(&[0x0c, 1, b'*']), Err(InvalidGrant::Encoding));
    }
}
