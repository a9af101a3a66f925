//! Compares a packet with what this node knows, before foca applies it: what is news, what must wait, and what its sender must be
//! sent.
//!
//! A *verdict* declares a member down. Another node's verdict may come from beyond a partition, so it is *early*, and waits,
//! until the member has had time to refute it here. A member refutes a suspicion by raising its incarnation. A *tag* is the hash
//! of a node id, which foca calls `addr`. foca is the SWIM library, and the *mirror* is this node's copy of foca's members.

use super::{
    CORRECTIONS_PER_PACKET, LifeId, mirror::Mirror, packet::Packet, receive::Arrival, suspicion::Suspicions,
    swim::Swim,
};
use foca::{Identity as _, Member, Message, State};
use p2p_types::id::NodeId;
use std::collections::BTreeSet;

/// The result of comparing one packet with what this node knows.
pub(super) struct Review {
    /// The tags of the other nodes for which the packet may change something.
    pub(super) news: BTreeSet<u64>,
    /// Verdicts that wait until their members have had time to refute them here.
    pub(super) early_verdicts: Vec<Member<LifeId>>,
    /// Updates that foca must not see: the early verdicts, and suspicions of this node that it has already refuted.
    pub(super) withheld: Vec<Member<LifeId>>,
    /// Refutations by other members that the sender has missed.
    pub(super) missed_refutations: Vec<Member<LifeId>>,
    /// Whether the sender suspects this node and must be sent a refutation. If the packet is a ping, its acknowledgement refutes
    /// the suspicion anyway.
    pub(super) owes_refutation: bool,
}

impl Review {
    pub(super) fn of(
        packet: &Packet,
        arrival: &Arrival<'_>,
        swim: &Swim,
        suspicions: &Suspicions,
        own_incarnation: u16,
        is_departing: impl Fn(&NodeId) -> bool,
    ) -> Self {
        let mut review = Self {
            news: news(packet, swim),
            early_verdicts: Vec::new(),
            withheld: Vec::new(),
            missed_refutations: missed_refutations(packet, &swim.mirror),
            owes_refutation: false,
        };
        for update in &packet.members {
            let life = update.id();
            if life == swim.own() && update.state() == State::Suspect {
                review.owes_refutation = !matches!(packet.header.message, Message::Ping(_));
                // foca would respond to each copy of a refuted suspicion with gossip to three members.
                if update.incarnation() < own_incarnation {
                    review.withheld.push(update.clone());
                }
            }
            if is_verdict(update, &swim.mirror)
                && needs_time_to_refute(life, arrival, suspicions, &is_departing)
            {
                review.early_verdicts.push(update.clone());
                review.withheld.push(update.clone());
            }
        }
        review
    }
}

/// The tags of the other nodes for which `packet` may change something. A packet also says that its source is alive.
fn news(packet: &Packet, swim: &Swim) -> BTreeSet<u64> {
    let source = Member::new(packet.header.src.clone(), packet.header.src_incarnation, State::Alive);
    let mut tags = BTreeSet::new();
    for update in packet.members.iter().chain([&source]) {
        if update.id().node != swim.own().node && swim.mirror.is_news(update) {
            tags.insert(update.id().addr());
        }
    }
    tags
}

/// Whether `update` declares a life down that is active here.
fn is_verdict(update: &Member<LifeId>, mirror: &Mirror) -> bool {
    update.state() == State::Down
        && mirror.active(&update.id().node).is_some_and(|known| known.id() == update.id())
}

/// Whether a verdict on `life` must wait. It need not if the member has announced its end, by sending the verdict itself or as
/// `is_departing` says. Nor need it if this node has suspected the member for so long that the same suspicion may have run out at
/// another node: the member has then had its time to refute.
fn needs_time_to_refute(
    life: &LifeId,
    arrival: &Arrival<'_>,
    suspicions: &Suspicions,
    is_departing: impl Fn(&NodeId) -> bool,
) -> bool {
    if life.node == *arrival.peer || is_departing(&life.node) {
        return false;
    }
    match suspicions.of(life) {
        Some(suspicion) => !suspicion.has_run_out_elsewhere(arrival.now),
        None => true,
    }
}

/// The newer states of the members that have refuted a suspicion in `packet`. A sender that still has such a suspicion has missed
/// the refutation, which is gossiped only once, and would declare a living member down for all.
fn missed_refutations(packet: &Packet, mirror: &Mirror) -> Vec<Member<LifeId>> {
    let mut refutations = Vec::new();
    for update in &packet.members {
        let Some(known) = mirror.get(&update.id().node) else { continue };
        let is_refuted = update.state() == State::Suspect
            && known.state() == State::Alive
            && known.id() == update.id()
            && known.incarnation() > update.incarnation();
        if is_refuted && refutations.len() < CORRECTIONS_PER_PACKET {
            refutations.push(known.clone());
        }
    }
    refutations
}
