//! The members to which this coordinator cannot connect. Nobody can fetch their own findings, which would say so.

use crate::{diagnose::cluster::of_closed_port, local_node::LocalNode};
use p2p_proto::v1::Finding;
use p2p_transport::shutdown::{Phase, ShutdownWatch};

/// At a coordinator, checks the ports of the members until the node stops.
pub(crate) async fn check_ports(local: LocalNode, mut shutdown: ShutdownWatch) {
    if !local.is_coordinator() {
        return;
    }
    tokio::select! {
        () = shutdown.reached(Phase::Leaving) => {}
        () = local.gossip.pool().clone().check_ports() => {}
    }
}

/// One finding for each live member to which this coordinator's dials keep failing.
pub(crate) fn findings(local: &LocalNode) -> Vec<Finding> {
    // A worker does not repeat its dials, so their failures may be over.
    if !local.is_coordinator() {
        return Vec::new();
    }
    let here = local.id.as_str();
    let closed = local.gossip.pool().closed_ports();
    closed.iter().map(|(node, error)| of_closed_port(node.as_str(), here, error)).collect()
}
