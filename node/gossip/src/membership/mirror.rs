//! A copy of foca's view of other nodes, keyed by node id. foca is the library that runs SWIM, the membership protocol. It scans
//! its members for each query; this index needs no scan, and reveals what each input has changed.

use super::LifeId;
use foca::{Identity as _, Member, State};
use p2p_types::{NodeId, tag::TagHasher};
use std::{
    borrow::Borrow,
    collections::{BTreeSet, HashSet},
    hash::{BuildHasherDefault, Hash, Hasher},
};

/// A life of another node, keyed by the node's id.
struct KeyedMember {
    member: Member<LifeId>,
}

impl Borrow<NodeId> for KeyedMember {
    fn borrow(&self) -> &NodeId {
        &self.member.id().node
    }
}

impl Hash for KeyedMember {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Equals the hash of the node's id, as `Borrow` requires.
        self.member.id().addr().hash(state);
    }
}

impl PartialEq for KeyedMember {
    fn eq(&self, other: &Self) -> bool {
        self.member.id().node == other.member.id().node
    }
}

impl Eq for KeyedMember {}

/// The lives of all other nodes, one per node.
#[derive(Default)]
pub(super) struct Mirror {
    /// The order differs between runs.
    lives: HashSet<KeyedMember, BuildHasherDefault<TagHasher>>,
    changed: BTreeSet<NodeId>,
    /// Counts the changes of lives, addresses and states.
    version: u64,
}

impl Mirror {
    /// The state of `node`.
    pub(super) fn get(&self, node: &NodeId) -> Option<&Member<LifeId>> {
        self.lives.get(node).map(|known| &known.member)
    }

    /// The state of `node` if it is alive or suspect.
    pub(super) fn active(&self, node: &NodeId) -> Option<&Member<LifeId>> {
        self.get(node).filter(|member| member.state() != State::Down)
    }

    /// Whether to accept `life` at the wall-clock time `unix_ms`. If starts in the far future were accepted, a single bad clock,
    /// or a stolen node, could shut another node out for good. Starts that are already known are accepted in any case, since our
    /// clock may have fallen back.
    pub(super) fn is_plausible(&self, life: &LifeId, unix_ms: u64) -> bool {
        let is_known = || self.get(&life.node).is_some_and(|known| life.epoch <= known.id().epoch);
        !life.epoch.is_too_far_ahead(unix_ms) || is_known()
    }

    /// Whether `update` differs from what is known. Only then can it change anything.
    pub(super) fn is_news(&self, update: &Member<LifeId>) -> bool {
        self.get(&update.id().node) != Some(update)
    }

    /// Copies foca's present view of one node. Returns `None` if nothing has changed.
    pub(super) fn update_from(&mut self, member: &Member<LifeId>) -> Option<MirrorChange> {
        let before = self.get(&member.id().node);
        if before.is_some_and(|before| before == member && before.id().is_identical(member.id())) {
            return None;
        }
        // A new incarnation changes neither the member list nor the view.
        let is_visible_change = before
            .is_none_or(|before| before.state() != member.state() || !before.id().is_identical(member.id()));
        if is_visible_change {
            self.version += 1;
            self.mark_changed(member.id().node.clone());
        }
        Some(MirrorChange {
            before: self.lives.replace(KeyedMember { member: member.clone() }).map(|known| known.member),
        })
    }

    /// Removes `node`, which foca has forgotten.
    pub(super) fn forget(&mut self, node: &NodeId) {
        if self.lives.remove(node) {
            self.version += 1;
            self.mark_changed(node.clone());
        }
    }

    /// Adds `node` to the result of [`Self::take_changed`].
    pub(super) fn mark_changed(&mut self, node: NodeId) {
        self.changed.insert(node);
    }

    /// A number that changes whenever a life, an address or a state does.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// The nodes that have changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.changed)
    }
}

/// A change of foca's view of a node.
pub(super) struct MirrorChange {
    /// The previous view; `None` if the node was unknown.
    pub(super) before: Option<Member<LifeId>>,
}
