//! Calls to a process behind this node. Unlike the node itself, a process can fail or be unavailable.

use super::{
    GRPC_TIMEOUT, Router,
    attempt::Attempt,
    forward::refusal,
    forwarded::Forwarded,
    held::hold,
    retry::{PREVIOUS_ATTEMPTS, Why, previous_attempts},
    timeout_header,
};
use crate::registry::{LocalHandler, Method, Provider, Refused};
use http::{Request, Response};
use p2p_client::Replay;
use p2p_core::method::StreamingKind;
use p2p_runtime::error::Reason;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::body::Body;

impl Router {
    /// Lets a process behind this node serve a repeatable call. If the process is lost or asks for a later retry, the call is
    /// returned for another provider. If there are no `others`, the process is tried once more.
    pub(super) async fn serve_repeatable(
        &self,
        method: &Method,
        local: &LocalHandler,
        process: &Arc<Provider>,
        deadline: Option<Instant>,
        others: bool,
        mut request: Box<Request<Body>>,
    ) -> Result<Response<Body>, Box<Refused>> {
        let replay = Replay::of(&mut request);
        let answer = serve_behind(method, local, process, deadline, request).await?;
        self.called();
        let unary = method.info.streaming == StreamingKind::Unary;
        let answer = if unary { hold(answer).await } else { answer };
        let Some(why) = Why::of_answer(answer.headers()) else { return Ok(answer) };
        // Not earlier: it ends the request that was sent, which a streaming caller may not have completed.
        let Some(mut request) = replay.again() else { return Ok(answer) };
        if !self.may_retry(why, deadline).await {
            return Ok(answer);
        }
        self.metrics.retried(why);
        let attempts = previous_attempts(request.headers()).saturating_add(1);
        request.headers_mut().insert(PREVIOUS_ATTEMPTS, attempts.into());
        if others {
            let fault = refusal(self.registry.node(), why, &answer);
            return Err(Box::new(Refused { fault, tried: true, request }));
        }
        // If the process is not reached this time, the first answer is more informative.
        Ok(serve_behind(method, local, process, deadline, request).await.unwrap_or(answer))
    }
}

/// Lets a process behind this node serve a call. Passes the deadline on, and records the outcome for the process.
pub(super) async fn serve_behind(
    method: &Method,
    local: &LocalHandler,
    process: &Arc<Provider>,
    deadline: Option<Instant>,
    mut request: Box<Request<Body>>,
) -> Result<Response<Body>, Box<Refused>> {
    if let Some(deadline) = deadline {
        request.headers_mut().insert(GRPC_TIMEOUT, timeout_header(deadline));
    }
    let mut attempt = Attempt::start(process, method.info.streaming == StreamingKind::Unary);
    match (local.handler)(request).await {
        Ok(response) => {
            attempt.head(&response);
            Ok(response.map(|body| Body::new(Forwarded::new(body, attempt))))
        }
        Err(back) => {
            match back.fault.reason == Reason::ProviderUnreachable {
                true => attempt.failed(),
                false => attempt.void(),
            }
            Err(back)
        }
    }
}
