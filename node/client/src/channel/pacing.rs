//! Requests that wait for a node's rate limit.

use super::{Channel, call_within};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status, body::Body};

/// Makes a channel repeat a request that a rate limit refuses. It is an extension of requests with one message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pacing {
    /// How long each attempt may wait for the head of its response.
    pub(crate) timeout: Duration,
    /// How long a request that a limit refuses is repeated.
    pub(crate) max_wait: Duration,
}

impl Pacing {
    /// Sends `request`, and again after each delay that a rate limit demands, as long as the delay ends within `max_wait`.
    pub(super) async fn call(
        self,
        channel: Channel,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        // The body is buffered, so that the request can be cloned for each attempt.
        let request = Request::from_parts(head, Full::new(body.collect().await?.to_bytes()));
        let started = Instant::now();
        loop {
            let response = call_within(self.timeout, channel.pool(), request.clone().map(Body::new)).await?;
            match retry_after(response.headers()) {
                Some(delay) if started.elapsed().saturating_add(delay) < self.max_wait => {
                    tokio::time::sleep(delay).await
                }
                Some(_) | None => return Ok(response),
            }
        }
    }
}

/// The delay that a refusal with RESOURCE_EXHAUSTED demands, if any.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let millis = headers.get("grpc-retry-pushback-ms")?.to_str().ok()?.parse().ok()?;
    let code = Code::from_bytes(headers.get(Status::GRPC_STATUS)?.as_bytes());
    (code == Code::ResourceExhausted).then(|| Duration::from_millis(millis))
}
