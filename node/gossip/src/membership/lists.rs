//! Lists of members, which nodes exchange when they meet or find that they know different members.
//!
//! foca is the library that runs SWIM, the membership protocol. The module `receive` decides which members of a list foca may
//! see.
//!
//! foca itself responds to a newcomer with one packet, some 40 members, and leaves the rest to chance, so nodes send whole lists
//! as well.
//!
//! A *verdict* is the statement that a life of a member is down.

use super::{LifeId, mirror::Mirror, packet::Packet, swim::Swim};
use bytes::Bytes;
use foca::{Member, Message, State};
use std::fmt::Write as _;

/// The maximum number of members in one part of a list.
pub(super) const LIST_PART: usize = 512;
/// The maximum size of a part of a list, in bytes.
pub(crate) const MAX_LIST_PART: usize = 128 * 1024;

/// Encodes all active members except the recipient `to`, in as many parts as necessary. The last part is not full, and may
/// be empty, so that the recipient knows when it has the whole list.
pub(super) fn encode(swim: &Swim, to: &LifeId) -> Vec<Bytes> {
    let members: Vec<_> = swim.active().filter(|member| member.id().node != to.node).collect();
    let (full, last) = members.as_chunks::<LIST_PART>();
    let mut parts = Vec::new();
    for chunk in full.iter().map(|part| part.as_slice()).chain([last]) {
        let listed = chunk.iter().copied().cloned().collect();
        if let Ok(part) = Packet::new(swim.own(), to, Message::Gossip, listed).write() {
            parts.push(part);
        }
    }
    parts
}

/// One line for each of the `lives`, ordered by node. Nodes compare the hashes of this text.
pub(super) fn as_text(mut lives: Vec<&LifeId>) -> String {
    lives.sort_by(|one, other| one.node.cmp(&other.node));
    let mut text = String::new();
    for life in lives {
        let written = writeln!(text, "{} {} {}", life.node, life.epoch, life.generation);
        debug_assert!(written.is_ok(), "a String takes everything");
    }
    text
}

/// The verdicts that the sender of a list has missed: one for each life that it has `listed` as active, and that is down here.
pub(super) fn missed_verdicts(listed: &[Member<LifeId>], mirror: &Mirror) -> Vec<Member<LifeId>> {
    let mut verdicts = Vec::new();
    for theirs in listed {
        let Some(ours) = mirror.get(&theirs.id().node) else { continue };
        let has_ended = ours.state() == State::Down && !theirs.id().supersedes(ours.id());
        if has_ended && theirs.state() != State::Down {
            verdicts.push(Member::new(ours.id().clone(), theirs.incarnation(), State::Down));
        }
    }
    verdicts
}
