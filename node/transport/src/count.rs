//! Counts the calls or connections that are in some state: each holds a guard for as long as it is.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The number of guards that exist. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct GuardCount(Arc<AtomicUsize>);

/// Adds one to a [`GuardCount`] until it is dropped.
#[derive(Debug)]
pub struct CountGuard(GuardCount);

impl GuardCount {
    /// Adds one to the count, until the guard is dropped.
    pub fn guard(&self) -> CountGuard {
        self.0.fetch_add(1, Relaxed);
        CountGuard(self.clone())
    }

    /// The current number of guards.
    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        let Self(GuardCount(count)) = self;
        count.fetch_sub(1, Relaxed);
    }
}
