//! The state stored for clients: one number per client and budget, and at most [`KEYS_MAX`] of them.
//!
//! A *budget* is one rate limit. The *ledger* is the state that all budgets share, and that outlasts a reload: these keys, and
//! the origin of their times.

use governor::{nanos::Nanos, state::StateStore};
use p2p_telemetry::Metrics;
use p2p_types::lock;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use std::{
    collections::HashMap,
    hash::{BuildHasher as _, BuildHasherDefault, Hash, Hasher, RandomState},
    sync::{Arc, Mutex, MutexGuard},
};

/// Maximum number of keys. When a shard is full, its least-used eighth is evicted.
pub(super) const KEYS_MAX: usize = 1 << 20;
/// Number of shards, each with its own lock: calls on different threads rarely contend, and an eviction holds no lock for long.
const SHARDS: usize = 64;

/// A client and what it is charged for, as a 64-bit hash with a secret seed: all keys are small, and nobody can construct one
/// that collides with another's. Among a million keys, the chance that any two collide, and share a budget, is 1 in 30 million.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key(u64);

impl Key {
    /// The index of the key's shard among `shards`. Ignores the lowest and highest bits, by which the shard's hash map finds
    /// its keys: they would be the same for all keys of a shard.
    pub(super) fn shard_index(&self, shards: usize) -> usize {
        usize::try_from((self.0 >> 32) % shards as u64).unwrap_or_default()
    }
}

/// Creates keys.
#[derive(Debug, Default)]
pub(super) struct KeyMaker(RandomState);

impl KeyMaker {
    pub(super) fn key(&self, value: impl Hash) -> Key {
        Key(self.0.hash_one(&value))
    }
}

/// Uses a key as its own hash, because a key is a hash already.
#[derive(Debug, Default)]
pub(super) struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// A hash map by key.
pub(super) type ByKey<T> = HashMap<Key, T, BuildHasherDefault<IdentityHasher>>;

/// The state of each key is a time: the later it is, the more the client has used. A time in the past means a full budget.
type Shard = ByKey<Nanos>;

/// The states of all budgets.
#[derive(Debug)]
pub(super) struct Keys {
    shards: Vec<Mutex<Shard>>,
    shard_max: usize,
    count: Gauge,
    forgotten: Counter,
}

impl Keys {
    pub(super) fn register(metrics: &Metrics) -> Self {
        metrics.constant("rate_limit_keys_limit", "Maximum number of budgets that are remembered", KEYS_MAX);
        Self {
            count: metrics.create(
                "rate_limit_keys",
                "Rate limit budgets that clients have used and that are not full again yet",
            ),
            forgotten: metrics.create(
                "rate_limit_keys_forgotten",
                "Budgets forgotten before they were full again, to make room; the least used go first",
            ),
            ..Self::with_capacity(KEYS_MAX)
        }
    }

    pub(super) fn with_capacity(keys_max: usize) -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        let shard_max = (keys_max / SHARDS).max(1);
        Self { shards, shard_max, count: Gauge::default(), forgotten: Counter::default() }
    }

    fn shard(&self, key: &Key) -> MutexGuard<'_, Shard> {
        lock(&self.shards[key.shard_index(SHARDS)])
    }

    /// Removes the least-used eighth of a full shard: clients at their limit stay limited, however many others come.
    fn evict_least_used(&self, shard: &mut Shard) {
        let mut states: Vec<Nanos> = shard.values().copied().collect();
        let eighth = states.len() / 8;
        let (_, threshold, _) = states.select_nth_unstable(eighth);
        let (threshold, before) = (*threshold, shard.len());
        shard.retain(|_, state| *state > threshold);
        let evicted = before - shard.len();
        self.count.dec_by(i64::try_from(evicted).unwrap_or(i64::MAX));
        self.forgotten.inc_by(evicted as u64);
    }

    /// Forgets states up to `past`, one shard per step. Callers can do other work in between: a step takes less than a
    /// millisecond, and all of them about ten.
    pub(super) fn evict_in_steps(&self, past: Nanos) -> impl Iterator<Item = ()> {
        self.shards.iter().map(move |shard| {
            let mut shard = lock(shard);
            let before = shard.len();
            let retained = shard.values().filter(|state| **state > past).count();
            if retained < shard.capacity() / 4 {
                // The shard would be mostly empty, so it is rebuilt, which frees its memory and is cheaper than removing the keys
                // one by one. A fuller shard keeps its capacity, so that it need not grow again after each eviction.
                *shard = shard.drain().filter(|(_, state)| *state > past).collect();
            } else if retained < before {
                shard.retain(|_, state| *state > past);
            }
            self.count.dec_by(i64::try_from(before - retained).unwrap_or(i64::MAX));
        })
    }

    /// The number of stored keys.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.shards.iter().map(|shard| lock(shard).len()).sum()
    }
}

/// [`Keys`] as the state store of governor's limiters; all budgets share the same keys. Each limiter counts time from its
/// creation, but states are stored relative to the creation of the ledger, which was `since` earlier.
#[derive(Clone, Debug)]
pub(super) struct SharedKeys {
    keys: Arc<Keys>,
    since: Nanos,
}

impl SharedKeys {
    pub(super) fn new(keys: Arc<Keys>, since: Nanos) -> Self {
        Self { keys, since }
    }
}

impl StateStore for SharedKeys {
    type Key = Key;

    fn measure_and_replace<T, F, E>(&self, key: &Key, measure: F) -> Result<T, E>
    where
        F: Fn(Option<Nanos>) -> Result<(T, Nanos), E>,
    {
        let mut shard = self.keys.shard(key);
        if let Some(state) = shard.get_mut(key) {
            let (outcome, next) = measure(Some(state.saturating_sub(self.since)))?;
            *state = next + self.since;
            return Ok(outcome);
        }
        let (outcome, next) = measure(None)?;
        if shard.len() >= self.keys.shard_max {
            self.keys.evict_least_used(&mut shard);
        }
        shard.insert(*key, next + self.since);
        self.keys.count.inc();
        Ok(outcome)
    }
}
