//! A hash tree over owners. Two stores find their differences by descending only where the hashes differ (Merkle 1987;
//! anti-entropy over hash trees as in Dynamo, DeCandia et al. 2007).
//!
//! An owner's position is the hash of its id, read as 16 hexadecimal digits from the left. A [`Prefix`] of these digits denotes a
//! range of positions. The hash of a range depends only on its contents: it is zero for an empty range, the hash of the leaves in
//! order for at most [`FEW`] owners, and the hash of the hashes of its 16 parts otherwise. A leaf is the hash of a manifest,
//! which names the owner, epoch, sequence and every record.
//!
//! Hashes of ranges with many owners are cached once they were requested, and dropped along the path of a change. So a change
//! costs one hash per level, log16(n) in all, and the hashes of the 16 smallest ranges beside it.

use super::{Keyring, Owner};
use p2p_types::{NodeId, tag::ByNode};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

/// A hash, truncated to 128 bits. Finding two states of one's own with the same hash takes about 2^64 attempts, and harms
/// nobody else's records.
pub(crate) type Hash = [u8; 16];

/// The maximum number of owners for which a range is described by naming them.
pub(super) const FEW: usize = 16;
/// The number of parts of a range.
pub(super) const PARTS: u64 = 16;
/// The maximum depth of a prefix, in digits.
const MAX_DEPTH: u8 = 15;

/// A range of positions: all that begin with the same digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Prefix {
    depth: u8,
    /// The digits, left-aligned; the rest is zero.
    digits: u64,
}

impl Prefix {
    /// The range of all positions.
    pub(super) const ROOT: Self = Self { depth: 0, digits: 0 };

    /// The prefix consisting of the first `depth` digits of `digits`. Returns `None` if `depth` is too great or a later
    /// digit is not zero.
    pub(super) fn new(depth: u32, digits: u64) -> Option<Self> {
        let depth = u8::try_from(depth).ok().filter(|depth| *depth <= MAX_DEPTH)?;
        let prefix = Self::of(digits, depth);
        if prefix.digits == digits { Some(prefix) } else { None }
    }

    /// The range of `depth` digits that contains `position`.
    fn of(position: u64, depth: u8) -> Self {
        Self { depth, digits: position & !Self::mask_after(depth) }
    }

    /// A mask of the digits after the first `depth`.
    fn mask_after(depth: u8) -> u64 {
        u64::MAX.checked_shr(4 * u32::from(depth)).unwrap_or(0)
    }

    /// The number of digits.
    pub(super) fn depth(self) -> u32 {
        self.depth.into()
    }

    /// The digits, left-aligned.
    pub(super) fn digits(self) -> u64 {
        self.digits
    }

    /// The 16 parts of the range; none at the maximum depth.
    pub(super) fn parts(self) -> impl Iterator<Item = Self> {
        let depth = self.depth + 1;
        let parts = if self.depth < MAX_DEPTH { PARTS } else { 0 };
        (0..parts)
            .map(move |digit| Self { depth, digits: self.digits | (digit << (64 - 4 * u32::from(depth))) })
    }

    /// The range itself and all ranges that contain it.
    pub(super) fn with_ancestors(self) -> impl Iterator<Item = Self> {
        (0..=self.depth).map(move |depth| Self::of(self.digits, depth))
    }

    /// Whether `position` lies in the range.
    pub(super) fn contains(self, position: u64) -> bool {
        Self::of(position, self.depth) == self
    }
}

/// The position of an owner, which is the same in every tree.
pub(super) fn position_of(owner: &NodeId, keyring: &dyn Keyring) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = keyring.digest(owner.as_str().as_bytes());
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// The hash of a leaf.
pub(crate) fn hash_of(manifest: &[u8], keyring: &dyn Keyring) -> Hash {
    truncated(keyring.digest(manifest))
}

fn truncated(digest: [u8; 32]) -> Hash {
    let mut hash = Hash::default();
    hash.copy_from_slice(&digest[..16]);
    hash
}

/// The owners by position. Their states are in the store.
#[derive(Debug, Default)]
pub(super) struct Tree {
    /// Every entry contains an owner. `None` sorts before all owners of a position and serves only as a bound in queries.
    leaves: BTreeSet<(u64, Option<NodeId>)>,
    /// The cached hashes of ranges with many owners.
    cached: BTreeMap<Prefix, Hash>,
}

impl Tree {
    /// Records that an owner's state has changed. The owner stays in the tree only if it `is_compared` with other stores, which
    /// excludes an owner that is banned or no longer stored.
    pub(super) fn set(&mut self, owner: &NodeId, is_compared: bool, keyring: &dyn Keyring) {
        let position = position_of(owner, keyring);
        let leaf = (position, Some(owner.clone()));
        if is_compared {
            self.leaves.insert(leaf);
        } else {
            self.leaves.remove(&leaf);
        }
        for depth in 0..=MAX_DEPTH {
            self.cached.remove(&Prefix::of(position, depth));
        }
    }

    /// All owners in a range.
    pub(super) fn owners(&self, range: Prefix) -> impl Iterator<Item = &NodeId> {
        let end = match (range.digits | Prefix::mask_after(range.depth)).checked_add(1) {
            Some(next) => Bound::Excluded((next, None)),
            None => Bound::Unbounded,
        };
        let leaves = self.leaves.range((Bound::Included((range.digits, None)), end));
        leaves.filter_map(|(_, owner)| owner.as_ref())
    }

    /// The owners in a range, if there are few or the range cannot be divided.
    pub(super) fn owners_if_few(&self, range: Prefix) -> Option<Vec<NodeId>> {
        let limit = if range.depth < MAX_DEPTH { FEW + 1 } else { usize::MAX };
        let owners: Vec<_> = self.owners(range).take(limit).cloned().collect();
        if owners.len() < limit { Some(owners) } else { None }
    }

    /// The hash of a range, computed from `states`.
    pub(super) fn hash(&mut self, range: Prefix, states: &ByNode<Arc<Owner>>, keyring: &dyn Keyring) -> Hash {
        if let Some(hash) = self.cached.get(&range) {
            return *hash;
        }
        if let Some(owners) = self.owners_if_few(range) {
            let leaves = owners.iter().filter_map(|owner| states.get(owner));
            let bytes: Vec<u8> = leaves.flat_map(|state| state.hash).collect();
            return if bytes.is_empty() { Hash::default() } else { truncated(keyring.digest(&bytes)) };
        }
        let bytes: Vec<u8> = range.parts().flat_map(|part| self.hash(part, states, keyring)).collect();
        let hash = truncated(keyring.digest(&bytes));
        self.cached.insert(range, hash);
        hash
    }
}
