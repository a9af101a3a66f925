//! The memory that waiting data may take.
//!
//! Every paused reader may leave a whole window of data in this process. So all connections share one budget, and their windows
//! shrink as it fills. A `Charge` counts data that is here, and a `Loan` credit for data that may still come. Buffers that only
//! add speed are *optional*, and are the first to be refused.

use crate::window::{WINDOW_MAX, window_limit};
use p2p_types::lock;
use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    task::Waker,
};
use tokio::sync::Notify;

/// The size of a budget before [`Budget::resize`], in bytes.
const DEFAULT_SIZE: usize = 256 << 20;
/// The largest read from an HTTP/1 socket once there is no capacity for optional buffering, in bytes.
const SMALL_READ: u64 = 8 << 10;
/// The least that a part of a body costs, in bytes, which covers what its receiver needs to store it. Peer streams charge credit
/// by it, so it must be the same in all releases.
pub const PART_MIN: u32 = 256;

/// The memory that a waiting part with `body` bytes takes. Small parts count as [`PART_MIN`].
pub fn cost(body: usize) -> u32 {
    match u32::try_from(body).unwrap_or(u32::MAX) {
        0 => 0,
        bytes => bytes.max(PART_MIN),
    }
}

/// Counts the buffered data that waits for its reader, and limits the windows of all connections by the capacity that is left.
/// The budget never rejects data.
#[derive(Debug)]
pub struct Budget {
    size: AtomicUsize,
    /// The sum of all [`Charge`]s, in bytes.
    buffered: AtomicUsize,
    /// The sum of all [`Loan`]s, in bytes. Credit that was granted cannot be taken back.
    lent: AtomicUsize,
    window_limit: AtomicU32,
    /// The connections, to be woken when the limit falls: an idle connection could otherwise take a burst with its old window.
    connections: Mutex<BTreeMap<usize, Waker>>,
    changed_under_load: Notify,
}

impl Budget {
    pub(super) const fn new() -> Self {
        Self {
            size: AtomicUsize::new(DEFAULT_SIZE),
            buffered: AtomicUsize::new(0),
            lent: AtomicUsize::new(0),
            window_limit: AtomicU32::new(WINDOW_MAX),
            connections: Mutex::new(BTreeMap::new()),
            changed_under_load: Notify::const_new(),
        }
    }

    /// The budget of this process, whose memory it protects.
    pub fn global() -> &'static Self {
        static GLOBAL: Budget = Budget::new();
        &GLOBAL
    }

    /// Changes the budget's size, in bytes.
    pub fn resize(&self, size: usize) {
        self.size.store(size, Relaxed);
        self.update_window_limit();
    }

    /// The budget's size, in bytes.
    pub fn size(&self) -> usize {
        self.size.load(Relaxed)
    }

    /// The bytes that wait for their readers.
    pub fn buffered(&self) -> usize {
        self.buffered.load(Relaxed)
    }

    /// The largest window that a stream may have now.
    pub fn window_limit(&self) -> u32 {
        self.window_limit.load(Relaxed)
    }

    /// Waits until the buffered bytes change while more than an eighth of the budget is in use. Wakes one waiter only: the task
    /// that returns free memory to the kernel.
    pub async fn changed_under_load(&self) {
        self.changed_under_load.notified().await;
    }

    /// Charges `bytes` to the budget, until the result is dropped.
    pub fn charge(&'static self, bytes: usize) -> Charge {
        let mut charge = Charge { budget: self, bytes: 0 };
        charge.set(bytes);
        charge
    }

    /// Charges `bytes` of optional buffering, unless more than a quarter of the budget would be in use.
    pub fn try_charge(&'static self, bytes: usize) -> Option<Charge> {
        self.has_capacity_for(bytes).then(|| self.charge(bytes))
    }

    /// Whether `bytes` of optional buffering would leave at most a quarter of the budget in use.
    pub(crate) fn has_capacity_for(&self, bytes: usize) -> bool {
        self.buffered().saturating_add(bytes) <= self.size() / 4
    }

    /// The most to read from an HTTP/1 socket at once. That protocol has no windows, and a stalled body holds several reads.
    pub fn read_limit(&self) -> u64 {
        if self.has_capacity_for(0) { u64::MAX } else { SMALL_READ }
    }

    /// A new loan of zero bytes.
    pub fn loan(&'static self) -> Loan {
        Loan { budget: self, bytes: 0 }
    }

    /// Adjusts the window limit to the buffered bytes, and wakes all connections if it falls.
    fn update_window_limit(&self) {
        let size = self.size();
        let buffered = self.buffered();
        let before = self.window_limit();
        let limit = window_limit(size, buffered);
        if limit < before {
            self.window_limit.store(limit, Relaxed);
            lock(&self.connections).values().for_each(Waker::wake_by_ref);
        } else if limit > before {
            // A higher limit is computed as if a 32nd more were buffered, so that it does not flap around a threshold.
            self.window_limit.fetch_max(window_limit(size, buffered + buffered / 32), Relaxed);
        }
    }

    pub(super) fn subscribe(&self, connection: usize, waker: &Waker) {
        lock(&self.connections).insert(connection, waker.clone());
    }

    pub(super) fn unsubscribe(&self, connection: usize) {
        let _waker = lock(&self.connections).remove(&connection);
    }
}

/// Buffered bytes that are charged to a [`Budget`] until this is dropped.
#[derive(Debug)]
pub struct Charge {
    budget: &'static Budget,
    bytes: usize,
}

impl Charge {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Always changes the charge, like [`Self::set`], but returns false if the charge has grown, and the budget is now exceeded.
    pub(crate) fn try_set(&mut self, bytes: usize) -> bool {
        let grows = bytes > self.bytes;
        self.set(bytes);
        !grows || self.budget.buffered() <= self.budget.size()
    }

    /// Changes the charge to `bytes`.
    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            // If the charge shrinks, the difference wraps around, and adding it subtracts.
            let before = self.budget.buffered.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            if before > self.budget.size() / 8 {
                self.budget.changed_under_load.notify_one();
            }
            self.bytes = bytes;
            self.budget.update_window_limit();
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Credit on a peer stream beyond what each call starts with. All loans together get an eighth of the budget.
#[derive(Debug)]
pub struct Loan {
    budget: &'static Budget,
    bytes: usize,
}

impl Loan {
    /// How large the loan could be now, in bytes.
    pub fn limit(&self) -> u32 {
        let left = (self.budget.size() / 8).saturating_sub(self.budget.lent.load(Relaxed));
        u32::try_from(self.bytes + left).unwrap_or(u32::MAX).min(self.budget.window_limit())
    }

    /// Changes the loan to `bytes`.
    pub fn set(&mut self, bytes: u32) {
        let before = std::mem::replace(&mut self.bytes, bytes as usize);
        if before != self.bytes {
            // If the loan shrinks, the difference wraps around, and adding it subtracts.
            self.budget.lent.fetch_add(self.bytes.wrapping_sub(before), Relaxed);
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.set(0);
    }
}
