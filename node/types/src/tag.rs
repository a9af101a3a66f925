//! Hashes that identify ids within this process, maps keyed by them, and interning of values that are read repeatedly.
//!
//! A node of a large cluster reads the same few thousand ids and lives (starts of nodes) with every packet. Comparing them as
//! text would cost a memory access each time, and copying them an allocation.

use crate::NodeId;
use std::{
    collections::HashMap,
    hash::{BuildHasher as _, BuildHasherDefault, Hasher, RandomState},
    sync::{Arc, LazyLock},
};

/// The maximum number of values in an [`Interner`]; when it is reached, all are dropped.
const INTERNED_MAX: usize = 16_384;

/// The hash that identifies an id within this process: SipHash with a random key, so that nobody can craft collisions.
pub fn tag_of(text: &str) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(text)
}

/// A map keyed by node. Its order differs between runs, so never iterate over it where the order is observable.
pub type ByNode<V> = HashMap<NodeId, V, BuildHasherDefault<TagHasher>>;

/// Passes tags through unchanged, since they are already hashes.
#[derive(Default)]
pub struct TagHasher(u64);

impl Hasher for TagHasher {
    fn write(&mut self, bytes: &[u8]) {
        debug_assert!(false, "only tags are hashed, not {bytes:?}");
    }

    fn write_u64(&mut self, tag: u64) {
        self.0 = tag;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// An interner: one copy of each value, found by its tag.
pub struct Interner<T: ?Sized>(HashMap<u64, Arc<T>, BuildHasherDefault<TagHasher>>);

impl<T: ?Sized> Default for Interner<T> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<T: ?Sized> Interner<T> {
    /// Returns the value stored under `tag` if `is_same` accepts it; otherwise stores and returns the value from `make`.
    pub fn intern(
        &mut self,
        tag: u64,
        is_same: impl FnOnce(&T) -> bool,
        make: impl FnOnce() -> Arc<T>,
    ) -> Arc<T> {
        // Two values can have the same tag.
        if let Some(known) = self.0.get(&tag)
            && is_same(known)
        {
            return known.clone();
        }
        if self.0.len() >= INTERNED_MAX {
            self.0.clear();
        }
        let value = make();
        self.0.insert(tag, value.clone());
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_read_twice_is_kept_once_and_the_memory_is_bounded() {
        let mut interner = Interner::<str>::default();
        let mut read = |text: &str| interner.intern(tag_of(text), |known| known == text, || text.into());
        assert!(Arc::ptr_eq(&read("n1"), &read("n1")));
        for number in 0..3 * INTERNED_MAX {
            assert_eq!(&*read(&number.to_string()), number.to_string());
        }
        assert!(interner.0.len() <= INTERNED_MAX);
    }

    #[test]
    fn another_value_under_one_tag_replaces_the_first() {
        let mut interner = Interner::<str>::default();
        let mut read = |text: &str| interner.intern(7, |known| known == text, || text.into());
        assert_eq!((&*read("a"), &*read("b"), &*read("a")), ("a", "b", "a"));
    }
}
