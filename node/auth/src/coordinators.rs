//! The response of a node that gets a request which only coordinators serve.
//!
//! The refusal lists the addresses of coordinators (*referrals*), so that the client can repeat the request there. A coordinator
//! has *joined* if it enrolled with a join token and got a CA of its own. That CA cannot vouch for admins, so members accept an
//! action on an admin's behalf only from a coordinator that the root has certified.

use p2p_gossip::engine::{MemberView, View};
use p2p_identity::PeerCertificate;
use p2p_proto::v1::MemberState;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Role, SpiffeId};
use std::fmt::Display;

/// Says why the node `own` does not serve the request, and who does: `FAILED_PRECONDITION` with reason `NOT_COORDINATOR` and the
/// addresses of coordinators that are alive, which p2pctl follows.
pub fn not_coordinator(own: &SpiffeId, reason: impl Display, view: &View) -> Fault {
    let problem = match own.role {
        Role::Coordinator => format!("coordinator {} cannot issue certificates: {reason}", own.name),
        Role::Worker | Role::Admin | Role::TokenSigner => format!("{} is not a coordinator", own.name),
    };
    refuse_with_referrals(own, &problem, view, |_| true)
}

/// Refuses to act on other members for an admin if `own` is a worker or has joined: those members would refuse `own`.
///
/// # Errors
///
/// As [`not_coordinator`], with the coordinators that may.
pub fn check_may_act_for_admins(own: &SpiffeId, view: &View) -> Result<(), Fault> {
    if own.role != Role::Coordinator {
        return Err(refuse_with_referrals(
            own,
            &format!("{} is not a coordinator", own.name),
            view,
            is_certified_by_root,
        ));
    }
    if view.members.get(&own.name).is_none_or(|member| is_certified_by_root(member)) {
        return Ok(());
    }
    let problem = format!(
        "{} has joined the cluster, and only a coordinator certified by the root acts on other members",
        own.name
    );
    Err(refuse_with_referrals(own, &problem, view, is_certified_by_root))
}

/// Whether the root itself has issued the certificate of `coordinator`. An unreadable certificate is assumed to be from the root.
fn is_certified_by_root(coordinator: &MemberView) -> bool {
    match PeerCertificate::parse_chain(&coordinator.records.node.certificate_chain) {
        Ok(certificate) => !has_joined(&certificate),
        // This only chooses whom to name. The member that gets the request checks the certificate itself.
        Err(_) => true,
    }
}

/// Whether the coordinator with this certificate has a CA of its own instead of the root. That CA may not certify admins.
/// `vouchers` lists the coordinators whose own CAs a certificate depends on, so it is empty if the root alone has issued it.
pub fn has_joined(coordinator: &PeerCertificate) -> bool {
    !coordinator.vouchers.is_empty()
}

/// The maximum number of addresses in a referral, which must fit into a header.
const REFERRED_MAX: usize = 16;

/// An address of a coordinator to which the caller can turn.
struct Referral<'a> {
    node: &'a NodeId,
    address: &'a str,
    /// The index of the address among those of its node.
    rank: usize,
}

/// A refusal that states `problem`, followed by the other live coordinators that are able to act.
fn refuse_with_referrals(
    own: &SpiffeId,
    problem: &str,
    view: &View,
    is_able: impl Fn(&MemberView) -> bool,
) -> Fault {
    let mut referrals = Vec::new();
    for (node, member) in view.members.iter() {
        if *node == own.name || member.role() != Role::Coordinator {
            continue;
        }
        if member.state != MemberState::Alive || !is_able(member) {
            continue;
        }
        for (rank, address) in member.records.node.addresses.iter().enumerate() {
            referrals.push(Referral { node, address, rank });
        }
    }
    // First addresses come first, because clients try only a few.
    referrals.sort_by_key(|referral| referral.rank);
    referrals.truncate(REFERRED_MAX);

    let names: Vec<String> =
        referrals.iter().map(|referral| format!("{} at {}", referral.node, referral.address)).collect();
    let addresses: Vec<&str> = referrals.iter().map(|referral| referral.address).collect();
    let advice = if names.is_empty() {
        "no other coordinator is alive".to_owned()
    } else {
        format!("ask a coordinator: {}", names.join(", "))
    };
    let mut fault = Fault::new(Reason::NotCoordinator, format!("{problem}; {advice}"));
    fault.metadata = Some(Box::new(("coordinators", addresses.join(","))));
    fault
}
