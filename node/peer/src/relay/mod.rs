//! Relays: connections between members that cannot dial each other. `p2p_core::relay` chooses them.
//!
//! ```text
//! A ── Tunnel ──► relay ── Tunnel ──► B                    B can be dialled, but not by A
//! A ── Tunnel ──► relay ◄── Listen, Tunnel ── B            B is outbound-only
//! ```
//!
//! Each tunnel is one HTTP/2 stream on each leg, with its own flow control. A and B run their usual TLS inside it, so above the
//! dial nothing differs from a direct connection, and probes go end to end. A leg is always direct: there is one relay at most.
//!
//! | file | contents |
//! |---|---|
//! | `path` | the dialler: direct or through which relay, and the return to the direct path |
//! | `forward` | the relay, and the delivery of tunnels to this node's server |
//! | `home` | the outbound-only node; the check that any other can be dialled |
//! | `tunnel` | a stream of messages as a stream of bytes |

mod forward;
mod home;
mod path;
mod tunnel;

pub use forward::{TUNNEL_ID, TUNNEL_TCP, TUNNEL_TO};
pub use path::DetourCause;
pub use tunnel::{DATA_MAX, Data, Tunnel, received};

use p2p_core::NodeId;
use p2p_runtime::telemetry::Metrics;
use p2p_transport::{count::GuardCount, lock};
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock, atomic::AtomicBool},
    time::Instant,
};
use tokio::sync::{broadcast, mpsc, watch};

/// What a pool knows about relays.
#[derive(Debug)]
pub struct Relays {
    /// The members that could be dialled but do not respond to this node, with the relay that reaches them.
    detours: watch::Sender<BTreeMap<NodeId, NodeId>>,
    /// Why each detour began.
    causes: Mutex<BTreeMap<NodeId, DetourCause>>,
    /// Since when members have refused connections.
    refusing: Mutex<BTreeMap<NodeId, Instant>>,
    /// The members that were dialled anew for the sake of a nearer relay, while they list one.
    moved: Mutex<BTreeSet<NodeId>>,
    /// The relays of this node, if it is outbound-only.
    homes: watch::Sender<BTreeSet<NodeId>>,
    /// Whether the members that were asked cannot dial this node.
    undialable: AtomicBool,
    forwarder: Mutex<forward::Forwarder>,
    /// Takes the tunnels that end at this node, each with its relay.
    server: OnceLock<mpsc::Sender<(NodeId, Tunnel)>>,
    /// Names members whose streams should move to a new connection.
    pub(crate) relink: broadcast::Sender<NodeId>,
    /// The calls that wait for a restarting relay.
    pub(crate) held_calls: GuardCount,
    metrics: RelayMetrics,
}

#[derive(Clone, Debug, Default)]
struct RelayMetrics {
    via: Family<[(&'static str, String); 1], Gauge>,
    homes: Gauge,
    undialable: Gauge,
    tunnels: Gauge,
    bytes: Counter,
    refused: Counter,
}

impl Relays {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let own = RelayMetrics::default();
        metrics.register(|registry| {
            registry.register(
                "peer_connections_relayed",
                "Connections from this node to peers through a relay",
                own.via.clone(),
            );
            registry.register(
                "relays",
                "Relays that this outbound-only node is connected to",
                own.homes.clone(),
            );
            registry.register(
                "undialable",
                "1 while members cannot connect to this node's advertised address",
                own.undialable.clone(),
            );
            registry.register(
                "relay_tunnels",
                "Tunnels that this node relays for others",
                own.tunnels.clone(),
            );
            registry.register("relay_bytes", "Bytes that this node has relayed", own.bytes.clone());
            registry.register("relay_refusals", "Tunnels refused because of a limit", own.refused.clone());
        });
        Self {
            detours: watch::Sender::default(),
            causes: Mutex::default(),
            refusing: Mutex::default(),
            held_calls: GuardCount::default(),
            moved: Mutex::default(),
            homes: watch::Sender::default(),
            undialable: AtomicBool::new(false),
            forwarder: Mutex::default(),
            server: OnceLock::new(),
            relink: broadcast::Sender::new(1024),
            metrics: own,
        }
    }

    /// The members that are reached through a relay although they are not outbound-only, with that relay.
    pub fn detours(&self) -> watch::Receiver<BTreeMap<NodeId, NodeId>> {
        self.detours.subscribe()
    }

    /// Why the detour to `node` began.
    pub fn detour_cause(&self, node: &NodeId) -> DetourCause {
        lock(&self.causes).get(node).copied().unwrap_or(DetourCause::NoConnection)
    }

    /// The relays that this node is connected to, if it is outbound-only.
    pub fn homes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.homes.subscribe()
    }

    /// Members whose long-lived streams should be opened again, because their connection is silent or no longer the best.
    pub fn relinks(&self) -> broadcast::Receiver<NodeId> {
        self.relink.subscribe()
    }
}
