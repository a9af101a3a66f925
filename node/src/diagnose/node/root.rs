//! Findings about the holder of the root's key.
//!
//! A coordinator that has *joined* has a CA of its own below the root, and not the root's key. It cannot certify admins or
//! coordinators, and needs the holder to reissue its CA.

use super::finding;
use crate::local_node::LocalNode;
use p2p_auth::has_joined;
use p2p_cluster::enrol::Rotation;
use p2p_gossip::engine::MemberView;
use p2p_identity::PeerCertificate;
use p2p_proto::v1::Finding;
use p2p_types::Role;

/// The findings that no coordinator with the root's key runs, and that this node's rotation of the root has stalled.
pub(super) fn findings(local: &LocalNode, rotation: &Rotation) -> impl Iterator<Item = Finding> {
    let mut findings = Vec::new();
    if is_holder_lost(local) {
        let lost = finding(
            "root_key",
            "no coordinator with the root's key is running".to_owned(),
            "no admin can be added or revoked, no coordinator can join, and the CAs of the others expire within a year",
            "start that coordinator; if it is gone, restore the CA's backup on a new host or at another coordinator, as \
             docs/backup.md says under \"Disaster recovery\""
                .to_owned(),
        );
        findings.push(Finding { subject: "the cluster".to_owned(), ..lost });
    }
    if rotation.is_stalled(p2p_identity::UnixTime::now()) {
        let stalled = finding(
            "ca_rotation",
            "its rotation of the root has not advanced for a day".to_owned(),
            "the old root stays trusted until the rotation is done",
            "on its host, `p2pctl ca rotate` continues it, and names the members that it waits for"
                .to_owned(),
        );
        findings.push(Finding { subject: local.id.to_string(), ..stalled });
    }
    findings.into_iter()
}

/// Whether no coordinator with the root's key is running. Only a coordinator that has joined knows that there was such a
/// coordinator: other clusters may keep the key offline.
fn is_holder_lost(local: &LocalNode) -> bool {
    let own = local.gossip.pool().identity().current();
    if !local.is_coordinator() || !has_joined(own.certificate()) {
        return false;
    }
    let view = local.view();
    !view.members.values().any(|member| may_hold_root_key(member) && is_running_or_restarting(member))
}

/// Only a coordinator that did not join may have the root's key.
fn may_hold_root_key(member: &MemberView) -> bool {
    if member.role() != Role::Coordinator || member.evicted {
        return false;
    }
    let certificate = PeerCertificate::parse_chain(&member.records.node.certificate_chain);
    certificate.is_ok_and(|certificate| !has_joined(&certificate))
}

fn is_running_or_restarting(member: &MemberView) -> bool {
    // `current` means that a member's records are of its present start, and that it is not leaving. So a member in an orderly
    // restart is not `current`. A crashed member still is, and must not count as restarting when it is forgotten, and thus listed
    // as having left.
    member.may_serve() || (!member.current && member.may_be_restarting(p2p_types::unix::unix_ms()))
}
