//! TCP connections that the server ends at once, as a port forwarder does while the server behind it is down.
//!
//! Some servers never send anything, so the provider only marks such a connection in its trailers. A node on the way turns the
//! mark into a failure if it knows that the service does send bytes. The status is not changed, so the client sees the same as
//! over a direct connection.

use super::traffic::Traffic;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt as _;
use p2p_balancer::MethodState;
use p2p_transport::tcp::{self, Socket};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::body::Body;

/// The trailer that marks a hang-up: `1` from the provider, or [`FAILED`] once a node has judged it.
const HUNG_UP: HeaderName = HeaderName::from_static("p2p-tcp-hung-up");
const FAILED: &str = "failed";
/// A close within this time is a hang-up. A later close may be the server's idle timeout.
const HANG_UP_WINDOW: Duration = Duration::from_secs(1);

/// Marks the `response` of a connection that was just opened, if its server hangs up.
pub(crate) fn mark(response: Body, socket: Socket, traffic: Arc<Traffic>) -> Body {
    let opened = Instant::now();
    // A server that responds on other connections is alive. PostgreSQL hangs up on each request to cancel the query of another
    // connection.
    let serves_others = traffic.responding.get() > 0;
    let mut responding = None;
    Body::new(response.map_frame(move |mut frame| {
        if let Some(data) = frame.data_ref() {
            // The guard is held from the server's first bytes to the server's close, which is a message without payload. A
            // client's pool may keep its own side open for much longer.
            if !tcp::has_payload(data.len()) {
                responding = None;
            } else if responding.is_none() {
                responding = Some(traffic.responding.guard());
            }
        } else if let Some(trailers) = frame.trailers_mut()
            && !serves_others
            && socket.hung_up_at().is_some_and(|closed| closed - opened < HANG_UP_WINDOW)
        {
            trailers.insert(HUNG_UP, HeaderValue::from_static("1"));
        }
        frame
    }))
}

/// Turns the mark of a hang-up in `trailers` into a failure, if this node has seen the service send bytes.
pub(crate) fn judge(trailers: &mut HeaderMap, method: &MethodState) {
    if let Some(mark) = trailers.get_mut(HUNG_UP).filter(|_| method.sends_bytes()) {
        *mark = HeaderValue::from_static(FAILED);
    }
}

/// Whether a node has judged the hang-up in `trailers` to be a failure.
pub(crate) fn has_failed(trailers: &HeaderMap) -> bool {
    trailers.get(HUNG_UP).is_some_and(|mark| mark == FAILED)
}
