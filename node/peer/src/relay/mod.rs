//! Relays: connections between members that cannot dial each other. `p2p_gossip::relay` chooses them.
//!
//! ```text
//! A ── Tunnel ──► relay ── Tunnel ──► B                    B can be dialled, but not by A
//! A ── Tunnel ──► relay ◄── Listen, Tunnel ── B            B is outbound-only
//! ```
//!
//! A *tunnel* is a byte stream between A and B through a relay. It has two *legs*: one between the relay and each end. On each
//! leg, the tunnel is one HTTP/2 stream with its own flow control. A and B run their usual TLS inside it, so above the dial
//! nothing differs from a direct connection, and probes go end to end. A leg is always direct: there is one relay at most.
//!
//! | file | contents |
//! |---|---|
//! | `path` | the dialler: direct or through which relay, and the return to the direct path |
//! | `legs` | the connections that carry legs |
//! | `migration` | when an open connection leaves its relay |
//! | `lan` | the direct path to outbound-only members on this node's own network |
//! | `forward` | the relay, and the delivery of tunnels to this node's server |
//! | `home` | how an outbound-only node keeps its relays; how any other node checks that it can be dialled |
//! | `release` | when the tunnels through a relay that has left must end |
//! | `tunnel` | a stream of messages as a stream of bytes |

mod forward;
mod home;
mod lan;
mod legs;
mod migration;
mod path;
mod release;
mod tunnel;

pub use forward::{TUNNEL_ID, TUNNEL_TCP, TUNNEL_TO};
#[cfg(test)]
pub(crate) use home::DialBackResult;
pub use path::DetourCause;
pub use tunnel::{DATA_MAX, Tunnel, received};
pub(crate) use tunnel::{Data, open_to};

use crate::{Cluster, Handshaker, Recovery, SlotTable, direct::DirectDialler};
use p2p_telemetry::Metrics;
use p2p_types::{NodeId, lock};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};
use tokio::sync::{broadcast, watch};

/// What a pool knows about relays.
#[derive(Debug)]
pub struct Relays {
    pub(crate) paths: Arc<path::PathFinder>,
    pub(crate) lan: Arc<lan::LanPaths>,
    pub(crate) reachability: home::Reachability,
    pub(crate) forwarder: Arc<forward::Forwarder>,
    pub(crate) releases: release::Releases,
    pub(crate) legs: legs::LegConnections,
}

impl Relays {
    pub(crate) fn new(
        cluster: &Cluster,
        handshaker: &Arc<Handshaker>,
        direct: &Arc<DirectDialler>,
        slots: &Arc<SlotTable>,
        recovery: &Arc<Recovery>,
        metrics: &Metrics,
    ) -> Self {
        let legs = legs::LegConnections {
            cluster: cluster.clone(),
            slots: slots.clone(),
            recovery: recovery.clone(),
        };
        Self {
            paths: Arc::new(path::PathFinder::register(
                cluster.clone(),
                slots.clone(),
                direct.clone(),
                metrics,
            )),
            lan: Arc::new(lan::LanPaths::new(cluster.clone(), handshaker.clone(), slots.clone())),
            reachability: home::Reachability::register(legs.clone(), metrics),
            forwarder: forward::Forwarder::register(metrics),
            releases: release::Releases::default(),
            legs,
        }
    }

    /// The members that are reached through a relay although they are not outbound-only, with that relay.
    pub fn detours(&self) -> watch::Receiver<BTreeMap<NodeId, NodeId>> {
        self.paths.detours()
    }

    /// The outbound-only members that are reached without a relay, with their local addresses.
    pub fn on_lan(&self) -> watch::Receiver<BTreeMap<NodeId, SocketAddr>> {
        self.lan.reached()
    }

    /// Why the detour to `node` began.
    pub fn detour_cause(&self, node: &NodeId) -> DetourCause {
        self.paths.cause(node)
    }

    /// The relays that this node is connected to, if it is outbound-only.
    pub fn homes(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.reachability.homes()
    }

    /// Members whose long-lived streams should be opened again, because their connection is silent or no longer the best.
    pub fn relinks(&self) -> broadcast::Receiver<NodeId> {
        self.legs.slots.relinks()
    }
}
