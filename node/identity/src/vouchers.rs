//! Vouchers: the coordinators with CAs of their own that a certificate depends on, besides the root.
//!
//! The chain behind a certificate shows whose CA issued it. But a worker may renew at another coordinator, and the new
//! certificate would no longer show which coordinator admitted the worker. So renewal adds the names of all coordinators whose
//! CAs issued earlier certificates, in a private, non-critical extension (`.4`):
//!
//! ```text
//! SEQUENCE SIZE (1..32) OF UTF8String    node ids
//! ```
//!
//! Evicting any of them bans the certificate ([`Bans`](super::Bans)): renewal elsewhere must not launder what a stolen
//! coordinator signed.

use super::certificate::{InvalidCertificate, PeerCertificate, coordinator_of};
use p2p_types::NodeId;
use x509_parser::asn1_rs::{FromDer, ToDer, Utf8String};

/// The maximum number of coordinators in the extension.
pub(super) const MAX_VOUCHERS: usize = 32;

/// Encodes the extension's value; `None` if there are no vouchers, or too many.
pub(super) fn to_der(vouchers: &[NodeId]) -> Option<Vec<u8>> {
    if vouchers.is_empty() || vouchers.len() > MAX_VOUCHERS {
        return None;
    }
    let names: Vec<Utf8String<'_>> = vouchers.iter().map(|node| Utf8String::from(node.as_str())).collect();
    names.to_der_vec().ok()
}

/// Decodes the extension's value.
pub(super) fn from_der(der: &[u8]) -> Result<Vec<NodeId>, InvalidCertificate> {
    let invalid = InvalidCertificate::Vouchers;
    let (rest, names) = <Vec<Utf8String<'_>> as FromDer<'_, x509_parser::asn1_rs::Error>>::from_der(der)
        .map_err(|_| invalid.clone())?;
    if !rest.is_empty() || names.is_empty() || names.len() > MAX_VOUCHERS {
        return Err(invalid);
    }
    names.iter().map(|name| name.string().parse().map_err(|_| invalid.clone())).collect()
}

impl PeerCertificate {
    /// Parses a chain (leaf first, DER) that was verified earlier: the leaf, with the coordinators whose CAs are in the
    /// chain added to its vouchers.
    pub fn parse_chain<C: AsRef<[u8]>>(chain: &[C]) -> Result<Self, InvalidCertificate> {
        let (leaf, issuers) = chain.split_first().ok_or(InvalidCertificate::Encoding)?;
        let leaf = Self::parse(leaf.as_ref())?;
        Ok(leaf.issued_by(issuers.iter().filter_map(|der| coordinator_of(der.as_ref()))))
    }

    /// Adds the `coordinators` whose CAs are in the certificate's chain to its vouchers.
    pub(super) fn issued_by(mut self, coordinators: impl IntoIterator<Item = NodeId>) -> Self {
        for node in coordinators {
            if !self.vouchers.contains(&node) {
                self.vouchers.push(node);
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_extension_reads_back_as_it_was_written() {
        let names: Vec<NodeId> = (0..MAX_VOUCHERS).map(|n| format!("c-{n}").parse().unwrap()).collect();
        for names in [&names[..1], &names[..]] {
            let der = to_der(names).unwrap();
            assert_eq!(from_der(&der).as_deref(), Ok(names));
            assert_eq!(from_der(&[der.as_slice(), &[0]].concat()), Err(InvalidCertificate::Vouchers));
        }
        assert_eq!(to_der(&[]), None);
        assert_eq!(from_der(&[0x30, 0]), Err(InvalidCertificate::Vouchers));
        assert_eq!(from_der(&[0x30, 3, 0x0c, 1, b'/']), Err(InvalidCertificate::Vouchers));
    }
}
