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

/// `certificate` with the issuer `name` (DER), signed again by the CA's `key` if rcgen wrote another name.
pub(super) fn with_issuer(
    certificate: CertificateDer<'static>,
    name: &[u8],
    key: &KeyPair,
) -> Result<CertificateDer<'static>, CaError> {
    let x509 = parse_x509(&certificate)?;
    let written_name = x509.issuer().as_raw();
    if written_name == name {
        return Ok(certificate.clone());
    }
    // A certificate is a sequence of the signed part, the algorithm and the signature (RFC 5280 § 4.1).
    let element = |der| Any::from_der(der).map_err(|_| InvalidCertificate::Encoding);
    let (_, outer_sequence) = element(&certificate)?;
    let (after_signed, signed) = element(outer_sequence.data)?;
    let (after_algorithm, _) = element(after_signed)?;
    let algorithm = &after_signed[..after_signed.len() - after_algorithm.len()];

    // Both slices point into `certificate`, so their addresses give the position of the name within the signed part.
    let name_offset = written_name.as_ptr().addr() - signed.data.as_ptr().addr();
    let (before_name, from_name) = signed.data.split_at(name_offset);
    let signed = sequence(&[before_name, name, &from_name[written_name.len()..]])?;
    let signature = BitString::new(0, &key.sign(&signed)?).to_der_vec();
    let signature = signature.map_err(|_| InvalidCertificate::Encoding)?;
    Ok(sequence(&[&signed, algorithm, &signature])?.into())
}

fn sequence(elements: &[&[u8]]) -> Result<Vec<u8>, InvalidCertificate> {
    Sequence::new(elements.concat().into()).to_der_vec().map_err(|_| InvalidCertificate::Encoding)
}
