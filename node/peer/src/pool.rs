//! The public face of the crate: it wires the parts together, and passes each request to the parts that it concerns.
//!
//! A *slot* holds one connection to a peer for one *lane*, which is one of the node's runtimes. A *monitored* connection is
//! probed when a response is late. If it stays *silent*, its peer is listed as *unreachable* and dialled anew. A *tunnel* is a
//! connection through a relay, and its *legs* are the parts between the relay and each end.

use crate::{
    BackgroundDial, CONNECTED_TIMEOUT, Class, Cluster, DIAL_TIMEOUT, DialError, Dialler, Handshaker, Paths,
    PeerAddress, PeerConnection, PeerStream, Recovery, SlotKey, SlotTable, Streams,
    closed_ports::ClosedPorts,
    departures::Departures,
    dialler::register_dials,
    direct::DirectDialler,
    forgotten::LinkTests,
    relay::{Data, Relays, Tunnel},
    slots::{get_from, is_in_use},
};
use futures_util::stream::BoxStream;
use p2p_auth::revocation::Revocations;
use p2p_gossip::engine::View;
use p2p_identity::IdentityStore;
use p2p_proto::v1::IncomingTunnel;
use p2p_telemetry::Metrics;
use p2p_transport::{flow::Pinger, lane::Lane, shutdown::ShutdownWatch};
use p2p_types::{NodeId, address::OUTBOUND_ONLY};
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::{mpsc, watch};
use tonic::Status;

/// The shortest interval between two dials of [`PeerPool::dial_own`]. No call waits for such a dial, so it is not urgent.
const OWN_DIAL_DELAY_MS: u64 = 100;

/// Open connections to other nodes.
#[derive(Debug)]
pub struct PeerPool {
    pub(crate) cluster: Cluster,
    /// Opens connections.
    pub(crate) dialler: Arc<Dialler>,
    /// Holds the connections.
    pub(crate) slots: Arc<SlotTable>,
    pub(crate) relays: Arc<Relays>,
    recovery: Arc<Recovery>,
    departures: Arc<Departures>,
    streams: Arc<Streams>,
    /// When a lane that uses another lane's stream may next dial, in milliseconds since the pool was created.
    next_own_dial: AtomicU64,
}

/// The life of the pool.
impl PeerPool {
    /// An empty pool that keeps at most `limit` idle connections.
    pub fn new(
        identity: Arc<IdentityStore>,
        revocations: Arc<Revocations>,
        limit: usize,
        metrics: &Metrics,
    ) -> Self {
        Self::started_at(Instant::now(), identity, revocations, limit, metrics)
    }

    /// [`Self::new`] for a pool whose age is measured from `start`.
    pub(crate) fn started_at(
        start: Instant,
        identity: Arc<IdentityStore>,
        revocations: Arc<Revocations>,
        limit: usize,
        metrics: &Metrics,
    ) -> Self {
        let open = metrics.create("peer_connections", "Connections from this node to peers");
        metrics.constant("peer_connections_limit", "Limit on idle connections to peers (peer_connections_max); the least recently used beyond it are closed", limit);
        let dials = register_dials(metrics);
        let streams = Streams::new(metrics);
        let cluster = Cluster { identity, view: watch::Sender::default() };
        let departures = Arc::new(Departures::default());
        let handshaker = Arc::new(Handshaker::new(cluster.clone(), revocations, departures.clone()));
        let direct = Arc::new(DirectDialler::new(cluster.clone(), handshaker.clone()));
        // Slots and link tests dial, and a dial through a relay needs both for its legs.
        let dialler = Arc::new_cyclic(|dialler: &Weak<Dialler>| {
            let slots = Arc::new(SlotTable::new(dialler.clone(), limit, start, open));
            let link_tests = Arc::new(LinkTests::new(dialler.clone(), slots.clone(), departures.clone()));
            let recovery =
                Arc::new(Recovery::new(cluster.clone(), slots.clone(), departures.clone(), link_tests));
            let relays = Arc::new(Relays::new(&cluster, &handshaker, &direct, &slots, &recovery, metrics));
            let closed_ports = ClosedPorts::default();
            Dialler {
                cluster: cluster.clone(),
                handshaker,
                direct,
                relays,
                slots,
                recovery,
                closed_ports,
                dials,
            }
        });
        Self {
            cluster,
            slots: dialler.slots.clone(),
            relays: dialler.relays.clone(),
            recovery: dialler.recovery.clone(),
            dialler,
            departures,
            streams,
            next_own_dial: AtomicU64::default(),
        }
    }

    /// Declares that connections of the current runtime carry no calls, so that peers keep them off their call threads.
    pub fn reserve_for_gossip(&self) {
        self.dialler.handshaker.reserve_for_gossip();
    }

    /// The identity that the pool dials with.
    pub fn identity(&self) -> &IdentityStore {
        &self.cluster.identity
    }

    /// What the pool knows about relays.
    pub fn relays(&self) -> &Relays {
        &self.relays
    }

    /// Peer streams.
    pub fn streams(&self) -> &Arc<Streams> {
        &self.streams
    }

    /// Follows the cluster. When a member is no longer alive, the connections that calls have used are probed, even if no call
    /// waits there: they may carry idle streams. Gossip replaces its own connections, within its budget.
    pub fn follow(&self, view: &Arc<View>) {
        let before = self.cluster.view.send_replace(view.clone());
        self.streams.close_restarted(&before, view);
        self.dialler.direct.follow(view);
        self.relays.paths.follow(&self.relays.releases, view);
        self.relays.lan.follow(&before, view);
        self.departures.follow(view);
        self.dialler.closed_ports.follow(view);
        self.recovery.follow(&before, view);
    }

    /// Drops every connection. A connection that is in use closes when its calls end.
    pub fn close(&self) {
        // Ends the dials of unreachable peers.
        self.cluster.view.send_replace(Arc::default());
        self.slots.remove(|_, _| true);
    }
}

/// Getting a connection.
impl PeerPool {
    /// Returns the connection to `node`, dialling `address` if there is none. The dial continues even if its caller gives up,
    /// because the next caller can use its result.
    ///
    /// # Errors
    ///
    /// If nobody responds at `address`, or a node other than `node` does. Nothing was sent in that case.
    pub async fn get(&self, node: &NodeId, address: SocketAddr) -> Result<PeerConnection, Arc<DialError>> {
        self.slots.get(&(node.clone(), address)).await
    }

    /// Dials an address whose node is not known, such as a seed's. The returned connection names the node that responded, and
    /// joins the pool.
    pub async fn get_any(&self, address: SocketAddr) -> Result<PeerConnection, DialError> {
        Ok(self.adopt(self.dialler.dial_any(address).await?))
    }

    /// [`Self::get`] for gossip. The dial runs beside the pool, so that no call waits behind it, and `options` say whether it
    /// tries relays.
    pub async fn get_in_background(
        &self,
        node: &NodeId,
        address: SocketAddr,
        options: BackgroundDial,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let peer_address = (node.clone(), address);
        let slot = self.slots.existing(&peer_address);
        if options.replaces_silent
            && let Some(slot) = &slot
        {
            // A connection that only gossip uses is dropped. A connection that calls use has a monitor, whose verdict is awaited.
            slot.retain(|open| open.liveness().is_monitored());
            for open in slot.all() {
                tokio::select! {
                    _ = open.as_ref().probe() => {}
                    () = open.liveness().fell_silent() => {}
                }
            }
        }
        let can_share_slot = slot.is_some_and(|slot| slot.is_dialling() || slot.has(|_| true));
        // The dial of an outbound-only member needs its relays in any case, so a call may as well share that dial.
        if can_share_slot || address == OUTBOUND_ONLY {
            return self.get(node, address).await;
        }
        let paths = Paths::Background(options);
        Ok(self.adopt(self.dialler.reach(CONNECTED_TIMEOUT, &peer_address, &Class::Calls, paths).await?))
    }

    /// [`Self::get_any`] for gossip. It reuses a connection that is so new that its stream may still be opening.
    pub async fn get_any_in_background(&self, address: SocketAddr) -> Result<PeerConnection, DialError> {
        let slots = self.slots.matching(|key, _| {
            let (_, dialled_address) = key.peer_address;
            dialled_address == address && *key == SlotKey::of_calls(&key.peer_address)
        });
        let mut open = slots.iter().filter_map(|slot| slot.peek(PeerConnection::clone));
        if let Some(new) = open.find(|open| open.as_ref().opened().elapsed() < CONNECTED_TIMEOUT) {
            return Ok(new);
        }
        Ok(self.adopt(self.dialler.dial_any_in_background(address).await?))
    }

    /// Adds a connection to the pool. Returns the connection that the pool uses for that peer, which may be an older one.
    fn adopt(&self, dialled: PeerConnection) -> PeerConnection {
        if dialled.node == self.cluster.own_node() {
            return dialled;
        }
        let slot = self.slots.for_calls(&(dialled.node.clone(), dialled.address));
        slot.insert(dialled.clone());
        slot.peek(PeerConnection::clone).unwrap_or(dialled)
    }

    /// [`Self::get`] for a call: a peer that does not respond is reported as [unreachable](Self::unreachable).
    pub async fn connection_for_call(
        &self,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        self.monitored_connection((node.clone(), address), &Class::Calls).await
    }

    /// A connection for one stream of the TCP service `service`. It carries no calls, and survives short outages. Hold it as long
    /// as the stream.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn connection_for_tcp(
        &self,
        node: &NodeId,
        address: SocketAddr,
        service: &str,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let class = Class::Tcp(service.into());
        self.monitored_connection((node.clone(), address), &class).await
    }

    /// [`Self::connection_for_tcp`] for an HTTP request whose body or response would delay other calls.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn connection_for_transfer(
        &self,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        self.monitored_connection((node.clone(), address), &Class::Transfers).await
    }

    /// A connection of `class` for calls: its silence, or a slow dial, makes the peer unreachable.
    async fn monitored_connection(
        &self,
        peer_address: PeerAddress,
        class: &Class,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let get = || {
            let slot = self.slots.for_class(&peer_address, class, &self.cluster);
            slot.connector().has_calls.store(true, Ordering::Relaxed);
            get_from(slot, Paths::Any)
        };
        let connection = self.relays.paths.across_relay_restart(&peer_address, get).await?;
        self.recovery.monitor(&connection);
        Ok(connection)
    }

    /// A connection to request metrics or statistics. It pushes no connection of calls out of the pool, and a
    /// failed dial does not make the peer unreachable.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn connection_for_monitoring(
        &self,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let peer_address = (node.clone(), address);
        let get = || get_from(self.slots.for_monitoring(&peer_address), Paths::Any);
        self.relays.paths.across_relay_restart(&peer_address, get).await
    }

    /// [`Self::connection_for_monitoring`] for a single request to each of many members. A new connection stays out of the pool,
    /// and its dial ends with this future.
    pub async fn connection_for_visit(
        &self,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let peer_address = (node.clone(), address);
        match self.slots.existing(&peer_address).and_then(|slot| slot.peek(PeerConnection::clone)) {
            Some(open) => Ok(open),
            None => Ok(self.dialler.reach(DIAL_TIMEOUT, &peer_address, &Class::Calls, Paths::Any).await?),
        }
    }

    /// A new connection to a member, which stays out of the pool. An open connection says nothing about a stateful firewall, and
    /// neither does a tunnel over the open connections of a relay. So it is dialled as for a TCP stream, with legs of its own.
    pub async fn connect_anew(
        &self,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, DialError> {
        self.dialler.connect_anew(node, address).await
    }

    /// The stream to `node` for a call. A peer that does not respond is reported as unreachable.
    pub fn stream_for_call(
        &self,
        node: &NodeId,
        address: SocketAddr,
        now: tokio::time::Instant,
    ) -> Option<PeerStream> {
        let stream = self.stream_at(node, address, now)?;
        // A stream over our own connection enters this block once, to start its monitor. An *accepted* stream, which the peer has
        // opened, enters it for every call.
        if stream.0.opened_by_peer || !stream.liveness().is_monitored() {
            let peer_address = (node.clone(), address);
            // Calls fall back to our own connection if an accepted stream is dead. So that connection is checked now, too, and is
            // found dead at the same time as the stream.
            match self.slots.existing(&peer_address) {
                Some(own) => self.recovery.check(&own),
                // A connection of our own is better in two cases: the stream's reader runs in another lane, or this node reaches
                // the peer on its LAN, while the peer may have needed a relay.
                None if stream.0.lane != Lane::current() || self.relays.lan.has_reached(node) => {
                    self.dial_own(&peer_address)
                }
                None => {}
            }
            self.recovery.monitor_stream(&stream, peer_address);
        }
        Some(stream)
    }

    /// The stream over this lane's connection, or else a stream that `node` has opened. Marks the slot as used at `now`.
    fn stream_at(&self, node: &NodeId, address: SocketAddr, now: tokio::time::Instant) -> Option<PeerStream> {
        let own_stream = self.slots.existing(&(node.clone(), address)).and_then(|slot| {
            slot.connector().last_used.store(self.slots.age_at(now), Ordering::Relaxed);
            slot.peek(|open| open.stream(&self.streams))?
        });
        own_stream.or_else(|| self.streams.accepted(node, address))
    }

    /// Dials in the background, for a lane whose calls take a stream that the peer has opened. The whole pool starts at most one
    /// such dial per [`OWN_DIAL_DELAY_MS`].
    fn dial_own(&self, peer_address: &PeerAddress) {
        let now = self.slots.now();
        let advance_if_due = |next_dial| if now >= next_dial { Some(now + OWN_DIAL_DELAY_MS) } else { None };
        if self.next_own_dial.try_update(Ordering::Relaxed, Ordering::Relaxed, advance_if_due).is_ok() {
            let slots = self.slots.clone();
            let peer_address = peer_address.clone();
            tokio::spawn(async move { drop(slots.get(&peer_address).await) });
        }
    }
}

/// Dropping and ending connections.
impl PeerPool {
    /// Drops connections that have been idle for `IDLE_MAX`. Call it periodically.
    pub fn close_idle(&self) {
        self.slots.remove_idle();
    }

    /// Drops the connections to a node; calls in flight may finish.
    pub fn drop_connections_to(&self, node: &NodeId) {
        self.slots.remove(|key, _| key.node() == node);
    }

    /// Drops a connection that takes no more calls.
    pub fn discard(&self, connection: &PeerConnection) {
        for slot in self.slots.matching(|key, _| *key.node() == connection.node) {
            slot.remove(connection.as_ref());
        }
    }

    /// Drops the unused connections for TCP streams to `node`, after one such connection has broken. The same cause has probably
    /// cut off the others, and nothing probes them.
    pub fn discard_unused(&self, node: &NodeId) {
        self.slots.remove(|key, slot| key.node() == node && key.class.carries_tcp() && !is_in_use(slot));
    }

    /// Closes all connections, with their calls: the address that they were made from is gone.
    pub fn abort_all(&self) {
        for connection in self.slots.remove(|_, _| true).iter().flat_map(|slot| slot.all()) {
            connection.liveness().closed.cancel();
        }
    }

    /// Ends a connection with `node` when that has restarted or stays down, unless the connection still responds.
    pub fn end_with_member(&self, node: &NodeId, connection: Pinger) {
        self.departures.track(node, connection, &self.cluster.view);
    }

    /// Follows up a request that got no response over `connection`, which nothing else may be watching: dials its peer anew,
    /// and if that works, closes the connection unless it responds to a ping. The peer does not become unreachable.
    pub fn test_connection(&self, connection: &PeerConnection) {
        self.recovery.link_tests.test_connection(connection);
    }

    /// Pings all connections with `node`, dialled or accepted, and closes each connection that stays silent for `timeout`.
    pub fn ping_connections(&self, node: &NodeId, timeout: Duration) {
        self.recovery.link_tests.ping_connections(node, timeout);
    }
}

/// Peers that cannot be reached.
impl PeerPool {
    /// The members that do not respond to this node.
    pub fn unreachable(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.recovery.unreachable()
    }

    /// Whether a call waits for a restarting relay.
    pub fn has_calls_awaiting_relay(&self) -> bool {
        self.relays.paths.has_calls_awaiting_relay()
    }

    /// The members whose dials have failed for `CLOSED_AFTER`, each with the latest error. It is up to date only while
    /// [`Self::check_ports`] runs.
    pub fn closed_ports(&self) -> Vec<(NodeId, String)> {
        self.dialler.closed_ports.list()
    }

    /// Dials each member once when it has become alive, and again for as long as its dials fail. Never returns. Only
    /// coordinators run this, or the dials would grow quadratically.
    pub async fn check_ports(self: Arc<Self>) {
        self.dialler.closed_ports.check(&self.cluster, &self.slots, &self.dialler).await;
    }
}

/// Relays and their tunnels.
impl PeerPool {
    /// The targets of the tunnels that this node relays. A relay cannot see into a tunnel, so one that stops waits for the calls
    /// at these members.
    pub fn tunnel_ends(&self) -> BTreeSet<NodeId> {
        self.relays.forwarder.ends()
    }

    /// The members at either end of the tunnels that this node relays. A relay that stops notifies them when it releases the
    /// tunnels.
    pub fn both_tunnel_ends(&self) -> BTreeSet<NodeId> {
        self.relays.forwarder.both_ends()
    }

    /// Whether this node relays any tunnel for TCP streams.
    pub fn relays_tcp(&self) -> bool {
        self.relays.forwarder.carries_tcp()
    }

    /// Relays a tunnel that carries TCP streams, over a leg of its own, and returns its other direction.
    pub async fn forward_tcp(&self, from: &NodeId, to: &NodeId, to_target: Data) -> Result<Data, Status> {
        self.relays.forwarder.forward(&self.relays.legs, &Class::TcpLeg, from, to, to_target).await
    }

    /// Drops the connections for which this node is its own relay, since their legs keep its server from stopping.
    pub fn release_own_tunnels(&self) {
        let own = self.cluster.own_node();
        self.slots.retire(|_, slot| slot.has(|open| open.via() == Some(&own)));
    }

    /// Records that `relay`, which has left, has finished its last requests. They may have needed the TCP connections in its
    /// tunnels, which can now end.
    pub fn release_tunnels(&self, relay: &NodeId) {
        let view = self.cluster.view.borrow().clone();
        self.relays.releases.record(&view, relay);
        self.relays.paths.follow(&self.relays.releases, &view);
    }

    /// Whether the member `to` is ending this node's tunnels through the relay `via`.
    pub fn is_tunnel_ending(&self, via: &NodeId, to: &NodeId) -> bool {
        let view = self.cluster.view.borrow().clone();
        let own = self.cluster.own_node();
        *via != own && self.relays.releases.tunnel_time_left(&view, &own, via, to) == Some(Duration::ZERO)
    }

    /// Resolves when this node must end a tunnel that the member `from` has opened through the relay `via`.
    pub async fn tunnel_ending(&self, from: &NodeId, via: &NodeId) {
        self.relays.releases.tunnel_ending(&self.cluster, from, via).await;
    }

    /// Returns the tunnels that end at this node, each with its relay. Until this is called, none are accepted.
    pub fn tunnels(&self) -> mpsc::Receiver<(NodeId, Tunnel)> {
        self.relays.forwarder.open_server()
    }

    /// Hands a tunnel that ends here to the server, and returns its other direction.
    pub fn deliver(&self, relay: NodeId, incoming: Data) -> Result<Data, Status> {
        self.relays.forwarder.deliver(relay, incoming)
    }

    /// Relays a tunnel of the member `from` to the member `to`, and returns its other direction.
    pub async fn forward(&self, from: &NodeId, to: &NodeId, to_target: Data) -> Result<Data, Status> {
        self.relays.forwarder.forward(&self.relays.legs, &Class::Calls, from, to, to_target).await
    }

    /// Joins the leg by which the outbound-only node `acceptor` accepts the tunnel `id`.
    pub fn accept_tunnel(&self, acceptor: &NodeId, id: u64, from_target: Data) -> Result<Data, Status> {
        self.relays.forwarder.accept_tunnel(acceptor, id, from_target)
    }

    /// Becomes a relay of the member `node`, until this node drains or `node` starts to listen again. Returns the tunnels that
    /// others open to `node`, which accepts each with `accept_tunnel`.
    pub fn listener(&self, node: &NodeId, shutdown: ShutdownWatch) -> BoxStream<'static, IncomingTunnel> {
        self.relays.forwarder.listener(node, shutdown)
    }

    /// Whether the outbound-only `node` is reached without a relay. If that is not known, it is tried in the background.
    pub fn probe_on_lan(&self, node: &NodeId) -> bool {
        self.relays.lan.probe_if_unknown(node);
        self.relays.lan.has_reached(node)
    }

    /// [`Self::get_any`] for an outbound-only `node` whose records may not be here, at its last local `address`.
    pub async fn get_on_lan(&self, node: &NodeId, address: SocketAddr) -> Result<PeerConnection, DialError> {
        Ok(self.adopt(self.dialler.dial_on_lan(node, address).await?))
    }

    /// Keeps this outbound-only node connected to its relays.
    pub async fn keep_relays(self: Arc<Self>) {
        self.relays.reachability.keep_relays(&self.relays.forwarder).await;
    }

    /// Whether this node reaches `node` directly.
    pub async fn dial_back(&self, node: &NodeId) -> bool {
        self.relays.reachability.dial_back(&self.dialler, node).await
    }

    /// Periodically requests that members dial this node. Gossip cannot show whether that works, because it uses the connections
    /// that this node opens.
    pub async fn check_dialable(self: Arc<Self>) {
        let reachability = &self.relays.reachability;
        reachability.repeat_dial_checks(|| reachability.request_dial_back()).await;
    }

    /// Whether the members of the latest check could not dial this node.
    pub fn is_undialable(&self) -> bool {
        self.relays.reachability.is_undialable()
    }
}
