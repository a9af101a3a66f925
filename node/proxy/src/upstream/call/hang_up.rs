//! TCP connections that the server ends at once, as a port forwarder does while the server behind it is down.
//!
//! Some servers never send anything, so the provider only marks such a connection in its trailers. It has failed once a node on
//! its way knows that the service sends bytes. The status stays, so that the client sees what it would see directly.

use super::traffic::Traffic;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt as _;
use p2p_core::balancer::MethodState;
use p2p_transport::tcp::{self, Socket};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::body::Body;

const HUNG_UP: HeaderName = HeaderName::from_static("p2p-tcp-hung-up");
const FAILED: &str = "failed";
/// A later close may be the server's idle timeout.
const AT_ONCE: Duration = Duration::from_secs(1);

/// Marks the `response` of a connection that was just opened, if its server hangs up.
pub(crate) fn mark(response: Body, socket: Socket, traffic: Arc<Traffic>) -> Body {
    let opened = Instant::now();
    // Such a server lives. PostgreSQL hangs up on each request to cancel the query of another connection.
    let serves_others = traffic.responding.get() > 0;
    let mut responding = None;
    Body::new(response.map_frame(move |mut frame| {
        if let Some(data) = frame.data_ref() {
            // The server's close ends the proof, however long a pool keeps its side open.
            responding = tcp::has_payload(data.len())
                .then(|| responding.take().unwrap_or_else(|| traffic.responding.guard()));
        } else if let Some(trailers) = frame.trailers_mut()
            && !serves_others
            && socket.hung_up_at().is_some_and(|at| at - opened < AT_ONCE)
        {
            trailers.insert(HUNG_UP, HeaderValue::from_static("1"));
        }
        frame
    }))
}

/// Adds this node's knowledge of the service to the `trailers` of a connection.
pub(crate) fn judge(trailers: &mut HeaderMap, method: &MethodState) {
    if let Some(mark) = trailers.get_mut(HUNG_UP).filter(|_| method.sends_bytes()) {
        *mark = HeaderValue::from_static(FAILED);
    }
}

pub(crate) fn has_failed(trailers: &HeaderMap) -> bool {
    trailers.get(HUNG_UP).is_some_and(|mark| mark == FAILED)
}
