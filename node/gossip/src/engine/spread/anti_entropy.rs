//! The repair of what pushes have missed: nodes compare digests of their records, and send each other the difference.
//!
//! A *digest* describes ranges of owners by their hashes. A range that differs is described in more detail in the response, until
//! the owners are named. A *snapshot* is a response with more than `MAX_FORWARDED_REPAIRS` states, as a newcomer gets. Delays are
//! *stretched*: they are longer while this node's timers fire late.

use super::{
    agreement::Agreement,
    states::{self, MAX_FORWARDED_REPAIRS},
};
use crate::{
    engine::{
        context::Context,
        members::{
            gone::Gone,
            lists::{MemberLists, send_list},
            neighbours::Neighbours,
        },
    },
    membership::LifeId,
    record::{Comparison, Hash, MAX_RANGES},
};
use p2p_proto::v1::{Digest, gossip_message::Kind};
use p2p_types::{MonotonicTime, NodeId};
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The delay of an additional comparison after a change of members.
pub(crate) const COMPARE_SOON: Duration = Duration::from_secs(1);
/// For how many such delays a peer is not sent the states of a snapshot again. Both ends of a new stream begin a comparison, and
/// a peer repeats its request while the states are on their way.
const SNAPSHOT_DELAYS: u32 = 3;
/// After comparing with neighbours for this long without hearing of a member, a node compares with a guest instead: a peer that
/// has just connected. The node's records of the neighbours may lack the relays through which they can be reached.
const NEIGHBOURS_SILENT: Duration = Duration::from_secs(3);

/// The hashes of the many states that a peer was just sent. The peer is not sent them again `until` then.
struct SentSnapshot {
    states: BTreeSet<Hash>,
    until: MonotonicTime,
}

#[derive(Default)]
pub(crate) struct AntiEntropy {
    due: MonotonicTime,
    /// The number of comparisons so far, by which peers take turns.
    exchanges: usize,
    snapshots: BTreeMap<NodeId, SentSnapshot>,
    lists: MemberLists,
    agreement: Agreement,
}

impl AntiEntropy {
    /// When [`Self::exchange`] is due.
    pub(crate) fn next_deadline(&self) -> MonotonicTime {
        self.due
    }

    pub(crate) fn reschedule(&mut self, at: MonotonicTime) {
        self.due = at;
    }

    /// Schedules a comparison soon after members have changed, since others may know more.
    pub(crate) fn compare_soon(&mut self, cx: &Context, now: MonotonicTime) {
        self.due = self.due.min(now + cx.membership.stretch(COMPARE_SOON));
    }

    pub(crate) fn differs_for(&self, now: MonotonicTime) -> Duration {
        self.agreement.differs_for(now)
    }

    /// Records a new stream with `peer`. What was sent over an earlier stream may be lost.
    pub(crate) fn connected(&mut self, peer: &NodeId) {
        self.snapshots.remove(peer);
    }

    /// Begins a comparison with a peer that was just met.
    pub(crate) fn compare_with_new_peer(cx: &mut Context, peer: &LifeId) {
        let digest = cx.store.opening(cx.keyring.as_ref());
        cx.send(peer, Kind::Digest(digest));
        send_list(cx, peer);
    }

    /// Begins a comparison with the next neighbour, and returns it. `detection_wait` is the longest time that this node has had
    /// records of an owner that failure detection does not know.
    pub(crate) fn exchange(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        neighbours: &Neighbours,
        detection_wait: Option<Duration>,
    ) -> Option<NodeId> {
        if detection_wait.is_some() || neighbours.grew_recently(now) {
            self.compare_soon(cx, now);
        }
        let guests = neighbours.guests(cx);
        let are_neighbours_silent = detection_wait.is_some_and(|wait| wait > NEIGHBOURS_SILENT);
        let peers = if are_neighbours_silent && !guests.is_empty() { guests } else { neighbours.chosen(cx) };
        // Peers take turns, because chance may pass over the only peer that can be reached for many seconds.
        self.exchanges = self.exchanges.wrapping_add(1);
        if peers.is_empty() {
            return None;
        }
        let peer = &peers[self.exchanges % peers.len()];
        let digest = Digest { members: self.lists.hash(cx), ..cx.store.digest(cx.keyring.as_ref()) };
        cx.send(peer, Kind::Digest(digest));
        Some(peer.node.clone())
    }

    /// Sends what `peer` lacks, requests what this node lacks, and describes the ranges that are still undecided.
    pub(crate) fn receive(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        peer: &NodeId,
        digest: &Digest,
        gone: &mut Gone,
    ) {
        let comparison = cx.store.compare(digest, cx.keyring.as_ref());
        for owner in &comparison.purged_there {
            gone.record_forgotten_by(peer, owner);
        }
        // A digest without ranges compares only the lists of members, so it says nothing about whether the records agree.
        if !digest.ranges.is_empty() {
            self.agreement.record_comparison(now, agrees(cx, &comparison));
        }
        self.lists.compare(cx, now, peer, digest);
        self.respond(cx, now, peer, comparison.newer_here, gone);
        states::request(cx, peer, &Vec::from_iter(comparison.newer_there));
        let mut ranges = comparison.ranges.into_iter().peekable();
        while ranges.peek().is_some() {
            let ranges = ranges.by_ref().take(MAX_RANGES).collect();
            cx.send_to_node(peer, Kind::Digest(Digest { ranges, ..Digest::default() }));
        }
    }

    /// Sends `to` the states of `owners`, or as many as it may receive for now.
    pub(crate) fn respond(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        to: &NodeId,
        mut owners: BTreeSet<NodeId>,
        gone: &mut Gone,
    ) {
        // The peer would refuse states that no longer verify, and stop listening to this node if there are many.
        owners.retain(|owner| gone.check_trust(now, owner, || cx.store.verifies(owner, cx.keyring.as_ref())));
        self.prune(now);
        let snapshot = self.snapshots.get(to);
        let mut unsent = Vec::new();
        for owner in owners {
            let Some(stored) = cx.store.get(&owner) else { continue };
            let was_just_sent = snapshot.is_some_and(|snapshot| snapshot.states.contains(&stored.hash));
            if !was_just_sent {
                unsent.push((owner, stored));
            }
        }
        let sizes = unsent.iter().map(|(_, stored)| stored.state.encoded_len());
        let granted = cx.responses.grant(now, to, sizes);
        unsent.truncate(granted);
        if unsent.len() > MAX_FORWARDED_REPAIRS {
            let until = now + SNAPSHOT_DELAYS * cx.membership.stretch(COMPARE_SOON);
            let snapshot =
                self.snapshots.entry(to.clone()).or_insert(SentSnapshot { states: BTreeSet::new(), until });
            snapshot.states.extend(unsent.iter().map(|(_, stored)| stored.hash));
        }
        let owners: Vec<NodeId> = unsent.into_iter().map(|(owner, _)| owner).collect();
        let is_response = true;
        states::send(cx, to, &owners, is_response);
    }

    /// Forgets the snapshots that may be sent again.
    pub(crate) fn prune(&mut self, now: MonotonicTime) {
        self.snapshots.retain(|_, snapshot| now < snapshot.until);
    }
}

/// Whether both nodes have the same records of all live members. The records of a departed member may differ until it is
/// forgotten: a node that starts after its certificate has ended cannot verify them.
fn agrees(cx: &Context, comparison: &Comparison) -> bool {
    let is_live = |owner: &NodeId| {
        owner == cx.node() || cx.membership.is_active(owner) || cx.membership.awaits_records(owner)
    };
    comparison.ranges.is_empty() && !comparison.newer_here.iter().chain(&comparison.newer_there).any(is_live)
}
