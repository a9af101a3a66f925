//! Spreading the cluster's policy. Only stamps are pushed and compared; the document goes to whoever lacks it.

use super::{Engine, Kind, Peer, wanted::Wanted};
use crate::{
    Moment, NodeId,
    policy::{PolicyRefusal, Revision},
};
use p2p_proto::v1::{PolicyOffer, PolicyStamp};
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
pub(super) struct Replica {
    held: HeldPolicy,
    /// When this node, in contact with a peer, first knew of the discarded version, in Unix milliseconds.
    conflict_noticed_ms: Option<u64>,
    sent: BTreeMap<NodeId, Moment>,
    refused: BTreeMap<NodeId, Moment>,
    pub(super) wanted: Wanted<(), PolicyStamp>,
}

impl Engine {
    /// What this node holds of the policy.
    #[doc(hidden)]
    pub fn policy(&self) -> &HeldPolicy {
        &self.policy.held
    }

    /// Takes a version that needs no verification, because this node has signed or stored it, and spreads it if it is newer.
    #[doc(hidden)]
    pub fn adopt_policy(&mut self, new: Arc<Revision>) {
        if Revision::order(&new.stamp) <= Revision::order(&self.policy_stamp()) {
            return;
        }
        let held = &mut self.policy.held;
        if let Some(old) = held.current.take().filter(|old| old.stamp.digest != new.stamp.digest) {
            let noticed = &mut self.policy.conflict_noticed_ms;
            // A version from before the conflict was known has merely arrived late, and cannot have resolved it.
            if noticed.is_none_or(|noticed| new.content.applied_at_ms >= noticed) || new.conflicts_with(&old)
            {
                held.discarded = new.conflicts_with(&old).then_some(old);
                *noticed = None;
            }
        }
        (held.current, held.refusal) = (Some(new), None);
        self.policy.sent.clear();
        for peer in self.neighbours().into_iter().chain(self.guests()) {
            self.offer_policy(&peer.node);
        }
    }

    fn policy_stamp(&self) -> PolicyStamp {
        self.policy.held.current.as_ref().map(|held| held.stamp.clone()).unwrap_or_default()
    }

    /// Tells `peer` which version this node holds, if any.
    pub(super) fn offer_policy(&mut self, peer: &NodeId) {
        if self.policy.held.current.is_some() {
            self.send_stamp(peer);
        }
    }

    /// A peer with a newer version responds with that.
    pub(super) fn send_stamp(&mut self, peer: &NodeId) {
        self.send_known(peer, Kind::Policy(PolicyOffer { stamp: Some(self.policy_stamp()), policy: None }));
    }

    /// Sends the document to a peer that has just connected and may lack it. That precedes all records, so a node that knows
    /// any member also knows the policy.
    pub(super) fn introduce_policy(&mut self, peer: &Peer) {
        let Some(held) = self.policy.held.current.clone() else { return };
        let member = self
            .members()
            .get(&peer.identity.node)
            .filter(|it| it.current && it.epoch == peer.identity.epoch);
        let theirs = member.and_then(|member| member.records.node.policy.as_ref());
        let policy = theirs.is_none().then(|| held.signed.clone());
        let offer = PolicyOffer { stamp: Some(held.stamp.clone()), policy };
        self.send(peer.identity.node.clone(), peer.identity.address, Kind::Policy(offer));
    }

    pub(super) fn receive_policy(&mut self, now: Moment, unix_ms: u64, peer: &NodeId, offer: PolicyOffer) {
        let Replica { sent, refused, .. } = &mut self.policy;
        for peers in [sent, &mut *refused] {
            peers.retain(|_, at| now.since(*at) < PAUSE);
        }
        if refused.contains_key(peer) {
            return;
        }
        let (ours, theirs) = (self.policy_stamp(), offer.stamp.unwrap_or_default());
        if Revision::is_credible(theirs.version, unix_ms) {
            self.policy.held.offered = self.policy.held.offered.max(theirs.version);
        }
        match (Revision::order(&theirs).cmp(&Revision::order(&ours)), offer.policy) {
            (std::cmp::Ordering::Equal, _) => {}
            (std::cmp::Ordering::Less, _) => {
                if !self.policy.sent.contains_key(peer) {
                    self.policy.sent.insert(peer.clone(), now);
                    let policy = self.policy.held.current.as_ref().map(|held| held.signed.clone());
                    self.send_known(peer, Kind::Policy(PolicyOffer { stamp: Some(ours), policy }));
                }
            }
            (std::cmp::Ordering::Greater, None) => {
                if self.policy.wanted.offered(now, &(), peer, theirs) {
                    self.send_stamp(peer);
                }
            }
            (std::cmp::Ordering::Greater, Some(signed)) => {
                let keyring = self.keyring.as_ref();
                let verified = Revision::decode(signed, keyring).and_then(|revision| {
                    revision.verify(&self.config.cluster, unix_ms, keyring, |node| self.is_banned(node))?;
                    Ok(revision)
                });
                match verified {
                    Ok(revision) => {
                        self.adopt_policy(Arc::new(revision));
                        let held = self.policy_stamp();
                        let is_news =
                            |offered: &PolicyStamp| Revision::order(offered) > Revision::order(&held);
                        self.policy.wanted.arrived(now, &(), is_news);
                    }
                    Err(refusal) => {
                        self.policy.refused.insert(peer.clone(), now);
                        self.policy.held.orphaned |= matches!(refusal, PolicyRefusal::Evicted(_));
                        self.policy.held.refusal = Some(refusal);
                    }
                }
            }
        }
        if self.policy.held.discarded.is_some() {
            self.policy.conflict_noticed_ms.get_or_insert(unix_ms);
        }
    }
}
