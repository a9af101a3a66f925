//! `p2p.v1.TunnelEndService`: tells a stopping relay when the calls that it may carry have ended, and hears when its
//! tunnels may end.
//!
//! A relay cannot see into its tunnels, so it has to ask the nodes at their ends.

use crate::server::stop::{in_flight::InFlight, wait::StopStep};
use p2p_peer::PeerPool;
use p2p_proto::v1::{
    AwaitCallsRequest, AwaitCallsResponse, AwaitRelayedCallsRequest, AwaitRelayedCallsResponse,
    ReleaseTunnelsRequest, ReleaseTunnelsResponse, tunnel_end_service_server::TunnelEndService,
};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{Request, Response, Status};

/// The maximum number of concurrent waits, each of which polls all calls. A node has few relays, and a relay that is refused only
/// takes longer to stop.
const WAITS_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct TunnelEnd {
    calls: InFlight,
    pool: Arc<PeerPool>,
    waits: Semaphore,
}

impl TunnelEnd {
    pub(crate) fn new(calls: InFlight, pool: Arc<PeerPool>) -> Self {
        Self { calls, pool, waits: Semaphore::new(WAITS_MAX) }
    }

    fn admit_wait(&self) -> Result<SemaphorePermit<'_>, Status> {
        self.waits.try_acquire().map_err(|_| Status::resource_exhausted("too many relays are waiting"))
    }
}

#[tonic::async_trait]
#[p2p_macros::without_self_bound]
impl TunnelEndService for TunnelEnd {
    async fn await_calls(
        &self,
        request: Request<AwaitCallsRequest>,
    ) -> Result<Response<AwaitCallsResponse>, Status> {
        let _permit = self.admit_wait()?;
        let request = request.into_inner();
        // A relay that is *cutting over* has stopped accepting connections. Its grace then counts from each call's start, and
        // otherwise from this request. `overdue` says that a call has had its time, and is still open.
        let step = if request.cutting_over { StopStep::CutOver } else { StopStep::Finish };
        let grace = Duration::from_millis(request.grace_ms.into());
        Ok(Response::new(AwaitCallsResponse { overdue: self.calls.wait(step, Instant::now(), grace).await }))
    }

    async fn await_relayed_calls(
        &self,
        request: Request<AwaitRelayedCallsRequest>,
    ) -> Result<Response<AwaitRelayedCallsResponse>, Status> {
        let _permit = self.admit_wait()?;
        self.calls.wait_for_relayed(Duration::from_millis(request.get_ref().grace_ms.into())).await;
        Ok(Response::new(AwaitRelayedCallsResponse {}))
    }

    async fn release_tunnels(
        &self,
        request: Request<ReleaseTunnelsRequest>,
    ) -> Result<Response<ReleaseTunnelsResponse>, Status> {
        let (relay, _) = super::calling_node(request.extensions())?;
        self.pool.release_tunnels(&relay);
        Ok(Response::new(ReleaseTunnelsResponse {}))
    }
}
