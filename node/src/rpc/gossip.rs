//! `p2p.v1.GossipService`: hands accepted streams to gossip.
//!
//! `Exchange` carries all gossip between two nodes. `Enforce` delivers revocations and responds once they apply, so that a
//! coordinator can confirm an eviction.

use super::calling_node;
use p2p_cluster::gossip::{Accepted, Gossip};
use p2p_proto::v1::{EnforceReceipt, GossipFrame, gossip_service_server::GossipService};
use tonic::{Request, Response, Status, Streaming};

#[derive(Debug)]
pub(crate) struct GossipFrames {
    pub gossip: Gossip,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl GossipService for GossipFrames {
    type ExchangeStream = Accepted;

    async fn exchange(&self, request: Request<Streaming<GossipFrame>>) -> Result<Response<Accepted>, Status> {
        let (peer, _) = calling_node(request.extensions())?;
        let accepted = self.gossip.accept(peer, request.into_inner()).await;
        accepted.map(Response::new).map_err(|error| error.to_status())
    }

    async fn enforce(&self, request: Request<GossipFrame>) -> Result<Response<EnforceReceipt>, Status> {
        let (peer, _) = calling_node(request.extensions())?;
        let enforced = self.gossip.enforce_frame(peer, request.into_inner()).await;
        let enforced = enforced.map_err(|fault| fault.to_status())?;
        Ok(Response::new(EnforceReceipt {
            connections_closed: enforced.connections_closed,
            in_force: enforced.all_accepted,
        }))
    }
}
