//! `p2p.v1.QueueService`: reserves slots of this node's instances for calls that wait at other nodes.
//!
//! A *slot* is one of the concurrent calls that an instance's `max_concurrent` allows. A call that finds none free waits at its
//! entry node, with a *ticket* for its place in this node's queue.

use super::calling_node;
use futures_util::StreamExt as _;
use p2p_proto::v1::{AwaitSlotRequest, AwaitSlotResponse, queue_service_server::QueueService};
use p2p_proxy::router::Router;
use std::sync::Arc;
use tonic::{Request, Response, Status, codegen::BoxStream};

/// Maximum size of a request, in bytes.
pub(crate) const REQUEST_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(crate) struct Tickets {
    pub router: Arc<Router>,
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl QueueService for Tickets {
    type AwaitSlotStream = BoxStream<AwaitSlotResponse>;

    async fn await_slot(
        &self,
        request: Request<AwaitSlotRequest>,
    ) -> Result<Response<BoxStream<AwaitSlotResponse>>, Status> {
        let (_, caller) = calling_node(request.extensions())?;
        let responses = self.router.clone().await_slot(caller.connection.clone(), request.into_inner());
        Ok(Response::new(Box::pin(responses.map(Ok))))
    }
}
