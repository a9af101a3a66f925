//! The lines of calls that wait for busy instances, and their timers. `p2p_core::backlog` sets the pace.

use p2p_core::{
    Moment, NodeId, ServiceName,
    backlog::{Line, Position},
    policy::Labels,
};
use p2p_transport::lock;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

/// What decides the instances that may take a call. `hash_on` does not: a busy instance's calls go to the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LineId {
    pub(super) service: String,
    /// The subsets to which the route gives weight.
    pub(super) subsets: Vec<Labels>,
    pub(super) target: Option<NodeId>,
}

/// Dropping a hold releases its call.
type Hold = oneshot::Sender<()>;

#[derive(Debug)]
struct OpenLine {
    calls: Line<Hold>,
    /// The providers that have refused its calls as busy.
    busy_nodes: BTreeSet<NodeId>,
}

/// The lines of one node. A line exists only from a call's first wait until shortly after the last.
#[derive(Debug)]
pub(in crate::router) struct Lines {
    open: Mutex<BTreeMap<LineId, OpenLine>>,
    /// The number of lines, which spares most calls the lock.
    count: AtomicUsize,
    /// Numbers the positions, which orders calls that have arrived at the same moment.
    positions: AtomicU64,
    origin: Instant,
}

impl Lines {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            open: Mutex::default(),
            count: AtomicUsize::new(0),
            positions: AtomicU64::new(0),
            origin: Instant::now(),
        })
    }

    fn moment(&self, at: Instant) -> Moment {
        Moment::at(at.saturating_duration_since(self.origin))
    }

    /// Whether the line `id` exists, so that a new call must join it. `id` is computed only if there is any line.
    pub(super) fn exists(&self, id: impl FnOnce() -> LineId) -> bool {
        if self.count.load(Relaxed) == 0 {
            return false;
        }
        let id = id();
        lock(&self.open).contains_key(&id)
    }

    /// The position of a call that has `arrived` then, for all its waits.
    pub(super) fn position(&self, arrived: Instant) -> Position {
        Position { arrived: self.moment(arrived), number: self.positions.fetch_add(1, Relaxed) }
    }

    /// Waits until the call at `position` is released. `refused_by` is the provider that has just been too busy for it.
    pub(super) async fn await_turn(
        self: &Arc<Self>,
        id: &LineId,
        position: Position,
        refused_by: Option<&NodeId>,
    ) {
        let released = self.join(id, position, refused_by);
        let _waiting = Waiting { lines: self, id, position };
        released.await.ok();
    }

    /// Puts a call into the line `id`, which is opened with its timer if need be. The receiver resolves when the call is
    /// released.
    fn join(
        self: &Arc<Self>,
        id: &LineId,
        position: Position,
        refused_by: Option<&NodeId>,
    ) -> oneshot::Receiver<()> {
        let now = self.moment(Instant::now());
        let mut open = lock(&self.open);
        let line = open.entry(id.clone()).or_insert_with(|| {
            self.count.fetch_add(1, Relaxed);
            tokio::spawn(self.clone().run_timer(id.clone()));
            OpenLine { calls: Line::new(now), busy_nodes: BTreeSet::new() }
        });
        if let Some(node) = refused_by {
            line.calls.note_refusal(now);
            line.busy_nodes.insert(node.clone());
        }
        let (hold, released) = oneshot::channel();
        line.calls.join(position, hold);
        released
    }

    /// Releases the next call of each line that may use the capacity that has become free at an instance of `name`.
    pub(in crate::router) fn note_end(&self, name: &ServiceName) {
        if self.count.load(Relaxed) == 0 {
            return;
        }
        for (id, line) in lock(&self.open).iter_mut() {
            if name.includes(&id.service) {
                drop(line.calls.release_next());
            }
        }
    }

    /// Whether a line of the service or pattern `name` has waited too long for the provider `node`.
    pub(super) fn is_overloaded(&self, name: &ServiceName, node: &NodeId) -> bool {
        let now = self.moment(Instant::now());
        lock(&self.open).iter().any(|(id, line)| {
            name.includes(&id.service) && line.busy_nodes.contains(node) && line.calls.is_overloaded(now)
        })
    }

    /// Ticks until the line is over. The wait for its first tick lets calls that wake together find their order.
    async fn run_timer(self: Arc<Self>, id: LineId) {
        while let Some(next_tick) = self.tick_if_due(&id) {
            sleep(next_tick.since(self.moment(Instant::now()))).await;
        }
    }

    /// Returns when the next tick is due, or `None` if the line is over.
    fn tick_if_due(&self, id: &LineId) -> Option<Moment> {
        let now = self.moment(Instant::now());
        let mut open = lock(&self.open);
        let line = &mut open.get_mut(id)?.calls;
        if now < line.next_tick() {
            return Some(line.next_tick());
        }
        let tick = line.tick(now);
        drop(tick.released);
        if !tick.is_over {
            return Some(line.next_tick());
        }
        open.remove(id);
        self.count.fetch_sub(1, Relaxed);
        None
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
        if let Some(line) = lock(&self.lines.open).get_mut(self.id) {
            line.calls.leave(self.position);
        }
    }
}
