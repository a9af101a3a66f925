//! Staying reachable: an outbound-only node keeps its relays, and any other checks that it can be dialled.

use super::{
    TUNNEL_ID, Tunnel,
    tunnel::{self, pipe},
};
use crate::{Class, PeerConnection, PeerPool};
use futures_util::{
    StreamExt as _,
    stream::{FuturesUnordered, select_all},
};
use p2p_core::{
    Moment, NodeId,
    relay::{self, Homes},
};
use p2p_proto::v1::{DialBackRequest, IncomingTunnel, ListenRequest, MemberState};
use rand::seq::IteratorRandom as _;
use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::{interval, sleep, timeout};
use tonic::{Status, Streaming};

/// The interval at which a missing relay is looked for.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
/// The interval at which a relay must give a sign of life. It also keeps the mapping of a NAT alive.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Timeout of a request to a relay, with its dial.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before the first check whether this node can be dialled, and between checks that do not confirm it.
const CHECK_SOON: Duration = Duration::from_secs(5);
/// Pause after a check that does. Each costs two connections.
const CHECK_LATER: Duration = Duration::from_secs(300);
/// The number of members that are asked.
const ASKED: usize = 3;

#[doc(hidden)]
impl PeerPool {
    /// Keeps this outbound-only node connected to its relays.
    pub async fn keep_relays(self: Arc<Self>) {
        let (own, mut homes) = (self.identity.current().spiffe().name.clone(), Homes::default());
        let (now, mut sessions) = (|| Moment::at(self.start.elapsed()), FuturesUnordered::new());
        loop {
            let view = self.view.borrow().clone();
            while let Some(relay) = { homes.next(now(), &view, &own, &mut rand::rng()) } {
                sessions.push(async { (self.listen_at(&relay).await, relay) });
            }
            drop(view);
            // With two, one in its own zone may still be missing.
            let pause = if sessions.len() < 2 { SEARCH_PAUSE } else { HEARTBEAT };
            tokio::select! {
                Some((Err(why), relay)) = sessions.next() => {
                    homes.ended(now(), &relay, &mut rand::rng());
                    if self.relays.homes.send_if_modified(|homes| homes.remove(&relay)) {
                        self.relays.metrics.homes.dec();
                        p2p_runtime::info!(%relay, reason = why.message(), "relay lost");
                    }
                }
                () = sleep(pause) => {}
            }
        }
    }

    async fn listen(
        self: &Arc<Self>,
        relay: &NodeId,
    ) -> Result<(PeerConnection, Streaming<IncomingTunnel>), Status> {
        let listen = async {
            let connection = self.direct(relay, &Class::Calls).await?;
            connection.liveness().expect();
            let incoming = tunnel::client(&connection).listen(ListenRequest {}).await?.into_inner();
            Ok::<_, Status>((connection, incoming))
        };
        timeout(REQUEST_TIMEOUT, listen).await.map_err(|_| Status::unavailable("no response"))?
    }

    async fn listen_at(self: &Arc<Self>, relay: &NodeId) -> Result<Infallible, Status> {
        let (mut connection, incoming) = self.listen(relay).await?;
        let mut incoming = select_all([incoming]);
        self.relays.homes.send_if_modified(|homes| homes.insert(relay.clone()));
        self.relays.metrics.homes.inc();
        p2p_runtime::info!(%relay, "reachable through a relay");
        let (mut heartbeat, mut view) = (interval(HEARTBEAT), self.view.subscribe());
        // One that is leaving still has calls of its own, and ends the stream itself.
        let leaves = async {
            view.wait_for(|view| {
                view.members.get(relay).is_none_or(|it| !it.may_serve() && it.state != MemberState::Left)
            })
            .await
            .map(drop)
        };
        let mut leaves = Box::pin(leaves);
        let mut accepting = FuturesUnordered::new();
        loop {
            tokio::select! {
                // A relay cannot make this node hold more than so many.
                message = incoming.next(), if accepting.len() < 256 => match message.transpose()? {
                    Some(tunnel) => accepting.extend((tunnel.id != 0).then(|| self.accept(connection.clone(), tunnel))),
                    None => return Err(Status::unavailable("it is stopping")),
                },
                Some(()) = accepting.next() => {}
                _ = heartbeat.tick() => {
                    // Tunnels are accepted by new calls. The relay ends the earlier stream, after what it has queued there.
                    if !connection.validity.holds() || connection.as_ref().is_closed() {
                        if incoming.len() > 1 {
                            return Err(Status::unavailable("its connections do not last"));
                        }
                        let stream;
                        (connection, stream) = self.listen(relay).await?;
                        incoming.push(stream);
                    }
                    connection.liveness().expect();
                }
                _ = &mut leaves => return Err(Status::unavailable("it is down")),
                () = connection.liveness().fell_silent() => {
                    // A NAT that has forgotten one connection has probably forgotten all.
                    self.check_all(|_| true);
                    return Err(Status::unavailable("it has stopped responding"));
                }
            }
        }
    }

    async fn accept(self: &Arc<Self>, relay: PeerConnection, offered: IncomingTunnel) {
        let (writer, outgoing) = pipe();
        let open = async {
            let leg =
                if offered.tcp { self.direct(&relay.node, &Class::TcpLeg).await? } else { relay.clone() };
            tunnel::open(leg, TUNNEL_ID, &offered.id.to_string(), outgoing).await
        };
        if let Ok(Ok(incoming)) = timeout(REQUEST_TIMEOUT, open).await {
            self.serve(relay.node, Tunnel::new(incoming, writer)).ok();
        }
    }

    /// Whether this node reaches `node` directly.
    pub async fn dial_back(self: &Arc<Self>, node: &NodeId) -> bool {
        let probe = async { Some(self.direct(node, &Class::Calls).await.ok()?.as_ref().probe().await) };
        timeout(REQUEST_TIMEOUT, probe).await == Ok(Some(true))
    }

    /// Asks members from time to time to dial this node. Gossip cannot tell: it works over the connections that this node opens.
    pub async fn check_dialable(self: Arc<Self>) {
        self.repeat_dial_checks(|| self.request_dial_back()).await;
    }

    /// Whether one of a few members reaches this node; `None` if none responds.
    async fn request_dial_back(self: &Arc<Self>) -> Option<bool> {
        let own = self.identity.current().spiffe().name.clone();
        let view = self.view.borrow().clone();
        let others = view
            .members
            .iter()
            .filter(|(node, member)| **node != own && relay::offers(member, relay::TUNNEL));
        let (asked, mut reached) =
            (others.map(|(node, _)| node.clone()).sample(&mut rand::rng(), ASKED), None);
        drop(view);
        for node in asked {
            let ask = async {
                tunnel::client(&self.direct(&node, &Class::Calls).await?).dial_back(DialBackRequest {}).await
            };
            let response = timeout(2 * REQUEST_TIMEOUT, ask).await.ok().and_then(Result::ok);
            reached = reached.max(response.map(|response| response.into_inner().reached));
            if reached == Some(true) {
                break;
            }
        }
        reached
    }

    pub(crate) async fn repeat_dial_checks<F: Future<Output = Option<bool>>>(&self, check: impl Fn() -> F) {
        let mut pause = CHECK_SOON;
        let mut failures = 0;
        loop {
            sleep(pause).await;
            let reached = check().await;
            // Twice in a row, because a member may not know the address yet, or be too busy to dial.
            failures = if reached == Some(false) { failures + 1 } else { 0 };
            self.relays.undialable.store(failures >= 2, Ordering::Relaxed);
            self.relays.metrics.undialable.set((failures >= 2).into());
            pause = match (reached, failures) {
                (Some(true), _) => CHECK_LATER,
                (_, 1) => HEARTBEAT,
                _ => CHECK_SOON,
            };
        }
    }

    /// Whether the members that were last asked could not dial this node.
    pub fn is_undialable(&self) -> bool {
        self.relays.undialable.load(Ordering::Relaxed)
    }
}
