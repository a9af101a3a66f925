//! Findings about the holder of the root's key.

use super::finding;
use crate::{auth::has_joined, identity::PeerCertificate, rpc::Parts};
use p2p_core::{Role, gossip::MemberView};
use p2p_proto::v1::Finding;

/// A lost holder, as a coordinator that has joined sees it, and a stalled rotation at the holder.
pub(crate) fn findings(parts: &Parts) -> impl Iterator<Item = Finding> {
    let lost = is_holder_lost(parts).then(|| Finding {
        subject: "the cluster".to_owned(),
        ..finding(
            "root_key",
            "no coordinator with the root's key is running".to_owned(),
            "no admin can be added or revoked, no coordinator can join, and the CAs of the others expire within a year",
            "start that coordinator; if it is gone, restore the CA's backup on a new host or at another coordinator, as \
             docs/certificates.md says under \"Disaster recovery\""
                .to_owned(),
        )
    });
    let stalled = parts.rotation.is_stalled(crate::identity::UnixTime::now()).then(|| Finding {
        subject: parts.facts.node.to_string(),
        ..finding(
            "ca_rotation",
            "its rotation of the root has not advanced for a day".to_owned(),
            "the old root stays trusted until the rotation is done",
            "on its host, `p2pctl ca rotate` continues it, and names the members that it waits for"
                .to_owned(),
        )
    });
    lost.into_iter().chain(stalled)
}

/// Only a coordinator that has joined knows that there was a holder: other clusters may keep the key offline.
fn is_holder_lost(parts: &Parts) -> bool {
    let may_hold = |member: &MemberView| {
        let certificate = PeerCertificate::parse_chain(&member.records.node.certificate_chain);
        member.role() == Role::Coordinator && !member.evicted && certificate.is_ok_and(|it| !has_joined(&it))
    };
    // One that has crashed is still `current`, and counts as having left once it is forgotten.
    let is_restarting =
        |member: &MemberView| !member.current && member.may_be_restarting(p2p_runtime::unix_ms());
    let view = parts.gossip.view().borrow().clone();
    let mut holders = view.members.values().filter(|member| may_hold(member));
    parts.facts.role == Role::Coordinator
        && has_joined(parts.gossip.pool().identity().current().certificate())
        && !holders.any(|member| member.may_serve() || is_restarting(member))
}
