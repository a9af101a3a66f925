//! Why a call has reached no server, and how a provider tells that a backlog keeps it busy.

use crate::{insight::reason_in, router::dispatch::Routed};
use http::HeaderName;
use p2p_runtime::error::{Fault, Reason, UNPROCESSED};
use p2p_transport::status;
use tonic_types::StatusExt as _;

/// Request header between nodes: the call has waited in a queue.
pub(in crate::router) const QUEUED: HeaderName = HeaderName::from_static("p2p-queued");
/// The key of the fact that such calls hold places at a busy instance. They may come from any entry node.
const BACKLOG: &str = "backlog";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Every instance was unreachable, unhealthy or gone.
    Away,
    Busy,
    /// The instances were busy with calls that have waited.
    Backlog,
}

impl Obstacle {
    /// After an attempt that a server may have begun, the retry loop reports that one, and there is no obstacle.
    pub(super) fn of(result: &Routed) -> Option<Self> {
        let (reason, has_backlog) = match result {
            Err(fault) => (fault.reason, fault.metadata.as_ref().is_some_and(|fact| fact.0 == BACKLOG)),
            Ok((response, _)) if response.headers().contains_key(UNPROCESSED) => {
                let info = status::read(response.headers())?.get_details_error_info()?;
                (reason_in(response.headers())?, info.metadata.contains_key(BACKLOG))
            }
            Ok(_) => return None,
        };
        if reason == Reason::ProviderBusy {
            return Some(if has_backlog { Self::Backlog } else { Self::Busy });
        }
        let away =
            [Reason::NoProvider, Reason::NotProvided, Reason::ProviderUnreachable, Reason::ShuttingDown];
        away.contains(&reason).then_some(Self::Away)
    }
}

/// Marks the `fault` of an instance that serves a backlog, if it says that the instance is busy.
pub(in crate::router) fn blame_backlog(fault: &mut Fault) {
    if fault.reason == Reason::ProviderBusy {
        fault.metadata = Some(Box::new((BACKLOG, true.to_string())));
    }
}
