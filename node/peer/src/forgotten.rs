//! Connections that a NAT or firewall has forgotten. Silence alone ends none with TCP streams, since it may be a short outage.
//! But once a new connection to the same peer works, one that still stays silent is dead.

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

/// How long a silent connection may still recover after a new one has opened, on top of TCP's backoff.
pub(crate) const RECOVERY_GRACE: Duration = Duration::from_secs(10);
/// The shortest wait for a response. An outage may have been noticed late, and the backoff after one of 15 s is as long.
const PING_TIMEOUT_MIN: Duration = Duration::from_secs(16);
/// How long a connection may stay silent because of an outage that it must survive: 15 s, and as long again for TCP's backoff.
pub(crate) const OUTAGE_MAX: Duration = Duration::from_secs(30);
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

fn is_direct_with_streams(connection: &PeerConnection) -> bool {
    // A tunnel ends with its legs, which are direct.
    connection.has_tcp_streams() && connection.via().is_none()
}

impl LinkTests {
    pub(crate) fn new(dialler: Weak<Dialler>, slots: Arc<SlotTable>, departures: Arc<Departures>) -> Self {
        Self { dialler, slots, departures, with_streams: Mutex::default(), doubted: Mutex::default() }
    }

    /// Tests the links to those places `in_doubt` to which this node has opened TCP streams.
    pub(crate) fn start(self: &Arc<Self>, in_doubt: impl Fn(&PeerAddress) -> bool) {
        let Some(dialler) = self.dialler.upgrade() else { return };
        for slot in
            self.slots.matching(|key, slot| in_doubt(&key.peer_address) && slot.has(is_direct_with_streams))
        {
            let peer_address = slot.connector().key.peer_address.clone();
            if !lock(&self.with_streams).insert(peer_address.0.clone()) {
                continue;
            }
            let tests = self.clone();
            let dialler = dialler.clone();
            tokio::spawn(async move {
                tests.test_link(&dialler, &peer_address).await;
                lock(&tests.with_streams).remove(&peer_address.0);
            });
        }
    }

    /// Waits until a new connection to `peer_address` works, or the outage is a long one, and then has both nodes ping their
    /// connections with each other. A ping during a short outage would be lost, and its backoff would stall an idle stream.
    async fn test_link(&self, dialler: &Dialler, peer_address: &PeerAddress) {
        let (node, _address) = peer_address;
        let began = Instant::now();
        let direct_path = self.await_direct_path(dialler, peer_address);
        let (connection, ping_timeout) = match timeout(OUTAGE_MAX, direct_path).await {
            // TCP doubles its pause between retransmissions, so the next one may take as long as the outage did.
            Ok(Some(direct)) => (direct, began.elapsed() + RECOVERY_GRACE),
            Ok(None) => return,
            // The direct path stays dead. If a relay reaches the peer, `departures` does not end its connections.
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
    pub(crate) fn doubt(self: &Arc<Self>, connection: &PeerConnection) {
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

    /// Pings all connections with `node`, dialled or accepted, and closes those that stay silent for `timeout`.
    pub(crate) fn ping_connections(&self, node: &NodeId, timeout: Duration) {
        self.departures.ping(node, timeout.clamp(PING_TIMEOUT_MIN, OUTAGE_MAX + RECOVERY_GRACE));
    }
}
