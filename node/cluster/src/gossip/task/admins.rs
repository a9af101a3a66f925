//! Revocations of admins. They are valid only if the root has certified their signer: otherwise a stolen coordinator that has
//! joined could lock out everybody who can evict it.

use p2p_auth::has_joined;
use p2p_gossip::revocation::Notice;
use p2p_identity::PeerCertificate;
use p2p_proto::v1::{RevocationBody, RevocationSegment};
use p2p_types::{NodeId, Role};
use prost::Message as _;
use std::collections::BTreeMap;

/// For each admin, the Unix time before which its certificates are void.
#[derive(Debug, Default)]
pub(super) struct RevokedAdmins {
    /// The revocations by any coordinator.
    all: BTreeMap<NodeId, u64>,
    /// The revocations that this node has signed.
    signed_here: BTreeMap<NodeId, u64>,
}

impl RevokedAdmins {
    /// Records the revocations of admins in a verified `segment`, and returns whether it has any valid ones. `own` is this
    /// node.
    pub(super) fn add(&mut self, segment: &RevocationSegment, own: &NodeId) -> bool {
        let body = RevocationBody::decode(&*segment.body).unwrap_or_default();
        let mut has_revoked = false;
        for notice in body.entries.iter().filter_map(Notice::of) {
            let Notice::RevokeAdmin(name, before) = notice else { continue };
            // The signer is checked once, at the first revocation of an admin.
            if !has_revoked && !may_revoke_admins(&segment.certificate_chain) {
                return false;
            }
            has_revoked = true;
            // Nobody may void certificates that are yet to be issued, so the time is cut down to that of signing. `before` is
            // exclusive, so adding 1 still voids the certificates of that same second.
            let before = before.min(body.issued_at.saturating_add(1));
            if body.signer == own.as_str() {
                void_before(&mut self.signed_here, &name, before);
            }
            void_before(&mut self.all, &name, before);
        }
        has_revoked
    }

    pub(super) fn all(&self) -> &BTreeMap<NodeId, u64> {
        &self.all
    }

    /// The revocations that have taken effect by `unix_s`, and that only other coordinators have signed. This node signs them
    /// too, so that they outlast their signer. A revocation with a future time must wait, since `add` would cut that time
    /// down to the time of signing.
    pub(super) fn unsigned(&self, unix_s: u64) -> Vec<Notice> {
        let mut unsigned = Vec::new();
        for (name, before) in &self.all {
            let is_signed_here = self.signed_here.get(name).is_some_and(|signed| signed >= before);
            if !is_signed_here && *before <= unix_s {
                unsigned.push(Notice::RevokeAdmin(name.clone(), *before));
            }
        }
        unsigned
    }
}

/// Of several revocations of one admin, the latest time applies.
fn void_before(admins: &mut BTreeMap<NodeId, u64>, name: &NodeId, before: u64) {
    let known = admins.entry(name.clone()).or_default();
    *known = before.max(*known);
}

/// Only a coordinator that the root has certified, and not a coordinator that has joined, may revoke admins.
pub(super) fn may_revoke_admins(chain: &[impl AsRef<[u8]>]) -> bool {
    PeerCertificate::parse_chain(chain)
        .is_ok_and(|certificate| certificate.spiffe.role == Role::Coordinator && !has_joined(&certificate))
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_identity::{LeafRequest, UnixTime, Validity, ca::self_signed};

    /// A segment in which the coordinator `c2` revokes the admin `ann`.
    fn segment(vouchers: &[&str], before: u64) -> RevocationSegment {
        let request = LeafRequest {
            spiffe: "spiffe://shop/coordinator/c2".parse().unwrap(),
            sans: Vec::new(),
            grant: None,
            vouchers: vouchers.iter().map(|name| name.parse().unwrap()).collect(),
            validity: Validity::days(UnixTime::now(), 1).unwrap(),
        };
        let entries = vec![Notice::RevokeAdmin("ann".parse().unwrap(), before).entry(100)];
        let body = RevocationBody { signer: "c2".to_owned(), entries, issued_at: 100, ..Default::default() };
        RevocationSegment {
            body: body.encode_to_vec().into(),
            certificate_chain: vec![self_signed(&request).unwrap().der().to_vec().into()],
            ..Default::default()
        }
    }

    fn revoked_by(vouchers: &[&str], before: u64) -> Vec<u64> {
        let mut admins = RevokedAdmins::default();
        admins.add(&segment(vouchers, before), &"w".parse().unwrap());
        admins.all.into_values().collect()
    }

    #[test]
    fn no_coordinator_that_has_joined_revokes_an_admin_and_none_does_in_advance() {
        assert_eq!(revoked_by(&[], 90), [90]);
        assert_eq!(revoked_by(&[], u64::MAX), [101]);
        assert!(revoked_by(&["c2"], 90).is_empty());
    }

    #[test]
    fn a_coordinator_countersigns_only_effective_revocations_by_others() {
        let unsigned = |own: &str, unix_s| {
            let mut admins = RevokedAdmins::default();
            admins.add(&segment(&[], 90), &own.parse().unwrap());
            admins.unsigned(unix_s).len()
        };
        assert_eq!(unsigned("c1", 90), 1);
        assert_eq!(unsigned("c1", 89), 0, "not effective yet");
        assert_eq!(unsigned("c2", 90), 0, "signed here");
    }
}
