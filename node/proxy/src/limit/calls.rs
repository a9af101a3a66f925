//! Limits on concurrent calls, in total and per client.
//!
//! A *client* is whom a call is counted against: the holder of a certificate, a token's subject, a workload, a Unix user, or else
//! an address. For a forwarded call, it is the forwarding node.

use super::{
    Client,
    count::{Count, LimitReached, ReleaseGate},
    keys::Key,
};
use p2p_telemetry::Metrics;
use p2p_transport::error::{Fault, Reason};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};
use rustix::process::{Resource, getrlimit};
use std::{
    hash::Hash,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// When a client with too many calls should retry: about when one of its calls may have ended.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Maximum number of streams of anonymous callers that watch health, in total and per client. They do not count as calls: such
/// clients may keep them open as long as they like, and could use up all capacity.
const WATCHES_MAX: usize = 1024;
const WATCHES_PER_CLIENT: usize = 128;
/// Admins have additional capacity, this fraction (1/n) of the usual one, so that they can evict whoever has filled the rest.
const ADMINS_PART: usize = 16;
/// Maximum number of [`CallClass::Vital`] calls per client, far more than anybody needs. Nothing else bounds them: they do not
/// count towards `calls_max`, and the connections of nodes have no stream limit.
const VITAL_PER_CLIENT: usize = 1024;
/// A node leaves one slot free for other nodes per this many of its own TCP connections, up to [`TCP_RESERVE_MAX`]. A client
/// leaves twice as many. A fixed share would not do: one pool may be the only user, or others may have the rest already.
const TCP_RESERVE_PART: usize = 16;
const TCP_RESERVE_MAX: usize = 96;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    limit: &'static str,
}

/// How a call counts towards the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallClass {
    /// A call by a client.
    Client,
    /// A call by an unauthenticated client. Such calls may fill only half of the node's capacity, so they never keep out
    /// authenticated clients.
    Anonymous,
    /// A call by an admin, or by a user who operates this node. It gets through when all others are refused.
    Admin,
    /// A call that a node forwards, or makes for itself. Its client was counted where the call entered, but nodes may lie,
    /// so each gets only half of this node's capacity.
    Forwarded,
    /// A stream that watches health.
    Watch,
    /// A call that must get through when all others are refused: health checks, metrics, and traffic between nodes. Only a
    /// client with very many of them is refused.
    Vital,
}

/// The calls in progress.
#[derive(Debug)]
pub(super) struct Calls {
    all_max: AtomicUsize,
    client_max: AtomicUsize,
    all_max_gauge: Gauge,
    client_max_gauge: Gauge,
    calls: Count,
    watches: Count,
    /// The watches of workloads and of callers with credentials.
    identified_watches: Count,
    vital: Count,
    /// The TCP connections, by the node at which they entered.
    tcp: Count,
    /// The TCP connections again, by that node and their client.
    tcp_clients: Count,
    tcp_max: AtomicUsize,
    tcp_open: Gauge,
    /// The calls and the TCP connections that wait for an instance. They are part of the totals above, too.
    queued_calls: Count,
    queued_tcp: Count,
    queued: Gauge,
    watching: Gauge,
    refused: Family<Labels, Counter>,
    in_progress: Gauge,
}

impl Calls {
    /// Admits no calls until [`Self::limit_to`] sets the limits.
    pub(super) fn register(metrics: &Metrics) -> Arc<Self> {
        metrics.constant(
            "health_watches_limit",
            "Maximum number of health watches of anonymous callers",
            WATCHES_MAX,
        );
        metrics.constant(
            "health_watches_per_client_limit",
            "Maximum number of health watches per anonymous client",
            WATCHES_PER_CLIENT,
        );
        metrics.constant("calls_vital_per_client_limit", "Maximum number of health checks, scrapes and calls that only nodes may make, in progress per client", VITAL_PER_CLIENT);
        let limits =
            ["node", "client", "connection", "peer", "strangers", "watches", "vital", "tcp", "queue"];
        Arc::new(Self {
            all_max: AtomicUsize::new(0),
            client_max: AtomicUsize::new(0),
            all_max_gauge: metrics
                .create("calls_limit", "Maximum number of calls and requests in progress (calls_max)"),
            client_max_gauge: metrics.create(
                "calls_per_client_limit",
                "Maximum number of calls in progress per client (calls_per_client_max)",
            ),
            calls: Count::default(),
            watches: Count::default(),
            identified_watches: Count::default(),
            vital: Count::default(),
            tcp: Count::default(),
            tcp_clients: Count::default(),
            tcp_max: AtomicUsize::new(0),
            tcp_open: metrics
                .create("tcp_connections", "Connections of TCP services that enter or end at this node"),
            queued_calls: Count::default(),
            queued_tcp: Count::default(),
            queued: metrics.create(
                "calls_queued",
                "Calls and TCP connections that wait for an instance (queue_timeout)",
            ),
            watching: metrics.create("health_watches", "Streams that watch health"),
            refused: metrics.counters(
                "calls_refused",
                "Calls refused because too many were in progress, by the limit that was reached",
                limits.map(|limit| Labels { limit }),
            ),
            in_progress: metrics.create(
                "calls_under_way",
                "Calls and requests in progress, without health checks, scrapes and gossip",
            ),
        })
    }

    /// Allows `all_max` calls, and `client_max` per client, from now on. Calls in progress continue.
    pub(super) fn limit_to(&self, all_max: NonZeroU32, client_max: NonZeroU32) {
        self.all_max.store(all_max.get() as usize, Ordering::Relaxed);
        self.client_max.store(client_max.get() as usize, Ordering::Relaxed);
        self.all_max_gauge.set(all_max.get().into());
        self.client_max_gauge.set(client_max.get().into());
    }

    /// Counts a call until the slot is dropped.
    ///
    /// # Errors
    ///
    /// [`Reason::TooManyCalls`] at the client's limit, which is checked first, and [`Reason::Overloaded`] at the node's. A
    /// node that has used its share also gets the latter, because its clients' calls can go elsewhere.
    pub(super) fn enter(self: &Arc<Self>, call_class: CallClass, client: impl Hash) -> Result<Slot, Fault> {
        let all_max = self.all_max.load(Ordering::Relaxed);
        let client_max = self.client_max.load(Ordering::Relaxed);
        let half = all_max.div_ceil(2);
        // `capacity` limits the calls of all clients together, and `own_max` the calls of this client.
        let (capacity, own_max) = match call_class {
            CallClass::Vital => return self.enter_vital(client),
            CallClass::Watch => return self.enter_watch(client),
            CallClass::Admin => (all_max.saturating_add(all_max.div_ceil(ADMINS_PART)), client_max),
            CallClass::Forwarded => (all_max, half),
            CallClass::Client => (all_max, client_max),
            CallClass::Anonymous => (half, client_max),
        };
        match self.calls.enter(client, capacity, own_max) {
            Ok(key) => {
                self.in_progress.inc();
                Ok(Slot { calls: self.clone(), kind: SlotKind::Call, key })
            }
            Err(LimitReached::Client) if call_class == CallClass::Forwarded => Err(self.refuse(
                "peer",
                Reason::Overloaded,
                format!("this node has {half} calls from your node in progress, the maximum per node (half of calls_max); try another"),
            )),
            Err(LimitReached::Client) => Err(self.refuse(
                "client",
                Reason::TooManyCalls,
                format!("this client has {client_max} calls in progress, the maximum per client (calls_per_client_max)"),
            )),
            Err(LimitReached::All) if capacity < all_max => Err(self.refuse(
                "strangers",
                Reason::Overloaded,
                format!(
                    "this node has {capacity} calls in progress, and reserves the other half of calls_max for callers with a certificate or token; try another"
                ),
            )),
            Err(LimitReached::All) => Err(self.refuse(
                "node",
                Reason::Overloaded,
                format!(
                    "this node has {all_max} calls in progress, its maximum (calls_max); try another"
                ),
            )),
        }
    }

    /// Allows `connections_max` TCP connections, but no more than half of the limit of open files, so that the node stays
    /// reachable.
    pub(super) fn limit_tcp_to(&self, connections_max: NonZeroU32) {
        let files = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit / 2).ok());
        self.tcp_max
            .store(files.unwrap_or(usize::MAX).min(connections_max.get() as usize), Ordering::Relaxed);
    }

    /// Counts a connection of `client` that has entered the cluster at `node`. A node leaves capacity for other nodes, and a
    /// client for the other clients of its node.
    pub(super) fn enter_tcp(self: &Arc<Self>, node: impl Hash, client: impl Hash) -> Result<Slot, Fault> {
        let connections_max = self.tcp_max.load(Ordering::Relaxed);
        let node_reserve = |own: usize| own.div_ceil(TCP_RESERVE_PART).min(TCP_RESERVE_MAX);
        let client_reserve = |own: usize| (2 * own).div_ceil(TCP_RESERVE_PART).min(2 * TCP_RESERVE_MAX);
        let refuse = |full, others: &str| {
            let limit = "its maximum (connections_max, or half its limit of open files)";
            let message = match full {
                LimitReached::Client => format!(
                    "this node is near {connections_max} TCP connections, {limit}, and keeps the rest for other {others}"
                ),
                LimitReached::All => format!("this node has {connections_max} TCP connections, {limit}"),
            };
            self.refuse("tcp", Reason::Overloaded, message)
        };
        let client = self.tcp_clients.enter_with_reserve((&node, client), connections_max, client_reserve);
        let client = client.map_err(|full| refuse(full, "clients"))?;
        let key = self.tcp.enter_with_reserve(node, connections_max, node_reserve).map_err(|full| {
            self.tcp_clients.leave(client);
            refuse(full, "nodes")
        })?;
        self.tcp_open.inc();
        Ok(Slot { calls: self.clone(), kind: SlotKind::Tcp { client }, key })
    }

    /// Counts a connection that was admitted before, whatever the limit.
    pub(super) fn add_tcp(self: &Arc<Self>, node: impl Hash, client: impl Hash) -> Slot {
        let client = self.tcp_clients.add((&node, client));
        self.tcp_open.inc();
        Slot { calls: self.clone(), kind: SlotKind::Tcp { client }, key: self.tcp.add(node) }
    }

    /// Counts a call or a TCP connection of `client` that waits for an instance. Waiting calls get half of the node's limit, so
    /// that calls of other services go on, and one client's waiting calls get half of that.
    pub(super) fn enter_queue(self: &Arc<Self>, client: &Client, is_tcp: bool) -> Result<Slot, Fault> {
        let (limit, setting) =
            if is_tcp { (&self.tcp_max, "connections_max") } else { (&self.all_max, "calls_max") };
        let half = limit.load(Ordering::Relaxed) / 2;
        // Anonymous clients may use only half of the node's capacity for calls, so they also get only half of the queue.
        let capacity = if client.is_anonymous() { half / 2 } else { half };
        // TCP connections have no limit per client here.
        let own_max = if is_tcp { usize::MAX } else { capacity.div_ceil(2) };
        let queue = if is_tcp { &self.queued_tcp } else { &self.queued_calls };
        let key = queue.enter(client, capacity, own_max).map_err(|full| {
            let (holder, count) = match full {
                LimitReached::Client => ("client", own_max),
                LimitReached::All => ("node", capacity),
            };
            let message = format!(
                "no instance can take the call now, and this {holder} has {count} calls waiting already ({setting})"
            );
            self.refuse("queue", Reason::NoProvider, message)
        })?;
        let kind = if is_tcp {
            SlotKind::QueuedTcp
        } else {
            SlotKind::QueuedCall { client: self.calls.key(client) }
        };
        Ok(Slot { calls: self.clone(), kind, key })
    }

    /// A client's calls leave the queue only while it has fewer running than this, so that its other services go on.
    fn release_max(&self) -> usize {
        self.client_max.load(Ordering::Relaxed).div_ceil(2)
    }

    /// Counts a health watch that comes from an anonymous caller or from another node.
    fn enter_watch(self: &Arc<Self>, client: impl Hash) -> Result<Slot, Fault> {
        let refused = |reason, message| Err(self.refuse("watches", reason, message));
        match self.watches.enter(client, WATCHES_MAX, WATCHES_PER_CLIENT) {
            Ok(key) => {
                self.watching.inc();
                Ok(Slot { calls: self.clone(), kind: SlotKind::Watch, key })
            }
            Err(LimitReached::Client) => refused(
                Reason::TooManyCalls,
                format!(
                    "this client has {WATCHES_PER_CLIENT} streams that watch health, the maximum per client; use Check"
                ),
            ),
            Err(LimitReached::All) => refused(
                Reason::Overloaded,
                format!(
                    "this node has {WATCHES_MAX} streams that watch health, its maximum; try another, or use Check"
                ),
            ),
        }
    }

    /// Counts a health watch of a workload, or of a caller with credentials. Each channel with `healthCheckConfig` keeps a watch
    /// open, so watches have the same limits as calls.
    pub(super) fn enter_identified_watch(self: &Arc<Self>, client: impl Hash) -> Result<Slot, Fault> {
        let all_max = self.all_max.load(Ordering::Relaxed);
        let client_max = self.client_max.load(Ordering::Relaxed);
        let key = self.identified_watches.enter(client, all_max, client_max).map_err(|full| match full {
            LimitReached::Client => self.refuse(
                "watches",
                Reason::TooManyCalls,
                format!("this client has {client_max} health watches, the maximum per client (calls_per_client_max)"),
            ),
            LimitReached::All => self.refuse(
                "watches",
                Reason::Overloaded,
                format!("this node has {all_max} health watches, its maximum (calls_max); try another"),
            ),
        })?;
        self.watching.inc();
        Ok(Slot { calls: self.clone(), kind: SlotKind::IdentifiedWatch, key })
    }

    /// Counts a vital call, which is limited only per client.
    fn enter_vital(self: &Arc<Self>, client: impl Hash) -> Result<Slot, Fault> {
        match self.vital.enter(client, usize::MAX, VITAL_PER_CLIENT) {
            Ok(key) => Ok(Slot { calls: self.clone(), kind: SlotKind::Vital, key }),
            Err(LimitReached::Client | LimitReached::All) => Err(self.refuse(
                "vital",
                Reason::TooManyCalls,
                format!("this client has {VITAL_PER_CLIENT} such calls in progress, the maximum per client"),
            )),
        }
    }

    /// Counts a call above the limit of its connection, which is refused before it gets here.
    pub(super) fn record_refused_stream(&self) {
        self.refused.get_or_create(&Labels { limit: "connection" }).inc();
    }

    /// Counts a refusal under the label `limit`, and returns its fault. A client at its own limit is told when to retry.
    fn refuse(&self, limit: &'static str, reason: Reason, message: String) -> Fault {
        self.refused.get_or_create(&Labels { limit }).inc();
        let mut fault = Fault::new(reason, message);
        fault.retry_after = (reason == Reason::TooManyCalls).then_some(RETRY_AFTER);
        fault
    }
}

#[derive(Clone, Copy, Debug)]
enum SlotKind {
    Call,
    Watch,
    IdentifiedWatch,
    Vital,
    Tcp { client: Key },
    QueuedCall { client: Key },
    QueuedTcp,
}

/// A call in progress, until this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Slot {
    calls: Arc<Calls>,
    kind: SlotKind,
    key: Key,
}

impl Slot {
    /// Counts the call in `p2p_calls_queued`, and exempts it from `calls_per_client_max`, until the result is dropped. A call
    /// that is on its way to an instance keeps its slot in the queue, but does not wait.
    pub(crate) fn count_as_waiting(&self) -> WaitingGuard<'_> {
        self.calls.queued.inc();
        let mut exempt = None;
        if let SlotKind::QueuedCall { client } = self.kind {
            exempt = Some(Exemption { client, gate: self.calls.calls.begin_waiting(client) });
        }
        WaitingGuard { calls: &self.calls, exempt }
    }
}

/// See [`Slot::count_as_waiting`].
pub(crate) struct WaitingGuard<'a> {
    calls: &'a Calls,
    /// `None` for a TCP connection, and after the call's release.
    exempt: Option<Exemption>,
}

/// A waiting call's exemption from the limit of its client.
struct Exemption {
    client: Key,
    gate: Arc<ReleaseGate>,
}

impl WaitingGuard<'_> {
    /// Marks the call as running, unless its client has too many calls running. Returns whether the call may leave the queue.
    pub(crate) fn try_release(&mut self) -> bool {
        if let Some(Exemption { client, .. }) = &self.exempt
            && !self.calls.calls.stop_waiting_if(*client, self.calls.release_max())
        {
            return false;
        }
        self.exempt = None;
        true
    }

    /// Waits, behind the client's earlier calls, until [`Self::try_release`] is worth another try.
    pub(crate) async fn await_fewer_running(&self) {
        let Some(Exemption { client, gate }) = &self.exempt else { return };
        let _first = gate.first.lock().await;
        while self.calls.calls.running(*client) >= self.calls.release_max() {
            gate.fewer_running.notified().await;
        }
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.calls.queued.dec();
        if let Some(Exemption { client, .. }) = &self.exempt {
            self.calls.calls.stop_waiting_if(*client, usize::MAX);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let (calls, key) = (&self.calls, self.key);
        match self.kind {
            SlotKind::Call => {
                calls.in_progress.dec();
                calls.calls.leave(key);
            }
            SlotKind::Watch => {
                calls.watching.dec();
                calls.watches.leave(key);
            }
            SlotKind::IdentifiedWatch => {
                calls.watching.dec();
                calls.identified_watches.leave(key);
            }
            SlotKind::Vital => calls.vital.leave(key),
            SlotKind::Tcp { client } => {
                calls.tcp_clients.leave(client);
                calls.tcp_open.dec();
                calls.tcp.leave(key);
            }
            SlotKind::QueuedCall { .. } => calls.queued_calls.leave(key),
            SlotKind::QueuedTcp => calls.queued_tcp.leave(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    fn calls(all: u32, client: u32) -> Arc<Calls> {
        let calls = Calls::register(&Metrics::default());
        limit(&calls, all, client);
        calls
    }

    fn limit(calls: &Calls, all: u32, client: u32) {
        let number = |number| NonZeroU32::new(number).expect("above zero");
        calls.limit_to(number(all), number(client));
    }

    fn reason(refused: Result<Slot, Fault>) -> Reason {
        refused.expect_err("refused").reason
    }

    #[test]
    fn a_client_at_its_own_limit_leaves_capacity_for_others() {
        let calls = calls(3, 2);
        let first = calls.enter(CallClass::Client, "a").expect("admitted");
        let _second = calls.enter(CallClass::Client, "a").expect("admitted");
        let refused = calls.enter(CallClass::Client, "a").expect_err("too many");
        assert_eq!((refused.reason, refused.retry_after), (Reason::TooManyCalls, Some(RETRY_AFTER)));
        let _other = calls.enter(CallClass::Client, "b").expect("admitted");
        assert_eq!(reason(calls.enter(CallClass::Client, "c")), Reason::Overloaded);
        drop(first);
        let _again = calls.enter(CallClass::Client, "a").expect("admitted again");
        assert_eq!(calls.refused.get_or_create(&Labels { limit: "client" }).get(), 1);
        assert_eq!(calls.refused.get_or_create(&Labels { limit: "node" }).get(), 1);
    }

    #[test]
    fn a_lower_limit_applies_from_the_next_call_on() {
        let calls = calls(3, 2);
        let _slots =
            [calls.enter(CallClass::Client, "a"), calls.enter(CallClass::Client, "a")].map(Result::unwrap);
        limit(&calls, 3, 1);
        assert_eq!(reason(calls.enter(CallClass::Client, "a")), Reason::TooManyCalls);
        assert!(calls.enter(CallClass::Client, "b").is_ok());
        limit(&calls, 2, 1);
        assert_eq!(reason(calls.enter(CallClass::Client, "b")), Reason::Overloaded);
        assert_eq!([calls.all_max_gauge.get(), calls.client_max_gauge.get()], [2, 1]);
    }

    #[test]
    fn a_node_gets_half_of_the_capacity_and_admins_get_extra() {
        let calls = calls(4, 1);
        let enter = |call_class, client| calls.enter(call_class, client).expect("admitted");
        let mut slots = vec![enter(CallClass::Forwarded, "n"), enter(CallClass::Forwarded, "n")];
        assert_eq!(reason(calls.enter(CallClass::Forwarded, "n")), Reason::Overloaded);
        slots.extend([enter(CallClass::Forwarded, "m"), enter(CallClass::Client, "a")]);
        assert_eq!(reason(calls.enter(CallClass::Client, "b")), Reason::Overloaded);
        slots.push(enter(CallClass::Admin, "admin"));
        assert_eq!(reason(calls.enter(CallClass::Admin, "another")), Reason::Overloaded);
        let counted = ["peer", "node"].map(|limit| calls.refused.get_or_create(&Labels { limit }).get());
        assert_eq!(counted, [1, 2]);
        // Health checks and gossip always get through.
        slots.push(enter(CallClass::Vital, "n"));
        drop(slots);
        assert!(calls.calls.is_empty(), "nothing is kept of calls that have ended");
    }

    #[test]
    fn no_client_or_node_takes_all_tcp_connections() {
        let calls = calls(1, 1);
        calls.limit_tcp_to(NonZeroU32::new(32).unwrap());
        let fill = |(node, client)| Vec::from_iter(std::iter::from_fn(|| calls.enter_tcp(node, client).ok()));
        let slots = [("n", "a"), ("n", "b"), ("m", "a"), ("o", "c")].map(fill);
        assert_eq!(slots.each_ref().map(Vec::len), [28, 2, 1, 1]);
        assert_eq!(reason(calls.enter_tcp("p", "d")), Reason::Overloaded);
        drop(slots);
        let pool = [(); 14].map(|()| calls.enter_tcp("m", "a").unwrap());
        assert_eq!(fill(("n", "a")).len(), 16);
        drop(pool);
        assert!(calls.tcp.is_empty() && calls.tcp_clients.is_empty());
    }

    #[test]
    fn waiting_calls_take_half_of_the_node_and_those_of_one_client_a_quarter() {
        let calls = calls(12, 8);
        calls.limit_tcp_to(NonZeroU32::new(32).unwrap());
        let fill = |client: &Client, is_tcp| {
            Vec::from_iter(std::iter::from_fn(|| calls.enter_queue(client, is_tcp).ok()))
        };
        let slots = [(1, false), (2, false), (1, true)].map(|(uid, is_tcp)| fill(&Client::User(uid), is_tcp));
        assert_eq!(slots.each_ref().map(Vec::len), [3, 3, 16]);
        let waiting: Vec<_> = slots.iter().flatten().map(Slot::count_as_waiting).collect();
        assert_eq!(calls.queued.get(), 22);
        drop(waiting);
        drop(slots);
        assert_eq!(fill(&Client::at([192, 0, 2, 1].into()), false).len(), 2);
        assert!(calls.queued_calls.is_empty() && calls.queued_tcp.is_empty() && calls.queued.get() == 0);
        assert!(calls.calls.is_empty());
    }

    #[test]
    fn a_client_with_a_full_queue_still_has_all_of_its_own_limit() {
        let (calls, client) = (calls(16_384, 1024), Client::User(1));
        let queue_slots = Vec::from_iter(std::iter::from_fn(|| calls.enter_queue(&client, false).ok()));
        assert_eq!(queue_slots.len(), 4096);
        let wait = |queue_slot| {
            (calls.enter(CallClass::Client, &client).unwrap(), Slot::count_as_waiting(queue_slot))
        };
        let waiting: Vec<_> = queue_slots.iter().map(wait).collect();
        let running = Vec::from_iter(std::iter::from_fn(|| calls.enter(CallClass::Client, &client).ok()));
        assert_eq!(running.len(), 1024);
        assert!(calls.enter_queue(&Client::User(2), false).is_ok());
        drop((waiting, running));
        assert!(calls.calls.is_empty());
    }

    #[tokio::test]
    async fn calls_leave_the_queue_in_turn_while_their_client_is_below_half_of_its_limit() {
        let (calls, client) = (calls(64, 4), Client::User(1));
        let queue_slots = [(); 5].map(|()| calls.enter_queue(&client, false).unwrap());
        let mut slots = Vec::new();
        let [mut first, mut second, mut third, cancelled, last] = queue_slots.each_ref().map(|queue_slot| {
            slots.push(calls.enter(CallClass::Client, &client).unwrap());
            queue_slot.count_as_waiting()
        });
        assert!(first.try_release() && second.try_release() && !third.try_release());

        let mut of_third = Box::pin(third.await_fewer_running());
        let mut of_cancelled = Box::pin(cancelled.await_fewer_running());
        let mut of_last = Box::pin(last.await_fewer_running());
        assert!(of_third.as_mut().now_or_never().is_none());
        assert!(of_cancelled.as_mut().now_or_never().is_none());
        assert!(of_last.as_mut().now_or_never().is_none());
        slots.pop();
        assert!(of_last.as_mut().now_or_never().is_none(), "it is not its turn");
        assert!(of_third.now_or_never().is_some());
        assert!(third.try_release());
        drop(of_cancelled);
        assert!(of_last.as_mut().now_or_never().is_none(), "two calls run");
        slots.pop();
        assert!(of_last.now_or_never().is_some());
    }

    #[test]
    fn vital_calls_are_limited_per_client() {
        let calls = calls(1, 1);
        let mut slots: Vec<_> =
            (0..VITAL_PER_CLIENT).map(|_| calls.enter(CallClass::Vital, "n").expect("admitted")).collect();
        assert_eq!(reason(calls.enter(CallClass::Vital, "n")), Reason::TooManyCalls);
        assert_eq!(calls.refused.get_or_create(&Labels { limit: "vital" }).get(), 1);
        slots.push(calls.enter(CallClass::Vital, "m").expect("others have their own"));
        slots.push(calls.enter(CallClass::Client, "n").expect("and calls theirs"));
        drop(slots);
        assert!(calls.vital.is_empty());
    }

    #[test]
    fn anonymous_clients_get_half_of_the_capacity() {
        let calls = calls(4, 4);
        let _anonymous = [(); 2].map(|()| calls.enter(CallClass::Anonymous, "s").expect("admitted"));
        assert_eq!(reason(calls.enter(CallClass::Anonymous, "t")), Reason::Overloaded);
        let _known = [(); 2].map(|()| calls.enter(CallClass::Client, "a").expect("admitted"));
        assert_eq!(reason(calls.enter(CallClass::Client, "b")), Reason::Overloaded);
        let counted = ["strangers", "node"].map(|limit| calls.refused.get_or_create(&Labels { limit }).get());
        assert_eq!(counted, [1, 1]);
    }

    #[test]
    fn health_watches_have_their_own_limits() {
        let calls = calls(1, 1);
        let watch = |client: usize| calls.enter(CallClass::Watch, client);
        let mut slots: Vec<_> = (0..WATCHES_PER_CLIENT).map(|_| watch(0).expect("admitted")).collect();
        assert_eq!(reason(watch(0)), Reason::TooManyCalls);
        let _call = calls.enter(CallClass::Client, 0).expect("a call is no watch");
        for client in 1..WATCHES_MAX / WATCHES_PER_CLIENT {
            slots.extend((0..WATCHES_PER_CLIENT).map(|_| watch(client).expect("admitted")));
        }
        assert_eq!(reason(watch(usize::MAX)), Reason::Overloaded);
        assert_eq!(calls.refused.get_or_create(&Labels { limit: "watches" }).get(), 2);
        slots.pop();
        drop(watch(usize::MAX).expect("admitted again"));
        assert_eq!(calls.watching.get(), slots.len() as i64);
        drop(slots);
        assert!(calls.watches.is_empty() && calls.watching.get() == 0);
    }
}
