//! Commands that wait anyway also wait for a node's rate limit.

use super::Session;
use crate::error::Failure;
use p2p_client::CallError;
use std::time::{Duration, Instant};

/// Repeats a request that a rate limit refuses, after the pause that the node asks for, unless that ends beyond `wait`.
pub(crate) async fn paced<T>(
    wait: Duration,
    request: impl AsyncFn() -> Result<T, CallError>,
) -> Result<T, CallError> {
    let started = Instant::now();
    loop {
        let result = request().await;
        match result.as_ref().err().and_then(retry_after) {
            Some(pause) if started.elapsed().saturating_add(pause) <= wait => tokio::time::sleep(pause).await,
            Some(_) | None => return result,
        }
    }
}

impl Session<'_> {
    /// Like [`Self::answer`], but waits up to --timeout for a rate limit: scripts run some verbs many times in a row.
    pub(crate) async fn answer_paced<T>(
        &self,
        request: impl AsyncFn() -> Result<T, CallError>,
    ) -> Result<T, Failure> {
        self.answer(paced(self.global().timeout, request)).await
    }
}

fn retry_after(error: &CallError) -> Option<Duration> {
    let CallError::Status(status) = error else { return None };
    let millis = status.metadata().get("grpc-retry-pushback-ms")?.to_str().ok()?.parse().ok()?;
    (status.code() == tonic::Code::ResourceExhausted).then(|| Duration::from_millis(millis))
}
