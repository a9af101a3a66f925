//! The relay's part of a tunnel, and the delivery of tunnels to this node's server. A tunnel has two *legs*: from the member that
//! opens it to the relay, and from the relay to its *target*. The relay joins the legs of members only, and never dials an
//! address that a request names. An outbound-only target cannot be dialled, so it *listens* at the relay: the relay offers it the
//! tunnel, and the target accepts by opening the second leg itself.

use super::{
    Data, Tunnel,
    legs::LegConnections,
    lock,
    tunnel::{self, pipe, with_guard},
};
use crate::Class;
use futures_util::{StreamExt as _, stream::BoxStream};
use http::HeaderName;
use p2p_gossip::engine::View;
use p2p_proto::v1::IncomingTunnel;
use p2p_telemetry::Metrics;
use p2p_transport::shutdown::{Phase, ShutdownWatch};
use p2p_types::{NodeId, address::OUTBOUND_ONLY};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The member to which a tunnel leads.
pub const TUNNEL_TO: HeaderName = HeaderName::from_static("p2p-tunnel-to");
/// The incoming tunnel that an outbound-only node accepts.
pub const TUNNEL_ID: HeaderName = HeaderName::from_static("p2p-tunnel-id");
/// Marks a tunnel that carries TCP streams.
pub const TUNNEL_TCP: HeaderName = HeaderName::from_static("p2p-tunnel-tcp");

/// The maximum number of tunnels from one member to one other: the tunnels of its threads and TCP services, and their successors.
/// A further tunnel replaces the oldest, which is most likely stale.
const TUNNELS_PER_PAIR_MAX: usize = 64;
/// The maximum number of tunnels that one member has opened through this node. Each tunnel buffers at most the windows of its two
/// legs.
const TUNNELS_PER_MEMBER_MAX: usize = 1024;
/// The maximum number of tunnels through this node.
const TUNNELS_MAX: usize = 16_384;
/// Tunnels that may wait for an outbound-only node, or for this node's server.
const BACKLOG: usize = 256;
/// How long the target has to accept.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);
/// A tunnel without any bytes for so long is dead: the connection inside sends a PING after 40 s of silence.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The interval of messages by which TCP notices a listener that has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// This node as a relay, and as the end of tunnels.
#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    tunnels: Mutex<TunnelTable>,
    /// Takes the tunnels that end at this node, each with its relay.
    server: OnceLock<mpsc::Sender<(NodeId, Tunnel)>>,
    open: Gauge,
    bytes: Counter,
    refused: Counter,
}

/// The tunnels and listeners at a relay.
#[derive(Default)]
struct TunnelTable {
    /// The outbound-only nodes that listen here, each with the channel of its offers.
    listeners: HashMap<NodeId, mpsc::Sender<IncomingTunnel>>,
    /// The tunnels that were offered to a listener and are not yet accepted, by id.
    pending: HashMap<u64, PendingTunnel>,
    /// The open tunnels, by the member that opened them, oldest first.
    open: HashMap<NodeId, Vec<OpenTunnel>>,
    total: usize,
    last_id: u64,
}

impl std::fmt::Debug for TunnelTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tunnels").field("total", &self.total).finish_non_exhaustive()
    }
}

/// A tunnel that waits for its outbound-only target to accept it.
struct PendingTunnel {
    to: NodeId,
    to_target: Data,
    /// Gets the data from the target when the target accepts.
    accepted: oneshot::Sender<Data>,
}

/// A tunnel that this node relays.
struct OpenTunnel {
    id: u64,
    to: NodeId,
    carries_tcp: bool,
    closed: CancellationToken,
}

/// A tunnel's share of the limits, released on drop. Both directions of the tunnel hold it.
struct TunnelPermit {
    forwarder: Arc<Forwarder>,
    from: NodeId,
    id: u64,
    closed: CancellationToken,
    /// Whether any bytes have passed since the last idle check.
    active: AtomicBool,
}

impl Drop for TunnelPermit {
    fn drop(&mut self) {
        let mut tunnels = lock(&self.forwarder.tunnels);
        if let Some(open) = tunnels.open.get_mut(&self.from) {
            open.retain(|open| open.id != self.id);
            if open.is_empty() {
                tunnels.open.remove(&self.from);
            }
        }
        tunnels.total -= 1;
        self.forwarder.open.dec();
    }
}

impl TunnelPermit {
    /// Counts the bytes of one direction. When that direction ends, so does the other.
    fn track(self: &Arc<Self>, data: Data) -> Data {
        let permit = self.clone();
        let counted = data.inspect(move |message| {
            permit.active.store(true, Ordering::Relaxed);
            permit.forwarder.bytes.inc_by(message.data.len() as u64);
        });
        with_guard(
            counted.take_until(self.closed.clone().cancelled_owned()).boxed(),
            self.closed.clone().drop_guard(),
        )
    }
}

/// Closes a tunnel once no bytes have passed for a whole [`IDLE_TIMEOUT`]. Runs until it is cancelled.
async fn close_when_idle(permit: Weak<TunnelPermit>) {
    loop {
        sleep(IDLE_TIMEOUT).await;
        if let Some(permit) = permit.upgrade() {
            let was_active = permit.active.swap(false, Ordering::Relaxed);
            if !was_active {
                permit.closed.cancel();
            }
        }
    }
}

/// Withdraws the pending tunnel `id` on drop, unless its target has accepted it.
struct PendingGuard<'a> {
    forwarder: &'a Forwarder,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        // The tunnel is dropped after the lock is released, because dropping its permit takes that lock.
        let _pending = { lock(&self.forwarder.tunnels).pending.remove(&self.id) };
    }
}

impl Forwarder {
    pub(super) fn register(metrics: &Metrics) -> Arc<Self> {
        Arc::new(Self {
            open: metrics.create("relay_tunnels", "Tunnels that this node relays for others"),
            bytes: metrics.create("relay_bytes", "Bytes that this node has relayed"),
            refused: metrics.create("relay_refusals", "Tunnels refused because of a limit"),
            ..Self::default()
        })
    }

    /// The targets of the tunnels that this node relays.
    pub(crate) fn ends(&self) -> BTreeSet<NodeId> {
        lock(&self.tunnels).open.values().flatten().map(|open| open.to.clone()).collect()
    }

    /// Whether any relayed tunnel carries TCP streams.
    pub(crate) fn carries_tcp(&self) -> bool {
        lock(&self.tunnels).open.values().flatten().any(|tunnel| tunnel.carries_tcp)
    }

    /// The members at either end of the tunnels that this node relays.
    pub(crate) fn both_ends(&self) -> BTreeSet<NodeId> {
        let open = &lock(&self.tunnels).open;
        open.keys().chain(open.values().flatten().map(|tunnel| &tunnel.to)).cloned().collect()
    }

    /// Starts to accept the tunnels that end at this node, and returns them, each with its relay. Call it only once.
    pub(crate) fn open_server(&self) -> mpsc::Receiver<(NodeId, Tunnel)> {
        let (sender, tunnels) = mpsc::channel(BACKLOG);
        self.server.get_or_init(|| sender);
        tunnels
    }

    /// Queues a `tunnel` that ends at this node for the server. Fails if the server has not started, or its backlog is full.
    pub(super) fn serve(&self, relay: NodeId, tunnel: Tunnel) -> Result<(), Status> {
        let is_queued = self.server.get().is_some_and(|server| server.try_send((relay, tunnel)).is_ok());
        if is_queued { Ok(()) } else { Err(Status::unavailable("the node accepts no connections now")) }
    }

    /// Hands a tunnel that ends here to the server, and returns its other direction.
    pub(crate) fn deliver(&self, relay: NodeId, incoming: Data) -> Result<Data, Status> {
        let (writer, outgoing) = pipe();
        self.serve(relay, Tunnel::new(incoming, writer)).map(|()| outgoing)
    }

    /// Relays a tunnel of the member `from` to the target `to`, over a leg of `class`. Returns the data from the target.
    pub(crate) async fn forward(
        self: &Arc<Self>,
        legs: &LegConnections,
        class: &Class,
        from: &NodeId,
        to: &NodeId,
        to_target: Data,
    ) -> Result<Data, Status> {
        let permit = self.permit(&legs.cluster.view.borrow(), class, from, to)?;
        let from_target =
            timeout(ACCEPT_TIMEOUT, self.far_leg(legs, to, class, permit.track(to_target))).await;
        let from_target = from_target
            .map_err(|_elapsed| Status::unavailable(format!("{to} does not respond to the relay")))??;
        tokio::spawn(
            permit.closed.clone().run_until_cancelled_owned(close_when_idle(Arc::downgrade(&permit))),
        );
        Ok(permit.track(from_target))
    }

    /// Admits a tunnel between two members, within the limits on tunnels.
    fn permit(
        self: &Arc<Self>,
        view: &View,
        class: &Class,
        from: &NodeId,
        to: &NodeId,
    ) -> Result<Arc<TunnelPermit>, Status> {
        for node in [from, to] {
            let is_member = view.members.get(node).is_some_and(|member| !member.evicted);
            if !is_member {
                return Err(Status::not_found(format!("the relay knows no member {node}")));
            }
        }
        let mut tunnels = lock(&self.tunnels);
        let opened_by_member = tunnels.open.get(from).map_or(0, Vec::len);
        if tunnels.total >= TUNNELS_MAX || opened_by_member >= TUNNELS_PER_MEMBER_MAX {
            self.refused.inc();
            return Err(Status::resource_exhausted("the relay has too many tunnels"));
        }
        tunnels.last_id += 1;
        tunnels.total += 1;
        let id = tunnels.last_id;
        let closed = CancellationToken::new();
        let open = tunnels.open.entry(from.clone()).or_default();
        // A pair keeps only its newest tunnels. A closed tunnel counts against the limits until it is dropped, so that tunnels
        // whose ends do not read cannot pile up.
        if let Some(stale) = open.iter().filter(|open| open.to == *to).nth_back(TUNNELS_PER_PAIR_MAX - 1) {
            stale.closed.cancel();
        }
        open.push(OpenTunnel {
            id,
            to: to.clone(),
            carries_tcp: class.carries_tcp(),
            closed: closed.clone(),
        });
        self.open.inc();
        Ok(Arc::new(TunnelPermit {
            forwarder: self.clone(),
            from: from.clone(),
            id,
            closed,
            active: AtomicBool::new(true),
        }))
    }

    /// Whether this node is a relay of `node`.
    pub(super) fn has_listener(&self, node: &NodeId) -> bool {
        lock(&self.tunnels).listeners.get(node).is_some_and(|listener| !listener.is_closed())
    }

    /// Opens the leg to the target `to`, which gets the data `to_target`. Returns the data from the target.
    pub(super) async fn far_leg(
        &self,
        legs: &LegConnections,
        to: &NodeId,
        class: &Class,
        to_target: Data,
    ) -> Result<Data, Status> {
        // The reason of a failed dial is not revealed: a member chooses its own address, and could scan this node's network.
        let unreachable = || Status::unavailable(format!("the relay cannot reach {to}"));
        let address = legs.cluster.view.borrow().members.get(to).and_then(|member| member.address);
        if address != Some(OUTBOUND_ONLY) {
            let connection = legs.connection(to, class).await.map_err(|_| unreachable())?;
            return tunnel::open(connection, TUNNEL_TO, to.as_str(), to_target)
                .await
                .map_err(|_| unreachable());
        }

        // The target cannot be dialled. Offer it the tunnel, and wait until it opens the leg itself.
        let (accepted, from_target) = oneshot::channel();
        let (listener, pending) = {
            let mut tunnels = lock(&self.tunnels);
            tunnels.last_id += 1;
            let id = tunnels.last_id;
            tunnels.pending.insert(id, PendingTunnel { to: to.clone(), to_target, accepted });
            (tunnels.listeners.get(to).cloned(), PendingGuard { forwarder: self, id })
        };
        let offer = IncomingTunnel { id: pending.id, tcp: class.carries_tcp() };
        if listener.is_none_or(|listener| listener.try_send(offer).is_err()) {
            return Err(unreachable());
        }
        from_target.await.map_err(|_| unreachable())
    }

    /// Joins the leg by which the outbound-only `acceptor` accepts the tunnel `id`. Returns the data for that node.
    pub(crate) fn accept_tunnel(
        &self,
        acceptor: &NodeId,
        id: u64,
        from_target: Data,
    ) -> Result<Data, Status> {
        let not_waiting = || Status::not_found("no such tunnel is waiting");
        let pending = self.take_pending(acceptor, id).ok_or_else(not_waiting)?;
        if pending.accepted.send(from_target).is_err() {
            return Err(not_waiting());
        }
        Ok(pending.to_target)
    }

    /// Removes the pending tunnel `id`, if it leads to `target`. No other member may accept it.
    fn take_pending(&self, target: &NodeId, id: u64) -> Option<PendingTunnel> {
        let mut tunnels = lock(&self.tunnels);
        if tunnels.pending.get(&id)?.to != *target {
            return None;
        }
        tunnels.pending.remove(&id)
    }

    /// Registers `node` as a listener, replacing its earlier registration. Returns the stream of tunnels that are offered to it,
    /// which ends when this node drains. An offer with the id 0 only shows that the relay is alive.
    pub(crate) fn listener(
        &self,
        node: &NodeId,
        mut shutdown: ShutdownWatch,
    ) -> BoxStream<'static, IncomingTunnel> {
        let (sender, tunnels) = mpsc::channel(BACKLOG);
        // An empty offer confirms the registration at once.
        sender.try_send(IncomingTunnel::default()).ok();
        let listeners = &mut lock(&self.tunnels).listeners;
        listeners.retain(|_, listener| !listener.is_closed());
        listeners.insert(node.clone(), sender);
        let next = |mut tunnels: mpsc::Receiver<IncomingTunnel>| async {
            let offer = match timeout(KEEP_ALIVE, tunnels.recv()).await {
                Ok(Some(offer)) => offer,
                // A newer registration has replaced this one.
                Ok(None) => return None,
                Err(_elapsed) => IncomingTunnel::default(),
            };
            Some((offer, tunnels))
        };
        futures_util::stream::unfold(tunnels, next)
            .take_until(async move { shutdown.reached(Phase::Draining).await })
            .boxed()
    }
}
