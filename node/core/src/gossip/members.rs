//! Comparison of member lists, for changes that gossip has missed or never told a newcomer.

use super::{Engine, Kind};
use crate::{Moment, NodeId, membership::Identity};
use bytes::Bytes;
use p2p_proto::v1::Digest;
use std::time::Duration;

/// The delay of an additional comparison after a change of members.
pub(super) const COMPARE_SOON: Duration = Duration::from_secs(1);

/// The minimum time between two lists sent to the same peer, whether it asks or answers.
const LIST_PAUSE: Duration = Duration::from_millis(500);

/// The hash of one version of the member list.
pub(super) struct Roll {
    version: u64,
    own: Identity,
    hash: Bytes,
}

impl Engine {
    /// The hash of the members that this node knows.
    pub(super) fn roll_hash(&mut self) -> Bytes {
        let (version, own) = self.membership.roll_version();
        if let Some(roll) = self.roll.as_ref().filter(|roll| roll.version == version && roll.own == *own) {
            return roll.hash.clone();
        }
        let hash = Bytes::copy_from_slice(&self.keyring.digest(self.membership.roll().as_bytes())[..16]);
        self.roll = Some(Roll { version, own: own.clone(), hash: hash.clone() });
        hash
    }

    pub(super) fn send_list(&mut self, to: &Identity) {
        for part in self.membership.list_for(to) {
            self.send(to.node.clone(), to.address, Kind::MemberList(part));
        }
    }

    /// Sends the member list to a peer whose hash differs. If the peer still knows more, it then sends its own.
    pub(super) fn compare_members(&mut self, now: Moment, peer: &NodeId, theirs: &Digest) {
        // A list costs more than the question.
        self.listed.retain(|_, at| now.since(*at) < LIST_PAUSE);
        if theirs.members.len() != 16 || self.listed.contains_key(peer) {
            return;
        }
        let members = self.roll_hash();
        let Some(life) = self.membership.get(peer).map(|(life, _)| life.clone()) else { return };
        if members == theirs.members {
            return;
        }
        self.send_list(&life);
        self.listed.insert(peer.clone(), now);
        if !theirs.answer {
            let answer = Digest { members, answer: true, ..Digest::default() };
            self.send(life.node.clone(), life.address, Kind::Digest(answer));
        }
    }

    /// Schedules a comparison soon after members have changed, since others may know more.
    pub(super) fn compare_soon(&mut self, now: Moment) {
        self.exchange_at = self.exchange_at.min(now + self.membership.stretch(COMPARE_SOON));
    }
}
