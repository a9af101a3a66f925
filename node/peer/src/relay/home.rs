//! Staying reachable. An outbound-only node listens at relays, its *homes*, which offer it the tunnels of other members. Any
//! other node checks that it can be dialled, by requesting a *dial-back* from a few members.

use super::{
    TUNNEL_ID, Tunnel,
    forward::Forwarder,
    legs::{LegConnections, dialable_address},
    tunnel::{self, pipe},
};
use crate::{Class, DIAL_TIMEOUT, Dialler, Paths, PeerConnection};
use futures_util::{
    StreamExt as _,
    stream::{FuturesUnordered, select_all},
};
use p2p_gossip::{relay, relay::Homes};
use p2p_proto::v1::{DialBackRequest, IncomingTunnel, ListenRequest, MemberState};
use p2p_telemetry::Metrics;
use p2p_types::{MonotonicTime, NodeId};
use prometheus_client::metrics::gauge::Gauge;
use rand::seq::IteratorRandom as _;
use std::{collections::BTreeSet, time::Duration};
use tokio::{
    sync::{Semaphore, watch},
    time::{interval, sleep, timeout},
};
use tonic::{Status, Streaming};

/// The interval at which a missing relay is looked for.
const SEARCH_DELAY: Duration = Duration::from_millis(100);
/// The interval at which a relay must give a sign of life. It also keeps the mapping of a NAT alive.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Timeout of a request to a relay, with its dial.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before the first check whether this node can be dialled, and between checks that do not confirm it.
const CHECK_DELAY_SHORT: Duration = Duration::from_secs(5);
/// The delay after a check that confirms that this node can be dialled. Each check costs two connections.
const CHECK_DELAY_LONG: Duration = Duration::from_secs(300);
/// The number of members from which one check requests a dial-back.
const DIAL_BACK_MEMBERS: usize = 3;
/// The maximum number of dial-backs that this node makes at a time. A member chooses its address, and could flood a host
/// otherwise.
const DIAL_BACKS_MAX: usize = 16;
/// The maximum number of tunnels that are being accepted from one relay at a time, so that the relay cannot make this node hold
/// more.
const ACCEPTING_MAX: usize = 256;

/// The result of one check whether this node can be dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DialBackResult {
    /// A member has reached this node.
    Reached,
    /// The members that responded could not reach this node.
    NotReached,
    /// No member responded.
    NoResponse,
}

/// Whether others can reach this node, and through which relays.
#[derive(Debug)]
pub(crate) struct Reachability {
    legs: LegConnections,
    /// The relays at which this outbound-only node listens.
    homes: watch::Sender<BTreeSet<NodeId>>,
    home_count: Gauge,
    /// 1 while the members of the latest checks cannot dial this node.
    undialable: Gauge,
    dial_backs: Semaphore,
}

impl Reachability {
    pub(super) fn register(legs: LegConnections, metrics: &Metrics) -> Self {
        Self {
            legs,
            homes: watch::Sender::default(),
            home_count: metrics.create("relays", "Relays that this outbound-only node is connected to"),
            undialable: metrics
                .create("undialable", "1 while members cannot connect to this node's advertised address"),
            dial_backs: Semaphore::new(DIAL_BACKS_MAX),
        }
    }

    pub(super) fn homes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.homes.subscribe()
    }

    /// Listens at the relays that `Homes` chooses, and replaces lost relays. Never returns.
    pub(crate) async fn keep_relays(&self, forwarder: &Forwarder) {
        let LegConnections { cluster, slots, .. } = &self.legs;
        let own = cluster.own_node();
        let mut homes = Homes::default();
        let now = || MonotonicTime::at(Duration::from_millis(slots.now()));
        let mut sessions = FuturesUnordered::new();
        loop {
            let view = cluster.view.borrow().clone();
            // The braces drop the random generator, which is not `Send`, before the body of the loop.
            while let Some(relay) = { homes.next(now(), &view, &own, &mut rand::rng()) } {
                sessions.push(async { (self.listen_at(forwarder, &relay).await, relay) });
            }
            drop(view);
            // With two relays, the search goes on slowly: a relay in this node's zone may still be missing.
            let delay = if sessions.len() < 2 { SEARCH_DELAY } else { HEARTBEAT };
            tokio::select! {
                Some((Err(status), relay)) = sessions.next() => {
                    homes.ended(now(), &relay, &mut rand::rng());
                    if self.homes.send_if_modified(|homes| homes.remove(&relay)) {
                        self.home_count.dec();
                        p2p_types::info!(%relay, reason = status.message(), "relay lost");
                    }
                }
                () = sleep(delay) => {}
            }
        }
    }

    /// Accepts the tunnels that `relay` offers, until the relay is lost. The error says why.
    async fn listen_at(&self, forwarder: &Forwarder, relay: &NodeId) -> Result<!, Status> {
        let LegConnections { cluster, recovery, .. } = &self.legs;
        let (mut connection, incoming) = listen(&self.legs, relay).await?;
        // While the connection is being replaced, offers arrive on two streams.
        let mut incoming = select_all([incoming]);
        self.homes.send_if_modified(|homes| homes.insert(relay.clone()));
        self.home_count.inc();
        p2p_types::info!(%relay, "reachable through a relay");
        let (mut heartbeat, mut view) = (interval(HEARTBEAT), cluster.view.subscribe());
        // Resolves when the relay is down or unknown. A relay that is leaving still has calls of its own, and ends the stream
        // itself.
        let relay_gone = async {
            view.wait_for(|view| {
                view.members
                    .get(relay)
                    .is_none_or(|member| !member.may_serve() && member.state != MemberState::Left)
            })
            .await
            .map(drop)
        };
        let mut relay_gone = Box::pin(relay_gone);
        let mut accepting = FuturesUnordered::new();
        loop {
            tokio::select! {
                message = incoming.next(), if accepting.len() < ACCEPTING_MAX => match message.transpose()? {
                    // The id 0 only keeps the stream alive.
                    Some(tunnel) if tunnel.id == 0 => {}
                    Some(tunnel) => accepting.push(accept(&self.legs, forwarder, connection.clone(), tunnel)),
                    None => return Err(Status::unavailable("it is stopping")),
                },
                Some(()) = accepting.next() => {}
                _ = heartbeat.tick() => {
                    // Accepting a tunnel takes a new call, so this node listens anew once its connection takes no new calls. The
                    // relay ends the earlier stream, after what it has queued there.
                    if !connection.validity.allows_new_calls() || connection.as_ref().is_closed() {
                        // The previous replacement is not complete yet, so this connection has failed almost at once.
                        if incoming.len() > 1 {
                            return Err(Status::unavailable("its connections do not last"));
                        }
                        let stream;
                        (connection, stream) = listen(&self.legs, relay).await?;
                        incoming.push(stream);
                    }
                    connection.liveness().expect_response();
                }
                _ = &mut relay_gone => return Err(Status::unavailable("it is down")),
                () = connection.liveness().fell_silent() => {
                    // A NAT that has forgotten one connection has probably forgotten all.
                    recovery.check_all(|_| true);
                    recovery.link_tests.start(|_| true);
                    return Err(Status::unavailable("it has stopped responding"));
                }
            }
        }
    }

    /// Runs `check` for ever, and reports this node as undialable while it keeps failing. `check` requests a dial-back.
    pub(crate) async fn repeat_dial_checks<F: Future<Output = DialBackResult>>(&self, check: impl Fn() -> F) {
        let mut delay = CHECK_DELAY_SHORT;
        let mut failures = 0;
        loop {
            sleep(delay).await;
            let result = check().await;
            // Twice in a row, because a member may not know the address yet, or be too busy to dial.
            failures = if result == DialBackResult::NotReached { failures + 1 } else { 0 };
            let is_undialable = failures >= 2;
            let was_undialable = self.undialable.set(is_undialable.into()) > 0;
            if is_undialable && !was_undialable {
                p2p_types::warn!(
                    "other nodes cannot connect to this one; open its port in the firewall, or set advertise_addresses or outbound_only"
                );
            } else if was_undialable && result == DialBackResult::Reached {
                p2p_types::info!("other nodes can connect to this one again");
            }
            delay = match result {
                DialBackResult::Reached => CHECK_DELAY_LONG,
                // A first failure is confirmed or refuted quickly.
                DialBackResult::NotReached if failures == 1 => HEARTBEAT,
                DialBackResult::NotReached | DialBackResult::NoResponse => CHECK_DELAY_SHORT,
            };
        }
    }

    pub(crate) fn is_undialable(&self) -> bool {
        self.undialable.get() > 0
    }

    /// Whether `node` responds to a probe over a new direct connection. An open connection says nothing about a stateful
    /// firewall.
    pub(crate) async fn dial_back(&self, dialler: &Dialler, node: &NodeId) -> bool {
        let Some(address) = dialable_address(&self.legs.cluster.view.borrow(), node) else { return false };
        let peer_address = (node.clone(), address);
        let _permit = self.dial_backs.acquire().await;
        let probe = async {
            match dialler.reach(DIAL_TIMEOUT, &peer_address, &Class::Calls, Paths::Direct).await {
                Ok(connection) => connection.as_ref().probe().await,
                Err(_) => false,
            }
        };
        timeout(REQUEST_TIMEOUT, probe).await == Ok(true)
    }

    /// Requests a dial-back from a few random members, one after the other, until one reaches this node.
    pub(crate) async fn request_dial_back(&self) -> DialBackResult {
        let own = self.legs.cluster.own_node();
        let view = self.legs.cluster.view.borrow().clone();
        let others =
            view.members.iter().filter(|(node, member)| **node != own && relay::can_be_dialled(member));
        let members = others.map(|(node, _)| node.clone()).sample(&mut rand::rng(), DIAL_BACK_MEMBERS);
        let mut result = DialBackResult::NoResponse;
        drop(view);
        for node in members {
            let request = async {
                tunnel::client(&self.legs.connection(&node, &Class::Calls).await?)
                    .dial_back(DialBackRequest {})
                    .await
            };
            // One timeout for this request with its dial, and one for the member's dial-back.
            let Ok(Ok(response)) = timeout(2 * REQUEST_TIMEOUT, request).await else { continue };
            if response.into_inner().reached {
                return DialBackResult::Reached;
            }
            result = DialBackResult::NotReached;
        }
        result
    }
}

/// Requests that `relay` offer this node the tunnels that lead to it. Returns the connection, and the stream of offers.
async fn listen(
    legs: &LegConnections,
    relay: &NodeId,
) -> Result<(PeerConnection, Streaming<IncomingTunnel>), Status> {
    let listen = async {
        let connection = legs.connection(relay, &Class::Calls).await?;
        connection.liveness().expect_response();
        let incoming = tunnel::client(&connection).listen(ListenRequest {}).await?.into_inner();
        Ok::<_, Status>((connection, incoming))
    };
    timeout(REQUEST_TIMEOUT, listen).await.map_err(|_| Status::unavailable("no response"))?
}

/// Opens this node's leg of the `offered` tunnel, and hands the tunnel to the server. A failure drops the tunnel.
async fn accept(
    legs: &LegConnections,
    forwarder: &Forwarder,
    relay: PeerConnection,
    offered: IncomingTunnel,
) {
    let (writer, outgoing) = pipe();
    let open = async {
        let leg =
            if offered.tcp { legs.connection(&relay.node, &Class::TcpLeg).await? } else { relay.clone() };
        tunnel::open(leg, TUNNEL_ID, &offered.id.to_string(), outgoing).await
    };
    if let Ok(Ok(incoming)) = timeout(REQUEST_TIMEOUT, open).await {
        forwarder.serve(relay.node, Tunnel::new(incoming, writer)).ok();
    }
}
