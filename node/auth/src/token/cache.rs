//! The cache of verified tokens. A hit skips the signature, so its key is the whole token, compared in constant time.
//!
//! The *generation* rises whenever the verifier clears this cache because its keys have changed. A verification that was under
//! way at that moment inserts its result with the old generation, so that entry is ignored.

use super::{AccessToken, verifier::CACHE_LIMIT};
use quick_cache::{Equivalent, Weighter, sync::Cache};
use std::{
    hash::{Hash, Hasher},
    sync::Arc,
};

/// A shorter token is weighed as if it had this many bytes, so the cache has at most [`CACHE_LIMIT`] entries, and 32 MiB of their
/// text.
const USUAL_BYTES: usize = 512;

/// A verified token in the cache.
#[derive(Clone)]
struct Verified {
    /// The generation of the keys that have verified the token.
    generation: u64,
    token: Arc<AccessToken>,
}

/// The compact text of a token. Its hash only selects a bucket.
struct TokenText<T>(T);

impl<T: AsRef<[u8]>> Hash for TokenText<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.0.as_ref());
    }
}

type Key = TokenText<Box<[u8]>>;

impl Equivalent<Key> for TokenText<&[u8]> {
    fn equivalent(&self, key: &Key) -> bool {
        constant_time_eq::constant_time_eq(self.0, &key.0)
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        TokenText(&*self.0).equivalent(other)
    }
}

impl Eq for Key {}

/// Weighs an entry by the length of its token.
#[derive(Clone)]
struct ByLength;

impl Weighter<Key, Verified> for ByLength {
    fn weight(&self, key: &Key, _: &Verified) -> u64 {
        key.0.len().max(USUAL_BYTES) as u64
    }
}

/// Verified tokens, by their compact text.
pub(super) struct TokenCache(Cache<Key, Verified, ByLength>);

impl TokenCache {
    pub(super) fn new() -> Self {
        Self(Cache::with_weighter(CACHE_LIMIT, (CACHE_LIMIT * USUAL_BYTES) as u64, ByLength))
    }

    /// The token, unless keys of another `generation` have verified it.
    pub(super) fn get(&self, compact: &[u8], generation: u64) -> Option<Arc<AccessToken>> {
        let verified = self.0.get(&TokenText(compact))?;
        if verified.generation == generation { Some(verified.token) } else { None }
    }

    pub(super) fn insert(&self, compact: &[u8], generation: u64, token: Arc<AccessToken>) {
        self.0.insert(TokenText(compact.into()), Verified { generation, token });
    }

    pub(super) fn remove(&self, compact: &[u8]) {
        self.0.remove(&TokenText(compact));
    }

    pub(super) fn clear(&self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token::{
        MAX_TOKEN_BYTES,
        tests::{Coordinator, NOW},
    };

    #[test]
    fn no_other_text_passes_for_a_cached_token() {
        let coordinator = Coordinator::new("shop", "c1");
        let token = coordinator.token("ci", "*").into_bytes();
        coordinator.verifier.verify_bytes(&token, NOW).unwrap();
        let key: Key = TokenText(token.clone().into());
        for index in 0..token.len() {
            let mut changed = token.clone();
            changed[index] ^= 0x20;
            for other in [&changed[..], &token[..index]] {
                assert!(!TokenText(other).equivalent(&key), "{index}");
                assert!(coordinator.verifier.verify_bytes(other, NOW).is_err(), "{index}");
            }
        }
    }

    #[test]
    fn long_tokens_take_no_more_capacity_than_usual_ones() {
        let coordinator = Coordinator::new("shop", "c1");
        let token = coordinator.verifier.verify(&coordinator.token("ci", "*"), NOW).unwrap();
        let cache = TokenCache::new();
        let fitting = CACHE_LIMIT * USUAL_BYTES / MAX_TOKEN_BYTES;
        for number in 0..2 * fitting as u64 {
            cache.insert(&number.to_be_bytes().repeat(MAX_TOKEN_BYTES / 8), 0, token.clone());
        }
        assert!((fitting / 2..=fitting).contains(&cache.0.len()), "{}", cache.0.len());
    }
}
