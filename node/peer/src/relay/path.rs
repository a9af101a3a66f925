//! The dialler's part: the direct path if it works, otherwise a relay.

use super::{
    Data, TUNNEL_TO, Tunnel, lock,
    tunnel::{self, holding, pipe},
};
use crate::{Class, DialError, Paths, PeerConnection, PeerPool, PeerSlot, Place};
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use p2p_core::{
    NodeId,
    gossip::View,
    relay::{self, DirectPath, OUTBOUND_ONLY},
};
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use std::{
    collections::BTreeSet,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::{
    io::DuplexStream,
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

/// Counts a connection through a relay, until this is dropped.
struct Counted(Family<[(&'static str, String); 1], Gauge>, [(&'static str, String); 1]);

impl Drop for Counted {
    fn drop(&mut self) {
        if self.0.get_or_create_owned(&self.1).dec() <= 1 {
            self.0.remove(&self.1);
        }
    }
}

impl PeerPool {
    /// Connects to `place`. Boxed, because the dial of a relay comes here again.
    pub(crate) fn reach<'a>(
        self: &'a Arc<Self>,
        place: &'a Place,
        class: &'a Class,
        paths: Paths,
    ) -> BoxFuture<'a, Result<PeerConnection, DialError>> {
        async move {
            let (node, address) = (&place.0, place.1);
            if address == OUTBOUND_ONLY {
                return self.relayed(place, class).await;
            }
            let may_relay = paths == Paths::Any;
            let is_detoured = may_relay && self.relays.detours.borrow().contains_key(node);
            let connected = AtomicUsize::new(0);
            let is_connected = || connected.load(Relaxed) > 0;
            let relayed = async {
                if !is_detoured {
                    sleep(HEAD_START).await;
                    if is_connected() {
                        sleep(HANDSHAKE_HEAD_START).await;
                    }
                }
                self.relayed(place, class).await
            };
            let direct = async {
                sleep(if is_detoured { HEAD_START } else { Duration::ZERO }).await;
                let in_doubt = || is_detoured || self.unreachable.borrow().contains(node);
                let dialled = self.dial_direct(place, class, in_doubt, &connected).await;
                if is_connected() {
                    lock(&self.relays.refusing).remove(node);
                }
                dialled
            };
            let relayed = tokio::select! {
                biased;
                direct = direct => match direct {
                    Err(error) if may_relay && !is_connected() && self.is_cut_off(node, &error) => {
                        self.relayed(place, class).await.or(Err(error))?
                    }
                    direct => return direct,
                },
                Ok(relayed) = relayed, if may_relay => relayed,
            };
            if !is_detoured {
                let cause = if is_connected() { DetourCause::Stalled } else { DetourCause::NoConnection };
                lock(&self.relays.causes).insert(node.clone(), cause);
            }
            Ok(relayed)
        }
        .boxed()
    }

    /// Whether `error` suggests a broken path rather than a stopped process.
    fn is_cut_off(&self, node: &NodeId, error: &DialError) -> bool {
        !matches!(error, DialError::Refused { .. })
            || lock(&self.relays.refusing).entry(node.clone()).or_insert_with(Instant::now).elapsed()
                >= REFUSING
    }

    async fn relayed(self: &Arc<Self>, place: &Place, class: &Class) -> Result<PeerConnection, DialError> {
        let (own, view) = (self.identity.current().spiffe().name.clone(), self.view.borrow().clone());
        let usable = |node: &NodeId| {
            !self.unreachable.borrow().contains(node) && !self.relays.detours.borrow().contains_key(node)
        };
        let mut relays = relay::towards(&view, &own, &place.0, usable, &mut rand::rng());
        // The view does not list this node while it leaves, and only a moment after it has become a relay.
        if relays.is_empty() && self.has_listener(&place.0) {
            relays.push(own.clone());
        }
        let mut waiting = relays.into_iter();
        let (mut running, mut why) = (FuturesUnordered::new(), "no relay is connected to it".to_owned());
        loop {
            running.extend(waiting.next().map(|relay| self.through(relay, &own, place, class)));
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
        self: &Arc<Self>,
        relay: NodeId,
        own: &NodeId,
        (node, address): &Place,
        class: &Class,
    ) -> Result<PeerConnection, String> {
        let leg = class.of_legs();
        let opened = match self.open_tunnel(&relay, own, node, &leg).await {
            // The pool dials anew now.
            Err(silent) if silent.code() == Code::Aborted => self.open_tunnel(&relay, own, node, &leg).await,
            opened => opened,
        };
        let (incoming, writer) = opened.map_err(|status| format!("via {relay}: {}", status.message()))?;
        let counted = Counted(self.relays.metrics.via.clone(), [("via", relay.to_string())]);
        counted.0.get_or_create(&counted.1).inc();
        let connection =
            self.handshake(*address, class, Tunnel::new(holding(incoming, counted), writer).0).await;
        let connection = connection.and_then(|connection| connection.expect(node));
        connection
            .map(|connection| connection.through(relay.clone()))
            .map_err(|error| format!("via {relay}: {error}"))
    }

    async fn open_tunnel(
        self: &Arc<Self>,
        relay: &NodeId,
        own: &NodeId,
        to: &NodeId,
        leg: &Class,
    ) -> Result<(Data, DuplexStream), Status> {
        let (writer, outgoing) = pipe();
        let incoming = if relay == own {
            self.far_leg(to, leg, outgoing).await?
        } else {
            tunnel::open(self.direct(relay, leg).await?, TUNNEL_TO, to.as_str(), outgoing).await?
        };
        Ok((incoming, writer))
    }

    /// The monitored, direct connection to a member, for a leg of a tunnel.
    pub(super) async fn direct(
        self: &Arc<Self>,
        node: &NodeId,
        class: &Class,
    ) -> Result<PeerConnection, Status> {
        let address = self.view.borrow().members.get(node).and_then(|member| member.address);
        let address = address.filter(|address| *address != OUTBOUND_ONLY);
        let address = address.ok_or_else(|| Status::unavailable("it has no address"))?;
        let connection = Self::get_from(self.slot_for(&(node.clone(), address), class), Paths::Direct)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if connection.via().is_some() {
            return Err(Status::unavailable("it is reached through a relay itself"));
        }
        self.monitor(&connection);
        Ok(connection)
    }

    /// Records that a member that could be dialled is reached through a relay, and starts to probe the direct path.
    pub(crate) fn note_path(self: &Arc<Self>, connection: &PeerConnection) {
        let Some(relay) = connection.via().filter(|_| connection.address != OUTBOUND_ONLY) else { return };
        let (node, mut before) = (&connection.node, None);
        self.relays.detours.send_if_modified(|detours| {
            before = detours.insert(node.clone(), relay.clone());
            before.as_ref() != Some(relay)
        });
        if before.is_none() {
            let cause = self.relays.detour_cause(node);
            p2p_runtime::warn!(peer.id = %node, via = %relay, %cause, "no direct connection to the peer; using a relay");
            tokio::spawn(self.clone().return_to_direct((node.clone(), connection.address)));
        }
    }

    async fn return_to_direct(self: Arc<Self>, place: Place) {
        let is_relayed =
            |other: &Place, slot: &PeerSlot| *other == place && slot.has(|open| open.via().is_some());
        let probe = async {
            let mut path = DirectPath::default();
            // Without a connection, the next dial finds out.
            loop {
                sleep(DirectPath::PROBE_PAUSE).await;
                if !self.slots().iter().any(|(key, slot)| is_relayed(&key.place, slot)) {
                    return;
                }
                let connected = AtomicUsize::new(0);
                let dial = self.dial_direct(&place, &Class::Calls, || true, &connected);
                if path.probed(matches!(timeout(DirectPath::PROBE_PAUSE, dial).await, Ok(Ok(_)))) {
                    p2p_runtime::info!(peer.id = %place.0, "the direct connection to the peer works again");
                    return;
                }
            }
        };
        futures_util::future::select(pin!(probe), pin!(self.gone(&place))).await;
        self.relays.detours.send_modify(|detours| drop(detours.remove(&place.0)));
        self.retire(is_relayed);
    }

    /// Lets go of connections, which close when their calls have ended.
    fn retire(&self, which: impl Fn(&Place, &PeerSlot) -> bool) {
        let retired: Vec<_> = self.slots().extract_if(|key, slot| which(&key.place, slot)).collect();
        for (key, _) in retired.into_iter().filter(|(key, _)| !key.class.carries_tcp()) {
            self.relays.relink.send(key.place.0).ok();
        }
    }

    /// Lets go of the connections for which this node is its own relay, since their legs keep its server from stopping.
    pub fn release_own_tunnels(&self) {
        let identity = self.identity.current();
        self.retire(|_, slot| slot.has(|open| open.via() == Some(&identity.spiffe().name)));
    }

    /// Whether the member at `place` needs a relay, and may lack one only because it or a relay is restarting.
    pub(crate) fn awaits_relay(&self, (node, address): &Place) -> bool {
        let view = self.view.borrow().clone();
        let needs_relay = *address == OUTBOUND_ONLY || self.relays.detours.borrow().contains_key(node);
        if !needs_relay || view.members.get(node).is_none_or(|member| !member.may_serve()) {
            return false;
        }
        let now = p2p_runtime::unix_ms();
        let is_restarting =
            |node| view.members.get::<NodeId>(node).is_some_and(|member| member.may_be_restarting(now));
        let relays =
            relay::towards(&view, &self.identity.current().spiffe().name, node, |_| true, &mut rand::rng());
        if relays.is_empty() {
            // Its record may no longer name the relay that it has lost.
            view.members.keys().any(is_restarting)
        } else {
            relays.iter().all(is_restarting)
        }
    }

    /// Dials anew where a nearer relay has appeared. Only once, since that relay may be out of reach from here.
    fn leave_remote_relays(&self, view: &View, own: &NodeId) {
        let is_remote = |node: &NodeId, slot: &PeerSlot| {
            slot.has(|open| open.via().is_some_and(|via| relay::has_nearer(view, own, node, via)))
        };
        let mut moved = lock(&self.relays.moved);
        moved.retain(|node| relay::lists_near(view, own, node));
        let due: BTreeSet<NodeId> = (self.slots().iter())
            .filter(|(key, slot)| !moved.contains(&key.place.0) && is_remote(&key.place.0, slot))
            .map(|(key, _)| key.place.0.clone())
            .collect();
        self.retire(|(node, _), slot| due.contains(node) && is_remote(node, slot));
        moved.extend(due);
    }

    /// Moves away from relays that are leaving, and closes the connections through those that are gone.
    pub(crate) fn follow_relays(&self, view: &View) {
        lock(&self.relays.refusing)
            .retain(|node, _| view.members.get(node).is_some_and(|member| member.may_serve()));
        lock(&self.last_reached).retain(|node, _| view.members.contains_key(node));
        lock(&self.relays.causes).retain(|node, _| view.members.contains_key(node));
        let identity = self.identity.current();
        self.leave_remote_relays(view, &identity.spiffe().name);
        self.retire(|_, slot| {
            let has_tcp_streams = slot.has(PeerConnection::has_tcp_streams);
            let Some(connection) = slot.all().into_iter().find(|open| open.via().is_some()) else {
                return false;
            };
            let relay = connection.via().and_then(|relay| view.members.get(relay));
            if relay.is_some_and(|relay| relay.may_serve())
                || connection.via() == Some(&identity.spiffe().name)
            {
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
