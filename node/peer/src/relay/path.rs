//! The dialler's part: the direct path if it works, otherwise a relay.

use super::{
    Data, TUNNEL_TO, Tunnel, lock,
    tunnel::{self, holding, pipe},
};
use crate::{DialError, PeerConnection, PeerPool, Place, Slot, dial};
use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use p2p_core::{
    NodeId,
    gossip::View,
    relay::{self, DirectPath, OUTBOUND_ONLY},
};
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use std::{
    io,
    pin::pin,
    sync::Arc,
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
/// How long a relay has before the next is tried beside it.
const STAGGER: Duration = Duration::from_millis(300);
/// A member that refuses connections for so long, and is still alive, is behind a firewall. Before, it has probably stopped.
const REFUSING: Duration = Duration::from_secs(1);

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
        may_relay: bool,
    ) -> BoxFuture<'a, Result<PeerConnection, DialError>> {
        async move {
            let (node, address) = (&place.0, place.1);
            if address == OUTBOUND_ONLY {
                return self.relayed(place).await;
            }
            let is_detoured = may_relay && self.relays.detours.borrow().contains_key(node);
            let relayed = async {
                sleep(if is_detoured { Duration::ZERO } else { HEAD_START }).await;
                self.relayed(place).await
            };
            let direct = async {
                sleep(if is_detoured { HEAD_START } else { Duration::ZERO }).await;
                dial::connect(address).await
            };
            let tcp = tokio::select! {
                biased;
                tcp = direct => tcp,
                Ok(relayed) = relayed, if may_relay => return Ok(relayed),
            };
            match tcp {
                Ok(tcp) => {
                    lock(&self.relays.refusing).remove(node);
                    self.handshake(address, tcp).await
                }
                Err(error) if may_relay && self.is_cut_off(node, &error) => {
                    self.relayed(place).await.or(Err(error))
                }
                Err(error) => Err(error),
            }
        }
        .boxed()
    }

    /// Whether `error` suggests a broken path rather than a stopped process.
    fn is_cut_off(&self, node: &NodeId, error: &DialError) -> bool {
        !matches!(error, DialError::Refused { .. })
            || lock(&self.relays.refusing).entry(node.clone()).or_insert_with(Instant::now).elapsed()
                >= REFUSING
    }

    async fn relayed(self: &Arc<Self>, place: &Place) -> Result<PeerConnection, DialError> {
        let (own, view) = (self.identity.current().spiffe().name.clone(), self.view.borrow().clone());
        let usable = |node: &NodeId| {
            !self.unreachable.borrow().contains(node) && !self.relays.detours.borrow().contains_key(node)
        };
        let mut waiting = relay::towards(&view, &own, &place.0, usable, &mut rand::rng()).into_iter();
        let (mut running, mut why) = (FuturesUnordered::new(), "no relay is connected to it".to_owned());
        loop {
            running.extend(waiting.next().map(|relay| self.through(relay, &own, place)));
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
    ) -> Result<PeerConnection, String> {
        let opened = match self.open_tunnel(&relay, own, node).await {
            // The pool dials anew now.
            Err(silent) if silent.code() == Code::Aborted => self.open_tunnel(&relay, own, node).await,
            opened => opened,
        };
        let (incoming, writer) = opened.map_err(|status| format!("via {relay}: {}", status.message()))?;
        let counted = Counted(self.relays.metrics.via.clone(), [("via", relay.to_string())]);
        counted.0.get_or_create(&counted.1).inc();
        let connection = self.handshake(*address, Tunnel::new(holding(incoming, counted), writer).0).await;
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
    ) -> Result<(Data, DuplexStream), Status> {
        let (writer, outgoing) = pipe();
        let incoming = if relay == own {
            self.far_leg(to, outgoing).await?
        } else {
            tunnel::open(self.direct(relay).await?, TUNNEL_TO, to.as_str(), outgoing).await?
        };
        Ok((incoming, writer))
    }

    /// The monitored, direct connection to a member, for a leg of a tunnel.
    pub(super) async fn direct(self: &Arc<Self>, node: &NodeId) -> Result<PeerConnection, Status> {
        let address = self.view.borrow().members.get(node).and_then(|member| member.address);
        let address = address.filter(|address| *address != OUTBOUND_ONLY);
        let address = address.ok_or_else(|| Status::unavailable("it has no address"))?;
        let connection = self
            .get_by(node, address, false)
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
            p2p_runtime::warn!(peer.id = %node, via = %relay, "no direct connection to the peer; using a relay");
            tokio::spawn(self.clone().return_to_direct((node.clone(), connection.address)));
        }
    }

    async fn return_to_direct(self: Arc<Self>, place: Place) {
        let is_relayed = |other: &Place, slot: &Slot| *other == place && slot.via().is_some();
        let probe = async {
            let mut path = DirectPath::default();
            // Without a connection, the next dial finds out.
            loop {
                sleep(DirectPath::PROBE_PAUSE).await;
                if !self.slots().iter().any(|((other, _), slot)| is_relayed(other, slot)) {
                    return;
                }
                let dial =
                    async { self.handshake(place.1, dial::connect(place.1).await?).await?.expect(&place.0) };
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
    fn retire(&self, which: impl Fn(&Place, &Slot) -> bool) {
        let retired: Vec<_> = self.slots().extract_if(|(place, _), slot| which(place, slot)).collect();
        for (((node, _), _), _) in retired {
            self.relays.relink.send(node).ok();
        }
    }

    /// Moves away from relays that are leaving, and closes the connections through those that are gone.
    pub(crate) fn follow_relays(&self, view: &View) {
        lock(&self.relays.refusing)
            .retain(|node, _| view.members.get(node).is_some_and(|member| member.may_serve()));
        self.retire(|_, slot| {
            let Some(relay) = slot.via() else { return false };
            let relay = view.members.get(&relay);
            if relay.is_some_and(|relay| relay.may_serve()) {
                return false;
            }
            let is_leaving = relay.is_some_and(|relay| relay.records.node.leaving && !relay.evicted);
            if let Some(connection) = slot.connection().as_ref().filter(|_| !is_leaving) {
                connection.liveness().closed.cancel();
            }
            true
        });
    }
}
