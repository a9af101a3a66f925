//! Peers that stop responding: they are reported as unreachable and dialled again, and their dead connections are closed.

use crate::{
    Class, DialError, Paths, PeerAddress, PeerConnection, PeerPool, PeerSlot, PeerStream,
    forgotten::{OUTAGE_MAX, RECOVERY_GRACE},
    slots::is_in_use,
};
use futures_util::{FutureExt as _, future::BoxFuture};
use p2p_balancer::TICK;
use p2p_gossip::engine::{MemberView, View};
use p2p_proto::v1::MemberState;
use p2p_transport::{
    lane::Lane,
    liveness::{Liveness, probe_request},
};
use p2p_types::NodeId;
use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

/// Pause between dials that only spare calls a change of threads.
const OWN_DIAL_DELAY_MS: u64 = 100;
/// Pause between dials of a member whose relay is restarting.
pub(crate) const RELAY_DELAY: Duration = Duration::from_millis(100);
/// An overloaded peer may accept a new connection before it has worked through the old one. Repeating its calls at once would
/// double its load.
const CATCH_UP: Duration = Duration::from_millis(500);

impl PeerPool {
    /// A connection for one stream of the TCP service `service`. It carries no calls, and survives short outages. Hold it as long
    /// as the stream.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn connection_for_tcp(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
        service: &str,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let class = Class::Tcp(service.into());
        self.monitored((node.clone(), address), |peer_address| self.slot_for(peer_address, &class)).await
    }

    /// [`Self::connection_for_tcp`] for an HTTP request whose body or response would delay other calls.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn connection_for_transfer(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        self.monitored((node.clone(), address), |peer_address| self.slot_for(peer_address, &Class::Transfers))
            .await
    }

    /// A connection to ask for metrics or statistics. It pushes no connection of calls out of the pool, and a
    /// failed dial does not make the peer unreachable.
    ///
    /// # Errors
    ///
    /// As [`Self::get`].
    pub async fn connection_for_monitoring(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        self.slots.attach(self);
        let peer_address = (node.clone(), address);
        self.across_relay_restart(&peer_address, || {
            Self::get_from(self.slots.for_monitoring(&peer_address), Paths::Any)
        })
        .await
    }

    /// [`Self::connection_for_monitoring`] for one visit of many. A new connection stays out of the pool, and its dial ends
    /// with this future.
    pub async fn connection_for_visit(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let peer_address = (node.clone(), address);
        match self.slots.existing(&peer_address).and_then(|slot| slot.peek(PeerConnection::clone)) {
            Some(open) => Ok(open),
            None => Ok(self.reach(crate::DIAL_TIMEOUT, &peer_address, &Class::Calls, Paths::Any).await?),
        }
    }
}

impl PeerPool {
    /// The members that do not respond to this node.
    pub fn unreachable(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.unreachable.subscribe()
    }

    /// Follows the cluster. When a member is no longer alive, the connections that calls have used are probed, even if no call
    /// waits there: they may carry idle streams. Gossip replaces its own connections, within its budget.
    pub fn follow(self: &Arc<Self>, view: &Arc<View>) {
        let before = self.view.send_replace(view.clone());
        self.streams.close_earlier(&before, view);
        self.direct.follow(view);
        self.relays.paths.follow(self, view);
        self.relays.lan.follow(self, &before, view);
        self.departures.follow(view);
        self.closed_ports.follow(view);
        // The state that the member at a place has just changed to, unless that is `Alive`.
        let new_state = |(node, address): &PeerAddress| {
            let known = before.members.get(node).filter(|known| known.address == Some(*address))?;
            Some(view.members.get(node)?.state)
                .filter(|state| ![MemberState::Alive, known.state].contains(state))
        };
        let in_doubt = self.slots.matching(|key, slot| {
            new_state(&key.peer_address).is_some() && !slot.has(PeerConnection::has_tcp_streams)
        });
        for slot in in_doubt {
            if slot.has(|open| open.liveness().is_monitored()) {
                self.check(&slot);
            } else if new_state(&slot.connector().key.peer_address) == Some(MemberState::Down) {
                slot.all().iter().for_each(|open| open.as_ref().pinger().ping_or_close());
            }
        }
    }

    /// Closes all connections, with their calls: the address that they were made from is gone.
    pub fn sever(&self) {
        for connection in self.slots.remove(|_, _| true).iter().flat_map(|slot| slot.all()) {
            connection.liveness().closed.cancel();
        }
    }

    /// [`Self::get`] for a call: a peer that does not respond is reported as [unreachable](Self::unreachable).
    pub async fn connection_for_call(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, Arc<DialError>> {
        self.monitored((node.clone(), address), |peer_address| self.slot_for(peer_address, &Class::Calls))
            .await
    }

    /// A connection from the slot that `slot_of` picks, for calls: its silence, or a slow dial, makes the peer unreachable.
    async fn monitored(
        self: &Arc<Self>,
        peer_address: PeerAddress,
        slot_of: impl Fn(&PeerAddress) -> Arc<PeerSlot>,
    ) -> Result<PeerConnection, Arc<DialError>> {
        let get = || {
            let slot = slot_of(&peer_address);
            slot.connector().has_calls.store(true, Ordering::Relaxed);
            Self::get_from(slot, Paths::Any)
        };
        self.across_relay_restart(&peer_address, get).await.inspect(|connection| self.monitor(connection))
    }

    /// Repeats `get` while it fails only because a relay is restarting.
    async fn across_relay_restart<F: Future<Output = Result<PeerConnection, Arc<DialError>>>>(
        &self,
        peer_address: &PeerAddress,
        get: impl Fn() -> F,
    ) -> F::Output {
        let mut first_failure = None;
        let mut held = None;
        loop {
            match get().await {
                Err(_)
                    if self.relays.paths.awaits_relay(self, peer_address)
                        && first_failure.get_or_insert_with(Instant::now).elapsed()
                            < MemberView::RESTART_TIMEOUT_MAX => {}
                result => return result,
            }
            held.get_or_insert_with(|| self.relays().held_calls.guard());
            sleep(RELAY_DELAY).await;
        }
    }

    /// Whether a call waits for a restarting relay.
    pub fn holds_calls(&self) -> bool {
        self.relays().held_calls.get() > 0
    }

    /// Drops a connection that takes no more calls.
    pub fn discard(&self, connection: &PeerConnection) {
        for slot in self.slots.matching(|key, _| key.peer_address.0 == connection.node) {
            slot.remove(connection.as_ref());
        }
    }

    /// Drops the unused connections for TCP streams to `node`, after one has broken. What has cut off one has probably cut off
    /// the others, and nothing probes them.
    pub fn discard_unused(&self, node: &NodeId) {
        self.slots.remove(|key, slot| key.node() == node && key.class.carries_tcp() && !is_in_use(slot));
    }

    /// The stream to `node` for a call. A peer that does not respond is reported as unreachable.
    pub fn stream_for_call(
        self: &Arc<Self>,
        node: &NodeId,
        address: SocketAddr,
        now: tokio::time::Instant,
    ) -> Option<PeerStream> {
        let stream = self.stream_at(node, address, now)?;
        let liveness = stream.liveness();
        if stream.0.opened_by_peer || !liveness.is_monitored() {
            let peer_address = (node.clone(), address);
            // Our own connection is the fallback of an accepted stream, so both must be found dead at the same time.
            match self.slots.existing(&peer_address) {
                Some(own) => self.check(&own),
                // The peer may have needed a relay where this node needs none.
                None if stream.0.lane != Lane::current() || self.relays.lan.has_reached(node) => {
                    self.dial_own(&peer_address)
                }
                None => {}
            }
            let shared = Arc::downgrade(&stream.0);
            let carries_tcp = false;
            liveness.monitor(
                move || probe_stream(shared.clone()),
                self.replacer(peer_address, liveness, carries_tcp),
            );
        }
        Some(stream)
    }

    /// Dials in the background, for a lane whose calls take a stream that the peer has opened. The whole pool starts at most one
    /// such dial per [`OWN_DIAL_DELAY_MS`].
    fn dial_own(self: &Arc<Self>, peer_address: &PeerAddress) {
        let now = self.slots.now();
        let due = |next| (now >= next).then_some(now + OWN_DIAL_DELAY_MS);
        if self.next_own_dial.try_update(Ordering::Relaxed, Ordering::Relaxed, due).is_ok() {
            let (pool, (node, address)) = (self.clone(), peer_address.clone());
            tokio::spawn(async move { drop(pool.get(&node, address).await) });
        }
    }

    /// Whether any lane has a usable connection for calls or gossip to `peer_address`.
    pub(crate) fn is_connected(&self, peer_address: &PeerAddress) -> bool {
        let slots =
            self.slots.matching(|key, _| key.peer_address == *peer_address && !key.class.carries_tcp());
        slots.iter().any(|slot| slot.has(PeerConnection::is_usable))
    }

    /// Whether any lane has a connection to `peer_address` through a relay.
    pub(crate) fn has_relayed_connection(&self, peer_address: &PeerAddress) -> bool {
        let is_relayed = |connection: &PeerConnection| connection.via().is_some();
        !self.slots.matching(|key, slot| key.peer_address == *peer_address && slot.has(is_relayed)).is_empty()
    }

    /// Probes the connections of all lanes to the places that are `in_doubt`, except those with TCP streams: after a lost probe,
    /// the kernel's backoff would stall an idle stream beyond the end of the outage.
    pub(crate) fn check_all(self: &Arc<Self>, in_doubt: impl Fn(&PeerAddress) -> bool) {
        let slots = self
            .slots
            .matching(|key, slot| in_doubt(&key.peer_address) && !slot.has(PeerConnection::has_tcp_streams));
        slots.iter().for_each(|slot| self.check(slot));
    }

    /// Asks each connection of `slot` for a sign of life, so that a dead one is found without a call.
    fn check(self: &Arc<Self>, slot: &PeerSlot) {
        for connection in slot.all() {
            self.monitor(&connection);
            connection.liveness().expect();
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

    /// What a monitor runs whenever its connection falls silent: [`replace`].
    fn replacer(
        self: &Arc<Self>,
        peer_address: PeerAddress,
        liveness: &Arc<Liveness>,
        carries_tcp: bool,
    ) -> impl Fn() -> BoxFuture<'static, ()> + use<> {
        let (pool, silent) = (Arc::downgrade(self), liveness.clone());
        move || replace(pool.clone(), peer_address.clone(), silent.clone(), carries_tcp).boxed()
    }

    /// Waits until the cluster knows no running node at `peer_address`.
    pub(crate) async fn gone(&self, (node, address): &PeerAddress) {
        let is_gone = |view: &Arc<View>| {
            view.members.get(node).is_none_or(|member| {
                matches!(member.state, MemberState::Down | MemberState::Left)
                    || member.address != Some(*address)
            })
        };
        // Never an error: `self` holds the sender.
        self.view.subscribe().wait_for(is_gone).await.ok();
    }
}

/// Sends a probe over a peer stream, and records a sign of life when it ends.
async fn probe_stream(shared: Weak<crate::stream::Shared>) {
    let Some(stream) = shared.upgrade().map(PeerStream) else { return };
    // A stream that is full or closing cannot be probed, which is no evidence against it.
    drop(stream.call(&probe_request()).await);
    stream.liveness().received();
}

/// Runs while a connection is silent: reports the peer as unreachable, which dials it anew, and at last closes the connection,
/// unless it carries TCP streams. Calls that cannot be repeated stay on it for as long as it may recover.
async fn replace(pool: Weak<PeerPool>, peer_address: PeerAddress, silent: Arc<Liveness>, carries_tcp: bool) {
    let Some(pool) = pool.upgrade() else { return };
    let since = Instant::now();
    pool.unreachable.report(&pool, &peer_address);
    let replaced = async {
        pool.unreachable().wait_for(|nodes| !nodes.contains(&peer_address.0)).await.ok();
        sleep(CATCH_UP).await;
        if silent.is_silent() {
            silent.replaced.cancel();
        }
        // TCP doubles its pause between retransmissions, so the next one may take as long as the outage did.
        let mut last_chance = Instant::now() + since.elapsed() + RECOVERY_GRACE;
        if pool.has_relayed_connection(&peer_address) {
            // A tunnel does not show that the outage of the silent connection's path has ended.
            last_chance = last_chance.max(since + OUTAGE_MAX);
        }
        sleep_until(last_chance).await;
    };
    tokio::select! {
        () = replaced => {}
        () = pool.gone(&peer_address) => {
            // The verdict may come within a short outage. If the node stays down, `departures` ends the connection.
            while silent.is_guarded() {
                sleep(TICK).await;
            }
        }
    }
    if silent.is_silent() && !carries_tcp {
        silent.closed.cancel();
    }
}
