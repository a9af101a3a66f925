//! This node, and its view of the cluster.

use p2p_auth::revocation::Revocations;
use p2p_cluster::gossip::Gossip;
use p2p_gossip::engine::View;
use p2p_types::{NodeId, Role, SpiffeId};
use std::sync::Arc;

/// Who this node is, and what it knows of the members and their revocations. It has no part of the data plane.
#[derive(Clone, Debug)]
pub(crate) struct LocalNode {
    pub id: NodeId,
    /// The role that its certificate grants.
    pub role: Role,
    pub gossip: Gossip,
    pub revocations: Arc<Revocations>,
}

impl LocalNode {
    /// The current view of the cluster.
    pub(crate) fn view(&self) -> Arc<View> {
        self.gossip.view().borrow().clone()
    }

    pub(crate) fn is_coordinator(&self) -> bool {
        self.role == Role::Coordinator
    }

    pub(crate) fn spiffe_id(&self) -> SpiffeId {
        SpiffeId::new(self.gossip.cluster().clone(), self.role, self.id.clone())
    }
}
