//! `p2p.v1.PeerService`: hands accepted streams to `peer`.
//!
//! A *peer stream* carries many small unary calls between two nodes, which saves each call an HTTP/2 stream of its own.

use super::calling_node;
use p2p_peer::{Streams, stream::Outflow};
use p2p_proto::v1::{PeerFrame, peer_service_server::PeerService};
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

#[derive(Debug)]
pub(crate) struct PeerCalls {
    pub streams: Arc<Streams>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl PeerService for PeerCalls {
    type CallsStream = Outflow;
    type ClientCallsStream = Outflow;

    async fn calls(&self, request: Request<Streaming<PeerFrame>>) -> Result<Response<Outflow>, Status> {
        let (peer, caller) = calling_node(request.extensions())?;
        self.streams.accept(peer, caller.connection.clone(), request.into_inner()).map(Response::new)
    }

    /// Clients of 0.11.0 call this, and send their calls as ordinary requests when it fails.
    async fn client_calls(&self, _: Request<Streaming<PeerFrame>>) -> Result<Response<Outflow>, Status> {
        Err(Status::unimplemented("ClientCalls is no longer implemented; send ordinary requests"))
    }
}
