//! What foca may see of a packet or of a list of members.
//!
//! foca, the SWIM library, believes whatever it is given. So this filter keeps out what a faulty or stolen peer could abuse: a
//! false source, epochs in the far future, members without signed records, and demands that this node *renew* itself (go on as a
//! later life) too often. It also keeps out later lives of this node, which foca would declare down in response.
//!
//! An *update* is a statement about one member, which travels in a packet. A *list* names all members that its sender considers
//! active (alive or suspect), and arrives in parts. The *mirror* is this node's indexed copy of foca's members.

use super::{
    LifeId,
    lists::LIST_PART,
    mirror::Mirror,
    packet::{CodecError, Packet},
    swim::Swim,
    unverified::Unverified,
};
use bytes::Bytes;
use foca::{Member, Message, State};
use p2p_types::{
    id::{Epoch, NodeId},
    time::MonotonicTime,
};

/// Why a packet was refused. Nothing has changed, except as noted.
#[derive(Debug, thiserror::Error)]
pub enum PacketError {
    /// The packet cannot be decoded.
    #[error("malformed membership packet: {0}")]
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

/// Whether `update` forces the life that it concerns to renew, now or the next time: a suspicion in the last incarnation cannot
/// be refuted, because there is no higher incarnation.
fn forces_renewal_of_subject(update: &Member<LifeId>) -> bool {
    match update.state() {
        State::Alive => false,
        State::Suspect => update.incarnation() >= u16::MAX - 1,
        State::Down => true,
    }
}

/// foca never sees a later life of this node, and sees an update that ends the life `own` only if this node `may_renew` itself.
fn may_see_about_this_node(update: &Member<LifeId>, own: &LifeId, may_renew: bool) -> bool {
    if update.id().supersedes(own) {
        return false;
    }
    let forces_renewal = update.id() == own && forces_renewal_of_subject(update);
    may_renew || !forces_renewal
}

/// Whether a `listed` member is new: an active life of another node, which here is not active, or is active in an earlier life.
/// Updates for known members arrive by gossip, with all their consequences.
fn is_new_in_list(listed: &Member<LifeId>, swim: &Swim, unix_ms: u64) -> bool {
    let life = listed.id();
    listed.state() != State::Down
        && life.node != swim.own().node
        && swim.mirror.is_plausible(life, unix_ms)
        && swim.mirror.active(&life.node).is_none_or(|known| life.supersedes(known.id()))
}

/// The arrival of a packet, or of a part of a list.
pub(super) struct Arrival<'a> {
    pub(super) now: MonotonicTime,
    pub(super) unix_ms: u64,
    /// The node named in the connection's certificate.
    pub(super) peer: &'a NodeId,
    /// Whether the signed records of a node are here.
    pub(super) has_records: &'a dyn Fn(&NodeId) -> bool,
}

impl Arrival<'_> {
    /// Refuses a packet whose source is not the node that the connection has proved, or whose epoch lies in the far future.
    pub(super) fn check_source(&self, src: &LifeId, mirror: &Mirror) -> Result<(), PacketError> {
        if src.node != *self.peer {
            return Err(PacketError::ForeignSource { peer: self.peer.clone(), claimed: src.node.clone() });
        }
        if !mirror.is_plausible(src, self.unix_ms) {
            return Err(PacketError::EpochAhead { node: src.node.clone(), epoch: src.epoch });
        }
        Ok(())
    }

    /// The `packet` that was read from `bytes`, with only the updates that foca may see. Updates about nodes without records are
    /// stored in `unverified`. The `withheld` updates are dropped, too: verdicts whose members still get time to refute them, and
    /// suspicions that this node has already refuted.
    pub(super) fn filter_packet(
        &self,
        packet: Packet,
        bytes: &[u8],
        withheld: &[Member<LifeId>],
        may_renew: bool,
        swim: &mut Swim,
        unverified: &mut Unverified,
    ) -> Result<Bytes, PacketError> {
        packet.retain(bytes, |member| {
            if withheld.contains(member) {
                return false;
            }
            let id = member.id();
            if id.node == swim.own().node {
                return may_see_about_this_node(member, swim.own(), may_renew);
            }
            // Only this update is dropped, not the whole packet: the sender's clock, by which it has accepted that life, may be
            // some seconds ahead of ours.
            if !swim.mirror.is_plausible(id, self.unix_ms) {
                return false;
            }
            if swim.mirror.get(&id.node).is_some() {
                // Most updates are already known, and foca would scan its members for each.
                return swim.mirror.is_news(member);
            }
            let is_verified = id.node == *self.peer || (self.has_records)(&id.node);
            let is_gossip = true;
            if !is_verified && unverified.store(self.now, self.peer, member, is_gossip) {
                swim.mirror.mark_changed(id.node.clone());
            }
            is_verified && swim.free_capacity() > 0
        })
    }

    /// Returns the `listed` members that foca may see, all as alive. Members without records are stored in `unverified` instead.
    pub(super) fn filter_list(
        &self,
        listed: &[Member<LifeId>],
        swim: &mut Swim,
        unverified: &mut Unverified,
    ) -> Vec<Member<LifeId>> {
        let news = listed.iter().filter(|member| is_new_in_list(member, swim, self.unix_ms));
        let mut new = Vec::new();
        let mut without_records = Vec::new();
        // A proper part has at most `LIST_PART` members, so this limit only bounds the work for an oversized part.
        for member in news.take(2 * LIST_PART) {
            let node = &member.id().node;
            let alive = Member::new(member.id().clone(), member.incarnation(), State::Alive);
            if swim.mirror.get(node).is_some() || (self.has_records)(node) {
                new.push(alive);
            } else {
                without_records.push(alive);
            }
        }
        new.truncate(swim.free_capacity());
        let is_gossip = false;
        for member in without_records {
            if unverified.store(self.now, self.peer, &member, is_gossip) {
                swim.mirror.mark_changed(member.id().node.clone());
            }
        }
        new
    }
}

/// Addresses `packet` to `own` if it has news for a life that this process has since renewed. Returns its new encoding. foca
/// would ignore the packet, so two members that renew at once would ignore each other.
pub(super) fn readdress(packet: &mut Packet, own: &LifeId) -> Result<Option<Bytes>, CodecError> {
    let to = &packet.header.dst;
    let is_this_process = to.node == own.node && to.epoch == own.epoch && to.instance == own.instance;
    let is_renewed = is_this_process && to.generation < own.generation;
    if !is_renewed || !matches!(packet.header.message, Message::Gossip | Message::Feed) {
        return Ok(None);
    }
    packet.header.dst = own.clone();
    packet.write().map(Some)
}
