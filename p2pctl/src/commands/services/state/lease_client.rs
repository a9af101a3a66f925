//! The requests for one lease: at the connected node, or at another through a coordinator.
//!
//! A *lease* is a deploy's hold on some processes of a node. It drains them, and makes other deploys of the same services wait.
//! The node drops a lease that is not renewed, so a killed deploy leaves nothing drained. The client chooses the lease's id, so a
//! repeated request refers to the same lease.

use super::POLL_INTERVAL;
use crate::{commands::services::Target, session::is_transient};
use p2p_client::{CallError, Connection};
use p2p_lease::{LEASE_TTL, Step};
use p2p_proto::v1::{LeaseAction, LeaseRequest, LeaseResponse, WatchResult};
use p2p_types::{NodeId, lock};
use std::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};
use tonic::Status;

/// Some upstreams of one node, and the lease that a deploy has or will take on them.
pub(in crate::commands::services) struct LeaseClient {
    pub(in crate::commands::services) connection: Connection,
    pub(in crate::commands::services) node: NodeId,
    request: LeaseRequest,
    step: Mutex<Step>,
}

impl LeaseClient {
    /// `is_forwarded` says that the connected node is a coordinator, which passes the requests on to `node`.
    pub(in crate::commands::services) fn new(
        connection: Connection,
        node: NodeId,
        is_forwarded: bool,
        targets: &[Target],
    ) -> Self {
        let request = LeaseRequest {
            node_id: if is_forwarded { node.to_string() } else { String::new() },
            names: targets.iter().map(ToString::to_string).collect(),
            id: rand::random(),
            ..LeaseRequest::default()
        };
        Self { connection, node, request, step: Mutex::default() }
    }

    pub(in crate::commands::services) fn id(&self) -> u64 {
        self.request.id
    }

    /// The step that holds the lease.
    pub(in crate::commands::services) fn step(&self) -> MutexGuard<'_, Step> {
        lock(&self.step)
    }

    /// Sends one request.
    pub(in crate::commands::services) async fn send_once(
        &self,
        action: LeaseAction,
    ) -> Result<LeaseResponse, CallError> {
        let reached = self.step().reached_phase().into();
        let request = LeaseRequest { action: action.into(), reached, ..self.request.clone() };
        self.request(request).await
    }

    /// Sends a request, and retries it while the node is unreachable and may still hold the lease.
    pub(in crate::commands::services) async fn send(
        &self,
        action: LeaseAction,
    ) -> Result<LeaseResponse, CallError> {
        let started_at = Instant::now();
        loop {
            match self.send_once(action).await {
                Err(error) if is_transient(&error) && started_at.elapsed() < LEASE_TTL => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Asks, without changing the lease, which competing deploys come first, and for a *forecast* of each other service of the
    /// same processes, which the lease drains too: whether its calls would have somewhere to go.
    pub(in crate::commands::services) async fn forecast(&self) -> Result<LeaseResponse, CallError> {
        let request = LeaseRequest { check_shared: true, ..self.request.clone() };
        self.request(request).await
    }

    /// Has the node store how the watch of its instances has ended, without changing the lease.
    pub(in crate::commands::services) async fn store_watch_results(
        &self,
        watch_results: Vec<WatchResult>,
    ) -> Result<LeaseResponse, CallError> {
        self.request(LeaseRequest { watch_results, ..self.request.clone() }).await
    }

    async fn request(&self, request: LeaseRequest) -> Result<LeaseResponse, CallError> {
        self.connection.lease(request).await.map_err(|error| self.name_node(error))
    }

    /// Names the node in an error that says only which address cannot be reached, or that the deadline has passed.
    fn name_node(&self, error: CallError) -> CallError {
        let CallError::Status(status) = &error else { return error };
        if is_transient(&error) {
            return Status::unavailable(format!("{} cannot be reached: {}", self.node, status.message()))
                .into();
        }
        error
    }
}
