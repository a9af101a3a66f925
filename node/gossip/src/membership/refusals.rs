//! Refused connections as evidence against a member, and their reports to others.
//!
//! A refused connection shows that no process listens, which is stronger evidence than silence. Its report is an *accusation*:
//! the more nodes accuse a suspect, the less time it has to refute.

use super::{EVIDENCE_DELAY, LifeId};
use foca::{Member, State};
use p2p_types::{id::NodeId, tag::ByNode, time::MonotonicTime};
use rand::{rngs::StdRng, seq::IteratorRandom as _};
use std::collections::VecDeque;

/// The number of members that a refused node notifies directly.
const ACCUSATION_FAN_OUT: usize = 4;

/// The last time that a member refused a connection from this node.
struct RefusedConnection {
    at: MonotonicTime,
    life: LifeId,
    /// Whether the member has sent anything to this node since.
    had_contact_since: bool,
}

/// The report of a refused connection, as sent to other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Accusation {
    /// The life that refused the connection.
    pub life: LifeId,
    /// The incarnation in which it is suspected; a higher incarnation has refuted it.
    pub incarnation: u16,
}

#[derive(Default)]
pub(super) struct Refusals {
    last: ByNode<RefusedConnection>,
    /// The accusations to send, with their recipients.
    accusations: VecDeque<(LifeId, Accusation)>,
}

impl Refusals {
    /// Records that `member` has refused a connection. Returns whether that is accepted as evidence. It is not within
    /// [`EVIDENCE_DELAY`] of the last refusal. Nor is it if the member has refuted the last suspicion without sending anything to
    /// this node, which suggests a firewall between the two.
    pub(super) fn record(&mut self, now: MonotonicTime, member: &Member<LifeId>) -> bool {
        let life = member.id();
        if let Some(last) = self.last.get(&life.node) {
            let has_refuted = member.state() == State::Alive && last.life == *life;
            if now.since(last.at) < EVIDENCE_DELAY || (has_refuted && !last.had_contact_since) {
                return false;
            }
        }
        self.last.insert(
            life.node.clone(),
            RefusedConnection { at: now, life: life.clone(), had_contact_since: false },
        );
        true
    }

    pub(super) fn record_contact(&mut self, peer: &NodeId) {
        if let Some(refusal) = self.last.get_mut(peer) {
            refusal.had_contact_since = true;
        }
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        self.last.remove(node);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.last.len()
    }

    /// Reports to a few `neighbours` that this node was refused. Since every refused node does so, enough members learn of it,
    /// and the first member whose timeout ends gossips the verdict.
    pub(super) fn accuse(&mut self, accusation: &Accusation, neighbours: Vec<LifeId>, rng: &mut StdRng) {
        let others = neighbours.into_iter().filter(|id| id.node != accusation.life.node);
        let recipients: Vec<LifeId> = others.sample(rng, ACCUSATION_FAN_OUT);
        self.accusations.extend(recipients.into_iter().map(|to| (to, accusation.clone())));
    }

    pub(super) fn next_accusation(&mut self) -> Option<(LifeId, Accusation)> {
        self.accusations.pop_front()
    }

    pub(super) fn clear_accusations(&mut self) {
        self.accusations.clear();
    }
}
