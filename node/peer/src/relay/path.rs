//! The dialler's part: the direct path to a member if it works, otherwise a tunnel through a relay.
//!
//! A [`Dial`] of a member that has an address is a [`Race`] between both paths, in which the direct path has a head start. If a
//! relay wins, the member is on a *detour*: later dials give the head start to the relays, until probes find that the direct
//! path works again. An *outbound-only* member has no address, and needs a relay unless it is on this node's own network.
//!
//! A *leg* is the connection between a relay and one end of a tunnel. A *background* dial is for gossip, and no call waits for
//! it.
//!
//! When each side of a race starts, unless the direct path fails earlier:
//!
//! | dial | direct path | relays |
//! |---|---|---|
//! | on a detour | after `HEAD_START` | at once |
//! | for a call | at once | after `HEAD_START`, plus `HANDSHAKE_HEAD_START` if TCP has connected |
//! | background, TCP has not connected | at once | after `HEAD_START`, if the dial seeks a relay |
//! | background, TCP has connected | at once | one relay, after `DIAL_TIMEOUT` |

use super::{
    Data, TUNNEL_TO, Tunnel,
    lan::LanTarget,
    lock,
    migration::Migration,
    release::Releases,
    tunnel::{self, pipe, with_guard},
};
use crate::{
    BackgroundDial, Class, Cluster, DIAL_TIMEOUT, DialError, Dialler, Paths, PeerAddress, PeerConnection,
    PeerSlot, SlotTable, direct::DirectDialler,
};
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use p2p_gossip::{
    engine::{MemberView, View},
    relay,
    relay::DirectPath,
};
use p2p_telemetry::Metrics;
use p2p_transport::count::GuardCount;
use p2p_types::{NodeId, address::OUTBOUND_ONLY};
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    io,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::{
    io::DuplexStream,
    sync::watch,
    time::{sleep, timeout},
};
use tonic::{Code, Status};

/// How long TCP has before relays are tried beside it: two round trips around the world. The kernel of a busy host connects,
/// too, so load alone starts no relay.
const HEAD_START: Duration = Duration::from_millis(600);
/// How much longer TLS has, once TCP has connected. A busy host needs time for it, and a relay would not help there.
const HANDSHAKE_HEAD_START: Duration = Duration::from_secs(2);
/// How long a relay has before the next is tried beside it.
const STAGGER: Duration = Duration::from_millis(300);
/// A member that refuses connections for this long, and is still alive, is behind a firewall. Until then, it has probably
/// stopped.
const REFUSAL_PERIOD: Duration = Duration::from_secs(1);
/// The delay between dials of a member whose relay is restarting.
const RELAY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why a member that could be dialled is reached through a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DetourCause {
    /// TCP does not connect.
    #[error("no direct connection")]
    NoConnection,
    /// TCP connects, but nothing more gets through.
    #[error(
        "TCP connects, but TLS or larger packets get no response; is the MTU too large, or does a firewall inspect TLS?"
    )]
    Stalled,
}

/// Which relays a dial tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayChoice {
    /// All relays that may reach the member.
    Any,
    /// Relays as for `Any`, but preferably relays to which a connection is open, so that they need no dial themselves.
    Connected,
    /// Only the first of `Connected`.
    One,
}

/// When a direct connection must pass a large message before it is used. A path that drops full packets may let a handshake
/// through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathProof {
    Always,
    /// Only if the member is listed as unreachable.
    IfUnreachable,
}

/// The label of a relay in metrics.
type RelayLabel = [(&'static str, String); 1];

/// Counts one connection through a relay, until this is dropped.
struct TunnelGuard {
    gauges: Family<RelayLabel, Gauge>,
    label: RelayLabel,
}

impl TunnelGuard {
    fn new(gauges: &Family<RelayLabel, Gauge>, relay: &NodeId) -> Self {
        let label = [("via", relay.to_string())];
        gauges.get_or_create(&label).inc();
        Self { gauges: gauges.clone(), label }
    }
}

impl Drop for TunnelGuard {
    /// A relay's series ends with its last connection.
    fn drop(&mut self) {
        let count_before = self.gauges.get_or_create_owned(&self.label).dec();
        if count_before <= 1 {
            self.gauges.remove(&self.label);
        }
    }
}

/// Finds the path to a member, and remembers what earlier dials have found.
#[derive(Debug)]
pub(crate) struct PathFinder {
    cluster: Cluster,
    slots: Arc<SlotTable>,
    direct: Arc<DirectDialler>,
    /// The members that are reached through a relay although they have an address, each with that relay.
    detours: watch::Sender<BTreeMap<NodeId, NodeId>>,
    /// Why each detour began.
    causes: Mutex<BTreeMap<NodeId, DetourCause>>,
    /// Since when members have refused connections.
    refusing_since: Mutex<BTreeMap<NodeId, Instant>>,
    migration: Migration,
    /// The calls that wait for a restarting relay.
    waiting_calls: GuardCount,
    /// The number of open connections through each relay.
    relayed_connections: Family<RelayLabel, Gauge>,
}

impl PathFinder {
    pub(super) fn register(
        cluster: Cluster,
        slots: Arc<SlotTable>,
        direct: Arc<DirectDialler>,
        metrics: &Metrics,
    ) -> Self {
        let relayed_connections =
            metrics.create("peer_connections_relayed", "Connections from this node to peers through a relay");
        Self {
            cluster,
            slots,
            direct,
            detours: watch::Sender::default(),
            causes: Mutex::default(),
            refusing_since: Mutex::default(),
            migration: Migration::default(),
            waiting_calls: GuardCount::default(),
            relayed_connections,
        }
    }

    pub(super) fn detours(&self) -> watch::Receiver<BTreeMap<NodeId, NodeId>> {
        self.detours.subscribe()
    }

    fn is_detoured(&self, node: &NodeId) -> bool {
        self.detours.borrow().contains_key(node)
    }

    /// Why the detour to `node` began.
    pub(super) fn cause(&self, node: &NodeId) -> DetourCause {
        lock(&self.causes).get(node).copied().unwrap_or(DetourCause::NoConnection)
    }

    /// Connects to `peer_address`, over one of `paths`. `tcp_connected_count` counts the direct attempts whose TCP has connected.
    /// Boxed, because the dial of a relay comes here again.
    pub(crate) fn reach<'a>(
        &'a self,
        dialler: &'a Dialler,
        peer_address: &'a PeerAddress,
        class: &'a Class,
        paths: Paths,
        tcp_connected_count: &'a AtomicUsize,
    ) -> BoxFuture<'a, Result<PeerConnection, DialError>> {
        async move {
            let dial = Dial { finder: self, dialler, peer_address, class, tcp_connected_count };
            if dial.address() == OUTBOUND_ONLY {
                return dial.reach_outbound_only().await;
            }
            let background = match paths {
                Paths::Direct => return dial.direct(Duration::ZERO, PathProof::IfUnreachable).await,
                Paths::Any => None,
                Paths::Background(options) => Some(options),
            };
            let race = Race { dial: &dial, is_detoured: self.is_detoured(dial.node()), background };
            race.run().await
        }
        .boxed()
    }

    /// Records that `node` has refused a connection. Returns for how long it has done so.
    fn record_refusal(&self, node: &NodeId) -> Duration {
        let mut refusing_since = lock(&self.refusing_since);
        let since = refusing_since.entry(node.clone()).or_insert_with(Instant::now);
        since.elapsed()
    }

    /// Records a detour if the pool's new `connection` goes through a relay although its member has an address. The first detour
    /// to a member starts the probes of its direct path.
    pub(crate) fn record_detour(self: &Arc<Self>, connection: &PeerConnection) {
        let Some(relay) = connection.via() else { return };
        if connection.address == OUTBOUND_ONLY {
            return;
        }
        let node = &connection.node;
        let mut previous_relay = None;
        self.detours.send_if_modified(|detours| {
            previous_relay = detours.insert(node.clone(), relay.clone());
            previous_relay.as_ref() != Some(relay)
        });
        if previous_relay.is_some() {
            return;
        }
        let cause = self.cause(node);
        p2p_types::warn!(peer.id = %node, via = %relay, %cause, "no direct connection to the peer; using a relay");
        let finder = self.clone();
        let peer_address = (node.clone(), connection.address);
        tokio::spawn(async move { finder.end_detour_when_possible(peer_address).await });
    }

    /// Waits until the detour to `peer_address` is no longer needed, or the member is gone. Then retires the relayed connections,
    /// so that new calls dial the member again.
    async fn end_detour_when_possible(&self, peer_address: PeerAddress) {
        let (node, _) = &peer_address;
        futures_util::future::select(
            pin!(self.probe_direct_path(&peer_address)),
            pin!(self.cluster.gone(&peer_address)),
        )
        .await;
        self.detours.send_modify(|detours| {
            detours.remove(node);
        });
        self.slots.retire(|other, slot| *other == peer_address && is_relayed(slot));
    }

    /// Dials `peer_address` directly from time to time. Returns once that works reliably, or nothing uses the detour.
    async fn probe_direct_path(&self, peer_address: &PeerAddress) {
        let (node, _) = peer_address;
        let mut path = DirectPath::default();
        loop {
            sleep(DirectPath::PROBE_DELAY).await;
            if !self.slots.has_relayed_connection(peer_address)
                && !self.is_awaiting_relay_restart(peer_address)
            {
                // The next dial finds out which path works.
                return;
            }
            let tcp_connected_count = AtomicUsize::new(0);
            let needs_proof = || true;
            let dial = self.direct.dial(peer_address, &Class::Calls, needs_proof, &tcp_connected_count);
            let has_succeeded = matches!(timeout(DirectPath::PROBE_DELAY, dial).await, Ok(Ok(_)));
            let is_reliable = path.probed(has_succeeded);
            if is_reliable {
                p2p_types::info!(peer.id = %node, "the direct connection to the peer works again");
                return;
            }
        }
    }

    /// Whether the member at `peer_address` needs a relay, and may lack a relay only because it or a relay is restarting.
    fn is_awaiting_relay_restart(&self, (node, address): &PeerAddress) -> bool {
        let view = self.cluster.view.borrow().clone();
        let is_outbound_only = *address == OUTBOUND_ONLY;
        let needs_relay = is_outbound_only || self.is_detoured(node);
        if !needs_relay || !may_serve(&view, node) {
            return false;
        }
        let now = p2p_types::unix::unix_ms();
        let is_restarting =
            |node: &NodeId| view.members.get(node).is_some_and(|member| member.may_be_restarting(now));
        let any_relay = |_: &NodeId| true;
        let relays = relay::towards(&view, &self.cluster.own_node(), node, any_relay, &mut rand::rng());
        if relays.is_empty() {
            // The member's record may no longer name the relay that it has lost, so that may be any member.
            return view.members.keys().any(is_restarting);
        }
        if is_outbound_only && is_restarting(node) {
            // A dial may have failed just before the record of the new process named its relay.
            return true;
        }
        // If any of the relays is not restarting, the dial has failed for another cause, and waiting would not help.
        relays.iter().all(is_restarting)
    }

    /// Repeats `get` while it fails only because a relay is restarting, but no longer than a restart may take.
    pub(crate) async fn across_relay_restart<F: Future<Output = Result<PeerConnection, Arc<DialError>>>>(
        &self,
        peer_address: &PeerAddress,
        get: impl Fn() -> F,
    ) -> F::Output {
        let mut first_failure = None;
        let mut waiting_guard = None;
        loop {
            match get().await {
                Err(error) if self.is_awaiting_relay_restart(peer_address) => {
                    let failing_since = first_failure.get_or_insert_with(tokio::time::Instant::now);
                    if failing_since.elapsed() >= MemberView::RESTART_TIMEOUT_MAX {
                        return Err(error);
                    }
                }
                result => return result,
            }
            waiting_guard.get_or_insert_with(|| self.waiting_calls.guard());
            sleep(RELAY_RETRY_DELAY).await;
        }
    }

    /// Whether a call waits for a restarting relay.
    pub(crate) fn has_calls_awaiting_relay(&self) -> bool {
        self.waiting_calls.get() > 0
    }

    /// Follows the cluster: forgets members that are gone, and moves connections to the relays that suit them now.
    pub(crate) fn follow(&self, releases: &Releases, view: &View) {
        lock(&self.refusing_since).retain(|node, _| may_serve(view, node));
        lock(&self.causes).retain(|node, _| view.members.contains_key(node));
        self.migration.follow(&self.slots, releases, view, &self.cluster.own_node());
    }
}

/// The race between the direct path and the relays, for a member that has an address.
struct Race<'a> {
    dial: &'a Dial<'a>,
    /// Whether the member was on a detour when the race began.
    is_detoured: bool,
    /// The options of a background dial; `None` if a call waits.
    background: Option<BackgroundDial>,
}

impl Race<'_> {
    /// The first connection over either path. A failure of the relays leaves the race to the direct path.
    async fn run(&self) -> Result<PeerConnection, DialError> {
        let relayed = tokio::select! {
            biased;
            direct = self.direct() => match direct {
                Ok(connection) => return Ok(connection),
                Err(error) => self.fall_back_to_relays(error).await?,
            },
            Ok(connection) = self.relayed() => connection,
            // A background dial has a long timeout, to allow for a slow handshake. If not even TCP connects, it ends earlier.
            () = self.dial.tcp_timed_out(), if self.background.is_some() => {
                return Err(DialError::Timeout { address: self.dial.address() });
            }
        };
        if !self.is_detoured {
            self.record_detour_cause();
        }
        Ok(relayed)
    }

    /// The direct side of the race. A path that has failed before, or has just fallen silent, must pass a large message first.
    async fn direct(&self) -> Result<PeerConnection, DialError> {
        let delay = if self.is_detoured { HEAD_START } else { Duration::ZERO };
        let replaces_silent = self.background.is_some_and(|options| options.replaces_silent);
        let proof =
            if self.is_detoured || replaces_silent { PathProof::Always } else { PathProof::IfUnreachable };
        self.dial.direct(delay, proof).await
    }

    /// The relays' side of the race. On a detour it starts at once, and otherwise after the direct path's head start.
    async fn relayed(&self) -> Result<PeerConnection, DialError> {
        if self.is_detoured {
            return self.dial.relayed_across_restarts(self.relay_choice()).await;
        }
        if self.background.is_some() {
            return self.relayed_in_background().await;
        }
        self.dial.wait_out_head_start().await;
        self.dial.relayed_across_restarts(self.relay_choice()).await
    }

    /// [`Self::relayed`] for a background dial, which spares the relays: if TCP connects, no relay is tried for a whole
    /// [`DIAL_TIMEOUT`].
    async fn relayed_in_background(&self) -> Result<PeerConnection, DialError> {
        sleep(HEAD_START).await;
        // On a starved host, the TCP connection may become ready at the same time. Yielding lets the direct side notice that
        // first.
        tokio::task::yield_now().await;
        if self.seeks_relay() && !self.dial.has_tcp_connected() {
            return self.dial.relayed_across_restarts(self.relay_choice()).await;
        }
        sleep(DIAL_TIMEOUT - HEAD_START).await;
        if !self.dial.has_tcp_connected() {
            // The race times out now.
            return pending().await;
        }
        // The host is probably just busy, but the link may drop large packets. One relay is enough to find out.
        self.dial.relayed(RelayChoice::One).await
    }

    /// Tries the relays at once after the direct path has failed, if the `error` suggests a broken path rather than a stopped
    /// process. If they fail too, that error is the result.
    async fn fall_back_to_relays(&self, error: DialError) -> Result<PeerConnection, DialError> {
        if self.dial.has_tcp_connected() {
            // The path works, and the handshake has failed.
            return Err(error);
        }
        if matches!(error, DialError::Refused { .. }) {
            let refusing_for = self.dial.finder.record_refusal(self.dial.node());
            if refusing_for < REFUSAL_PERIOD {
                return Err(error);
            }
        }
        if !self.seeks_relay() {
            return Err(error);
        }
        self.dial.relayed(self.relay_choice()).await.or(Err(error))
    }

    /// Whether relays are tried if TCP does not connect. Only a background dial can opt out, and not on a detour.
    fn seeks_relay(&self) -> bool {
        match self.background {
            Some(options) => options.seeks_relay || self.is_detoured,
            None => true,
        }
    }

    /// Which relays the race tries. A background dial prefers connected relays, so that it causes no further dials.
    fn relay_choice(&self) -> RelayChoice {
        if self.background.is_some() { RelayChoice::Connected } else { RelayChoice::Any }
    }

    /// Records how far the direct path got before a relay won.
    fn record_detour_cause(&self) {
        let cause =
            if self.dial.has_tcp_connected() { DetourCause::Stalled } else { DetourCause::NoConnection };
        lock(&self.dial.finder.causes).insert(self.dial.node().clone(), cause);
    }
}

/// One dial of a member, and the paths that it can take.
struct Dial<'a> {
    finder: &'a PathFinder,
    dialler: &'a Dialler,
    peer_address: &'a PeerAddress,
    class: &'a Class,
    /// The number of direct attempts whose TCP has connected. A member may have several addresses.
    tcp_connected_count: &'a AtomicUsize,
}

impl Dial<'_> {
    fn node(&self) -> &NodeId {
        let (node, _) = self.peer_address;
        node
    }

    fn address(&self) -> SocketAddr {
        let (_, address) = self.peer_address;
        *address
    }

    fn has_tcp_connected(&self) -> bool {
        self.tcp_connected_count.load(Relaxed) > 0
    }

    /// Waits as long as the direct path has before relays are tried.
    async fn wait_out_head_start(&self) {
        sleep(HEAD_START).await;
        if self.has_tcp_connected() {
            sleep(HANDSHAKE_HEAD_START).await;
        }
    }

    /// Resolves after [`DIAL_TIMEOUT`] if TCP has not connected by then, and otherwise never.
    async fn tcp_timed_out(&self) {
        sleep(DIAL_TIMEOUT).await;
        if self.has_tcp_connected() {
            pending::<()>().await;
        }
    }

    /// Connects without a relay, after `delay`.
    async fn direct(&self, delay: Duration, proof: PathProof) -> Result<PeerConnection, DialError> {
        sleep(delay).await;
        let needs_proof = || match proof {
            PathProof::Always => true,
            PathProof::IfUnreachable => self.dialler.recovery.is_unreachable(self.node()),
        };
        let dialled = self
            .finder
            .direct
            .dial(self.peer_address, self.class, needs_proof, self.tcp_connected_count)
            .await;
        if self.has_tcp_connected() {
            lock(&self.finder.refusing_since).remove(self.node());
        }
        dialled
    }

    /// Connects to an outbound-only member: on this node's own network (LAN) if it may be there, and otherwise through a relay.
    async fn reach_outbound_only(&self) -> Result<PeerConnection, DialError> {
        let lan = &self.dialler.relays.lan;
        let Some(target) = LanTarget::of(&self.dialler.cluster, self.node()) else {
            lan.forget(self.node());
            return self.relayed(RelayChoice::Any).await;
        };
        let dialled = if lan.has_failed(&target) {
            self.relayed(RelayChoice::Any).await
        } else {
            self.race_lan_against_relays(&target).await
        };
        match &dialled {
            Ok(connection) if connection.via().is_none() => lan.record_success(&target),
            // A member that no relay reaches either may be restarting, and its address is still good.
            Err(_) if lan.has_reached(self.node()) => {}
            Ok(_) | Err(_) => lan.record_failure(target),
        }
        dialled
    }

    /// Dials the member's local address. Relays are tried once that has failed, or has used up its head start.
    async fn race_lan_against_relays(&self, target: &LanTarget) -> Result<PeerConnection, DialError> {
        let relayed = async {
            self.wait_out_head_start().await;
            self.relayed_across_restarts(RelayChoice::Any).await
        };
        let needs_proof = || self.dialler.recovery.is_unreachable(self.node());
        let lan = &self.dialler.relays.lan;
        tokio::select! {
            biased;
            direct = lan.dial_target(target, self.class, needs_proof, self.tcp_connected_count) => match direct {
                Ok(connection) => Ok(connection),
                Err(_) => self.relayed(RelayChoice::Any).await,
            },
            Ok(connection) = relayed => Ok(connection),
        }
    }

    /// Repeats [`Self::relayed`] while it may fail only because of a restart. This runs beside a direct dial, which a firewall
    /// lets wait for seconds: time enough for a relay to return.
    async fn relayed_across_restarts(&self, choice: RelayChoice) -> Result<PeerConnection, DialError> {
        loop {
            match self.relayed(choice).await {
                Err(_) if self.finder.is_awaiting_relay_restart(self.peer_address) => {
                    sleep(RELAY_RETRY_DELAY).await
                }
                result => return result,
            }
        }
    }

    /// Connects through the first relay that works. The next relay is tried whenever an attempt fails, or has taken [`STAGGER`].
    /// The error is that of the last attempt to fail.
    async fn relayed(&self, choice: RelayChoice) -> Result<PeerConnection, DialError> {
        let own = self.dialler.cluster.own_node();
        let mut untried = self.relays_to_try(&own, choice).into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut last_error = "no relay is connected to it".to_owned();
        loop {
            if let Some(relay) = untried.next() {
                attempts.push(self.connect_through(relay, &own));
            }
            tokio::select! {
                ended = attempts.next() => match ended {
                    Some(Ok(connection)) => return Ok(connection),
                    Some(Err(error)) => last_error = error,
                    None => break,
                },
                () = sleep(STAGGER), if untried.len() > 0 => {}
            }
        }
        Err(DialError::Network { address: self.address(), error: io::Error::other(last_error) })
    }

    /// The relays that may reach the member, best first. `own` is this node.
    fn relays_to_try(&self, own: &NodeId, choice: RelayChoice) -> Vec<NodeId> {
        let view = self.dialler.cluster.view.borrow().clone();
        let preferred = match choice {
            RelayChoice::Any => BTreeSet::new(),
            RelayChoice::Connected | RelayChoice::One => self.dialler.slots.connected_members(),
        };
        let is_preferred = |relay: &NodeId| preferred.contains(relay);
        // A leg is always direct, so this node must reach the relay without another relay.
        let is_usable =
            |relay: &NodeId| !self.dialler.recovery.is_unreachable(relay) && !self.finder.is_detoured(relay);
        let mut relays =
            relay::towards_preferring(&view, own, self.node(), is_usable, is_preferred, &mut rand::rng());
        if choice == RelayChoice::One {
            relays.truncate(1);
        }
        // This node may be the member's relay although the view does not say so: while it leaves, or has only just become that
        // relay.
        if relays.is_empty() && self.dialler.relays.forwarder.has_listener(self.node()) {
            relays.push(own.clone());
        }
        relays
    }

    /// Opens a tunnel through `relay`, and shakes hands with the member inside it.
    async fn connect_through(&self, relay: NodeId, own: &NodeId) -> Result<PeerConnection, String> {
        let opened = match self.open_tunnel(&relay, own).await {
            // The leg has fallen silent. The pool dials a new one for the second attempt.
            Err(status) if status.code() == Code::Aborted => self.open_tunnel(&relay, own).await,
            opened => opened,
        };
        let (incoming, writer) = opened.map_err(|status| format!("via {relay}: {}", status.message()))?;
        let gauge_guard = TunnelGuard::new(&self.finder.relayed_connections, &relay);
        let Tunnel(tunnel) = Tunnel::new(with_guard(incoming, gauge_guard), writer);
        let describe = |error: DialError| format!("via {relay}: {error}");
        let connection =
            self.dialler.handshaker.handshake(self.address(), self.class, tunnel).await.map_err(describe)?;
        let connection = connection.expect_node(self.node()).map_err(describe)?;
        Ok(connection.with_relay(relay))
    }

    /// Returns what arrives through a new tunnel to the member, and the writer of its other direction.
    async fn open_tunnel(&self, relay: &NodeId, own: &NodeId) -> Result<(Data, DuplexStream), Status> {
        let class = self.class.leg_class();
        let (writer, outgoing) = pipe();
        let relays = &self.dialler.relays;
        let incoming = if relay == own {
            // This node is the relay itself, so only the leg to the member is needed.
            relays.forwarder.far_leg(&relays.legs, self.node(), &class, outgoing).await?
        } else {
            let leg = relays.legs.connection(relay, &class).await?;
            tunnel::open(leg, TUNNEL_TO, self.node().as_str(), outgoing).await?
        };
        Ok((incoming, writer))
    }
}

/// Whether `node` is a member that may take calls.
fn may_serve(view: &View, node: &NodeId) -> bool {
    view.members.get(node).is_some_and(|member| member.may_serve())
}

/// Whether a connection of `slot` goes through a relay.
fn is_relayed(slot: &PeerSlot) -> bool {
    slot.has(|connection| connection.via().is_some())
}
