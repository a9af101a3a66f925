//! `p2p.v1.RelayService`: tunnels between members.
//!
//! A relay passes on the connections of members that cannot dial each other. An outbound-only member keeps a `Listen` stream
//! open, on which the relay announces each incoming tunnel. `DialBack` tells a node whether others can dial it.

use super::calling_node;
use futures_util::{StreamExt as _, stream::BoxStream};
use p2p_config::Config;
use p2p_peer::{
    PeerPool,
    relay::{TUNNEL_ID, TUNNEL_TCP, TUNNEL_TO, received},
};
use p2p_proto::v1::{
    DialBackRequest, DialBackResponse, IncomingTunnel, ListenRequest, TunnelData,
    relay_service_server::RelayService,
};
use p2p_transport::shutdown::ShutdownWatch;
use p2p_types::NodeId;
use std::sync::Arc;
use tonic::{Request, Response, Status, Streaming};

type Messages<T> = BoxStream<'static, Result<T, Status>>;

#[derive(Debug)]
pub(crate) struct Relay {
    node: NodeId,
    pool: Arc<PeerPool>,
    shutdown: ShutdownWatch,
    enabled: bool,
}

impl Relay {
    pub(crate) fn new(node: NodeId, pool: Arc<PeerPool>, shutdown: ShutdownWatch, config: &Config) -> Self {
        Self { node, pool, shutdown, enabled: config.relay_enabled && !config.outbound_only }
    }

    fn check_enabled(&self) -> Result<(), Status> {
        if self.enabled {
            Ok(())
        } else {
            Err(Status::failed_precondition("this node is no relay (relay_enabled)"))
        }
    }
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl RelayService for Relay {
    type ListenStream = Messages<IncomingTunnel>;
    type TunnelStream = Messages<TunnelData>;

    async fn listen(
        &self,
        request: Request<ListenRequest>,
    ) -> Result<Response<Messages<IncomingTunnel>>, Status> {
        let (node, caller) = calling_node(request.extensions())?;
        self.check_enabled()?;
        let tunnels = self.pool.listener(&node, self.shutdown.clone());
        // An expired connection accepts no tunnels, so the stream ends with it.
        let expired = async move { caller.connection.expired().await };
        Ok(Response::new(tunnels.take_until(expired).map(Ok).boxed()))
    }

    async fn tunnel(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Messages<TunnelData>>, Status> {
        let (node, _) = calling_node(request.extensions())?;
        let pool = &self.pool;
        let (metadata, _, messages) = request.into_parts();
        let text = |name| metadata.as_ref().get(name)?.to_str().ok();
        let to: Option<NodeId> = text(TUNNEL_TO).and_then(|text| text.parse().ok());
        // A tunnel ends at this node, or is relayed to another member. A tunnel with only an id is an outbound-only node's
        // acceptance of an incoming tunnel.
        let id = text(TUNNEL_ID).and_then(|text| text.parse().ok());
        let outbound = match (to, id) {
            (Some(to), _) if to == self.node => pool.deliver(node, received(messages))?,
            (Some(to), _) => {
                self.check_enabled()?;
                // A tunnel that carries TCP streams gets a connection of its own from this relay to `to`.
                if text(TUNNEL_TCP).is_some() {
                    pool.forward_tcp(&node, &to, received(messages)).await?
                } else {
                    pool.forward(&node, &to, received(messages)).await?
                }
            }
            (None, Some(id)) => pool.accept_tunnel(&node, id, received(messages))?,
            (None, None) => return Err(Status::invalid_argument("p2p-tunnel-to must be the id of a member")),
        };
        Ok(Response::new(outbound.map(Ok).boxed()))
    }

    async fn dial_back(
        &self,
        request: Request<DialBackRequest>,
    ) -> Result<Response<DialBackResponse>, Status> {
        let (node, _) = calling_node(request.extensions())?;
        Ok(Response::new(DialBackResponse { reached: self.pool.dial_back(&node).await }))
    }
}
