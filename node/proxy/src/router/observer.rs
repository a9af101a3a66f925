//! What is recorded of a call beside its attempts: its statistics, its client's connection, and the metrics of the hop.

use super::{ClientConnection, endpoints::EndpointIndex, retry::Call};
use crate::{insight::TrackedCall, registry::Endpoint, upstream::Upstream};
use http::{HeaderMap, Request};
use p2p_auth::Caller;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::body::Body;

/// Records the attempts and the response of one call.
pub(super) struct Observer {
    tracked_call: Option<Arc<TrackedCall>>,
    client: Option<Arc<ClientConnection>>,
    /// The time that the call has spent at this node, rather than with its caller or provider. `None` for a call that this node
    /// makes on a caller's behalf: such a call also waits for descriptors and for other calls.
    overhead: Option<Duration>,
}

impl Observer {
    /// Takes the extensions out of `request`, since no endpoint may see them.
    pub(super) fn take_from(call: &Call<'_>, request: &mut Request<Body>, now: Instant) -> Self {
        let tracked_call: Option<Arc<TrackedCall>> = request.extensions_mut().remove();
        if call.is_long_poll
            && let Some(tracked_call) = &tracked_call
        {
            tracked_call.record_long_poll();
        }
        let has_client = call.method.protocol().rules().carries_http && call.is_entry();
        let client = if has_client { ClientConnection::take_from(request) } else { None };
        // This drops all other extensions. A request that this node makes on a caller's behalf has no `Caller` among them.
        let is_from_caller = std::mem::take(request.extensions_mut()).get::<Arc<Caller>>().is_some();
        Self { tracked_call, client, overhead: is_from_caller.then(|| now - call.caller.arrived) }
    }

    /// Records in the statistics that an attempt goes to `endpoint`.
    pub(super) fn record_attempt(&self, endpoint: &Endpoint) {
        if let Some(tracked_call) = &self.tracked_call {
            tracked_call.record_attempt(&endpoint.node, endpoint.upstream().and_then(Upstream::instance));
        }
    }

    /// Records the `headers` of the final response in the statistics, and in the client's connection.
    pub(super) fn record_response(&self, endpoint: &Arc<Endpoint>, headers: &HeaderMap) {
        if let Some(tracked_call) = &self.tracked_call {
            tracked_call.record_response(&endpoint.node, headers);
        }
        if let Some(client) = &self.client {
            client.record_response(endpoint, headers);
        }
    }

    /// Counts a call that the endpoint at `index` has served in time.
    pub(super) fn count_served(&self, call: &Call<'_>, index: EndpointIndex) {
        if call.endpoints.is_local(index) {
            call.router.metrics.served_here.inc();
        } else {
            call.router.metrics.count_forwarded(self.overhead);
        }
    }
}
