//! The connections that carry legs. A *leg* is the part of a tunnel between the relay and one end. The connections come from the
//! pool, and are always direct.

use crate::{Class, Cluster, Paths, PeerConnection, Recovery, SlotTable, slots::get_from};
use p2p_gossip::engine::View;
use p2p_types::{NodeId, address::OUTBOUND_ONLY};
use std::{net::SocketAddr, sync::Arc};
use tonic::Status;

/// Provides the connections for legs.
#[derive(Clone, Debug)]
pub(crate) struct LegConnections {
    pub(super) cluster: Cluster,
    pub(super) slots: Arc<SlotTable>,
    pub(super) recovery: Arc<Recovery>,
}

impl LegConnections {
    /// The monitored, direct connection to a member, for a leg of a tunnel.
    pub(super) async fn connection(&self, node: &NodeId, class: &Class) -> Result<PeerConnection, Status> {
        let Some(address) = dialable_address(&self.cluster.view.borrow(), node) else {
            return Err(Status::unavailable("it has no address"));
        };
        let slot = self.slots.for_class(&(node.clone(), address), class, &self.cluster);
        let connection =
            get_from(slot, Paths::Direct).await.map_err(|error| Status::unavailable(error.to_string()))?;
        if connection.via().is_some() {
            return Err(Status::unavailable("it is reached through a relay itself"));
        }
        self.recovery.monitor(&connection);
        Ok(connection)
    }
}

/// The address of `node`, unless it is unknown or outbound-only.
pub(super) fn dialable_address(view: &View, node: &NodeId) -> Option<SocketAddr> {
    let address = view.members.get(node)?.address?;
    if address == OUTBOUND_ONLY { None } else { Some(address) }
}
