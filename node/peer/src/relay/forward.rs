//! The relay's part: it joins two legs, of members only, and never dials an address that a request names.

use super::{
    Data, Tunnel,
    legs::Legs,
    lock,
    tunnel::{self, holding, pipe},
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
        Arc, Mutex, OnceLock,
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

/// The maximum number of tunnels from one member to one other: those of its threads and TCP services, and their successors.
/// A further one replaces the oldest, which is most likely stale.
const PER_PAIR: usize = 64;
/// The maximum number that one member has opened through this node. Each buffers at most the windows of its two legs.
const PER_MEMBER: usize = 1024;
/// The maximum number of all.
const TOTAL: usize = 16_384;
/// Tunnels that may wait for an outbound-only node, or for this node's server.
const BACKLOG: usize = 256;
/// How long the far end has to accept.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);
/// A tunnel without any bytes for so long is dead: the connection inside sends a PING after 40 s of silence.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The interval of messages by which TCP notices a listener that has vanished.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// This node as a relay, and as the end of tunnels.
#[derive(Debug, Default)]
pub(crate) struct Forwarder {
    tunnels: Mutex<Tunnels>,
    /// Takes the tunnels that end at this node, each with its relay.
    server: OnceLock<mpsc::Sender<(NodeId, Tunnel)>>,
    open: Gauge,
    bytes: Counter,
    refused: Counter,
}

/// The tunnels and listeners at a relay.
#[derive(Default)]
struct Tunnels {
    listeners: HashMap<NodeId, mpsc::Sender<IncomingTunnel>>,
    pending: HashMap<u64, Pending>,
    /// By the member that opened them, oldest first.
    open: HashMap<NodeId, Vec<Open>>,
    total: usize,
    last_id: u64,
}

impl std::fmt::Debug for Tunnels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tunnels").field("total", &self.total).finish_non_exhaustive()
    }
}

struct Pending {
    to: NodeId,
    towards: Data,
    back: oneshot::Sender<Data>,
}

struct Open {
    id: u64,
    to: NodeId,
    carries_tcp: bool,
    closed: CancellationToken,
}

/// A tunnel's place in the limits, shared by its two directions.
struct Permit {
    forwarder: Arc<Forwarder>,
    from: NodeId,
    id: u64,
    closed: CancellationToken,
    active: AtomicBool,
}

impl Drop for Permit {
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

impl Permit {
    /// Counts the bytes of one direction. When it ends, so does the other.
    fn watch(self: &Arc<Self>, data: Data) -> Data {
        let permit = self.clone();
        let counted = data.inspect(move |message| {
            permit.active.store(true, Ordering::Relaxed);
            permit.forwarder.bytes.inc_by(message.data.len() as u64);
        });
        holding(
            counted.take_until(self.closed.clone().cancelled_owned()).boxed(),
            self.closed.clone().drop_guard(),
        )
    }
}

/// Withdraws a tunnel that was not accepted.
struct Unaccepted<'a>(&'a Forwarder, u64);

impl Drop for Unaccepted<'_> {
    fn drop(&mut self) {
        // Dropped after the lock, which its permit needs.
        let _pending = { lock(&self.0.tunnels).pending.remove(&self.1) };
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

    pub(crate) fn ends(&self) -> BTreeSet<NodeId> {
        lock(&self.tunnels).open.values().flatten().map(|open| open.to.clone()).collect()
    }

    pub(crate) fn carries_tcp(&self) -> bool {
        lock(&self.tunnels).open.values().flatten().any(|tunnel| tunnel.carries_tcp)
    }

    pub(crate) fn both_ends(&self) -> BTreeSet<NodeId> {
        let open = &lock(&self.tunnels).open;
        open.keys().chain(open.values().flatten().map(|tunnel| &tunnel.to)).cloned().collect()
    }

    pub(crate) fn open_server(&self) -> mpsc::Receiver<(NodeId, Tunnel)> {
        let (sender, tunnels) = mpsc::channel(BACKLOG);
        self.server.get_or_init(|| sender);
        tunnels
    }

    pub(super) fn serve(&self, relay: NodeId, tunnel: Tunnel) -> Result<(), Status> {
        let taken = self.server.get().is_some_and(|server| server.try_send((relay, tunnel)).is_ok());
        if taken { Ok(()) } else { Err(Status::unavailable("the node accepts no connections now")) }
    }

    /// Hands a tunnel that ends here to the server, and returns its other direction.
    pub(crate) fn deliver(&self, relay: NodeId, incoming: Data) -> Result<Data, Status> {
        let (writer, outgoing) = pipe();
        self.serve(relay, Tunnel::new(incoming, writer)).map(|()| outgoing)
    }

    pub(crate) async fn forward(
        self: &Arc<Self>,
        legs: &Legs,
        leg: &Class,
        from: &NodeId,
        to: &NodeId,
        towards: Data,
    ) -> Result<Data, Status> {
        let permit = self.permit(&legs.cluster.view.borrow(), leg, from, to)?;
        let back = timeout(ACCEPT_TIMEOUT, self.far_leg(legs, to, leg, permit.watch(towards))).await;
        let back =
            back.map_err(|_elapsed| Status::unavailable(format!("{to} does not respond to the relay")))??;
        let watched = Arc::downgrade(&permit);
        tokio::spawn(permit.closed.clone().run_until_cancelled_owned(async move {
            loop {
                sleep(IDLE_TIMEOUT).await;
                if let Some(idle) =
                    watched.upgrade().filter(|permit| !permit.active.swap(false, Ordering::Relaxed))
                {
                    idle.closed.cancel();
                }
            }
        }));
        Ok(permit.watch(back))
    }

    /// Admits a tunnel between two members, within the limits on tunnels.
    fn permit(
        self: &Arc<Self>,
        view: &View,
        leg: &Class,
        from: &NodeId,
        to: &NodeId,
    ) -> Result<Arc<Permit>, Status> {
        for node in [from, to] {
            let is_member = view.members.get(node).is_some_and(|member| !member.evicted);
            if !is_member {
                return Err(Status::not_found(format!("the relay knows no member {node}")));
            }
        }
        let mut tunnels = lock(&self.tunnels);
        let opened_by_member = tunnels.open.get(from).map_or(0, Vec::len);
        if tunnels.total >= TOTAL || opened_by_member >= PER_MEMBER {
            self.refused.inc();
            return Err(Status::resource_exhausted("the relay has too many tunnels"));
        }
        tunnels.last_id += 1;
        tunnels.total += 1;
        let id = tunnels.last_id;
        let closed = CancellationToken::new();
        let open = tunnels.open.entry(from.clone()).or_default();
        // A pair keeps only its newest tunnels. A closed one counts until it is gone, so that tunnels whose ends do not read
        // cannot pile up.
        if let Some(stale) = open.iter().filter(|open| open.to == *to).nth_back(PER_PAIR - 1) {
            stale.closed.cancel();
        }
        open.push(Open { id, to: to.clone(), carries_tcp: leg.carries_tcp(), closed: closed.clone() });
        self.open.inc();
        Ok(Arc::new(Permit {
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

    /// Opens the leg to `to`.
    pub(super) async fn far_leg(
        &self,
        legs: &Legs,
        to: &NodeId,
        leg: &Class,
        towards: Data,
    ) -> Result<Data, Status> {
        // Why a dial failed stays here: a member chooses its own address, and could scan this node's network.
        let unreachable = || Status::unavailable(format!("the relay cannot reach {to}"));
        let address = legs.cluster.view.borrow().members.get(to).and_then(|member| member.address);
        if address != Some(OUTBOUND_ONLY) {
            let connection = legs.connection(to, leg).await.map_err(|_| unreachable())?;
            return tunnel::open(connection, TUNNEL_TO, to.as_str(), towards)
                .await
                .map_err(|_| unreachable());
        }
        let (back, accepted) = oneshot::channel();
        let (listener, pending) = {
            let mut tunnels = lock(&self.tunnels);
            tunnels.last_id += 1;
            let id = tunnels.last_id;
            tunnels.pending.insert(id, Pending { to: to.clone(), towards, back });
            (tunnels.listeners.get(to).cloned(), Unaccepted(self, id))
        };
        let incoming = IncomingTunnel { id: pending.1, tcp: leg.carries_tcp() };
        listener.and_then(|listener| listener.try_send(incoming).ok()).ok_or_else(unreachable)?;
        accepted.await.map_err(|_| unreachable())
    }

    pub(crate) fn accept_tunnel(&self, by: &NodeId, id: u64, back: Data) -> Result<Data, Status> {
        let pending = {
            let mut tunnels = lock(&self.tunnels);
            let is_for_it = tunnels.pending.get(&id).is_some_and(|pending| pending.to == *by);
            is_for_it.then(|| tunnels.pending.remove(&id)).flatten()
        };
        let joined = pending.and_then(|pending| pending.back.send(back).ok().map(|()| pending.towards));
        joined.ok_or_else(|| Status::not_found("no such tunnel is waiting"))
    }

    pub(crate) fn listener(
        &self,
        node: &NodeId,
        mut shutdown: ShutdownWatch,
    ) -> BoxStream<'static, IncomingTunnel> {
        let (sender, tunnels) = mpsc::channel(BACKLOG);
        sender.try_send(IncomingTunnel::default()).ok();
        let listeners = &mut lock(&self.tunnels).listeners;
        listeners.retain(|_, listener| !listener.is_closed());
        listeners.insert(node.clone(), sender);
        let next = |mut tunnels: mpsc::Receiver<IncomingTunnel>| async {
            let tunnel =
                timeout(KEEP_ALIVE, tunnels.recv()).await.unwrap_or(Some(IncomingTunnel::default()))?;
            Some((tunnel, tunnels))
        };
        futures_util::stream::unfold(tunnels, next)
            .take_until(async move { shutdown.reached(Phase::Draining).await })
            .boxed()
    }
}
