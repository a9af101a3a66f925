//! Statistics and records of the calls that enter the cluster here. No other node counts them.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the calls in flight, and the statistics of the calls that have ended |
//! | `tracked_call` | what is learned about one call on its way |
//! | `totals` | the metrics by service |
//! | `unserved` | the calls that have found no instance |
//! | `records` | the records of single calls, for taps and the access log |
//! | `logged_call` | the access log's lines about connections and streams, which a provider writes, too |
//! | `listeners` | the connections and refusals of each listener |
//! | `recent` | counts of events that the self-diagnosis reports for a while |

mod listeners;
mod logged_call;
mod recent;
mod records;
mod totals;
mod tracked_call;
mod unserved;

pub use listeners::ListenerActivity;
pub use logged_call::{CallToLog, LoggedCall, Opening};
pub use recent::RecentCount;
pub use records::AccessLog;
pub(crate) use totals::ServiceCollector;
pub use tracked_call::StatsGuard;
pub(crate) use tracked_call::{INSTANCE, TrackedCall, reason_in};

use crate::{
    registry::traffic::Traffic,
    stats::{Table, Window},
};
use http::HeaderValue;
use p2p_proto::v1::CountUnservedResponse;
use p2p_telemetry::Metrics;
use p2p_types::{
    MethodPath, MonotonicTime, NodeId, ServiceName, lock, method::StreamingKind, outcome::CallOutcome,
};
use records::Records;
use slab::Slab;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tonic::Code;
use unserved::Unserved;

/// Threads count in separate shards, so that they seldom wait for each other.
const SHARDS: usize = 4;
/// The limit of rows in a node's statistics.
const ROWS_MAX: usize = 1024;

#[derive(Debug, Default)]
struct Shard {
    in_flight: Slab<Arc<TrackedCall>>,
    ended: Window,
    /// What was counted since the last scrape.
    unexported: totals::Totals,
}

/// The statistics and records of one node.
#[derive(Debug)]
pub struct Insight {
    node: NodeId,
    started: Instant,
    shards: [Mutex<Shard>; SHARDS],
    records: Records,
    unserved: Mutex<Unserved>,
    listeners: Mutex<BTreeMap<SocketAddr, Weak<ListenerActivity>>>,
    refused_connections: RecentCount,
}

/// The code under which metrics count a call. An HTTP error travels in a call that is OK, and must not be counted as OK.
pub(crate) fn counted_code(code: Code, outcome: CallOutcome) -> Code {
    match (code, outcome) {
        (Code::Ok, CallOutcome::ClientError) => Code::FailedPrecondition,
        (Code::Ok, CallOutcome::ServerError(_)) => Code::Internal,
        _ => code,
    }
}

/// The shard in which this thread counts. Threads are assigned to the shards in turn.
fn own_shard() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static SHARD: usize = NEXT.fetch_add(1, Ordering::Relaxed) % SHARDS);
    SHARD.with(|shard| *shard)
}

impl Insight {
    /// Empty statistics for the calls that enter at `node`.
    pub fn new(node: NodeId, metrics: &Metrics) -> Self {
        Self {
            node,
            started: Instant::now(),
            shards: Default::default(),
            records: Records::new(metrics),
            unserved: Mutex::default(),
            listeners: Mutex::default(),
            refused_connections: RecentCount::default(),
        }
    }

    /// Tracks a call of `path` until the result is dropped, unless the method is the node's own.
    pub fn track(
        self: &Arc<Self>,
        path: &MethodPath,
        streaming: StreamingKind,
        call_id: Option<&HeaderValue>,
        now: Instant,
    ) -> Option<StatsGuard> {
        if !Traffic::counts(path) {
            return None;
        }
        let tracked_call = Arc::new(TrackedCall::new(path.clone(), streaming, call_id.cloned(), now));
        let shard = own_shard();
        let slab_key = lock(&self.shards[shard]).in_flight.insert(tracked_call.clone());
        Some(StatsGuard { insight: self.clone(), tracked_call, shard, slab_key, ended: None })
    }

    fn monotonic_time(&self, now: Instant) -> MonotonicTime {
        MonotonicTime::at(now.saturating_duration_since(self.started))
    }

    /// The calls of the service or pattern `name` that have failed for want of an instance `within` this time.
    pub fn count_unserved(&self, name: &ServiceName, within: Duration) -> CountUnservedResponse {
        lock(&self.unserved).count(self.monotonic_time(Instant::now()), name, within)
    }

    /// The calls of the last minute, and those in flight.
    pub fn stats(&self) -> Table {
        let mut table = Table::new(ROWS_MAX);
        let instant = Instant::now();
        let now = self.monotonic_time(instant);
        // Rows have times relative to now.
        let relative = |at: Instant| Window::stamp(self.monotonic_time(at)) - Window::stamp(now);
        for shard in &self.shards {
            let shard = lock(shard);
            let in_flight: Vec<Arc<TrackedCall>> =
                shard.in_flight.iter().map(|(_, tracked_call)| tracked_call.clone()).collect();
            let rows = shard.ended.rows(now);
            drop(shard);
            rows.for_each(|row| table.add(&row));
            for tracked_call in in_flight {
                // An open stream is treated as a success at the time of its opening.
                let opened = tracked_call.stream_opened().map(relative);
                let answered = tracked_call.answered().map(relative);
                let is_waiting = tracked_call.is_waiting(instant);
                tracked_call.update_rows(&mut table, |row| {
                    row.in_flight += 1;
                    row.last_success_ms = row.last_success_ms.max(opened);
                    row.last_answer_ms = row.last_answer_ms.max(answered);
                    row.waiting += u64::from(is_waiting);
                });
            }
        }
        table
    }
}
