//! Opens connections to other nodes. Its callers decide whether a connection joins the pool.
//!
//! A *background* dial is for gossip: no call waits for it, so a slow handshake gets more time. A *tunnel* is a connection
//! through a relay, and its *legs* are the parts between the relay and each end.

use crate::{
    Class, Cluster, DIAL_TIMEOUT, DialError, Handshaker, Paths, PeerAddress, PeerConnection, Recovery,
    SlotTable, closed_ports::ClosedPorts, dial, direct::DirectDialler, relay::Relays,
};
use p2p_telemetry::Metrics;
use p2p_transport::tcp::HandshakeGuard;
use p2p_types::NodeId;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

/// The timeout of a dial whose TCP has connected. On a busy host, a shorter timeout would only discard the handshake's work.
pub const CONNECTED_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of [`get_in_background`](crate::PeerPool::get_in_background).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackgroundDial {
    /// Whether relays are tried if TCP does not connect.
    pub seeks_relay: bool,
    /// Whether the pooled connection has fallen silent.
    pub replaces_silent: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct DialLabels {
    pub(crate) result: &'static str,
}

/// Registers the counters of dials.
pub(crate) fn register_dials(metrics: &Metrics) -> Family<DialLabels, Counter> {
    let results = ["ok"].into_iter().chain(DialError::LABELS).map(|result| DialLabels { result });
    metrics.counters("peer_dials", "Dials of other nodes by result", results)
}

/// Opens a connection over the direct path or through a relay, within a timeout, and counts the result.
#[derive(Debug)]
pub(crate) struct Dialler {
    pub(crate) cluster: Cluster,
    pub(crate) handshaker: Arc<Handshaker>,
    pub(crate) direct: Arc<DirectDialler>,
    pub(crate) relays: Arc<Relays>,
    /// Shows which peers and relays are connected already. The slots refer back to the dialler, weakly.
    pub(crate) slots: Arc<SlotTable>,
    /// Knows the unreachable peers, and learns of slow dials.
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) closed_ports: ClosedPorts,
    pub(crate) dials: Family<DialLabels, Counter>,
}

impl Dialler {
    /// Connects to `peer_address` over one of `paths`, as [`Self::run_dial`] does. After a timeout, the error says whether TCP
    /// had connected. The result is recorded in `closed_ports`, from which the diagnosis reports members that are alive but
    /// accept no new connection.
    pub(crate) async fn reach(
        &self,
        timeout: Duration,
        peer_address: &PeerAddress,
        class: &Class,
        paths: Paths,
    ) -> Result<PeerConnection, DialError> {
        let (node, address) = peer_address;
        let started_at = tokio::time::Instant::now();
        let tcp_connected_count = AtomicUsize::new(0);
        let dialling = self.relays.paths.reach(self, peer_address, class, paths, &tcp_connected_count);
        let mut result = self.run_dial(timeout, *address, dialling).await;
        if matches!(result, Err(DialError::Timeout { .. })) && tcp_connected_count.load(Ordering::Relaxed) > 0
        {
            result = Err(DialError::Stalled { address: *address });
        }
        match &result {
            // A tunnel for calls shares its legs, which may be older than a firewall's rule. So it does not prove that the port
            // is open.
            Ok(connection) if connection.via().is_some() && !class.carries_tcp() => {}
            Ok(_) => self.closed_ports.record_success(node),
            // The other kinds of dial may not have tried a relay, so only this failure shows a closed port.
            Err(error) if paths == Paths::Any => {
                self.closed_ports.record_failure(
                    peer_address,
                    started_at,
                    error,
                    &self.cluster.view.borrow(),
                );
            }
            Err(_) => {}
        }
        result
    }

    /// Tests whether a new connection can be made. It connects as for a TCP stream, so that a tunnel gets legs of its own: the
    /// shared legs may be older than a firewall's rule.
    pub(crate) async fn connect_anew(
        &self,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, DialError> {
        self.reach(DIAL_TIMEOUT, &(node.clone(), address), &Class::Transfers, Paths::Any).await
    }

    /// Connects to whichever node responds at `address`.
    pub(crate) async fn dial_any(&self, address: SocketAddr) -> Result<PeerConnection, DialError> {
        let dialling = async {
            let tcp = dial::connect(address).await?;
            dial::warn_if_stalled(address, self.handshaker.handshake(address, &Class::Calls, tcp)).await
        };
        self.run_dial(DIAL_TIMEOUT, address, dialling).await
    }

    /// [`Self::dial_any`] with the long [`CONNECTED_TIMEOUT`] for a slow handshake.
    pub(crate) async fn dial_any_in_background(
        &self,
        address: SocketAddr,
    ) -> Result<PeerConnection, DialError> {
        let dialling = async {
            let tcp = tokio::time::timeout(DIAL_TIMEOUT, dial::connect(address)).await;
            let tcp = tcp.map_err(|_| DialError::Timeout { address })??;
            // Nobody dials this address again until the handshake ends, even if its host has rebooted meanwhile. So the guard
            // fails the handshake early if that host acknowledges nothing for `DIAL_TIMEOUT`.
            let _guard = HandshakeGuard::new(&tcp, DIAL_TIMEOUT)
                .map_err(|error| DialError::Network { address, error })?;
            dial::warn_if_stalled(address, self.handshaker.handshake(address, &Class::Calls, tcp)).await
        };
        self.run_dial(CONNECTED_TIMEOUT, address, dialling).await
    }

    /// Connects to the outbound-only `node` at its local `address`.
    pub(crate) async fn dial_on_lan(
        &self,
        node: &NodeId,
        address: SocketAddr,
    ) -> Result<PeerConnection, DialError> {
        let tcp_connected_count = AtomicUsize::new(0);
        let dialling = self.relays.lan.dial(node, address, &Class::Calls, &tcp_connected_count);
        self.run_dial(DIAL_TIMEOUT, address, dialling).await
    }

    /// Limits a dial in time, refuses an evicted node, and counts the result.
    async fn run_dial(
        &self,
        timeout: Duration,
        address: SocketAddr,
        dialling: impl Future<Output = Result<PeerConnection, DialError>>,
    ) -> Result<PeerConnection, DialError> {
        let is_banned = |dialled: &PeerConnection| {
            let certificate = dialled.peer_certificate();
            certificate
                .is_some_and(|certificate| self.cluster.identity.bans().banned_node_of(certificate).is_some())
        };
        let result = match tokio::time::timeout(timeout, dialling).await {
            // Checked after the connection was registered: an eviction after this check closes it.
            Ok(Ok(dialled)) if is_banned(&dialled) => Err(DialError::Evicted { address, node: dialled.node }),
            Ok(result) => result,
            Err(_elapsed) => Err(DialError::Timeout { address }),
        };
        let label = result.as_ref().map_or_else(DialError::as_str, |_| "ok");
        self.dials.get_or_create(&DialLabels { result: label }).inc();
        result
    }
}
