//! What nodes will accept from a CA. A company's CA may be limited to some names (RFC 5280 § 4.2.1.10), and nodes refuse a whole
//! certificate for one forbidden name. So a CA verifies each leaf as nodes would, before it hands the leaf out.

use super::{certificate, signatures, trust::Usage};
use p2p_types::Role;
use rustls_pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, anchor_from_trusted_cert};

/// A CA as nodes see it: its name, its key, and the name constraints that apply below it.
#[derive(Debug)]
pub(super) struct Anchor(TrustAnchor<'static>);

impl Anchor {
    pub(super) fn of(ca: &CertificateDer<'_>) -> Result<Self, certificate::InvalidCertificate> {
        let anchor = anchor_from_trusted_cert(ca).map_err(|_| certificate::InvalidCertificate::Encoding)?;
        Ok(Self(anchor.to_owned()))
    }

    /// Takes over the constraints of the root that has issued `own_ca`. A coordinator's CA has no constraints of its own.
    pub(super) fn inherit_constraints(&mut self, own_ca: &CertificateDer<'_>, roots: &[CertificateDer<'_>]) {
        let Ok(own_ca) = EndEntityCert::try_from(own_ca) else { return };
        for root in roots {
            if let Ok(Self(root)) = Self::of(root)
                && root.subject.as_ref() == own_ca.issuer()
            {
                self.0.name_constraints = root.name_constraints;
                return;
            }
        }
    }

    pub(super) fn has_constraints(&self) -> bool {
        self.0.name_constraints.is_some()
    }

    /// Verifies a `leaf` of this CA for a holder with `role`, at a time within its validity.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        role: Role,
        at: UnixTime,
    ) -> Result<(), webpki::Error> {
        let usage = match role {
            Role::Coordinator | Role::Worker | Role::Admin => Usage::Client,
            Role::TokenSigner => Usage::TokenSigning,
        };
        let anchors = std::slice::from_ref(&self.0);
        let leaf = EndEntityCert::try_from(leaf)?;
        leaf.verify_for_usage(&signatures::algorithms(), anchors, &[], at, usage.key_usage(), None, None)?;
        Ok(())
    }
}
