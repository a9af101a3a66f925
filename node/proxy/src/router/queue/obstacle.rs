//! Why a call has reached no server, and how a provider tells that a backlog keeps it busy.

use crate::{insight::reason_in, router::dispatch::Routed};
use http::HeaderName;
use p2p_core::NodeId;
use p2p_runtime::error::{Fault, Reason, UNPROCESSED};

/// Request header between nodes: the call has waited in a queue.
pub(in crate::router) const QUEUED: HeaderName = HeaderName::from_static("p2p-queued");
/// The key in a fault's metadata which says that calls that have waited in a queue, at any entry node, use capacity of the busy
/// instance.
const BACKLOG: &str = "backlog";

/// Why a pass has reached no server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Every instance was unreachable, unhealthy or gone.
    Away,
    /// This provider, the last that was tried, had no capacity left.
    Busy(NodeId),
}

impl Obstacle {
    /// The obstacle of a pass at the node `here`. After an attempt that a server may have begun, the retry loop reports that
    /// one, and there is no obstacle.
    pub(super) fn of(result: &Routed, here: &NodeId) -> Option<Self> {
        let (reason, node) = match result {
            Err(fault) => (fault.reason, here),
            Ok((response, node)) if response.headers().contains_key(UNPROCESSED) => {
                (reason_in(response.headers())?, node)
            }
            Ok(_) => return None,
        };
        if reason == Reason::ProviderBusy {
            return Some(Self::Busy(node.clone()));
        }
        let away =
            [Reason::NoProvider, Reason::NotProvided, Reason::ProviderUnreachable, Reason::ShuttingDown];
        if away.contains(&reason) { Some(Self::Away) } else { None }
    }
}

/// Marks the `fault` of an instance that serves a backlog, if it says that the instance is busy. Entry nodes of 0.8.0 let a
/// call wait for a busy instance only then.
pub(in crate::router) fn blame_backlog(fault: &mut Fault) {
    if fault.reason == Reason::ProviderBusy {
        fault.metadata = Some(Box::new((BACKLOG, true.to_string())));
    }
}
