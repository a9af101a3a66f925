//! The merged states of all owners.
//!
//! An *owner* is a node that publishes records, and a *state* is all its records with their signed manifest. The *heading* of a
//! state has its owner, epoch and sequence, not verified yet; to *open* a state is to verify and decode it. In a *comparison*,
//! two nodes find the states in which they differ, by their hash trees (`tree`).

use super::{
    Heading, Keyring, MAX_OWNERS, MAX_STORE_BYTES, RecordRefusal, RecordView,
    manifest::size_of_state,
    shared::SharedServices,
    tree::{Hash, Tree, hash_of},
};
use p2p_proto::v1::OwnerState;
use p2p_types::{ClusterId, Epoch, NodeId, Role, tag::ByNode};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The epoch, sequence and manifest hash that order an owner's states; the greatest wins. If an owner has signed two states with
/// the same epoch and sequence, as after a restored backup, all nodes keep the state with the greater hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    pub(crate) epoch: Epoch,
    pub(crate) sequence: u64,
    pub(crate) hash: Hash,
}

/// The greatest hash. A floor with this hash keeps the purged state out.
pub(super) const MAX_HASH: Hash = [u8::MAX; 16];
/// The least hash. A floor with this hash lets the purged state return.
const MIN_HASH: Hash = [0; 16];

/// The newest state of an owner, verified.
#[derive(Debug)]
pub struct Owner {
    /// The epoch of the owner's start.
    pub epoch: Epoch,
    /// The number of the state within that start.
    pub sequence: u64,
    /// The hash of the manifest.
    pub hash: Hash,
    /// The state as signed, to be passed on unchanged.
    pub state: OwnerState,
    /// The decoded records.
    pub view: Arc<RecordView>,
}

impl Owner {
    pub(crate) fn version(&self) -> Version {
        Version { epoch: self.epoch, sequence: self.sequence, hash: self.hash }
    }
}

/// The result of [`Store::merge`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Merge {
    /// The state was new and has been stored; it should be passed on.
    New(NodeId),
    /// The state was already known or outdated. Nothing has changed.
    Known(NodeId),
}

/// The newest verified state of every owner.
///
/// A purged owner leaves its (epoch, sequence) behind as a floor, so that old copies cannot bring it back. The floor's hash
/// is the greatest, or the least once the purged state itself may return.
#[derive(Debug)]
pub(crate) struct Store {
    cluster: ClusterId,
    pub(super) owners: ByNode<Arc<Owner>>,
    floors: BTreeMap<NodeId, Version>,
    /// Owners that are excluded from comparisons.
    banned: BTreeSet<NodeId>,
    pub(super) tree: Tree,
    pub(super) bytes: usize,
    pub(super) services: SharedServices,
}

impl Store {
    /// An empty store for `cluster`.
    pub(crate) fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            owners: ByNode::default(),
            floors: BTreeMap::new(),
            banned: BTreeSet::new(),
            tree: Tree::default(),
            bytes: 0,
            services: SharedServices::default(),
        }
    }

    /// Merges one state. `unix_ms` is the present time, which limits how far ahead the state's epoch may lie.
    pub(crate) fn merge(
        &mut self,
        state: OwnerState,
        unix_ms: u64,
        keyring: &dyn Keyring,
    ) -> Result<Merge, RecordRefusal> {
        let heading = Heading::peek(&state, &self.cluster)?;
        self.merge_with_heading(heading, state, unix_ms, keyring)
    }

    /// Like [`Self::merge`], for a state whose heading has already been read.
    pub(crate) fn merge_with_heading(
        &mut self,
        heading: Heading,
        mut state: OwnerState,
        unix_ms: u64,
        keyring: &dyn Keyring,
    ) -> Result<Merge, RecordRefusal> {
        let number = (heading.epoch, heading.sequence);
        // Nearly all states are older than the known state or identical, and are not even hashed.
        if self.version(&heading.owner).is_some_and(|known| number < known)
            || self.owners.get(&heading.owner).is_some_and(|known| known.state.manifest == state.manifest)
        {
            return Ok(Merge::Known(heading.owner));
        }
        let hash = hash_of(&state.manifest, keyring);
        let version = Version { epoch: heading.epoch, sequence: heading.sequence, hash };
        if self.full_version(&heading.owner).is_some_and(|known| version <= known) {
            return Ok(Merge::Known(heading.owner));
        }
        // A known start needs no check against the clock: if ours has fallen back, even our own epoch lies ahead of it.
        let is_known_start = self.version(&heading.owner).is_some_and(|(epoch, _)| epoch == heading.epoch);
        if !is_known_start && heading.epoch.is_too_far_ahead(unix_ms) {
            return Err(RecordRefusal::EpochAhead { owner: heading.owner });
        }
        let opened = match keyring.opened(&state) {
            Some(opened) => opened,
            None => {
                let mut view = heading.open(&state, keyring)?;
                state.records.shrink_to_fit();
                self.services.share(&mut state, &mut view);
                let Heading { epoch, sequence, .. } = heading;
                let opened = Arc::new(Owner { epoch, sequence, hash, state, view: Arc::new(view) });
                keyring.cache_opened(&opened);
                opened
            }
        };
        self.insert(&heading.owner, opened)?;
        self.update_tree(&heading.owner, keyring);
        Ok(Merge::New(heading.owner))
    }

    /// Stores a verified state instead of the owner's last state, unless it would demote a coordinator or exceed the store's
    /// limits.
    fn insert(&mut self, owner: &NodeId, opened: Arc<Owner>) -> Result<(), RecordRefusal> {
        // Otherwise an old certificate from before the promotion, or a certificate from a stolen coordinator's CA, could displace
        // a coordinator.
        let role = self.owners.get(owner).map(|owner| owner.view.signer.id.role);
        if role == Some(Role::Coordinator) && opened.view.signer.id.role != Role::Coordinator {
            return Err(RecordRefusal::Role { owner: owner.clone(), epoch: opened.epoch });
        }
        let old_bytes = self.owners.get(owner).map_or(0, |owner| size_of_state(&owner.state));
        let bytes = self.bytes - old_bytes + size_of_state(&opened.state);
        let full = |limit| Err(RecordRefusal::Full { owner: owner.clone(), limit });
        if !self.owners.contains_key(owner) && self.owners.len() >= MAX_OWNERS {
            return full("number of owners");
        }
        if bytes > MAX_STORE_BYTES {
            return full("bytes");
        }
        self.bytes = bytes;
        self.floors.remove(owner);
        self.owners.insert(owner.clone(), opened);
        Ok(())
    }

    /// Updates the tree after a change to an owner. Only owners that are stored and not banned take part in comparisons.
    fn update_tree(&mut self, owner: &NodeId, keyring: &dyn Keyring) {
        let is_compared = self.owners.contains_key(owner) && !self.banned.contains(owner);
        self.tree.set(owner, is_compared, keyring);
    }

    /// Replaces the set of owners that are excluded from comparisons: some nodes still have the states of evicted owners,
    /// others refuse them.
    pub(crate) fn set_banned(&mut self, banned: BTreeSet<NodeId>, keyring: &dyn Keyring) {
        let before = std::mem::replace(&mut self.banned, banned);
        let changed: Vec<NodeId> = before.symmetric_difference(&self.banned).cloned().collect();
        for owner in changed {
            self.update_tree(&owner, keyring);
        }
    }

    /// The floors of purged owners.
    pub(super) fn floors(&self) -> &BTreeMap<NodeId, Version> {
        &self.floors
    }

    /// The newest known (epoch, sequence) of `owner`, even if it was purged.
    pub(crate) fn version(&self, owner: &NodeId) -> Option<(Epoch, u64)> {
        self.full_version(owner).map(|version| (version.epoch, version.sequence))
    }

    /// Like [`Self::version`], with the hash that distinguishes states with the same number.
    pub(crate) fn full_version(&self, owner: &NodeId) -> Option<Version> {
        self.owners.get(owner).map(|owner| owner.version()).or_else(|| self.floors.get(owner).copied())
    }

    /// The newest state of `owner`.
    pub(crate) fn get(&self, owner: &NodeId) -> Option<&Owner> {
        self.owners.get(owner).map(|owner| &**owner)
    }

    /// Whether the state of `owner`, if there is one, would still be accepted.
    pub(crate) fn verifies(&self, owner: &NodeId, keyring: &dyn Keyring) -> bool {
        self.get(owner).is_none_or(|stored| {
            let heading = Heading { owner: owner.clone(), epoch: stored.epoch, sequence: stored.sequence };
            heading.open(&stored.state, keyring).is_ok()
        })
    }

    /// All owners, ordered by node id.
    #[cfg(test)]
    pub(crate) fn owners(&self) -> impl Iterator<Item = (&NodeId, &Owner)> {
        BTreeMap::from_iter(&self.owners).into_iter().map(|(node, owner)| (node, &**owner))
    }

    /// Removes an owner that has long been gone, but keeps its floor. There are at most [`MAX_OWNERS`] floors; beyond that,
    /// the lowest node ids lose theirs first.
    pub(crate) fn purge(&mut self, owner: &NodeId, keyring: &dyn Keyring) {
        if let Some(gone) = self.owners.remove(owner) {
            self.bytes -= size_of_state(&gone.state);
            self.floors.insert(owner.clone(), Version { hash: MAX_HASH, ..gone.version() });
            self.update_tree(owner, keyring);
            if self.floors.len() > MAX_OWNERS {
                self.floors.pop_first();
            }
        }
    }

    /// Allows the purged state itself to return, but nothing older: its owner is a member again in the same life after a
    /// long absence, and has nothing newer to offer. Repeated calls allow no more than that, since a false claim to be back
    /// must not let older states in.
    pub(crate) fn readmit(&mut self, owner: &NodeId) {
        if let Some(floor) = self.floors.get_mut(owner) {
            floor.hash = MIN_HASH;
        }
    }
}
