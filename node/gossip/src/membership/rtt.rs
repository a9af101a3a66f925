//! Round-trip times that update within an otherwise unchanged view.
//!
//! The view of the cluster is an immutable snapshot, and each new view costs passes over all members. A time changes with every
//! probe, so it is kept in atomics that all views share.

use p2p_types::{id::NodeId, tag::ByNode, time::MonotonicTime};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// The last round-trip time measured to a node, if any. Clones share it. Two values are equal if both are measured or neither is:
/// since times change with every probe, a new time does not make two views different, but the first measurement does.
#[derive(Clone, Default)]
pub struct Rtt {
    last: Option<Arc<Measurement>>,
}

/// The last measurement, in nanoseconds.
struct Measurement {
    rtt: AtomicU64,
    /// When it was made, since the start of the caller's clock.
    at: AtomicU64,
}

impl Rtt {
    /// The time `rtt`, measured at `now`.
    pub fn new(now: MonotonicTime, rtt: Duration) -> Self {
        let rtt = AtomicU64::new(nanos(rtt));
        let at = AtomicU64::new(nanos(now.elapsed()));
        Self { last: Some(Arc::new(Measurement { rtt, at })) }
    }

    /// The last measured time.
    pub fn get(&self) -> Option<Duration> {
        self.last.as_ref().map(|last| Duration::from_nanos(last.rtt.load(Ordering::Relaxed)))
    }

    /// The last measured time, unless it was measured more than `age` before `now`.
    pub fn within(&self, now: MonotonicTime, age: Duration) -> Option<Duration> {
        let at = Duration::from_nanos(self.last.as_ref()?.at.load(Ordering::Relaxed));
        self.get().filter(|_| now.since(MonotonicTime::at(at)) <= age)
    }

    fn set(&self, now: MonotonicTime, rtt: Duration) {
        if let Some(last) = &self.last {
            last.rtt.store(nanos(rtt), Ordering::Relaxed);
            last.at.store(nanos(now.elapsed()), Ordering::Relaxed);
        }
    }
}

/// The times of the nodes that have acknowledged a probe.
#[derive(Default)]
pub(super) struct Rtts {
    by_node: ByNode<Rtt>,
}

impl Rtts {
    pub(super) fn get(&self, node: &NodeId) -> Rtt {
        self.by_node.get(node).cloned().unwrap_or_default()
    }

    /// Returns whether this is the first measurement of `node`.
    pub(super) fn record(&mut self, now: MonotonicTime, node: &NodeId, rtt: Duration) -> bool {
        if let Some(known) = self.by_node.get(node) {
            known.set(now, rtt);
            return false;
        }
        self.by_node.insert(node.clone(), Rtt::new(now, rtt));
        true
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        self.by_node.remove(node);
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_node.len()
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl PartialEq for Rtt {
    fn eq(&self, other: &Self) -> bool {
        self.last.is_some() == other.last.is_some()
    }
}

impl Eq for Rtt {}

impl fmt::Debug for Rtt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}
