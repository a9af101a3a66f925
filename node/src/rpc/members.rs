//! Requests that this node makes to others on an admin's behalf.

use super::Parts;
use futures_util::{StreamExt as _, stream};
use p2p_core::NodeId;
use p2p_transport::connection::Connection;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Response, Status};

/// The maximum number of members that are asked at a time.
const AT_ONCE: usize = 256;

/// A connection to a live member.
pub(super) async fn connect(parts: &Parts, node: &NodeId) -> Result<Connection, Status> {
    let address = parts.gossip.view().borrow().members.get(node).and_then(|member| member.address);
    let address = address.ok_or_else(|| Status::unavailable("its address is not known"))?;
    let connection = parts.gossip.pool().connection_for_monitoring(node, address).await;
    connection.map(|connection| connection.channel()).map_err(|error| Status::unavailable(error.to_string()))
}

/// The response of each of `nodes` to `request`, all within `timeout`.
pub(super) async fn ask<T, F: Future<Output = Result<Response<T>, Status>>>(
    parts: &Parts,
    nodes: Vec<NodeId>,
    timeout: Duration,
    request: impl Fn(&NodeId, Connection) -> F,
) -> Vec<(NodeId, Result<T, Status>)> {
    let (deadline, request) = (Instant::now() + timeout, &request);
    let ask = |node: NodeId| async move {
        let response =
            timeout_at(deadline, async { request(&node, connect(parts, &node).await?).await }).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
        (node, response.map(Response::into_inner))
    };
    // Unordered, so that a silent member holds up no others.
    let mut responses: Vec<_> = stream::iter(nodes).map(ask).buffer_unordered(AT_ONCE).collect().await;
    responses.sort_by(|(one, _), (other, _)| one.cmp(other));
    responses
}
