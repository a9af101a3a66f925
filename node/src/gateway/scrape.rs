//! `GET /metrics?node=NAME`: the metrics of another member, for a scraper that cannot connect to it.

use super::{Format, compressible_response};
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use p2p_cluster::gossip::Gossip;
use p2p_transport::error::{Fault, Reason};
use tonic::body::Body;
use tower::ServiceExt as _;

/// Maximum size of a member's metrics, in bytes.
const METRICS_MAX: usize = 16 * 1024 * 1024;

/// Fetches `/metrics` from the member `name` over a peer connection, and returns them as this node's response.
pub(super) async fn of_member(
    gossip: &Gossip,
    name: &str,
    headers: &HeaderMap,
) -> Result<Response<Body>, Fault> {
    let view = gossip.view().borrow().clone();
    let unknown = || Fault::new(Reason::NotFound, "`node` is not the id of a running member");
    let member = name.parse().ok().and_then(|node| view.members.get_key_value(&node));
    let (node, member) = member.ok_or_else(unknown)?;
    let address = member.address.ok_or_else(unknown)?;
    let failed = |reason: &dyn std::fmt::Display| {
        Fault::new(Reason::ProviderUnreachable, format!("node {node}: {reason}"))
    };
    // A scrape must not affect calls: its connection displaces no other from the pool, and `unmonitored` keeps a late response
    // from being taken for a dead connection.
    let connection =
        gossip.pool().connection_for_monitoring(node, address).await.map_err(|error| failed(&error))?;
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = Uri::from_static("/metrics");
    let response = connection
        .as_ref()
        .unmonitored()
        .oneshot(request)
        .await
        .map_err(|_| failed(&"the connection broke"))?;
    if response.status() != StatusCode::OK {
        return Err(failed(&response.status()));
    }
    let body =
        Limited::new(response.into_body(), METRICS_MAX).collect().await.map_err(|error| failed(&error))?;
    // The media type is ours, so that no member can serve a page from this node's origin.
    compressible_response(
        headers,
        Format::Prometheus.content_type(),
        String::from_utf8_lossy(&body.to_bytes()).into_owned(),
    )
    .await
}
