//! Why a dispatch has reached no server, and the headers by which nodes report that to each other.

use crate::{insight::reason_in, router::dispatch::RoutingResult};
use http::HeaderName;
use p2p_balancer::backlog::QueueDepth;
use p2p_transport::{
    error::{Reason, UNPROCESSED},
    lookup::Lookup as _,
};
use p2p_types::{NodeId, lock};
use std::sync::Mutex;

/// Request header between nodes: the call has waited in a queue. Its value is the id of its reservation, or else 1.
pub(in crate::router) const QUEUED: HeaderName = HeaderName::from_static("p2p-queued");
/// Response header between nodes: the provider is busy, and the call may wait. Its value is the number of tickets that wait
/// there, or `none` if the provider offers no ticket.
pub const TICKETS: HeaderName = HeaderName::from_static("p2p-tickets");

/// What the queue and the retry loop share during one dispatch.
#[derive(Debug, Default)]
pub(in crate::router) struct QueueContext {
    /// The provider that has reserved a slot for the call, and so gets its first attempt.
    pub(in crate::router) reserved_at: Option<NodeId>,
    depths: Mutex<Vec<(NodeId, QueueDepth)>>,
}

impl QueueContext {
    pub(super) fn new(reserved_at: Option<NodeId>) -> Self {
        Self { reserved_at, depths: Mutex::default() }
    }

    /// Records the queue `depth` of `provider` after a failed attempt. The instances of this node share one entry, which has the
    /// most promising of their depths.
    pub(in crate::router) fn record_depth(&self, provider: &NodeId, depth: QueueDepth) {
        let mut depths = lock(&self.depths);
        match depths.iter_mut().find(|(node, _)| node == provider) {
            Some((_, earlier)) => *earlier = depth.min(*earlier),
            None => depths.push((provider.clone(), depth)),
        }
    }
}

/// Why a dispatch has reached no server, so that its call may wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WaitReason {
    /// Every instance was unreachable, unhealthy or gone.
    Unavailable,
    /// Some instance had no capacity left. Has the queue depth that each provider has reported.
    Busy(Vec<(NodeId, QueueDepth)>),
}

impl WaitReason {
    /// Why the dispatch with this `result` has reached no server; `None` if the result is final. If a server may have processed
    /// any attempt, the retry loop returns the error of that attempt, which is final.
    pub(super) fn of(result: &RoutingResult, queue_context: &QueueContext) -> Option<Self> {
        let reason = match result {
            Err(fault) => fault.reason,
            Ok((response, _)) if response.headers().has(UNPROCESSED) => reason_in(response.headers())?,
            Ok(_) => return None,
        };
        if reason == Reason::ProviderBusy {
            return Some(Self::Busy(std::mem::take(&mut lock(&queue_context.depths))));
        }
        let unavailable_reasons =
            [Reason::NoProvider, Reason::NotProvided, Reason::ProviderUnreachable, Reason::ShuttingDown];
        if unavailable_reasons.contains(&reason) { Some(Self::Unavailable) } else { None }
    }
}
