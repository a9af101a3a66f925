//! The lines of calls that wait for busy instances, and their timers. `p2p_core::backlog` sets the pace.

use p2p_core::{
    NodeId,
    backlog::{Line, TICK},
    policy::Labels,
};
use p2p_transport::lock;
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Instant,
};
use tokio::{sync::oneshot, time::sleep};

/// What decides the instances that may take a call. `hash_on` does not: a busy instance's calls go to the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LineId {
    pub(super) service: String,
    /// The subsets to which the route gives weight.
    pub(super) subsets: Vec<Labels>,
    pub(super) target: Option<NodeId>,
}

/// When a call arrived, and a number that makes this unique.
type Position = (Instant, u64);
/// Dropping it releases a call.
type Hold = oneshot::Sender<()>;

#[derive(Debug, Default)]
pub(super) struct Lines {
    lines: Mutex<BTreeMap<LineId, Line<Position, Hold>>>,
    /// The number of lines, which spares most calls the lock.
    count: AtomicUsize,
    joined: AtomicU64,
}

impl Lines {
    pub(super) fn has_waiting(&self, id: impl FnOnce() -> LineId) -> bool {
        self.count.load(Relaxed) > 0 && {
            let id = id();
            lock(&self.lines).get(&id).is_some_and(|line| !line.is_empty())
        }
    }

    /// Waits until the call that has `arrived` then is released.
    pub(super) async fn await_turn(self: &Arc<Self>, id: &LineId, arrived: Instant, was_refused: bool) {
        let position = (arrived, self.joined.fetch_add(1, Relaxed));
        let (hold, released) = oneshot::channel();
        let open = || {
            self.count.fetch_add(1, Relaxed);
            tokio::spawn(self.clone().run_timer(id.clone()));
            Line::default()
        };
        lock(&self.lines).entry(id.clone()).or_insert_with(open).join(position, hold, was_refused);
        let _waiting = Waiting { lines: self, id, position };
        released.await.ok();
    }

    /// Runs until the line is empty. The wait for its first tick lets the calls that wake together find their order.
    async fn run_timer(self: Arc<Self>, id: LineId) {
        loop {
            sleep(TICK).await;
            let mut lines = lock(&self.lines);
            if lines.get_mut(&id).is_none_or(|line| line.tick().is_empty()) {
                lines.remove(&id);
                self.count.fetch_sub(1, Relaxed);
                return;
            }
        }
    }
}

/// Takes a call out of its line when it gives up.
struct Waiting<'a> {
    lines: &'a Lines,
    id: &'a LineId,
    position: Position,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(line) = lock(&self.lines.lines).get_mut(self.id) {
            line.leave(&self.position);
        }
    }
}

/// Releases the next call of a line when it is dropped.
pub(super) struct Served(pub(super) Arc<Lines>, pub(super) LineId);

impl Drop for Served {
    fn drop(&mut self) {
        lock(&self.0.lines).get_mut(&self.1).and_then(Line::release_one);
    }
}
