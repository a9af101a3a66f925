//! Requests that this node makes to others, for an admin or for its findings. Their failures never change routing.
//!
//! They use *unmonitored* handles, on which a late response is no evidence against the member, and connections for *monitoring*,
//! whose failed dial does not make it unreachable.

use futures_util::{StreamExt as _, stream};
use p2p_cluster::gossip::Gossip;
use p2p_peer::{DIAL_TIMEOUT, DialError, PeerConnection};
use p2p_transport::connection::Connection;
use p2p_types::NodeId;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};
use tonic::{Code, Response, Status};

/// The maximum number of concurrent requests of [`request_all`].
const CONCURRENCY_MAX: usize = 256;
/// The maximum number of concurrent requests of [`request_spaced`]. Only slow responses overlap that much.
const OVERLAP_MAX: usize = 64;

type Responses<T> = Vec<(NodeId, Result<T, Status>)>;

fn address_of(gossip: &Gossip, node: &NodeId) -> Result<SocketAddr, Status> {
    let address = gossip.view().borrow().members.get(node).and_then(|member| member.address);
    address.ok_or_else(|| Status::unavailable("its address is not known"))
}

fn unavailable(error: Arc<DialError>) -> Status {
    Status::unavailable(error.to_string())
}

/// The response to `request` over the connection that `dial` gives, before `deadline`. If the deadline passes, the connection may
/// be dead, so the pool is made to check it.
async fn request_one<T, F: Future<Output = Result<Response<T>, Status>>>(
    gossip: &Gossip,
    deadline: Instant,
    dial: impl Future<Output = Result<PeerConnection, Status>>,
    request: impl FnOnce(Connection) -> F,
) -> Result<T, Status> {
    let mut used = None;
    let response = until_deadline(deadline, async {
        let connection = used.insert(dial.await?);
        request(connection.as_ref().unmonitored()).await
    })
    .await;
    if let Some(connection) = used
        && Instant::now() >= deadline
    {
        gossip.pool().test_connection(&connection);
    }
    response
}

async fn pooled_connection(gossip: &Gossip, node: &NodeId) -> Result<PeerConnection, Status> {
    gossip.pool().connection_for_monitoring(node, address_of(gossip, node)?).await.map_err(unavailable)
}

/// A connection to a live member.
pub(super) async fn connect(gossip: &Gossip, node: &NodeId) -> Result<Connection, Status> {
    Ok(pooled_connection(gossip, node).await?.as_ref().unmonitored())
}

/// The error of a request to a member, for the client that has asked for it. tonic reports a connection that breaks, as in a
/// reboot, as `Unknown` or `Internal`, which a client would not retry.
pub(super) fn unavailable_if_broken(status: Status) -> Status {
    // Only a status that was created on this side has a source.
    let Some(cause) = std::error::Error::source(&status) else { return status };
    Status::unavailable(format!("the connection to the member broke: {cause}"))
}

/// The response of each of `nodes` to `request`, all within `timeout`.
pub(super) async fn request_all<T, F: Future<Output = Result<Response<T>, Status>>>(
    gossip: &Gossip,
    nodes: Vec<NodeId>,
    timeout: Duration,
    request: impl Fn(&NodeId, Connection) -> F,
) -> Responses<T> {
    let deadline = Instant::now() + timeout;
    let request = &request;
    let send = |node: NodeId| async move {
        let response = request_one(gossip, deadline, pooled_connection(gossip, &node), |connection| {
            request(&node, connection)
        })
        .await;
        (node, response)
    };
    // Unordered, so that a silent member holds up no others.
    let mut responses: Vec<_> =
        stream::iter(nodes).map(send).buffer_unordered(CONCURRENCY_MAX).collect().await;
    responses.sort_by(|(one, _), (other, _)| one.cmp(other));
    responses
}

/// [`request_all`] for more members than the pool should hold: starts one request per `spacing`, and keeps no new connection.
/// Each member has the time for a dial on top of `timeout`.
pub(super) async fn request_spaced<T, F: Future<Output = Result<Response<T>, Status>>>(
    gossip: &Gossip,
    nodes: Vec<NodeId>,
    spacing: Duration,
    timeout: Duration,
    request: impl Fn(&NodeId, Connection) -> F,
) -> Responses<T> {
    let request = &request;
    let send = |(_, node): (Instant, NodeId)| async move {
        let dial = async {
            gossip.pool().connection_for_visit(&node, address_of(gossip, &node)?).await.map_err(unavailable)
        };
        let deadline = Instant::now() + DIAL_TIMEOUT + timeout;
        let response = request_one(gossip, deadline, dial, |connection| request(&node, connection)).await;
        (node, response)
    };
    let mut turns = interval(spacing);
    // A node that has stalled must not catch up in a burst.
    turns.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let turns = stream::poll_fn(move |context| turns.poll_tick(context).map(Some));
    turns.zip(stream::iter(nodes)).map(send).buffer_unordered(OVERLAP_MAX).collect().await
}

/// The number of members that gave no response at all.
pub(super) fn count_silent<T>(responses: &Responses<T>) -> usize {
    let errors = responses.iter().filter_map(|(_, response)| response.as_ref().err());
    errors.filter(|status| matches!(status.code(), Code::DeadlineExceeded | Code::Unavailable)).count()
}

/// Runs `request` until `deadline`. `timeout_at` alone would poll a late request once, which starts a dial.
async fn until_deadline<T>(
    deadline: Instant,
    request: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    if Instant::now() >= deadline {
        return Err(Status::deadline_exceeded("no time was left to ask it"));
    }
    let response = timeout_at(deadline, request).await;
    response.map_err(|_| Status::deadline_exceeded("no response in time"))?.map(Response::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_connection_is_unavailable_but_a_members_own_error_is_kept() {
        let broken = Status::from_error(Box::new(h2::Error::from(h2::Reason::NO_ERROR)));
        assert_eq!(unavailable_if_broken(broken).code(), Code::Unavailable);
        assert_eq!(unavailable_if_broken(Status::internal("its disk is full")).code(), Code::Internal);
    }

    #[tokio::test(start_paused = true)]
    async fn no_request_starts_after_its_deadline() {
        let deadline = Instant::now() + Duration::from_secs(1);
        assert_eq!(until_deadline(deadline, async { Ok(Response::new(7)) }).await.unwrap(), 7);
        let silent = until_deadline::<()>(deadline, std::future::pending()).await;
        let late = until_deadline::<()>(deadline, async { panic!("it has started") }).await;
        assert_eq!([silent, late].map(|result| result.unwrap_err().code()), [Code::DeadlineExceeded; 2]);
    }
}
