//! Unary calls over the peer stream.

use super::{Router, Unanswered, attempt::Attempt, forwarded::Forwarded};
use crate::registry::Provider;
use bytes::Bytes;
use http::{Request, Response};
use p2p_peer::StreamUnanswered;
use p2p_runtime::error::{Fault, Reason};
use std::sync::Arc;
use tonic::body::Body;

impl Router {
    /// Sends a unary call with a `small` request over the peer stream to `provider`. Returns `None`, with nothing processed, if
    /// the request is not small, no stream is open, or the stream does not take the call.
    pub(super) async fn over_stream(
        &self,
        provider: &Arc<Provider>,
        small: Option<&Request<Bytes>>,
    ) -> Option<Result<Response<Body>, Unanswered>> {
        let stream = self.pool.stream(&provider.node, provider.address)?;
        let Some(request) = small else {
            stream.oversized();
            return None;
        };
        let mut attempt = Attempt::start(provider, true);
        match stream.call(request).await {
            Ok(response) => {
                attempt.head(&response);
                Some(Ok(response.map(|body| Body::new(Forwarded::new(body, attempt)))))
            }
            Err(StreamUnanswered::NotCarried(_)) => {
                attempt.void();
                None
            }
            Err(StreamUnanswered::Lost(why)) => {
                attempt.failed();
                let text = format!(
                    "the call to node {} was cut off and may have been processed: {why}",
                    provider.node
                );
                Some(Err(Unanswered::Lost(Fault::new(Reason::ProviderLost, text))))
            }
        }
    }
}
