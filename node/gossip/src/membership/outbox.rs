//! The packets to send, and who receives news about members.
//!
//! foca, the SWIM library, addresses its gossip to random members. Each node would then need a connection to every other node,
//! and each connection costs both ends a TLS handshake. So gossip is redirected to the *audience*: this node's few neighbours, to
//! which it stays connected anyway, and its guests, the nodes that have just connected. These spread news as far. Other packets,
//! such as probes and their responses, keep their recipient.

use super::{LifeId, MAX_PACKET, packet::Packet};
use crate::queue::take_first;
use bytes::Bytes;
use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct Outbox {
    packets: VecDeque<(LifeId, Bytes)>,
    /// The recipients of gossip that foca would send to random members.
    audience: Vec<LifeId>,
    /// The round-robin position in `audience`.
    turn: usize,
}

impl Outbox {
    pub(super) fn set_audience(&mut self, audience: Vec<LifeId>) {
        self.audience = audience;
    }

    pub(super) fn pop(&mut self) -> Option<(LifeId, Bytes)> {
        take_first(&mut self.packets)
    }

    pub(super) fn clear(&mut self) {
        self.packets.clear();
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }

    pub(super) fn send(&mut self, packet: Packet) {
        match packet.write() {
            Ok(bytes) => self.send_encoded(packet.header.dst, bytes),
            Err(error) => debug_assert!(false, "a packet was not encoded: {error}"),
        }
    }

    pub(super) fn send_encoded(&mut self, to: LifeId, packet: Bytes) {
        self.packets.push_back((to, packet));
    }

    /// Redirects gossip from foca's random recipient `to` to the audience in turn. The packet still goes to `to` while there is
    /// no audience, or if it cannot be readdressed.
    pub(super) fn send_gossip(&mut self, to: LifeId, packet: Bytes) {
        self.turn = self.turn.wrapping_add(1);
        if !self.audience.is_empty() {
            let recipient = &self.audience[self.turn % self.audience.len()];
            if let Some(readdressed) = readdress(&packet, recipient) {
                self.packets.push_back((recipient.clone(), readdressed));
                return;
            }
        }
        self.packets.push_back((to, packet));
    }
}

/// Encodes `packet` for another recipient, with as many of its updates as fit. The recipient is part of the header, and foca
/// ignores gossip that is addressed to another node.
fn readdress(packet: &[u8], to: &LifeId) -> Option<Bytes> {
    let mut decoded = Packet::read(packet).ok()?;
    decoded.header.dst = to.clone();
    let mut bytes = decoded.write().ok()?;
    // foca may have filled the packet up to the limit for a recipient with a shorter name.
    while bytes.len() > MAX_PACKET {
        decoded.members.pop()?;
        bytes = decoded.write().ok()?;
    }
    Some(bytes)
}
