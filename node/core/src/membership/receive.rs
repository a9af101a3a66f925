//! Receiving packets: what is refused before foca sees it, and what others say about this very node.

use super::{
    CodecError, LifeId, Membership, RENEWAL_PAUSE, evidence::Cause, packet::Packet, spread::CONTRADICTIONS,
};
use crate::{
    id::{Epoch, NodeId},
    time::Moment,
};
use foca::{Header, Identity as _, Member, Message, State};
use std::collections::BTreeSet;

/// Why a packet was refused. Nothing has changed, except as noted.
#[derive(Debug, thiserror::Error)]
pub enum PacketError {
    /// The packet cannot be decoded.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The packet names another source than the connection does.
    #[error("{peer} sent a membership packet in the name of {claimed}")]
    ForeignSource {
        /// The node named in the connection's certificate.
        peer: NodeId,
        /// The node named in the packet.
        claimed: NodeId,
    },
    /// The source's epoch lies more than [`Epoch::MAX_AHEAD_MS`] ahead of our clock.
    #[error("the epoch {epoch} of node {node} lies more than 24 h ahead of this node's clock")]
    EpochAhead {
        /// The source.
        node: NodeId,
        /// Its epoch.
        epoch: Epoch,
    },
    /// The packet is too large, has trailing bytes, or comes from an unknown node while the member list is full; or foca
    /// refused it, after applying the piggybacked members but not the message.
    #[error("membership packet refused: {0}")]
    Refused(String),
}

/// Whether `update` forces the life that it concerns to renew, now or the next time: a suspicion in the last incarnation
/// cannot be refuted, because there is no higher one.
fn is_final(update: &Member<LifeId>) -> bool {
    match update.state() {
        State::Alive => false,
        State::Suspect => update.incarnation() >= u16::MAX - 1,
        State::Down => true,
    }
}

impl Membership {
    /// Processes a packet from `peer`, the node named in the connection's certificate. Statements about nodes that are not
    /// `proven` by signed records wait for [`Self::introduce`].
    pub fn receive(
        &mut self,
        now: Moment,
        unix_ms: u64,
        peer: &NodeId,
        packet: &[u8],
        proven: impl Fn(&NodeId) -> bool,
    ) -> Result<(), PacketError> {
        if self.is_silent(now) {
            return Ok(());
        }
        self.unix_ms = unix_ms;
        let read = Packet::read(&mut self.codec, packet)?;
        let Header { src, src_incarnation, message, .. } = read.header.clone();
        self.check_source(peer, &src)?;
        self.hear(now, peer);
        let full = self.foca.iter_membership_state().len() >= self.max_lives;
        if full && self.mirror.get(peer).is_none() {
            return Err(PacketError::Refused("the member list is full".into()));
        }
        let may_renew = self.may_renew(now);
        if matches!(message, Message::TurnUndead) && !may_renew {
            return Ok(());
        }
        if let Some(rtt) = self.prober.received(now, &read.header) {
            self.measured(now, peer, rtt);
        }
        if matches!(message, Message::Ack(_)) {
            self.suspicions.answered(now, &src);
        }
        self.look_for_usurper(&read.members);
        let own = self.foca.identity();
        let source = Member::new(src.clone(), src_incarnation, State::Alive);
        let told = read.members.iter().chain([&source]).filter(|update| update.id().node != own.node);
        let refuted: Vec<_> = read.members.iter().filter_map(|update| self.refutation(update)).collect();
        let news: BTreeSet<u64> =
            told.filter(|update| self.mirror.is_news(update)).map(|update| update.id().addr()).collect();
        let mut strangers = Vec::new();
        let taken = read.retain(&mut self.codec, packet, |member| {
            let id = member.id();
            if id.node == own.node {
                return !id.supersedes(own) && (may_renew || id != own || !is_final(member));
            }
            // The rest of the packet counts: the sender's clock, by which it has accepted that life, may be some seconds
            // ahead of ours.
            if !self.mirror.believes(id, unix_ms) {
                return false;
            }
            if self.mirror.get(&id.node).is_some() {
                // Most updates are already known, and foca would scan its members for each.
                return self.mirror.is_news(member);
            }
            let is_met = id.node == *peer || proven(&id.node);
            if !is_met && self.strangers.keep(now, peer, member, true) {
                strangers.push(id.node.clone());
            }
            is_met && !full
        })?;
        strangers.into_iter().for_each(|node| self.mirror.look_again(node));
        let result = self.foca.handle_data(&taken, &mut self.runtime);
        self.drain(now);
        if !news.is_empty() {
            // Nothing has changed for other nodes.
            self.compare(now, &Cause::Packet(peer.clone()), |tag| news.contains(&tag));
        }
        if !refuted.is_empty() {
            self.write_to(&src, Message::Gossip, refuted.into_iter().take(CONTRADICTIONS).collect());
        }
        self.tell_suspect(src);
        result.map_err(|error| PacketError::Refused(error.to_string()))
    }

    /// Refuses a packet whose source is not the node that the connection has proved, or whose epoch lies in the far future.
    pub(super) fn check_source(&self, peer: &NodeId, src: &LifeId) -> Result<(), PacketError> {
        if src.node != *peer {
            return Err(PacketError::ForeignSource { peer: peer.clone(), claimed: src.node.clone() });
        }
        if !self.mirror.believes(src, self.unix_ms) {
            return Err(PacketError::EpochAhead { node: src.node.clone(), epoch: src.epoch });
        }
        Ok(())
    }

    /// The newer state of a member if `update` is a suspicion that it has refuted. A sender that still holds this suspicion
    /// has missed the refutation, which is gossiped only once, and would declare a living member down for all.
    fn refutation(&self, update: &Member<LifeId>) -> Option<Member<LifeId>> {
        let known = self.mirror.get(&update.id().node)?;
        let refuted = update.state() == State::Suspect
            && known.state() == State::Alive
            && known.id() == update.id()
            && known.incarnation() > update.incarnation();
        refuted.then(|| known.clone())
    }

    /// Whether this node may renew itself. If a later life of it is known, only the caller can resolve the conflict.
    fn may_renew(&self, now: Moment) -> bool {
        self.usurper().is_none() && self.renewed_at.is_none_or(|last| now.since(last) >= RENEWAL_PAUSE)
    }

    pub(super) fn look_for_usurper(&mut self, members: &[Member<LifeId>]) {
        let own = self.own();
        let lives = members.iter().map(Member::id);
        let lives = lives.filter(|life| life.node == own.node && !life.epoch.is_too_far_ahead(self.unix_ms));
        let latest = lives.chain(self.usurper()).max_by_key(|life| life.order());
        self.usurper = latest.filter(|life| life.supersedes(own)).cloned();
    }
}
