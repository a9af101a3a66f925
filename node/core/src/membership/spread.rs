//! Who receives news about members, and what a newly met node is told.

use super::{LifeId, Liveness, MAX_PACKET, Membership, PacketError, evidence::Cause, packet::Packet};
use crate::{id::NodeId, time::Moment};
use bytes::Bytes;
use foca::{Header, Member, Message, State};

/// The maximum number of members in one part of a list.
const LIST_PART: usize = 512;
/// The number of members in a packet that contradicts a list: as many as always fit, however long their names are.
pub(super) const CONTRADICTIONS: usize = 8;
/// The maximum number of contradicting packets per part of a list. The rest follows with the next comparison of members.
const MAX_CONTRADICTING: usize = 8;
/// The maximum size of a part of a list, in bytes.
pub const MAX_LIST_PART: usize = 128 * 1024;

impl Membership {
    /// Sets the recipients of news, which otherwise goes to random members. Each new connection costs both ends a handshake,
    /// and a few permanent ones spread news as far. Neighbours are also probed, guests are not.
    pub fn set_neighbours(&mut self, neighbours: Vec<LifeId>, guests: Vec<LifeId>) {
        self.neighbours = neighbours;
        self.guests = guests;
    }

    /// Redirects gossip from foca's random recipients to neighbours and guests in turn.
    pub(super) fn readdress(&mut self, to: LifeId, packet: Bytes) -> (LifeId, Bytes) {
        self.turn = self.turn.checked_add(1).unwrap_or_default();
        let audience = self.neighbours.len() + self.guests.len();
        let next = self
            .turn
            .checked_rem(audience)
            .and_then(|turn| self.neighbours.iter().chain(&self.guests).nth(turn));
        let Some(neighbour) = next.cloned() else { return (to, packet) };
        let readdressed = Packet::read(&mut self.codec, &packet).ok().and_then(|mut read| {
            read.header.dst = neighbour.clone();
            read.write(&mut self.codec).ok()
        });
        match readdressed {
            // foca filled the packet up to the limit for a recipient with a shorter name.
            Some(packet) if packet.len() <= MAX_PACKET => (neighbour, packet),
            Some(_) | None => (to, packet),
        }
    }

    /// All active members as text, including this node. Two nodes that know the same members return the same text.
    pub fn roll(&self) -> String {
        use std::fmt::Write as _;
        let mut lives: Vec<&LifeId> = self.active().chain([self.own()]).collect();
        lives.sort_by(|one, other| one.node.cmp(&other.node));
        lives.iter().fold(String::new(), |mut text, life| {
            let written = writeln!(text, "{} {} {}", life.node, life.epoch, life.generation);
            debug_assert!(written.is_ok(), "a String takes everything");
            text
        })
    }

    /// A value that changes whenever the result of [`Self::roll`] may have changed.
    pub fn roll_version(&self) -> (u64, &LifeId) {
        (self.mirror.version(), self.own())
    }

    /// The list of all active members except `to`, in as many parts as necessary. foca answers a newcomer with one packet,
    /// some 40 members, and leaves the rest to chance.
    pub fn list_for(&mut self, to: &LifeId) -> Vec<Bytes> {
        let header = Header {
            src: self.foca.identity().clone(),
            // The lowest incarnation, which overrides nothing that others know of this node.
            src_incarnation: 0,
            dst: to.clone(),
            message: Message::Gossip,
        };
        let members: Vec<_> = self.foca.iter_members().filter(|member| member.id().node != to.node).collect();
        let parts = members.chunks(LIST_PART).map(|part| {
            let members = part.iter().map(|member| (*member).clone()).collect();
            (Packet { header: header.clone(), members }).write(&mut self.codec)
        });
        parts.filter_map(Result::ok).collect()
    }

    /// Processes a part of another node's list. It is old news and not passed on. Suspects in it count as ordinary members,
    /// since they may have refuted by now, and the refutation is not repeated. If the list contains a life that is down
    /// here, the peer has missed its end and is told, because nothing else might ever tell it. Nodes that are not `proven`
    /// wait, as in [`Self::receive`].
    pub fn take_list(
        &mut self,
        now: Moment,
        unix_ms: u64,
        peer: &NodeId,
        part: &[u8],
        proven: impl Fn(&NodeId) -> bool,
    ) -> Result<(), PacketError> {
        if self.is_silent(now) {
            return Ok(());
        }
        self.unix_ms = unix_ms;
        let read = Packet::read_up_to(&mut self.codec, part, MAX_LIST_PART)?;
        let src = &read.header.src;
        self.check_source(peer, src)?;
        self.hear(now, peer);
        self.look_for_usurper(&read.members);
        let own = self.foca.identity().node.clone();
        let ended: Vec<_> = read.members.iter().filter_map(|listed| self.end_of(listed)).collect();
        let room = self.max_lives.saturating_sub(self.foca.iter_membership_state().len());
        // Updates for known members arrive by gossip, with all their consequences.
        let is_news = |life: &LifeId| {
            self.mirror.believes(life, unix_ms)
                && self
                    .get(&life.node)
                    .is_none_or(|(known, liveness)| liveness == Liveness::Down || life.supersedes(known))
        };
        let news = read.members.into_iter();
        let (mut new, strangers): (Vec<_>, Vec<_>) = news
            .filter(|member| member.state() != State::Down && member.id().node != own && is_news(member.id()))
            .map(|member| Member::new(member.id().clone(), member.incarnation(), State::Alive))
            .take(2 * LIST_PART)
            .partition(|member| self.mirror.get(&member.id().node).is_some() || proven(&member.id().node));
        new.truncate(room);
        for member in strangers {
            if self.strangers.keep(now, peer, &member, false) {
                self.mirror.look_again(member.id().node.clone());
            }
        }
        let result = self.foca.apply_many(new.into_iter(), false, &mut self.runtime);
        self.settle(now, result, &Cause::Packet(peer.clone()));
        for packet in ended.chunks(CONTRADICTIONS).take(MAX_CONTRADICTING) {
            self.write_to(src, Message::Gossip, packet.to_vec());
        }
        Ok(())
    }

    /// The end of a life that `listed` shows as active, if it is known here.
    fn end_of(&self, listed: &Member<LifeId>) -> Option<Member<LifeId>> {
        let (life, liveness) = self.get(&listed.id().node)?;
        let ended =
            liveness == Liveness::Down && listed.state() != State::Down && !listed.id().supersedes(life);
        ended.then(|| Member::new(life.clone(), listed.incarnation(), State::Down))
    }
}
