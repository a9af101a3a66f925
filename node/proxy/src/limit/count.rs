//! Counts something in total and per client.

use super::keys::{ByKey, Key, KeyMaker};
use std::{
    hash::Hash,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

/// Number of shards, each with its own lock.
const SHARDS: usize = 16;

/// Which of two limits is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Full {
    /// The client's.
    Client,
    /// The total.
    All,
}

#[derive(Debug, Default)]
pub(super) struct Count {
    all: AtomicUsize,
    clients: [Mutex<ByKey<usize>>; SHARDS],
    keys: KeyMaker,
}

impl Count {
    /// Counts one more for `client` until [`Self::leave`].
    ///
    /// # Errors
    ///
    /// The limit that was reached; the client's is checked first.
    pub(super) fn enter(&self, client: impl Hash, all_max: usize, client_max: usize) -> Result<Key, Full> {
        self.enter_if(client, all_max, |own| own < client_max)
    }

    /// Like [`Self::enter`], but a client must leave `reserve(own)` places free for others, however many these hold already.
    pub(super) fn enter_leaving(
        &self,
        client: impl Hash,
        all_max: usize,
        reserve: impl FnOnce(usize) -> usize,
    ) -> Result<Key, Full> {
        self.enter_if(client, all_max, |own| {
            let free = all_max.saturating_sub(self.all.load(Ordering::Relaxed));
            // With none free, the total is what refuses it.
            free == 0 || free > reserve(own)
        })
    }

    /// Like [`Self::enter`], without limits.
    pub(super) fn add(&self, client: impl Hash) -> Key {
        self.enter(client, usize::MAX, usize::MAX).expect("no count is that large")
    }

    /// Counts one more for `client`, if `may_add` accepts the count that it has, and the total is below `all_max`.
    fn enter_if(
        &self,
        client: impl Hash,
        all_max: usize,
        may_add: impl FnOnce(usize) -> bool,
    ) -> Result<Key, Full> {
        let key = self.keys.key(client);
        let mut clients = self.shard(&key);
        let count = clients.entry(key).or_default();
        if !may_add(*count) {
            return Err(Full::Client);
        }
        *count += 1;
        drop(clients);
        if self.all.fetch_add(1, Ordering::Relaxed) >= all_max {
            self.leave(key);
            return Err(Full::All);
        }
        Ok(key)
    }

    pub(super) fn leave(&self, key: Key) {
        self.all.fetch_sub(1, Ordering::Relaxed);
        let mut clients = self.shard(&key);
        if let Some(count) = clients.get_mut(&key) {
            *count -= 1;
            if *count == 0 {
                clients.remove(&key);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.load(Ordering::Relaxed) == 0
            && self.clients.iter().all(|shard| shard.lock().is_ok_and(|it| it.is_empty()))
    }

    fn shard(&self, key: &Key) -> MutexGuard<'_, ByKey<usize>> {
        self.clients[key.part(SHARDS)].lock().unwrap_or_else(PoisonError::into_inner)
    }
}
