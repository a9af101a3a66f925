//! Peers that stop responding: they are reported as unreachable and dialled again, and their dead connections are closed.
//!
//! 1. A *monitored* connection is probed when a response is late. If the probe gets no response either, it is *silent*.
//! 2. The peer of a silent connection is listed as *unreachable*, and is dialled until a new connection responds.
//! 3. `CATCH_UP_DELAY` later, a connection that is still silent is marked as *replaced*, so that its calls can be repeated.
//! 4. Calls that cannot be repeated stay on the silent connection. It gets a last chance to recover, and is then closed, unless
//!    it carries TCP streams.
//!
//! A *TCP stream* is a call that carries a forwarded TCP connection. A *slot* dials and holds one connection to a peer, for one
//! class of traffic and one lane. A peer is *gone* once the cluster knows no running node at its address.

use crate::{
    Cluster, PeerAddress, PeerConnection, PeerSlot, PeerStream, SlotTable,
    departures::Departures,
    forgotten::{LinkTests, OUTAGE_MAX, RECOVERY_GRACE},
};
use futures_util::{FutureExt as _, future::BoxFuture};
use p2p_balancer::TICK;
use p2p_gossip::engine::View;
use p2p_proto::v1::MemberState;
use p2p_transport::liveness::{Liveness, probe_request, with_background};
use p2p_types::NodeId;
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

/// An overloaded peer may accept a new connection before it has worked through the old connection. Repeating its calls at once
/// would double its load.
const CATCH_UP_DELAY: Duration = Duration::from_millis(500);

/// Monitors connections, and keeps the list of unreachable peers.
#[derive(Debug)]
pub(crate) struct Recovery {
    cluster: Cluster,
    slots: Arc<SlotTable>,
    departures: Arc<Departures>,
    pub(crate) link_tests: Arc<LinkTests>,
    /// Each of these peers has one task that dials it, and takes it off this list.
    unreachable: watch::Sender<BTreeSet<NodeId>>,
}

impl Recovery {
    pub(crate) fn new(
        cluster: Cluster,
        slots: Arc<SlotTable>,
        departures: Arc<Departures>,
        link_tests: Arc<LinkTests>,
    ) -> Self {
        Self { cluster, slots, departures, link_tests, unreachable: watch::Sender::default() }
    }

    pub(crate) fn unreachable(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.unreachable.subscribe()
    }

    pub(crate) fn is_unreachable(&self, node: &NodeId) -> bool {
        self.unreachable.borrow().contains(node)
    }

    /// Reports a peer as unreachable, and dials it until it responds or is gone.
    pub(crate) fn report_unreachable(self: &Arc<Self>, peer_address: &PeerAddress) {
        let (node, _address) = peer_address;
        let is_new = self.unreachable.send_if_modified(|nodes| nodes.insert(node.clone()));
        if !is_new {
            return;
        }
        // Whatever has cut off one connection has probably cut off the connections of the other lanes (runtimes) to this address.
        self.check_all(|other| other == peer_address);
        // Connections with TCP streams are tested against a new connection instead, since mere silence must not end them.
        self.link_tests.start(|other| other == peer_address);
        // The owners of long-lived streams to the peer open them again, over a new connection.
        self.slots.request_relink(node);
        let recovery = self.clone();
        let peer_address = peer_address.clone();
        tokio::spawn(async move { recovery.reconnect(&peer_address).await });
    }

    /// Dials `peer_address` until it responds or is gone, and then takes it off the list.
    /// If that takes long, its connections are pinged once, and connections on which nothing arrives are closed.
    async fn reconnect(&self, peer_address: &PeerAddress) {
        let (node, _address) = peer_address;
        let slot = self.slots.for_calls(peer_address);
        let close_silent = self.departures.expire_unreachable(node);
        let redial = PeerSlot::restore(Arc::downgrade(&slot));
        tokio::select! {
            // Both run, but only `redial` ends the wait.
            _ = with_background(close_silent, redial) => {}
            () = self.cluster.gone(peer_address) => {}
        }
        self.unreachable.send_if_modified(|nodes| nodes.remove(node));
    }

    /// Probes the connections to members that have ceased to be alive between the views `before` and `view`.
    pub(crate) fn follow(self: &Arc<Self>, before: &View, view: &View) {
        let changed_state = |peer_address: &PeerAddress| changed_unhealthy_state(peer_address, before, view);
        // Connections with TCP streams are not probed, for the reason given at `check_all`.
        let affected = self.slots.matching(|key, slot| {
            changed_state(&key.peer_address).is_some() && !slot.has(PeerConnection::has_tcp_streams)
        });
        for slot in affected {
            if slot.has(|open| open.liveness().is_monitored()) {
                self.check(&slot);
            } else if changed_state(&slot.connector().key.peer_address) == Some(MemberState::Down) {
                // No call has used these connections, so they need no replacement. A ping only finds out whether to close them.
                slot.all().iter().for_each(|open| open.as_ref().pinger().ping_or_close());
            }
        }
    }

    /// Probes the connections of all lanes to each peer address that `is_in_doubt`, except those with TCP streams: after a lost
    /// probe, the kernel's backoff would stall an idle stream beyond the end of the outage.
    pub(crate) fn check_all(self: &Arc<Self>, is_in_doubt: impl Fn(&PeerAddress) -> bool) {
        let slots = self.slots.matching(|key, slot| {
            is_in_doubt(&key.peer_address) && !slot.has(PeerConnection::has_tcp_streams)
        });
        slots.iter().for_each(|slot| self.check(slot));
    }

    /// Expects a sign of life on each connection of `slot`, so that a dead connection is found without a call.
    pub(crate) fn check(self: &Arc<Self>, slot: &PeerSlot) {
        for connection in slot.all() {
            self.monitor(&connection);
            connection.liveness().expect_response();
        }
    }

    /// Has `connection` probed when responses are late, and replaced if it falls silent. Only the first call has an effect.
    pub(crate) fn monitor(self: &Arc<Self>, connection: &PeerConnection) {
        if !connection.liveness().is_monitored() {
            let peer_address = (connection.node.clone(), connection.address);
            connection.as_ref().monitor(self.replacer(
                peer_address,
                connection.liveness(),
                connection.carries_tcp,
            ));
        }
    }

    /// [`Self::monitor`] for a peer stream.
    pub(crate) fn monitor_stream(self: &Arc<Self>, stream: &PeerStream, peer_address: PeerAddress) {
        let liveness = stream.liveness();
        let shared = Arc::downgrade(&stream.0);
        let carries_tcp = false;
        liveness.monitor(
            move || probe_stream(shared.clone()),
            self.replacer(peer_address, liveness, carries_tcp),
        );
    }

    /// What a monitor runs whenever its connection falls silent: [`replace_silent`].
    fn replacer(
        self: &Arc<Self>,
        peer_address: PeerAddress,
        liveness: &Arc<Liveness>,
        carries_tcp: bool,
    ) -> impl Fn() -> BoxFuture<'static, ()> + use<> {
        let recovery = Arc::downgrade(self);
        let silent = liveness.clone();
        move || replace_silent(recovery.clone(), peer_address.clone(), silent.clone(), carries_tcp).boxed()
    }
}

/// The state to which the member at a peer address has changed between the views `before` and `view`, unless that is `Alive`.
fn changed_unhealthy_state((node, address): &PeerAddress, before: &View, view: &View) -> Option<MemberState> {
    let known = before.members.get(node)?;
    if known.address != Some(*address) {
        return None;
    }
    let state = view.members.get(node)?.state;
    if state == MemberState::Alive || state == known.state { None } else { Some(state) }
}

/// Sends a probe over a peer stream, and records a sign of life when it ends.
async fn probe_stream(shared: Weak<crate::stream::SharedStream>) {
    let Some(stream) = shared.upgrade().map(PeerStream) else { return };
    // A stream that is full or closing cannot be probed, which is no evidence against it.
    drop(stream.call(&probe_request()).await);
    stream.liveness().record_sign_of_life();
}

/// Runs while a connection is silent: reports the peer as unreachable, which dials it anew, and at last closes the connection,
/// unless it carries TCP streams. Calls that cannot be repeated stay on it for as long as it may recover.
async fn replace_silent(
    recovery: Weak<Recovery>,
    peer_address: PeerAddress,
    silent: Arc<Liveness>,
    carries_tcp: bool,
) {
    let Some(recovery) = recovery.upgrade() else { return };
    let since = Instant::now();
    recovery.report_unreachable(&peer_address);
    // Resolves when a new connection works, and the silent connection has had its last chance to recover.
    let replaced = async {
        let (node, _address) = &peer_address;
        recovery.unreachable().wait_for(|nodes| !nodes.contains(node)).await.ok();
        sleep(CATCH_UP_DELAY).await;
        if silent.is_silent() {
            silent.replaced.cancel();
        }
        // TCP doubles its delay between retransmissions, so the next one may take as long as the outage did.
        let mut last_chance = Instant::now() + since.elapsed() + RECOVERY_GRACE;
        if recovery.slots.has_relayed_connection(&peer_address) {
            // A tunnel does not show that the outage of the silent connection's path has ended.
            last_chance = last_chance.max(since + OUTAGE_MAX);
        }
        sleep_until(last_chance).await;
    };
    tokio::select! {
        () = replaced => {}
        () = recovery.cluster.gone(&peer_address) => {
            // The member may be declared down within a short outage, which HTTP requests and tunnels must survive: they guard
            // their connection. If the node stays down, `departures` ends the connection.
            while silent.is_guarded() {
                sleep(TICK).await;
            }
        }
    }
    if silent.is_silent() && !carries_tcp {
        silent.closed.cancel();
    }
}
