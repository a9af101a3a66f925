//! `p2p.v1.LinkService`: tests the connections with a node that has had to replace a connection.
//!
//! A node calls it over a new connection when an older one has fallen silent. Other connections between the two may be dead as
//! well, so this node pings them all, and closes those that stay silent.
//!
//! It also tells a starting node where another process with that node's name runs.

use super::calling_node;
use crate::local_node::LocalNode;
use p2p_cluster::holder;
use p2p_peer::PeerPool;
use p2p_proto::v1::{
    LocateHolderRequest, LocateHolderResponse, PingConnectionsRequest, PingConnectionsResponse,
    link_service_server::LinkService,
};
use std::{sync::Arc, time::Duration};
use tonic::{Request, Response, Status};

/// Maximum size of a request, in bytes.
pub(crate) const REQUEST_MAX: usize = 1024;

#[derive(Debug)]
pub(crate) struct Links {
    pub local: LocalNode,
    pub pool: Arc<PeerPool>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl LinkService for Links {
    async fn ping_connections(
        &self,
        request: Request<PingConnectionsRequest>,
    ) -> Result<Response<PingConnectionsResponse>, Status> {
        let (node, _) = calling_node(request.extensions())?;
        self.pool.ping_connections(&node, Duration::from_millis(request.get_ref().timeout_ms.into()));
        Ok(Response::new(PingConnectionsResponse {}))
    }

    async fn locate_holder(
        &self,
        request: Request<LocateHolderRequest>,
    ) -> Result<Response<LocateHolderResponse>, Status> {
        let (node, _) = calling_node(request.extensions())?;
        Ok(Response::new(holder::locate(&self.local.view(), &self.local.id, &node)))
    }
}
