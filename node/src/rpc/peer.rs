//! `p2p.v1.PeerService`: hands accepted streams to `peer`.

use super::{caller, calling_node};
use p2p_peer::{
    Streams,
    stream::{Opener, Outflow},
};
use p2p_proto::v1::{PeerFrame, peer_service_server::PeerService};
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

#[derive(Debug)]
pub(super) struct PeerCalls(pub(super) Arc<Streams>);

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl PeerService for PeerCalls {
    type CallsStream = Outflow;
    type ClientCallsStream = Outflow;

    async fn calls(&self, request: Request<Streaming<PeerFrame>>) -> Result<Response<Outflow>, Status> {
        let (peer, caller) = calling_node(request.extensions())?;
        let opener = Opener::Node(peer);
        self.0.accept(opener, caller.connection.clone(), request.into_inner()).map(Response::new)
    }

    async fn client_calls(
        &self,
        request: Request<Streaming<PeerFrame>>,
    ) -> Result<Response<Outflow>, Status> {
        let caller = caller(request.extensions())?;
        if caller.connection.peer().is_some() {
            // Calls over a node's connection may be forwarded, and would be taken for the node's own.
            return Err(Status::permission_denied("this is for clients; nodes use PeerService/Calls"));
        }
        let opener = Opener::client(&caller.connection);
        // Its calls come from the same address as the stream, which a proxy may have reported.
        let connection = if caller.connection.address == caller.address {
            caller.connection.clone()
        } else {
            Arc::new(caller.connection.from_address(caller.address))
        };
        self.0.accept(opener, connection, request.into_inner()).map(Response::new)
    }
}
