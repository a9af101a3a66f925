//! Puts a CA's exact name into the certificates that it issues.
//!
//! Verifiers compare names byte by byte, but rcgen keeps one value of each attribute. Names of Active Directory repeat DC.

use super::{
    ca::CaError,
    certificate::{InvalidCertificate, parse_x509},
};
use rcgen::{KeyPair, SigningKey as _};
use rustls_pki_types::CertificateDer;
use x509_parser::asn1_rs::{Any, BitString, FromDer as _, Sequence, ToDer as _};

/// `certificate` with the issuer `name` (DER), signed again by the CA's `key` if rcgen wrote another.
pub(super) fn with_issuer(
    certificate: CertificateDer<'static>,
    name: &[u8],
    key: &KeyPair,
) -> Result<CertificateDer<'static>, CaError> {
    let x509 = parse_x509(&certificate)?;
    let written = x509.issuer().as_raw();
    if written == name {
        return Ok(certificate.clone());
    }
    // RFC 5280 § 4.1: the signed part, the algorithm, the signature.
    let element = |der| Any::from_der(der).map_err(|_| InvalidCertificate::Encoding);
    let (after_signed, signed) = element(element(&certificate)?.1.data)?;
    let algorithm = &after_signed[..after_signed.len() - element(after_signed)?.0.len()];
    let (before, rest) = signed.data.split_at(written.as_ptr().addr() - signed.data.as_ptr().addr());
    let signed = sequence(&[before, name, &rest[written.len()..]])?;
    let signature = BitString::new(0, &key.sign(&signed)?).to_der_vec();
    let signature = signature.map_err(|_| InvalidCertificate::Encoding)?;
    Ok(sequence(&[&signed, algorithm, &signature])?.into())
}

fn sequence(elements: &[&[u8]]) -> Result<Vec<u8>, InvalidCertificate> {
    Sequence::new(elements.concat().into()).to_der_vec().map_err(|_| InvalidCertificate::Encoding)
}
