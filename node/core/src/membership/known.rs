//! Queries about other nodes.

use super::{LifeId, Membership, Rtt};
use crate::{id::NodeId, time::Moment};
use foca::{Identity as _, Member, State};
use std::{collections::BTreeSet, time::Duration};

/// The state of a member according to failure detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// It answers, or nobody doubts it.
    Alive,
    /// It did not answer a probe, or refused connections, and may refute until the suspicion timeout ends.
    Suspect,
    /// It was declared down, or has left.
    Down,
}

impl From<State> for Liveness {
    fn from(state: State) -> Self {
        match state {
            State::Alive => Self::Alive,
            State::Suspect => Self::Suspect,
            State::Down => Self::Down,
        }
    }
}

impl Membership {
    /// The known life of each other node, including those that are down.
    pub fn lives(&self) -> impl Iterator<Item = (&LifeId, Liveness)> {
        self.others().map(|member| (member.id(), member.state().into()))
    }

    /// foca's view of the other nodes, one life each. foca itself may also know earlier lives of this node.
    pub(super) fn others(&self) -> impl Iterator<Item = &Member<LifeId>> {
        let own = self.own().addr();
        self.foca.iter_membership_state().filter(move |member| member.id().addr() != own)
    }

    /// The known life of another node.
    pub fn get(&self, node: &NodeId) -> Option<(&LifeId, Liveness)> {
        self.mirror.get(node).map(|member| (member.id(), member.state().into()))
    }

    /// The nodes whose life, address or liveness has changed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<NodeId> {
        self.mirror.take_changed()
    }

    /// Members other than this node that are alive or suspect; none once this node has left.
    pub fn active(&self) -> impl Iterator<Item = &LifeId> {
        let active = self.others().filter(|member| !self.left && member.state() != State::Down);
        active.map(Member::id)
    }

    /// Whether the node is alive or suspect.
    pub fn is_active(&self, node: &NodeId) -> bool {
        !self.left && self.mirror.active(node).is_some()
    }

    /// The number of active members, not counting this node.
    pub fn active_count(&self) -> usize {
        self.foca.num_members()
    }

    /// The round-trip time of the last answered probe of another node. The returned value keeps itself up to
    /// date.
    pub fn rtt(&self, node: &NodeId) -> Rtt {
        self.rtts.get(node).cloned().unwrap_or_default()
    }

    pub(super) fn measured(&mut self, now: Moment, node: &NodeId, rtt: Duration) {
        match self.rtts.get(node) {
            Some(known) => known.set(now, rtt),
            None => {
                self.rtts.insert(node.clone(), Rtt::new(now, rtt));
                self.mirror.look_again(node.clone());
            }
        }
    }

    /// Whether a round-trip time is kept for `node`.
    #[cfg(test)]
    pub(crate) fn measures(&self, node: &NodeId) -> bool {
        self.rtts.contains_key(node)
    }

    /// Forgets the round-trip time of a node that is no longer shown.
    pub fn forget_rtt(&mut self, node: &NodeId) {
        self.rtts.remove(node);
    }
}
