//! Comparison of two stores by their hash trees.
//!
//! An owner that has long been gone is purged: its state is removed, and its version stays as a *floor*, which a state must
//! exceed to be accepted. The floor gets the greatest hash, `MAX_HASH`, which blocks the purged state itself. If the owner turns
//! out to be a member again, the floor gets the least hash, so that this state may return.

use super::{
    Keyring, MAX_OWNERS, Store,
    store::{MAX_HASH, Version},
    tree::{Hash, PARTS, Prefix, position_of},
};
use p2p_proto::v1::{Digest, DigestEntries, DigestEntry, DigestRange, digest_range::Content};
use p2p_types::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of ranges read from one message; ours never contain more.
pub(crate) const MAX_RANGES: usize = 256;
/// The maximum number of ranges in the response to one message; the next exchange finds the rest.
const MAX_DETAILS: usize = 1024;

/// The result of comparing this store with another's digest.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Comparison {
    /// Details of ranges that differ, to be sent back.
    pub ranges: Vec<DigestRange>,
    /// Owners of which the peer lacks the newest state: to be sent.
    pub newer_here: BTreeSet<NodeId>,
    /// Owners of which we lack the newest state: to be requested.
    pub newer_there: BTreeSet<NodeId>,
    /// Owners stored here that the peer has purged.
    pub purged_there: BTreeSet<NodeId>,
}

/// A purged owner. Digests name it, so that others do not send it.
struct PurgedOwner {
    /// The position of the owner in the hash tree.
    position: u64,
    owner: NodeId,
    floor: Version,
}

/// Whether `version` is a floor that blocks the purged state from returning.
fn is_blocking_floor(version: Version) -> bool {
    version.hash == MAX_HASH
}

fn range(prefix: Prefix, content: Content) -> DigestRange {
    DigestRange { depth: prefix.depth(), digits: prefix.digits(), content: Some(content) }
}

/// The entry that names a version of `owner`'s state.
pub(crate) fn digest_entry(owner: &NodeId, version: Version) -> DigestEntry {
    let Version { epoch, sequence, hash } = version;
    DigestEntry { owner: owner.to_string(), epoch: epoch.0, sequence, hash: hash.to_vec().into() }
}

/// The owner and version that `entry` names, unless it is malformed.
pub(crate) fn read_digest_entry(entry: &DigestEntry) -> Option<(NodeId, Version)> {
    let hash = Hash::try_from(&*entry.hash).ok()?;
    let owner = entry.owner.parse().ok()?;
    Some((owner, Version { epoch: Epoch(entry.epoch), sequence: entry.sequence, hash }))
}

impl Store {
    /// The first message of an exchange between nodes that mostly agree: a single hash.
    pub(crate) fn digest(&mut self, keyring: &dyn Keyring) -> Digest {
        let hash = self.hash(keyring).to_vec();
        Digest { ranges: vec![range(Prefix::ROOT, Content::Hash(hash.into()))], ..Digest::default() }
    }

    /// The hash of everything that takes part in comparisons.
    pub(crate) fn hash(&mut self, keyring: &dyn Keyring) -> Hash {
        self.tree.hash(Prefix::ROOT, &self.owners, keyring)
    }

    /// The first message to a node that was just met. If this store has few owners, it names them all, so that the peer can send
    /// the rest at once.
    pub(crate) fn opening(&mut self, keyring: &dyn Keyring) -> Digest {
        match self.entries(Prefix::ROOT, &self.purged(keyring)) {
            Some(entries) => Digest { ranges: vec![range(Prefix::ROOT, entries)], ..Digest::default() },
            None => self.digest(keyring),
        }
    }

    /// The purged owners whose states are blocked. A state that may return is wanted, so its owner is left out.
    fn purged(&self, keyring: &dyn Keyring) -> Vec<PurgedOwner> {
        let floors = self.floors().iter().filter(|(_, floor)| is_blocking_floor(**floor));
        floors
            .map(|(owner, floor)| PurgedOwner {
                position: position_of(owner, keyring),
                owner: owner.clone(),
                floor: *floor,
            })
            .collect()
    }

    /// The entries of a range with few owners: the stored states, and the purged owners, which are not wanted. `None` if the
    /// range has too many owners to name them.
    fn entries(&self, prefix: Prefix, purged: &[PurgedOwner]) -> Option<Content> {
        let stored = self.tree.owners_if_few(prefix)?;
        let stored =
            stored.iter().filter_map(|owner| Some(digest_entry(owner, self.owners.get(owner)?.version())));
        let purged = purged.iter().filter(|purged| prefix.contains(purged.position));
        let purged = purged.map(|purged| digest_entry(&purged.owner, purged.floor));
        Some(Content::Entries(DigestEntries { entries: stored.chain(purged).collect() }))
    }

    /// Describes a range one level deeper.
    fn detail(&mut self, prefix: Prefix, purged: &[PurgedOwner], keyring: &dyn Keyring) -> DigestRange {
        let content = self.entries(prefix, purged).unwrap_or_else(|| {
            let hashes = prefix.parts().flat_map(|part| self.tree.hash(part, &self.owners, keyring));
            Content::Parts(hashes.collect::<Vec<u8>>().into())
        });
        range(prefix, content)
    }

    /// Compares this store with another's digest. Malformed ranges are skipped.
    pub(crate) fn compare(&mut self, theirs: &Digest, keyring: &dyn Keyring) -> Comparison {
        let mut comparison = Comparison::default();
        let purged = self.purged(keyring);
        let mut compared = BTreeSet::new();
        for range in theirs.ranges.iter().take(MAX_RANGES) {
            let Some(prefix) = Prefix::new(range.depth, range.digits) else { continue };
            let Some(content) = &range.content else { continue };
            // Skips a range that an earlier range covers: honest nodes send no such range, and a response costs more than its
            // request.
            if prefix.with_ancestors().any(|ancestor| compared.contains(&ancestor)) {
                continue;
            }
            compared.insert(prefix);
            match content {
                Content::Hash(hash) => {
                    if **hash != self.tree.hash(prefix, &self.owners, keyring) {
                        comparison.ranges.push(self.detail(prefix, &purged, keyring));
                    }
                }
                Content::Parts(hashes) => {
                    self.compare_parts(prefix, hashes, &purged, keyring, &mut comparison)
                }
                Content::Entries(entries) => self.compare_entries(prefix, &entries.entries, &mut comparison),
            }
        }
        comparison
    }

    /// Describes in detail each part of a range whose hash differs from `theirs`.
    fn compare_parts(
        &mut self,
        prefix: Prefix,
        theirs: &[u8],
        purged: &[PurgedOwner],
        keyring: &dyn Keyring,
        comparison: &mut Comparison,
    ) {
        let (hashes, rest) = theirs.as_chunks::<{ size_of::<Hash>() }>();
        if hashes.len() as u64 != PARTS || !rest.is_empty() {
            return;
        }
        for (part, hash) in prefix.parts().zip(hashes) {
            if comparison.ranges.len() < MAX_DETAILS && self.tree.hash(part, &self.owners, keyring) != *hash {
                comparison.ranges.push(self.detail(part, purged, keyring));
            }
        }
    }

    /// Records for each owner in a range which side has the newer state.
    fn compare_entries(&self, prefix: Prefix, theirs: &[DigestEntry], comparison: &mut Comparison) {
        let theirs: BTreeMap<NodeId, Version> =
            theirs.iter().take(MAX_OWNERS).filter_map(read_digest_entry).collect();
        for owner in self.tree.owners(prefix) {
            let ours = self.owners.get(owner).map(|owner| owner.version());
            let there = theirs.get(owner).copied();
            // An owner that the peer does not name is `None`, which is less than any version. A blocking floor has the greatest
            // hash, so it is less than our state only if that has a later epoch or sequence.
            if there < ours {
                comparison.newer_here.insert(owner.clone());
            } else if there.is_some_and(is_blocking_floor) {
                comparison.purged_there.insert(owner.clone());
            }
        }
        for (owner, version) in &theirs {
            let our_version_or_floor = self.full_version(owner);
            if Some(*version) > our_version_or_floor && !is_blocking_floor(*version) {
                comparison.newer_there.insert(owner.clone());
            }
        }
    }
}
