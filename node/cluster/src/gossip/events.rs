//! Logging of engine events.

use p2p_gossip::{
    engine::{Event, MemberView},
    record::RecordRefusal,
};
use p2p_proto::v1::MemberState;
use p2p_types::{NodeId, log::Throttle};
use std::{collections::BTreeMap, sync::Arc};

type Members = BTreeMap<NodeId, Arc<MemberView>>;

/// Whether the peer `from` has only passed on the records of a member that is gone. Peers keep doing that after the member's
/// certificate or CA has expired, so the refusal is expected.
fn is_of_former_member(refusal: &RecordRefusal, from: &NodeId, members: &Members) -> bool {
    let (RecordRefusal::Untrusted { owner, .. } | RecordRefusal::Evicted { owner }) = refusal else {
        return false;
    };
    let is_gone = |member: &Arc<MemberView>| {
        member.evicted || matches!(member.state, MemberState::Down | MemberState::Left)
    };
    owner != from && members.get(owner).is_none_or(is_gone)
}

/// Logs `event`. `throttle` limits the lines that a peer can cause.
pub(super) fn log(event: &Event, members: &Members, throttle: &Throttle) {
    match event {
        Event::Member { node, from, to } => {
            let from = from.map_or("unknown", MemberState::as_str);
            p2p_types::info!(member = %node, from, to = to.as_str(), "member changed state");
        }
        Event::Evidence(evidence) => {
            let from = evidence.from.map_or("unknown", MemberState::as_str);
            let member = &evidence.node;
            let to = evidence.to.as_str();
            let reason = &evidence.reason;
            match evidence.to {
                MemberState::Suspect | MemberState::Down => {
                    p2p_types::info!(%member, from, to, %reason, "evidence about a member");
                }
                MemberState::Alive | MemberState::Left | MemberState::Unspecified => {
                    p2p_types::debug!(%member, from, to, %reason, "evidence about a member");
                }
            }
        }
        Event::Refused { from, refusal, is_repeated: false } => {
            let is_expected = is_of_former_member(refusal, from, members);
            let Some(count) = throttle.admit((from, refusal.reason(), is_expected)) else { return };
            if is_expected {
                p2p_types::info!(peer.id = %from, reason = %refusal, count, "ignored the records of an absent member");
            } else {
                p2p_types::warn!(peer.id = %from, error = %refusal, count, "records refused");
            }
        }
        Event::Refused { from, refusal, is_repeated: true } => {
            p2p_types::debug!(peer.id = %from, error = %refusal, "records refused again");
        }
        Event::RevocationsRefused { from, refusal } => {
            if let Some(count) = throttle.admit((from, refusal.reason())) {
                p2p_types::warn!(peer.id = %from, error = %refusal, count, "revocations refused");
            }
        }
        Event::RevocationsReissued => p2p_types::warn!(
            "other nodes hold revocations by this coordinator that it does not know: its state was restored from an \
             older copy, and it has re-signed its own revocations"
        ),
        Event::Evicted => p2p_types::error!(
            "this node is evicted: other nodes refuse it until an admin runs `p2pctl cluster readmit` for it"
        ),
        Event::Readmitted => p2p_types::info!("this node is no longer evicted"),
        Event::NotGranted { owner, services } => {
            p2p_types::warn!(member = %owner, ?services, "services hidden: the owner's certificate does not grant them");
        }
        Event::Renewed => {
            p2p_types::warn!("other nodes had declared this node down; it has renewed its membership");
        }
        Event::EpochRaised { to } => {
            p2p_types::warn!(epoch = %to, "the cluster knows a later start of this node; took a higher epoch");
        }
        Event::DuplicateNode => p2p_types::error!(
            "another live node holds this node's id and certificate; give one of them a certificate of its own"
        ),
        Event::Overflow => p2p_types::error!("gossip queue overflowed; effects were dropped"),
    }
}
