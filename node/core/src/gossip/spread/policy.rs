//! Spreading the cluster's policy. Only stamps are pushed and compared; the document goes to whoever lacks it.

use super::wanted::Wanted;
use crate::{
    Moment, NodeId,
    gossip::{Peer, View, context::Context, members::neighbours::Neighbours},
    policy::{PolicyRefusal, Revision},
};
use p2p_proto::v1::{PolicyOffer, PolicyStamp, gossip_message::Kind};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// How long a peer is not sent the same document again, and is ignored after it has sent a bad one.
const PAUSE: Duration = Duration::from_secs(1);

/// What a node holds of the policy.
#[derive(Clone, Debug, Default)]
pub struct HeldPolicy {
    /// The newest version.
    pub current: Option<Arc<Revision>>,
    /// A version that this node held, and that lost to one applied on the other side of a partition.
    pub discarded: Option<Arc<Revision>>,
    /// Why the last offer was refused, unless another was accepted since.
    pub refusal: Option<PolicyRefusal>,
    /// Whether a policy is known to exist, whose signer is evicted.
    pub orphaned: bool,
    /// The highest version that a peer has offered, even if this node could not accept it.
    pub offered: u64,
}

impl PartialEq for HeldPolicy {
    fn eq(&self, other: &Self) -> bool {
        let key = |it: &Self| [&it.current, &it.discarded].map(|revision| revision.as_ref().map(Arc::as_ptr));
        key(self) == key(other)
            && (&self.refusal, self.orphaned, self.offered) == (&other.refusal, other.orphaned, other.offered)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Replica {
    held: HeldPolicy,
    /// When this node, in contact with a peer, first knew of the discarded version, in Unix milliseconds.
    conflict_noticed_ms: Option<u64>,
    sent: BTreeMap<NodeId, Moment>,
    refused: BTreeMap<NodeId, Moment>,
    wanted: Wanted<(), PolicyStamp>,
}

impl Replica {
    pub(crate) fn held(&self) -> &HeldPolicy {
        &self.held
    }

    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        self.wanted.next_deadline()
    }

    /// Repeats the requests that have had no response.
    pub(crate) fn tick(&mut self, cx: &mut Context, now: Moment) {
        for peer in self.wanted.take_due(now).keys() {
            self.send_stamp(cx, peer);
        }
    }

    /// Takes a verified version, and spreads it if it is newer.
    pub(crate) fn adopt(&mut self, cx: &mut Context, new: Arc<Revision>, neighbours: &Neighbours) {
        if Revision::order(&new.stamp) <= Revision::order(&self.stamp()) {
            return;
        }
        let held = &mut self.held;
        if let Some(old) = held.current.take().filter(|old| old.stamp.digest != new.stamp.digest) {
            let noticed = &mut self.conflict_noticed_ms;
            // A version from before the conflict was known has merely arrived late, and cannot have resolved it.
            if noticed.is_none_or(|noticed| new.content.applied_at_ms >= noticed) || new.conflicts_with(&old)
            {
                held.discarded = new.conflicts_with(&old).then_some(old);
                *noticed = None;
            }
        }
        (held.current, held.refusal) = (Some(new), None);
        self.sent.clear();
        for peer in neighbours.audience(cx) {
            self.send_stamp(cx, &peer.node);
        }
    }

    fn stamp(&self) -> PolicyStamp {
        self.held.current.as_ref().map(|held| held.stamp.clone()).unwrap_or_default()
    }

    /// Tells `peer` which version this node holds, or that it holds none. A peer with a newer version responds with that.
    pub(crate) fn send_stamp(&self, cx: &mut Context, peer: &NodeId) {
        cx.send_known(peer, Kind::Policy(PolicyOffer { stamp: Some(self.stamp()), policy: None }));
    }

    /// Sends the document to a peer that has just connected and may lack it. That precedes all records, so a node that knows
    /// any member also knows the policy.
    pub(crate) fn introduce(&self, cx: &mut Context, peer: &Peer, view: &View) {
        let Some(held) = &self.held.current else { return };
        let member =
            view.members.get(&peer.identity.node).filter(|it| it.current && it.epoch == peer.identity.epoch);
        let theirs = member.and_then(|member| member.records.node.policy.as_ref());
        let policy = theirs.is_none().then(|| held.signed.clone());
        let offer = PolicyOffer { stamp: Some(held.stamp.clone()), policy };
        cx.send(&peer.identity, Kind::Policy(offer));
    }

    pub(crate) fn receive(
        &mut self,
        cx: &mut Context,
        now: Moment,
        unix_ms: u64,
        peer: &NodeId,
        offer: PolicyOffer,
        neighbours: &Neighbours,
    ) {
        for peers in [&mut self.sent, &mut self.refused] {
            peers.retain(|_, at| now.since(*at) < PAUSE);
        }
        if self.refused.contains_key(peer) {
            return;
        }
        let (ours, theirs) = (self.stamp(), offer.stamp.unwrap_or_default());
        if Revision::is_credible(theirs.version, unix_ms) {
            self.held.offered = self.held.offered.max(theirs.version);
        }
        match (Revision::order(&theirs).cmp(&Revision::order(&ours)), offer.policy) {
            (std::cmp::Ordering::Equal, _) => {}
            (std::cmp::Ordering::Less, _) => {
                if !self.sent.contains_key(peer) {
                    self.sent.insert(peer.clone(), now);
                    let policy = self.held.current.as_ref().map(|held| held.signed.clone());
                    cx.send_known(peer, Kind::Policy(PolicyOffer { stamp: Some(ours), policy }));
                }
            }
            (std::cmp::Ordering::Greater, None) => {
                if self.wanted.offered(now, &(), peer, theirs) {
                    self.send_stamp(cx, peer);
                }
            }
            (std::cmp::Ordering::Greater, Some(signed)) => {
                let keyring = cx.keyring.as_ref();
                let verified = Revision::decode(signed, keyring).and_then(|revision| {
                    revision.verify(&cx.cluster, unix_ms, keyring, |node| cx.is_banned(node))?;
                    Ok(revision)
                });
                match verified {
                    Ok(revision) => {
                        self.adopt(cx, Arc::new(revision), neighbours);
                        let held = self.stamp();
                        let is_news =
                            |offered: &PolicyStamp| Revision::order(offered) > Revision::order(&held);
                        self.wanted.arrived(now, &(), is_news);
                    }
                    Err(refusal) => {
                        self.refused.insert(peer.clone(), now);
                        self.held.orphaned |= matches!(refusal, PolicyRefusal::Evicted(_));
                        self.held.refusal = Some(refusal);
                    }
                }
            }
        }
        if self.held.discarded.is_some() {
            self.conflict_noticed_ms.get_or_insert(unix_ms);
        }
    }
}
