//! Attempts as spans.

use super::{Router, Unanswered};
use crate::registry::{Method, Provider};
use http::Response;
use p2p_client::outgoing::Outgoing;
use p2p_runtime::{error::Fault, telemetry::trace::Span};
use std::sync::Arc;
use tonic::body::Body;

impl Router {
    /// Makes a single attempt at one provider. If the call is traced, the attempt gets a span, the parent of the provider's.
    pub(super) async fn traced_attempt(
        &self,
        method: &Method,
        provider: &Arc<Provider>,
        call: &mut Outgoing,
    ) -> Result<Response<Body>, Unanswered> {
        match self.tracer.call(call.headers_mut()) {
            None => self.attempt(method, provider, call).await,
            // Boxed, so that the futures of other calls stay small.
            Some(span) => Box::pin(self.attempt_in(span, method, provider, call)).await,
        }
    }

    async fn attempt_in(
        &self,
        span: Span,
        method: &Method,
        provider: &Arc<Provider>,
        call: &mut Outgoing,
    ) -> Result<Response<Body>, Unanswered> {
        let mut span = span
            .of_method(Some(method.info.path.as_str()))
            .at(provider.address.ip().to_string(), provider.address.port())
            .with("p2p.provider", provider.node.as_str());
        let answer = self.attempt(method, provider, call).await;
        span.give_back(call.headers_mut());
        match answer {
            Ok(answer) => Ok(span.follow(answer)),
            Err(unanswered) => {
                tell(&mut span, unanswered.fault());
                Err(unanswered)
            }
        }
    }
}

impl Unanswered {
    fn fault(&self) -> &Fault {
        match self {
            Self::Unreached(fault) | Self::Closed(fault, _) | Self::Lost(fault) => fault,
        }
    }
}

fn tell(span: &mut Span, fault: &Fault) {
    span.failed(fault.reason.row().word, &fault.message);
}
