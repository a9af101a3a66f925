//! Connections that a NAT or firewall has forgotten. Mere silence does not end a connection with TCP streams, since the cause may
//! be a short outage. But once a new connection to the same peer works, a connection that is still silent is dead.
//!
//! A *TCP stream* is a call that carries a forwarded TCP connection, and a *link* is all connections with one peer. A connection
//! is *direct*, or a *tunnel* through a relay; the tunnel's *legs* are the connections to and from that relay.

use crate::{
    Class, DIAL_TIMEOUT, Dialler, Paths, PeerAddress, PeerConnection, SlotTable, departures::Departures,
};
use p2p_proto::v1::{PingConnectionsRequest, link_service_client::LinkServiceClient};
use p2p_types::{NodeId, lock};
use std::{
    collections::HashSet,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// How long a silent connection may still recover after a new connection has opened, on top of TCP's backoff.
pub(crate) const RECOVERY_GRACE: Duration = Duration::from_secs(10);
/// The shortest wait for a response. An outage may have been noticed late, and the backoff after an outage of 15 s is as long.
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(16);
/// How long a connection may stay silent because of an outage that it must survive: 15 s, and as long again for TCP's backoff.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// The delay between attempts at a new direct connection.
const DIAL_DELAY: Duration = Duration::from_secs(1);

/// Tests silent connections against new ones.
#[derive(Debug)]
pub(crate) struct LinkTests {
    /// Weak, because the dialler owns these tests, through its recovery.
    dialler: Weak<Dialler>,
    slots: Arc<SlotTable>,
    departures: Arc<Departures>,
    /// The peers that are being tested for their TCP streams.
    with_streams: Mutex<HashSet<NodeId>>,
    /// The peers that are being tested after a request without a response.
    doubted: Mutex<HashSet<NodeId>>,
}

/// Whether `connection` needs a test: it is direct, and has TCP streams.
fn is_direct_with_streams(connection: &PeerConnection) -> bool {
    // A tunnel needs no test of its own: it ends with its legs, which are direct.
    connection.has_tcp_streams() && connection.via().is_none()
}

impl LinkTests {
    pub(crate) fn new(dialler: Weak<Dialler>, slots: Arc<SlotTable>, departures: Arc<Departures>) -> Self {
        Self { dialler, slots, departures, with_streams: Mutex::default(), doubted: Mutex::default() }
    }

    /// Tests the links to each peer address that `is_in_doubt`, if this node has opened TCP streams there.
    pub(crate) fn start(self: &Arc<Self>, is_in_doubt: impl Fn(&PeerAddress) -> bool) {
        let Some(dialler) = self.dialler.upgrade() else { return };
        for slot in self
            .slots
            .matching(|key, slot| is_in_doubt(&key.peer_address) && slot.has(is_direct_with_streams))
        {
            let key = &slot.connector().key;
            let peer_address = key.peer_address.clone();
            let is_new_test = lock(&self.with_streams).insert(key.node().clone());
            if !is_new_test {
                continue;
            }
            let tests = self.clone();
            let dialler = dialler.clone();
            tokio::spawn(async move {
                tests.test_link(&dialler, &peer_address).await;
                let (node, _address) = &peer_address;
                lock(&tests.with_streams).remove(node);
            });
        }
    }

    /// Waits until a new connection to `peer_address` works, or the outage is a long one, and then has both nodes ping their
    /// connections with each other. A ping during a short outage would be lost, and its backoff would stall an idle stream.
    async fn test_link(&self, dialler: &Dialler, peer_address: &PeerAddress) {
        let (node, _address) = peer_address;
        let started_at = Instant::now();
        let direct_path = self.await_direct_path(dialler, peer_address);
        let (connection, ping_timeout) = match timeout(OUTAGE_MAX, direct_path).await {
            // TCP doubles its delay between retransmissions, so the next one may take as long as the outage did.
            Ok(Some(direct)) => (direct, started_at.elapsed() + RECOVERY_GRACE),
            Ok(None) => return,
            // The direct path stays dead. `departures` ends the connections of a member that is down, but a peer that a relay
            // reaches stays alive. So its connections are pinged from here, and the request to the peer goes through the relay.
            Err(_elapsed) => {
                let Ok(relayed) = self.slots.get(peer_address).await else { return };
                (relayed, PING_TIMEOUT_MIN)
            }
        };
        self.ping_connections(node, ping_timeout);

        let timeout_ms = u32::try_from(ping_timeout.as_millis()).unwrap_or(u32::MAX);
        let mut client = LinkServiceClient::new(connection.channel());
        // If this is lost, the peer's keepalive ends its connections later.
        drop(timeout(DIAL_TIMEOUT, client.ping_connections(PingConnectionsRequest { timeout_ms })).await);
    }

    /// A new direct connection to `peer_address`; `None` once no TCP stream is left there.
    async fn await_direct_path(
        &self,
        dialler: &Dialler,
        peer_address: &PeerAddress,
    ) -> Option<PeerConnection> {
        let has_streams = || {
            !self
                .slots
                .matching(|key, slot| key.peer_address == *peer_address && slot.has(is_direct_with_streams))
                .is_empty()
        };
        while has_streams() {
            match dialler.reach(DIAL_TIMEOUT, peer_address, &Class::Calls, Paths::Direct).await {
                Ok(connection) if connection.via().is_none() => return Some(connection),
                Ok(_) | Err(_) => sleep(DIAL_DELAY).await,
            }
        }
        None
    }

    /// Dials the peer of `connection` anew, and if that works, closes `connection` unless it responds to a ping.
    pub(crate) fn test_connection(self: &Arc<Self>, connection: &PeerConnection) {
        let Some(dialler) = self.dialler.upgrade() else { return };
        let (node, address) = (connection.node.clone(), connection.address);
        if !lock(&self.doubted).insert(node.clone()) {
            return;
        }
        let tests = self.clone();
        let pinger = connection.as_ref().pinger();
        tokio::spawn(async move {
            if let Ok(new) = dialler.connect_anew(&node, address).await {
                // A tunnel does not show that the outage of the old connection's path has ended.
                pinger.ping_within(if new.via().is_some() { OUTAGE_MAX } else { PING_TIMEOUT_MIN });
            }
            // A peer that is only slow gets few such dials.
            sleep(PING_TIMEOUT_MIN).await;
            lock(&tests.doubted).remove(&node);
        });
    }

    /// Pings all connections with `node`, dialled or accepted, and closes each connection that stays silent for `timeout`.
    pub(crate) fn ping_connections(&self, node: &NodeId, timeout: Duration) {
        self.departures.ping(node, timeout.clamp(PING_TIMEOUT_MIN, OUTAGE_MAX + RECOVERY_GRACE));
    }
}
