//! `p2p.v1.UpstreamService`: closes the server connections of another node's clients.
//!
//! An HTTP server may keep state with a connection, so the provider reuses a connection only for the same client connection. The
//! entry node reports when that has closed, since the server connection is then of no further use.

use super::calling_node;
use p2p_proto::v1::{
    CloseConnectionsRequest, CloseConnectionsResponse, upstream_service_server::UpstreamService,
};
use p2p_proxy::upstream::Upstreams;
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Maximum size of a request, in bytes.
pub(crate) const REQUEST_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(crate) struct ServerConnections {
    pub upstreams: Arc<Upstreams>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl UpstreamService for ServerConnections {
    async fn close_connections(
        &self,
        request: Request<CloseConnectionsRequest>,
    ) -> Result<Response<CloseConnectionsResponse>, Status> {
        let (entry_node, _) = calling_node(request.extensions())?;
        self.upstreams.close_connections(&entry_node, &request.get_ref().client_connections);
        Ok(Response::new(CloseConnectionsResponse {}))
    }
}
