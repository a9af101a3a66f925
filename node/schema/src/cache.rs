//! Schemas fetched from other nodes, by digest.

use super::Schema;
use p2p_types::lock;
use quick_cache::{Weighter, unsync::Cache};
use std::sync::{Arc, Mutex};

/// The maximum number of schemas in the cache.
const CACHE_LIMIT: usize = 256;
/// The maximum total size of the encoded schemas, in bytes. In memory they take several times as much.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// The result of decoding the descriptors with a digest: a schema, or why they are unusable. It never changes, since the digest
/// determines the bytes.
pub type DecodeResult = Result<Arc<Schema>, Arc<str>>;

/// Schemas by digest, including digests of unusable descriptors. It has one shard, since a schema must fit into its shard.
#[derive(Debug)]
pub struct SchemaCache(Mutex<Cache<[u8; 32], DecodeResult, BySize>>);

/// Weighs an entry by its size. Each entry has a minimum weight, which limits the cache to [`CACHE_LIMIT`] entries.
#[derive(Clone)]
struct BySize;

impl Weighter<[u8; 32], DecodeResult> for BySize {
    fn weight(&self, _: &[u8; 32], decoded: &DecodeResult) -> u64 {
        let bytes = decoded.as_ref().map_or_else(|reason| reason.len(), |schema| schema.encoded().len());
        bytes.max(CACHE_BYTES / CACHE_LIMIT) as u64
    }
}

impl Default for SchemaCache {
    fn default() -> Self {
        Self(Mutex::new(Cache::with_weighter(CACHE_BYTES as u64, BySize)))
    }
}

impl SchemaCache {
    /// The cached result for `digest`.
    pub fn get(&self, digest: &[u8; 32]) -> Option<DecodeResult> {
        lock(&self.0).get(digest).cloned()
    }

    /// Caches the result for `digest`.
    pub fn insert(&self, digest: [u8; 32], decoded: DecodeResult) {
        lock(&self.0).insert(digest, decoded);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_entries_are_evicted_when_there_are_too_many_or_they_are_too_large() {
        let digest = |at: usize| crate::sha256(&at.to_be_bytes());
        for (bytes, capacity) in [(CACHE_BYTES / 4, 4), (1, CACHE_LIMIT)] {
            let cache = SchemaCache::default();
            for at in 0..2 * capacity {
                cache.insert(digest(at), Err("x".repeat(bytes).into()));
                assert!(cache.get(&digest(at)).is_some());
            }
            assert_eq!((0..2 * capacity).filter_map(|at| cache.get(&digest(at))).count(), capacity);
        }
    }
}
