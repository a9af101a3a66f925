//! The wait queues of calls that have entered here and wait for busy instances. `p2p_balancer::backlog` has their rules.

use p2p_balancer::backlog::{Position, QueueDepth, WaitQueue};
use p2p_policy::Labels;
use p2p_types::{MonotonicTime, NodeId, ServiceName, lock};
use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};
use tokio::{sync::oneshot, time::Instant};

/// What decides which instances may take a call. Calls with the same key share a wait queue. `hash_on` is no part of the key,
/// since the calls of a busy instance go to other instances.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaitQueueKey {
    pub(super) service: String,
    /// The subsets to which the route gives weight.
    pub(super) subsets: Vec<Labels>,
    pub(super) target: Option<NodeId>,
}

/// Dropping this sender lets its call present a ticket.
type AdmissionGuard = oneshot::Sender<()>;

/// The wait queues of one node. A wait queue exists only while a call is in it.
#[derive(Debug)]
pub(super) struct WaitQueues {
    by_key: Mutex<BTreeMap<WaitQueueKey, WaitQueue<AdmissionGuard>>>,
    /// The number of wait queues, which spares most calls the lock.
    count: AtomicUsize,
    /// The number of the next position. It orders calls that have arrived at the same moment.
    next_number: AtomicU64,
    origin: Instant,
}

impl WaitQueues {
    pub(super) fn new() -> Self {
        Self {
            by_key: Mutex::default(),
            count: AtomicUsize::new(0),
            next_number: AtomicU64::new(0),
            origin: Instant::now(),
        }
    }

    fn monotonic_time(&self, at: Instant) -> MonotonicTime {
        MonotonicTime::at(at.saturating_duration_since(self.origin))
    }

    fn now(&self) -> MonotonicTime {
        self.monotonic_time(Instant::now())
    }

    /// Whether the wait queue with this `key` exists. `key` is computed only if there is any wait queue.
    pub(super) fn exists(&self, key: impl FnOnce() -> WaitQueueKey) -> bool {
        if self.count.load(Relaxed) == 0 {
            return false;
        }
        let key = key();
        lock(&self.by_key).contains_key(&key)
    }

    /// The position in the wait queue of a call that has `arrived` at this time. The call keeps it for all its waits.
    pub(super) fn position(&self, arrived: Instant) -> Position {
        let number = self.next_number.fetch_add(1, Relaxed);
        Position { has_closed: false, arrived: self.monotonic_time(arrived), number }
    }

    /// Puts a call into the wait queue with this `key`. If the call joins again, `busy_since` is [`QueueEntry::busy_since`] of
    /// its last wait.
    pub(super) fn join<'a>(
        &'a self,
        key: &'a WaitQueueKey,
        position: Position,
        busy_since: Option<MonotonicTime>,
    ) -> QueueEntry<'a> {
        let (guard, admission) = oneshot::channel();
        let mut by_key = lock(&self.by_key);
        let wait_queue = by_key.entry(key.clone()).or_insert_with(|| WaitQueue::new(self.now()));
        let busy_since = wait_queue.join(position, guard, busy_since);
        self.count.store(by_key.len(), Relaxed);
        QueueEntry { wait_queues: self, key, position, admission, busy_since }
    }

    /// Whether calls of the service or pattern `name` have waited too long for the provider `node`.
    pub(super) fn is_overloaded(&self, name: &ServiceName, node: &NodeId) -> bool {
        let now = self.now();
        lock(&self.by_key)
            .iter()
            .any(|(key, wait_queue)| name.includes(&key.service) && wait_queue.is_overloaded(node, now))
    }
}

/// A call in its wait queue, until this is dropped.
pub(super) struct QueueEntry<'a> {
    wait_queues: &'a WaitQueues,
    key: &'a WaitQueueKey,
    pub(super) position: Position,
    admission: oneshot::Receiver<()>,
    /// Since when the wait queue has not been empty.
    pub(super) busy_since: MonotonicTime,
}

impl QueueEntry<'_> {
    /// Waits until the call is among the oldest, which may present a ticket.
    pub(super) async fn await_admission(&mut self) {
        (&mut self.admission).await.ok();
    }

    /// Records the `depth` that `provider` has just sent.
    pub(super) fn record_depth(&self, provider: &NodeId, depth: QueueDepth) {
        if let Some(wait_queue) = lock(&self.wait_queues.by_key).get_mut(self.key) {
            wait_queue.record_report(provider, depth, self.wait_queues.now());
        }
    }

    /// Chooses among `providers` where the call's ticket goes; `None` if no provider offers tickets.
    pub(super) fn choose<'p>(&self, providers: impl Iterator<Item = &'p NodeId>) -> Option<&'p NodeId> {
        lock(&self.wait_queues.by_key).get_mut(self.key)?.choose(
            providers,
            self.wait_queues.now(),
            &mut rand::rng(),
        )
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        let mut by_key = lock(&self.wait_queues.by_key);
        let Some(wait_queue) = by_key.get_mut(self.key) else { return };
        wait_queue.leave(self.position);
        if wait_queue.is_empty() {
            by_key.remove(self.key);
            self.wait_queues.count.store(by_key.len(), Relaxed);
        }
    }
}
