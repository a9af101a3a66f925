//! The dialler's part: the direct path if it works, otherwise a relay.

use super::{
    Data, TUNNEL_TO, Tunnel,
    lan::Target,
    lock,
    tunnel::{self, holding, pipe},
};
use crate::{
    Class, DIAL_TIMEOUT, DialError, Paths, PeerConnection, PeerPool, PeerSlot, Place, recovery::RELAY_PAUSE,
};
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use p2p_core::{
    NodeId,
    gossip::View,
    relay::{self, DirectPath, OUTBOUND_ONLY},
};
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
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
/// A member that refuses connections for so long, and is still alive, is behind a firewall. Before, it has probably stopped.
const REFUSING: Duration = Duration::from_secs(1);

/// Why a member that could be dialled is reached through a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DetourCause {
    /// TCP does not connect.
    #[error("no direct connection")]
    NoConnection,
    /// It does, but nothing more gets through.
    #[error(
        "TCP connects, but TLS or larger packets get no response; is the MTU too large, or does a firewall inspect TLS?"
    )]
    Stalled,
}

/// Which relays a dial tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayChoice {
    Any,
    /// Preferably those that need no dial themselves.
    Connected,
    /// Only the first of `Connected`.
    One,
}

/// Counts a connection through a relay, until this is dropped.
struct Counted(Family<[(&'static str, String); 1], Gauge>, [(&'static str, String); 1]);

impl Drop for Counted {
    fn drop(&mut self) {
        if self.0.get_or_create_owned(&self.1).dec() <= 1 {
            self.0.remove(&self.1);
        }
    }
}

/// Which members are reached through a relay although they could be dialled.
#[derive(Debug)]
pub(crate) struct PathFinder {
    /// Those members, each with the relay that reaches it.
    detours: watch::Sender<BTreeMap<NodeId, NodeId>>,
    /// Why each detour began.
    causes: Mutex<BTreeMap<NodeId, DetourCause>>,
    /// Since when members have refused connections.
    refusing: Mutex<BTreeMap<NodeId, Instant>>,
    /// The members that were dialled anew for the sake of a nearer relay, while they list one.
    moved: Mutex<BTreeSet<NodeId>>,
    via: Family<[(&'static str, String); 1], Gauge>,
}

impl PathFinder {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let via = Family::default();
        registry.register(
            "peer_connections_relayed",
            "Connections from this node to peers through a relay",
            via.clone(),
        );
        Self {
            detours: watch::Sender::default(),
            causes: Mutex::default(),
            refusing: Mutex::default(),
            moved: Mutex::default(),
            via,
        }
    }

    pub(super) fn detours(&self) -> watch::Receiver<BTreeMap<NodeId, NodeId>> {
        self.detours.subscribe()
    }

    pub(super) fn cause(&self, node: &NodeId) -> DetourCause {
        lock(&self.causes).get(node).copied().unwrap_or(DetourCause::NoConnection)
    }

    /// Connects to `place`. Boxed, because the dial of a relay comes here again.
    pub(crate) fn reach<'a>(
        &'a self,
        pool: &'a Arc<PeerPool>,
        place: &'a Place,
        class: &'a Class,
        paths: Paths,
    ) -> BoxFuture<'a, Result<PeerConnection, DialError>> {
        async move {
            let (node, address) = (&place.0, place.1);
            if address == OUTBOUND_ONLY {
                return self.reach_outbound_only(pool, place, class).await;
            }
            let may_relay = paths != Paths::Direct;
            let is_detoured = may_relay && self.detours.borrow().contains_key(node);
            let connected = AtomicUsize::new(0);
            let is_connected = || connected.load(Relaxed) > 0;
            let background = if let Paths::Background(options) = paths { Some(options) } else { None };
            let seeks_relay = is_detoured || background.map_or(may_relay, |options| options.seeks_relay);
            let choice = if background.is_some() { RelayChoice::Connected } else { RelayChoice::Any };
            let relayed = async {
                if !is_detoured && background.is_none() {
                    head_start(&connected).await;
                } else if !is_detoured && is_stalled(&connected, seeks_relay).await {
                    return self.relayed(pool, place, class, RelayChoice::One).await;
                }
                self.relayed_after_restart(pool, place, class, choice).await
            };
            let unconnected = async {
                sleep(DIAL_TIMEOUT).await;
                !is_connected()
            };
            let direct = async {
                sleep(if is_detoured { HEAD_START } else { Duration::ZERO }).await;
                let in_doubt = || is_detoured || background.is_some_and(|options| options.replaces) || pool.unreachable.borrow().contains(node);
                let dialled = pool.direct.dial(pool, place, class, in_doubt, &connected).await;
                if is_connected() {
                    lock(&self.refusing).remove(node);
                }
                dialled
            };
            let relayed = tokio::select! {
                biased;
                direct = direct => match direct {
                    Err(error) if may_relay && !is_connected() && self.is_cut_off(node, &error) && seeks_relay => {
                        self.relayed(pool, place, class, choice).await.or(Err(error))?
                    }
                    direct => return direct,
                },
                Ok(relayed) = relayed, if may_relay => relayed,
                true = unconnected, if background.is_some() => return Err(DialError::Timeout { address }),
            };
            if !is_detoured {
                let cause = if is_connected() { DetourCause::Stalled } else { DetourCause::NoConnection };
                lock(&self.causes).insert(node.clone(), cause);
            }
            Ok(relayed)
        }
        .boxed()
    }

    /// Connects on this node's own network if the member may be there, and otherwise through a relay.
    async fn reach_outbound_only(
        &self,
        pool: &Arc<PeerPool>,
        place: &Place,
        class: &Class,
    ) -> Result<PeerConnection, DialError> {
        let lan = &pool.relays.lan;
        let Some(target) = Target::of(pool, &place.0) else {
            lan.forget(&place.0);
            return self.relayed(pool, place, class, RelayChoice::Any).await;
        };
        let connected = AtomicUsize::new(0);
        let beside = async {
            head_start(&connected).await;
            self.relayed_after_restart(pool, place, class, RelayChoice::Any).await
        };
        let dialled = match lan.has_failed(&target) {
            true => self.relayed(pool, place, class, RelayChoice::Any).await,
            false => tokio::select! {
                biased;
                direct = target.dial(pool, class, &connected) => match direct {
                    Ok(direct) => Ok(direct),
                    Err(_) => self.relayed(pool, place, class, RelayChoice::Any).await,
                },
                Ok(relayed) = beside => Ok(relayed),
            },
        };
        match &dialled {
            Ok(connection) if connection.via().is_none() => lan.succeeded(pool, &target),
            // A member that no relay reaches either may be restarting, and its address is still good.
            Err(_) if lan.has_reached(&place.0) => {}
            Ok(_) | Err(_) => lan.failed(pool, target),
        }
        dialled
    }

    /// [`Self::relayed`] beside a direct dial. A firewall lets that wait for seconds, in which a restarting relay may return.
    async fn relayed_after_restart(
        &self,
        pool: &Arc<PeerPool>,
        place: &Place,
        class: &Class,
        choice: RelayChoice,
    ) -> Result<PeerConnection, DialError> {
        loop {
            match self.relayed(pool, place, class, choice).await {
                Err(_) if self.awaits_relay(pool, place) => sleep(RELAY_PAUSE).await,
                result => return result,
            }
        }
    }

    /// Whether `error` suggests a broken path rather than a stopped process.
    fn is_cut_off(&self, node: &NodeId, error: &DialError) -> bool {
        !matches!(error, DialError::Refused { .. })
            || lock(&self.refusing).entry(node.clone()).or_insert_with(Instant::now).elapsed() >= REFUSING
    }

    async fn relayed(
        &self,
        pool: &Arc<PeerPool>,
        place: &Place,
        class: &Class,
        choice: RelayChoice,
    ) -> Result<PeerConnection, DialError> {
        let own = pool.own_node();
        let view = pool.view.borrow().clone();
        let usable = |node: &NodeId| {
            !pool.unreachable.borrow().contains(node) && !self.detours.borrow().contains_key(node)
        };
        let open =
            pool.slots.matching(|_, slot| choice != RelayChoice::Any && slot.has(PeerConnection::is_usable));
        let open: BTreeSet<_> = open.iter().map(|slot| slot.connector().key.place.0.clone()).collect();
        let mut relays = relay::towards_preferring(
            &view,
            &own,
            &place.0,
            usable,
            |it| open.contains(it),
            &mut rand::rng(),
        );
        if choice == RelayChoice::One {
            relays.truncate(1);
        }
        // The view does not list this node while it leaves, and only a moment after it has become a relay.
        if relays.is_empty() && pool.relays.forwarder.has_listener(&place.0) {
            relays.push(own.clone());
        }
        let mut waiting = relays.into_iter();
        let (mut running, mut why) = (FuturesUnordered::new(), "no relay is connected to it".to_owned());
        loop {
            running.extend(waiting.next().map(|relay| self.through(pool, relay, &own, place, class)));
            tokio::select! {
                ended = running.next() => match ended {
                    Some(Ok(connection)) => return Ok(connection),
                    Some(Err(error)) => why = error,
                    None => return Err(DialError::Network { address: place.1, error: io::Error::other(why) }),
                },
                () = sleep(STAGGER), if waiting.len() > 0 => {}
            }
        }
    }

    async fn through(
        &self,
        pool: &Arc<PeerPool>,
        relay: NodeId,
        own: &NodeId,
        (node, address): &Place,
        class: &Class,
    ) -> Result<PeerConnection, String> {
        let leg = class.of_legs();
        let opened = match open_tunnel(pool, &relay, own, node, &leg).await {
            // The pool dials anew now.
            Err(silent) if silent.code() == Code::Aborted => open_tunnel(pool, &relay, own, node, &leg).await,
            opened => opened,
        };
        let (incoming, writer) = opened.map_err(|status| format!("via {relay}: {}", status.message()))?;
        let counted = Counted(self.via.clone(), [("via", relay.to_string())]);
        counted.0.get_or_create(&counted.1).inc();
        let connection =
            pool.handshake(*address, class, Tunnel::new(holding(incoming, counted), writer).0).await;
        let connection = connection.and_then(|connection| connection.expect(node));
        connection
            .map(|connection| connection.through(relay.clone()))
            .map_err(|error| format!("via {relay}: {error}"))
    }

    /// Records that a member that could be dialled is reached through a relay, and starts to probe the direct path.
    pub(crate) fn note(&self, pool: &Arc<PeerPool>, connection: &PeerConnection) {
        let Some(relay) = connection.via().filter(|_| connection.address != OUTBOUND_ONLY) else { return };
        let (node, mut before) = (&connection.node, None);
        self.detours.send_if_modified(|detours| {
            before = detours.insert(node.clone(), relay.clone());
            before.as_ref() != Some(relay)
        });
        if before.is_none() {
            let cause = self.cause(node);
            p2p_runtime::warn!(peer.id = %node, via = %relay, %cause, "no direct connection to the peer; using a relay");
            let pool = pool.clone();
            let place = (node.clone(), connection.address);
            tokio::spawn(async move { pool.relays.paths.return_to_direct(&pool, place).await });
        }
    }

    async fn return_to_direct(&self, pool: &PeerPool, place: Place) {
        let is_relayed =
            |other: &Place, slot: &PeerSlot| *other == place && slot.has(|open| open.via().is_some());
        let probe = async {
            let mut path = DirectPath::default();
            // Without a connection, the next dial finds out.
            loop {
                sleep(DirectPath::PROBE_PAUSE).await;
                if pool.slots.matching(|key, slot| is_relayed(&key.place, slot)).is_empty()
                    && !self.awaits_relay(pool, &place)
                {
                    return;
                }
                let connected = AtomicUsize::new(0);
                let dial = pool.direct.dial(pool, &place, &Class::Calls, || true, &connected);
                if path.probed(matches!(timeout(DirectPath::PROBE_PAUSE, dial).await, Ok(Ok(_)))) {
                    p2p_runtime::info!(peer.id = %place.0, "the direct connection to the peer works again");
                    return;
                }
            }
        };
        futures_util::future::select(pin!(probe), pin!(pool.gone(&place))).await;
        self.detours.send_modify(|detours| drop(detours.remove(&place.0)));
        retire(pool, is_relayed);
    }

    /// Whether the member at `place` needs a relay, and may lack one only because it or a relay is restarting.
    pub(crate) fn awaits_relay(&self, pool: &PeerPool, (node, address): &Place) -> bool {
        let view = pool.view.borrow().clone();
        let needs_relay = *address == OUTBOUND_ONLY || self.detours.borrow().contains_key(node);
        if !needs_relay || view.members.get(node).is_none_or(|member| !member.may_serve()) {
            return false;
        }
        let now = p2p_runtime::unix_ms();
        let is_restarting =
            |node| view.members.get::<NodeId>(node).is_some_and(|member| member.may_be_restarting(now));
        let relays = relay::towards(&view, &pool.own_node(), node, |_| true, &mut rand::rng());
        if relays.is_empty() {
            // Its record may no longer name the relay that it has lost.
            view.members.keys().any(is_restarting)
        } else {
            // A dial may have failed just before the record of a new process named its relay.
            (*address == OUTBOUND_ONLY && is_restarting(node)) || relays.iter().all(is_restarting)
        }
    }

    /// Dials anew where a nearer relay has appeared. Only once, since that relay may be out of reach from here.
    fn leave_remote_relays(&self, pool: &PeerPool, view: &View, own: &NodeId) {
        let is_remote = |node: &NodeId, slot: &PeerSlot| {
            slot.has(|open| open.via().is_some_and(|via| relay::has_nearer(view, own, node, via)))
        };
        let mut moved = lock(&self.moved);
        moved.retain(|node| relay::lists_near(view, own, node));
        let due =
            pool.slots.matching(|key, slot| !moved.contains(&key.place.0) && is_remote(&key.place.0, slot));
        let due: BTreeSet<NodeId> = due.iter().map(|slot| slot.connector().key.place.0.clone()).collect();
        retire(pool, |(node, _), slot| due.contains(node) && is_remote(node, slot));
        moved.extend(due);
    }

    /// Moves away from relays that are leaving, and closes the connections through those that are gone.
    pub(crate) fn follow(&self, pool: &PeerPool, view: &View) {
        lock(&self.refusing)
            .retain(|node, _| view.members.get(node).is_some_and(|member| member.may_serve()));
        lock(&self.causes).retain(|node, _| view.members.contains_key(node));
        let own = pool.own_node();
        self.leave_remote_relays(pool, view, &own);
        retire(pool, |(node, _), slot| {
            let has_tcp_streams = slot.has(PeerConnection::has_tcp_streams);
            let Some(connection) = slot.all().into_iter().find(|open| open.via().is_some()) else {
                return false;
            };
            let relay = connection.via().and_then(|relay| view.members.get(relay));
            if relay.is_some_and(|relay| relay.may_serve()) || connection.via() == Some(&own) {
                return false;
            }
            let lasts = connection.via().and_then(|via| pool.tunnel_lasts(view, &own, via, node));
            if matches!(slot.connector().key.class, Class::Tcp(_)) && lasts > Some(Duration::ZERO) {
                return false;
            }
            let is_leaving = relay.is_some_and(|relay| relay.records.node.leaving && !relay.evicted);
            if !is_leaving {
                // The relay may be back soon. If not, the end of the leg ends them.
                if has_tcp_streams {
                    return false;
                }
                if !connection.liveness().is_guarded() {
                    connection.liveness().closed.cancel();
                }
            }
            true
        });
    }
}

/// Waits as long as a direct dial has before relays are tried. `connected` counts its attempts that got past TCP.
async fn head_start(connected: &AtomicUsize) {
    sleep(HEAD_START).await;
    if connected.load(Relaxed) > 0 {
        sleep(HANDSHAKE_HEAD_START).await;
    }
}

/// [`head_start`] for a background dial. Returns whether TCP has connected, and the handshake has then taken a whole timeout:
/// the host is probably busy, but the link may drop large packets.
async fn is_stalled(connected: &AtomicUsize, seeks_relay: bool) -> bool {
    sleep(HEAD_START).await;
    // On a starved host, the news of the connection may be due at the same time.
    tokio::task::yield_now().await;
    if seeks_relay && connected.load(Relaxed) == 0 {
        return false;
    }
    sleep(DIAL_TIMEOUT - HEAD_START).await;
    connected.load(Relaxed) > 0 || std::future::pending().await
}

async fn open_tunnel(
    pool: &Arc<PeerPool>,
    relay: &NodeId,
    own: &NodeId,
    to: &NodeId,
    leg: &Class,
) -> Result<(Data, DuplexStream), Status> {
    let (writer, outgoing) = pipe();
    let incoming = if relay == own {
        pool.relays.forwarder.far_leg(pool, to, leg, outgoing).await?
    } else {
        tunnel::open(direct(pool, relay, leg).await?, TUNNEL_TO, to.as_str(), outgoing).await?
    };
    Ok((incoming, writer))
}

/// The monitored, direct connection to a member, for a leg of a tunnel.
pub(super) async fn direct(
    pool: &Arc<PeerPool>,
    node: &NodeId,
    class: &Class,
) -> Result<PeerConnection, Status> {
    let address = pool.view.borrow().members.get(node).and_then(|member| member.address);
    let address = address.filter(|address| *address != OUTBOUND_ONLY);
    let address = address.ok_or_else(|| Status::unavailable("it has no address"))?;
    let connection = PeerPool::get_from(pool.slot_for(&(node.clone(), address), class), Paths::Direct)
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    if connection.via().is_some() {
        return Err(Status::unavailable("it is reached through a relay itself"));
    }
    pool.monitor(&connection);
    Ok(connection)
}

/// Lets go of connections, which close when their calls have ended.
pub(super) fn retire(pool: &PeerPool, which: impl Fn(&Place, &PeerSlot) -> bool) {
    for slot in pool.slots.remove(|key, slot| which(&key.place, slot)) {
        let key = &slot.connector().key;
        if !key.class.carries_tcp() {
            pool.relays.relink.send(key.place.0.clone()).ok();
        }
    }
}
