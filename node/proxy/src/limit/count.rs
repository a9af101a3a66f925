//! Counts calls or connections, in total and per client. A call that waits in a queue is part of the total, but is exempt
//! from its client's limit.

use super::keys::{ByKey, Key, KeyMaker};
use p2p_types::lock;
use std::{
    hash::Hash,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
};
use tokio::sync::Notify;

/// Number of shards, each with its own lock.
const SHARDS: usize = 16;

/// Which of two limits is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LimitReached {
    /// The client's.
    Client,
    /// The total.
    All,
}

/// The calls or connections of one client.
#[derive(Debug, Default)]
struct ClientCount {
    all: usize,
    /// The calls that wait in a queue.
    waiting: usize,
    /// Set once a call of the client has waited.
    gate: Option<Arc<ReleaseGate>>,
}

impl ClientCount {
    fn running(&self) -> usize {
        self.all.saturating_sub(self.waiting)
    }

    fn is_empty(&self) -> bool {
        self.all == 0 && self.waiting == 0
    }

    fn notify_fewer_running(&self) {
        if let Some(gate) = &self.gate {
            gate.fewer_running.notify_one();
        }
    }
}

/// Where the queued calls of one client wait until the client has few enough calls running.
#[derive(Debug, Default)]
pub(super) struct ReleaseGate {
    /// Locked by the oldest waiting call. Only that call is woken, so the end of a call costs the same however many wait.
    pub(super) first: tokio::sync::Mutex<()>,
    pub(super) fewer_running: Notify,
}

#[derive(Debug, Default)]
pub(super) struct Count {
    all: AtomicUsize,
    clients: [Mutex<ByKey<ClientCount>>; SHARDS],
    keys: KeyMaker,
}

impl Count {
    /// Counts one more for `client` until [`Self::leave`].
    ///
    /// # Errors
    ///
    /// The limit that was reached; the client's is checked first.
    pub(super) fn enter(
        &self,
        client: impl Hash,
        all_max: usize,
        client_max: usize,
    ) -> Result<Key, LimitReached> {
        self.enter_if(client, all_max, |own| own < client_max)
    }

    /// Like [`Self::enter`], but without a fixed limit per client: a client that has `own` of the `all_max` slots gets another
    /// only if `reserve(own)` slots then remain free for other clients.
    pub(super) fn enter_with_reserve(
        &self,
        client: impl Hash,
        all_max: usize,
        reserve: impl FnOnce(usize) -> usize,
    ) -> Result<Key, LimitReached> {
        self.enter_if(client, all_max, |own| {
            let free = all_max.saturating_sub(self.all.load(Ordering::Relaxed));
            // With no slot free, the limit on the total refuses the client.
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
    ) -> Result<Key, LimitReached> {
        let key = self.keys.key(client);
        let mut clients = self.shard(&key);
        let count = clients.entry(key).or_default();
        if !may_add(count.running()) {
            return Err(LimitReached::Client);
        }
        count.all += 1;
        drop(clients);
        if self.all.fetch_add(1, Ordering::Relaxed) >= all_max {
            self.leave(key);
            return Err(LimitReached::All);
        }
        Ok(key)
    }

    pub(super) fn leave(&self, key: Key) {
        self.all.fetch_sub(1, Ordering::Relaxed);
        let mut clients = self.shard(&key);
        if let Some(count) = clients.get_mut(&key) {
            count.all -= 1;
            count.notify_fewer_running();
            if count.is_empty() {
                clients.remove(&key);
            }
        }
    }

    pub(super) fn key(&self, client: impl Hash) -> Key {
        self.keys.key(client)
    }

    /// The number of the client's calls that do not wait.
    pub(super) fn running(&self, key: Key) -> usize {
        self.shard(&key).get(&key).map_or(0, ClientCount::running)
    }

    /// Marks one of the client's calls as waiting, until [`Self::stop_waiting_if`] succeeds.
    pub(super) fn begin_waiting(&self, key: Key) -> Arc<ReleaseGate> {
        let mut clients = self.shard(&key);
        let count = clients.entry(key).or_default();
        count.waiting += 1;
        count.notify_fewer_running();
        count.gate.get_or_insert_default().clone()
    }

    /// Marks a waiting call as running again, if the client has fewer than `running_max` calls running. Returns whether it did
    /// so.
    pub(super) fn stop_waiting_if(&self, key: Key, running_max: usize) -> bool {
        let mut clients = self.shard(&key);
        let Some(count) = clients.get_mut(&key) else { return true };
        if count.running() >= running_max {
            return false;
        }
        count.waiting -= 1;
        if count.is_empty() {
            clients.remove(&key);
        }
        true
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.load(Ordering::Relaxed) == 0
            && self.clients.iter().all(|shard| shard.lock().is_ok_and(|clients| clients.is_empty()))
    }

    fn shard(&self, key: &Key) -> MutexGuard<'_, ByKey<ClientCount>> {
        lock(&self.clients[key.shard_index(SHARDS)])
    }
}
