//! Spreading the cluster's policy. Only stamps are pushed and compared; the document goes to whoever lacks it.
//!
//! A *stamp* is the small value that identifies a signed version and orders it among others; the greater stamp wins.

use super::wanted::Wanted;
use crate::{
    engine::{Peer, View, context::Context, members::neighbours::Neighbours},
    policy::{PolicyRefusal, Revision},
};
use p2p_proto::v1::{PolicyOffer, PolicyStamp, SignedPolicy, gossip_message::Kind};
use p2p_types::{MonotonicTime, NodeId};
use std::{cmp::Ordering, collections::BTreeMap, sync::Arc, time::Duration};

/// How long a peer is not sent the same document again, and is ignored after it has sent an invalid document.
const DELAY: Duration = Duration::from_secs(1);

/// A node's version of the policy, and what it knows of other versions.
#[derive(Clone, Debug, Default)]
pub struct PolicyVersions {
    /// The newest version.
    pub current: Option<Arc<Revision>>,
    /// A former version of this node, which lost to a version that was applied on the other side of a partition.
    pub discarded: Option<Arc<Revision>>,
    /// Why the last offer was refused, unless another was accepted since.
    pub refusal: Option<PolicyRefusal>,
    /// Whether a policy is known to exist whose signer is evicted. A node without a policy then knows that its cluster has one.
    pub orphaned: bool,
    /// The highest version that a peer has offered, even if this node could not accept it. A version that is applied here must
    /// exceed it.
    pub offered: u64,
}

/// Revisions are compared by pointer, which is cheaper than comparing their documents.
impl PartialEq for PolicyVersions {
    fn eq(&self, other: &Self) -> bool {
        let pointer = |revision: &Option<Arc<Revision>>| revision.as_ref().map(Arc::as_ptr);
        pointer(&self.current) == pointer(&other.current)
            && pointer(&self.discarded) == pointer(&other.discarded)
            && self.refusal == other.refusal
            && self.orphaned == other.orphaned
            && self.offered == other.offered
    }
}

/// This node's copy of the policy, and the state of its exchange with peers.
#[derive(Debug, Default)]
pub(crate) struct Replica {
    state: PolicyVersions,
    /// When the first offer of a peer was handled after a version was discarded, in Unix milliseconds. Only a version that was
    /// applied since then resolves the conflict.
    conflict_noticed_ms: Option<u64>,
    /// When each peer was last sent the document.
    sent_at: BTreeMap<NodeId, MonotonicTime>,
    /// When each peer last sent an invalid document.
    refused_at: BTreeMap<NodeId, MonotonicTime>,
    /// The request for a newer version. There is only one policy, so the subject is `()`.
    wanted: Wanted<(), PolicyStamp>,
}

impl Replica {
    pub(crate) fn state(&self) -> &PolicyVersions {
        &self.state
    }

    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        self.wanted.next_deadline()
    }

    /// Repeats the requests that have had no response.
    pub(crate) fn tick(&mut self, cx: &mut Context, now: MonotonicTime) {
        for peer in self.wanted.take_due(now).keys() {
            self.send_stamp(cx, peer);
        }
    }

    /// Takes a verified version if it is newer, and sends its stamp to the `audience`: the neighbours, and the nodes that have
    /// just connected.
    pub(crate) fn adopt(&mut self, cx: &mut Context, new: Arc<Revision>, neighbours: &Neighbours) {
        if Revision::order(&new.stamp) <= Revision::order(&self.stamp()) {
            return;
        }
        if let Some(old) = self.state.current.take()
            && old.stamp.digest != new.stamp.digest
        {
            self.track_conflict(old, &new);
        }
        self.state.current = Some(new);
        self.state.refusal = None;
        self.sent_at.clear();
        for peer in neighbours.audience(cx) {
            self.send_stamp(cx, &peer.node);
        }
    }

    /// Stores the `old` version as discarded if the `new` version conflicts with it. Otherwise the new version resolves any
    /// earlier conflict.
    fn track_conflict(&mut self, old: Arc<Revision>, new: &Revision) {
        // A version from before the conflict was known has merely arrived late, and cannot have resolved it.
        let is_late = self.conflict_noticed_ms.is_some_and(|noticed| new.content.applied_at_ms < noticed);
        if new.conflicts_with(&old) {
            self.state.discarded = Some(old);
            self.conflict_noticed_ms = None;
        } else if !is_late {
            self.state.discarded = None;
            self.conflict_noticed_ms = None;
        }
    }

    /// The stamp of the current version, or the default, which is older than any.
    fn stamp(&self) -> PolicyStamp {
        self.state.current.as_ref().map(|current| current.stamp.clone()).unwrap_or_default()
    }

    /// Sends `peer` the stamp of this node's version, or the default stamp. A peer with a newer version responds with its
    /// document.
    pub(crate) fn send_stamp(&self, cx: &mut Context, peer: &NodeId) {
        cx.send_to_node(peer, Kind::Policy(PolicyOffer { stamp: Some(self.stamp()), policy: None }));
    }

    /// Sends the document to a peer that has just connected and may lack it. That precedes all records, so a node that knows
    /// any member also knows the policy.
    pub(crate) fn introduce(&self, cx: &mut Context, peer: &Peer, view: &View) {
        let Some(current) = &self.state.current else { return };
        // Only the records of the peer's present start prove that it has a policy. Such a peer gets just the stamp, and requests
        // the document if its own is older.
        let has_a_policy = view.members.get(&peer.identity.node).is_some_and(|member| {
            member.current && member.epoch == peer.identity.epoch && member.records.node.policy.is_some()
        });
        let policy = if has_a_policy { None } else { Some(current.signed.clone()) };
        let offer = PolicyOffer { stamp: Some(current.stamp.clone()), policy };
        cx.send(&peer.identity, Kind::Policy(offer));
    }

    /// Handles an offer: whichever of the two nodes has the newer version sends it to the other.
    pub(crate) fn receive(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        offer: PolicyOffer,
        neighbours: &Neighbours,
    ) {
        for peers in [&mut self.sent_at, &mut self.refused_at] {
            peers.retain(|_, at| now.since(*at) < DELAY);
        }
        if self.refused_at.contains_key(peer) {
            return;
        }
        let ours = self.stamp();
        let theirs = offer.stamp.unwrap_or_default();
        if Revision::is_credible(theirs.version, unix_ms) {
            self.state.offered = self.state.offered.max(theirs.version);
        }
        match Revision::order(&theirs).cmp(&Revision::order(&ours)) {
            Ordering::Equal => {}
            Ordering::Less => self.send_document(cx, now, peer, ours),
            Ordering::Greater => match offer.policy {
                None => self.request(cx, now, peer, theirs),
                Some(signed) => match verify(cx, signed, unix_ms) {
                    Ok(revision) => self.accept(cx, now, revision, neighbours),
                    Err(refusal) => self.refuse(now, peer, refusal),
                },
            },
        }
        if self.state.discarded.is_some() {
            self.conflict_noticed_ms.get_or_insert(unix_ms);
        }
    }

    /// Sends the current document to a peer that is behind, at most once per [`DELAY`].
    fn send_document(&mut self, cx: &mut Context, now: MonotonicTime, peer: &NodeId, stamp: PolicyStamp) {
        if self.sent_at.contains_key(peer) {
            return;
        }
        self.sent_at.insert(peer.clone(), now);
        let policy = self.state.current.as_ref().map(|current| current.signed.clone());
        cx.send_to_node(peer, Kind::Policy(PolicyOffer { stamp: Some(stamp), policy }));
    }

    /// Requests an `offered` version, unless a request is in flight. This node's older stamp is the request.
    fn request(&mut self, cx: &mut Context, now: MonotonicTime, peer: &NodeId, offered: PolicyStamp) {
        if self.wanted.record_offer(now, &(), peer, offered) {
            self.send_stamp(cx, peer);
        }
    }

    /// Adopts a verified version that a peer has sent. Only offers of newer versions are still wanted.
    fn accept(&mut self, cx: &mut Context, now: MonotonicTime, revision: Revision, neighbours: &Neighbours) {
        self.adopt(cx, Arc::new(revision), neighbours);
        let current = self.stamp();
        self.wanted.record_arrival(now, &(), |offered| Revision::order(offered) > Revision::order(&current));
    }

    /// Records why a document from `peer` was refused, and ignores that peer for [`DELAY`].
    fn refuse(&mut self, now: MonotonicTime, peer: &NodeId, refusal: PolicyRefusal) {
        self.refused_at.insert(peer.clone(), now);
        self.state.orphaned |= matches!(refusal, PolicyRefusal::Evicted(_));
        self.state.refusal = Some(refusal);
    }
}

fn verify(cx: &Context, signed: SignedPolicy, unix_ms: u64) -> Result<Revision, PolicyRefusal> {
    let keyring = cx.keyring.as_ref();
    let revision = Revision::decode(signed, keyring)?;
    revision.verify(&cx.cluster, unix_ms, keyring, |node| cx.is_banned(node))?;
    Ok(revision)
}
