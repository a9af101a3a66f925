//! Why a pass has reached no server, and what nodes tell each other about that.

use crate::{insight::reason_in, router::dispatch::Routed};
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

/// What the queue and the retry loop tell each other during one pass.
#[derive(Debug, Default)]
pub(in crate::router) struct Pass {
    /// The provider that keeps a slot for the call, and so gets its first attempt.
    pub(in crate::router) reserved_at: Option<NodeId>,
    reports: Mutex<Vec<(NodeId, QueueDepth)>>,
}

impl Pass {
    pub(super) fn new(reserved_at: Option<NodeId>) -> Self {
        Self { reserved_at, reports: Mutex::default() }
    }

    /// Records how an attempt at `provider` has failed. Of the instances of this node, the most promising one counts.
    pub(in crate::router) fn note(&self, provider: &NodeId, report: QueueDepth) {
        let mut reports = lock(&self.reports);
        match reports.iter_mut().find(|(node, _)| node == provider) {
            Some((_, earlier)) => *earlier = report.min(*earlier),
            None => reports.push((provider.clone(), report)),
        }
    }
}

/// Why a pass has reached no server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Every instance was unreachable, unhealthy or gone.
    Unavailable,
    /// Some instance had no capacity left. Holds what each provider has said.
    Busy(Vec<(NodeId, QueueDepth)>),
}

impl Obstacle {
    /// The obstacle of a `pass` with this `result`. After an attempt that a server may have begun, the retry loop reports that
    /// one, and there is no obstacle.
    pub(super) fn of(result: &Routed, pass: &Pass) -> Option<Self> {
        let reason = match result {
            Err(fault) => fault.reason,
            Ok((response, _)) if response.headers().has(UNPROCESSED) => reason_in(response.headers())?,
            Ok(_) => return None,
        };
        if reason == Reason::ProviderBusy {
            return Some(Self::Busy(std::mem::take(&mut lock(&pass.reports))));
        }
        let away =
            [Reason::NoProvider, Reason::NotProvided, Reason::ProviderUnreachable, Reason::ShuttingDown];
        if away.contains(&reason) { Some(Self::Unavailable) } else { None }
    }
}
