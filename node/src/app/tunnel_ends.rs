//! The members whose tunnels a stopping relay keeps until its last request has ended.
//!
//! That request may need a database behind a tunnel. So the members at the ends keep their TCP connections until the relay
//! *releases* them; only then do the connections *detach*, to be resumed later.

use crate::server::stop::wait::LEAVE_MIN;
use futures_util::future::join_all;
use p2p_gossip::engine::View;
use p2p_peer::PeerPool;
use p2p_proto::v1::{
    AwaitRelayedCallsRequest, ReleaseTunnelsRequest, tunnel_end_service_client::TunnelEndServiceClient,
};
use p2p_transport::connection::Connection;
use p2p_types::NodeId;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::timeout;

/// Connections to the members at the ends of the tunnels. A member that is not reached, or fails, ends its tunnels by itself
/// before the announced exit.
pub(super) struct TunnelEnds {
    clients: Vec<TunnelEndServiceClient<Connection>>,
}

impl TunnelEnds {
    /// Connects to the `ends`. Call it before the cut-over, after which no outbound-only member can be dialled.
    pub(super) async fn connect(pool: &Arc<PeerPool>, view: &View, ends: &BTreeSet<NodeId>) -> Self {
        let mut dials = Vec::new();
        for end in ends {
            if let Some(address) = view.members.get(end).and_then(|member| member.address) {
                dials.push(timeout(LEAVE_MIN, pool.get(end, address)));
            }
        }
        let mut clients = Vec::new();
        for dialled in join_all(dials).await {
            if let Ok(Ok(connection)) = dialled {
                clients.push(TunnelEndServiceClient::new(connection.channel()));
            }
        }
        Self { clients }
    }

    /// Waits for the calls that have reached these members through tunnels.
    pub(super) async fn await_calls(&mut self, grace: Duration) {
        let request = AwaitRelayedCallsRequest { grace_ms: grace.as_millis().try_into().unwrap_or(u32::MAX) };
        join_all(self.clients.iter_mut().map(|end| end.await_relayed_calls(request))).await;
    }

    /// Tells these members to let their TCP connections detach.
    pub(super) async fn release(mut self) {
        join_all(self.clients.iter_mut().map(|end| end.release_tunnels(ReleaseTunnelsRequest::default())))
            .await;
    }
}
