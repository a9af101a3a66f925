//! The calls that a stopping node may have to wait for. Each registers here while it is open. Streams are not awaited, since they
//! may never finish; `drain` ends them.

use crate::server::{
    body::idle::Activity,
    stop::wait::{Direction, OpenCall, StopStep},
};
use p2p_types::lock;
use slab::Slab;
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// How often a stopping node checks the calls. It polls, so that the end of a call need not wake any task.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Enough shards that most threads have their own, and so do not contend for a lock.
const SHARDS: usize = 16;

type Shard = Arc<Mutex<Slab<RegisteredCall>>>;

/// What a stopping node needs to know about a call in flight.
#[derive(Debug)]
pub(in crate::server) struct RegisteredCall {
    pub(in crate::server) arrived: Instant,
    pub(in crate::server) direction: Direction,
    pub(in crate::server) is_repeatable: bool,
    /// Whether the call has come through a tunnel.
    pub(in crate::server) is_relayed: bool,
    /// Set unless the call is known to be unary.
    pub(in crate::server) activity: Option<Activity>,
    /// Whether it is a gRPC call without a schema.
    pub(in crate::server) may_be_unary: bool,
}

impl RegisteredCall {
    /// The call as a stop sees it; `None` once it has turned out to be a stream.
    fn as_call(&self, now: Instant) -> Option<OpenCall> {
        let mut is_repeatable = self.is_repeatable;
        if let Some(activity) = &self.activity {
            if activity.is_stream(self.may_be_unary) {
                return None;
            }
            // A call whose response has begun cannot be repeated.
            if activity.has_responded() {
                is_repeatable = false;
            }
        }
        let age = now.saturating_duration_since(self.arrived);
        Some(OpenCall { age, direction: self.direction, is_repeatable })
    }
}

/// The registered calls of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct InFlight([Shard; SHARDS]);

/// Keeps a call in [`InFlight`].
#[derive(Debug)]
pub(in crate::server) struct Registration {
    shard: Shard,
    key: usize,
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.shard).remove(self.key);
    }
}

impl InFlight {
    /// Adds `entry` to this thread's shard, until the registration is dropped.
    pub(in crate::server) fn register(&self, entry: RegisteredCall) -> Registration {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static SHARD_INDEX: usize = THREADS.fetch_add(1, Relaxed) % SHARDS);
        let shard = SHARD_INDEX.with(|index| &self.0[*index]);
        Registration { shard: shard.clone(), key: lock(shard).insert(entry) }
    }

    /// Whether any call passes `test`. Streams are skipped.
    fn any(&self, now: Instant, test: impl Fn(OpenCall) -> bool) -> bool {
        self.0.iter().any(|shard| lock(shard).iter().filter_map(|(_, entry)| entry.as_call(now)).any(&test))
    }

    /// Whether no call is open. Streams are ignored.
    pub(crate) fn is_empty(&self) -> bool {
        !self.any(Instant::now(), |_| true)
    }

    /// Whether a call other than a stream has been open for at least `age`.
    pub(crate) fn has_call_older_than(&self, age: Duration) -> bool {
        self.any(Instant::now(), |call| call.age >= age)
    }

    /// Waits for the calls that have come through a tunnel, because its relay is about to stop. The rules are those of the last
    /// step of a stop, the cut-over, as if it began now.
    pub(crate) async fn wait_for_relayed(&self, grace: Duration) {
        let started_at = Instant::now();
        let is_awaited = |entry: &RegisteredCall| {
            if !entry.is_relayed {
                return false;
            }
            let Some(call) = entry.as_call(Instant::now()) else { return false };
            StopStep::CutOver.awaits(call, started_at.elapsed(), grace)
        };
        while self.0.iter().any(|shard| lock(shard).iter().any(|(_, entry)| is_awaited(entry))) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the calls that `step` awaits. Returns whether a call from before the step's start is still open, and so has
    /// outlasted its grace.
    pub(crate) async fn wait(&self, step: StopStep, started_at: Instant, grace: Duration) -> bool {
        loop {
            let now = Instant::now();
            if !self.any(now, |call| step.awaits(call, now - started_at, grace)) {
                return self.any(now, |call| call.age >= now - started_at);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
