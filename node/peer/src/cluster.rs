//! Who this node is, and which members it knows.

use crate::PeerAddress;
use p2p_gossip::engine::View;
use p2p_identity::IdentityStore;
use p2p_proto::v1::MemberState;
use p2p_types::NodeId;
use std::sync::Arc;
use tokio::sync::watch;

/// This node's identity, and its latest view of the cluster. Clones share both.
#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub(crate) identity: Arc<IdentityStore>,
    pub(crate) view: watch::Sender<Arc<View>>,
}

impl Cluster {
    pub(crate) fn own_node(&self) -> NodeId {
        self.identity.current().spiffe().name.clone()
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
