//! Counts the calls or connections that are in some state: each holds a guard for as long as it is.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The number of guards that exist. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct GuardCount(Arc<AtomicUsize>);

/// Counts until it is dropped.
#[derive(Debug)]
pub struct CountGuard(GuardCount);

impl GuardCount {
    /// Adds one.
    pub fn guard(&self) -> CountGuard {
        self.0.fetch_add(1, Relaxed);
        CountGuard(self.clone())
    }

    /// The present number.
    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}
