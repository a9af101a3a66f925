//! The response of a node that is asked for what only coordinators do.

use p2p_core::{
    Role, SpiffeId,
    gossip::{MemberView, View},
};
use p2p_identity::PeerCertificate;
use p2p_proto::v1::MemberState;
use p2p_runtime::error::{Fault, Reason};
use std::fmt::Display;

/// Says why the node `own` does not do it, and who does: `FAILED_PRECONDITION` with reason `NOT_COORDINATOR` and the
/// addresses of coordinators that are alive, which p2pctl follows.
pub fn not_coordinator(own: &SpiffeId, why: impl Display, view: &View) -> Fault {
    let here = match own.role {
        Role::Coordinator => format!("coordinator {} cannot issue certificates: {why}", own.name),
        Role::Worker | Role::Admin | Role::TokenSigner => format!("{} is not a coordinator", own.name),
    };
    refer(own, &here, view, |_| true)
}

/// Refuses to act on other members for an admin if `own` is a worker or has joined: they would refuse it.
///
/// # Errors
///
/// As [`not_coordinator`], with the coordinators that may.
pub fn check_acts_for_admins(own: &SpiffeId, view: &View) -> Result<(), Fault> {
    let may = |member: &MemberView| {
        !PeerCertificate::parse_chain(&member.records.node.certificate_chain).is_ok_and(|it| has_joined(&it))
    };
    if own.role != Role::Coordinator {
        return Err(refer(own, &format!("{} is not a coordinator", own.name), view, may));
    }
    if view.members.get(&own.name).is_none_or(|member| may(member)) {
        return Ok(());
    }
    let here = format!(
        "{} has joined the cluster, and only a coordinator certified by the root acts on other members",
        own.name
    );
    Err(refer(own, &here, view, may))
}

/// Whether the coordinator with this certificate has a CA of its own, which may not vouch for admins.
pub fn has_joined(coordinator: &PeerCertificate) -> bool {
    !coordinator.vouchers.is_empty()
}

/// The maximum number of addresses in a referral, which must fit into a header.
const REFERRED_MAX: usize = 16;

fn refer(own: &SpiffeId, here: &str, view: &View, is_able: impl Fn(&MemberView) -> bool) -> Fault {
    let others = view
        .members
        .iter()
        .filter(|(node, member)| **node != own.name && member.role() == Role::Coordinator)
        .filter(|(_, member)| member.state == MemberState::Alive && is_able(member))
        .flat_map(|(node, member)| {
            member.records.node.addresses.iter().enumerate().map(move |it| (node, it))
        });
    // First addresses come first, because clients try only a few.
    let mut others: Vec<_> = others.collect();
    others.sort_by_key(|(_, (index, _))| *index);
    let (names, addresses): (Vec<String>, Vec<&str>) = (others.into_iter().take(REFERRED_MAX))
        .map(|(node, (_, address))| (format!("{node} at {address}"), address.as_str()))
        .unzip();
    let ask = match names.is_empty() {
        true => "no other coordinator is alive".to_owned(),
        false => format!("ask a coordinator: {}", names.join(", ")),
    };
    let mut fault = Fault::new(Reason::NotCoordinator, format!("{here}; {ask}"));
    fault.metadata = Some(Box::new(("coordinators", addresses.join(","))));
    fault
}
