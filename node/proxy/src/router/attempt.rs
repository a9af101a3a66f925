//! A single attempt of a call at one provider, and its outcome for load balancing and the circuit breaker.

use super::{
    forwarded::Forwarded,
    outcome::{self, AttemptError},
};
use crate::registry::Endpoint;
use bytes::Bytes;
use http::{HeaderMap, Response};
use p2p_core::balancer::{Outcome, RetryReason};
use p2p_peer::PeerConnection;
use p2p_runtime::error::{IDLE, LOST, UNPROCESSED};
use p2p_transport::replay::is_reset_here;
use std::{sync::Arc, time::Instant};
use tonic::{Code, Status, body::Body};

/// A call at a provider. It counts as in flight there until this is dropped.
#[derive(Debug)]
pub(super) struct Attempt {
    provider: Arc<Endpoint>,
    started: Instant,
    /// Whether the provider was ejected and this call probes whether it has recovered.
    trial: bool,
    /// Whether the outcome is the end of the answer. For a stream, which may never end, it is the beginning.
    unary: bool,
    answered: bool,
    settled: bool,
    connection: Option<Box<PeerConnection>>,
}

impl Attempt {
    pub(super) fn start(provider: &Arc<Endpoint>, unary: bool) -> Self {
        let started = Instant::now();
        let trial = provider.begin(started);
        Self {
            provider: provider.clone(),
            started,
            trial,
            unary,
            answered: false,
            settled: false,
            connection: None,
        }
    }

    pub(super) fn provider(&self) -> &Endpoint {
        &self.provider
    }

    /// Keeps the connection of a stream in the pool, which closes it if its node goes down.
    pub(super) fn hold(&mut self, connection: PeerConnection) {
        self.connection = (!self.unary).then(|| Box::new(connection));
    }

    /// Records what the transport returned. The attempt lasts as long as the body of a response.
    pub(super) fn track<B>(mut self, sent: Result<Response<B>, Box<AttemptError>>) -> outcome::Outcome
    where
        B: http_body::Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        let response = sent.inspect_err(|error| match error.reason {
            RetryReason::NotSent | RetryReason::Lost | RetryReason::Pushback(_) => self.failed(),
            RetryReason::Closed | RetryReason::Refused | RetryReason::Stalled => self.void(),
        })?;
        self.head(&response);
        Ok(response.map(|body| Body::new(Forwarded::new(body, self))))
    }

    /// Records the arrival of the answer's headers.
    fn head<B>(&mut self, response: &Response<B>) {
        let now = Instant::now();
        self.answered = true;
        if response.headers().contains_key(UNPROCESSED) {
            // The latency of a refusal means nothing, and a refusal by a leaving node says nothing about its health.
            self.provider.refused(now);
            self.settle(now, Outcome::Unknown);
            return;
        }
        let ended = outcome(response.headers());
        if ended == Some(Outcome::Unknown) {
            // Neither does the time at which the caller cancelled.
            return self.void();
        }
        self.provider.answered(now, now.saturating_duration_since(self.started));
        if response.status() != http::StatusCode::OK {
            // Nodes answer gRPC calls with 200, unless the request's headers are too large for them.
            self.settle(now, Outcome::Unknown);
        } else if let Some(outcome) = ended {
            self.settle(now, outcome);
        } else if !self.unary {
            self.settle(now, Outcome::Answered);
        }
    }

    /// Records the end of the answer.
    pub(super) fn trailers(&mut self, trailers: &HeaderMap) {
        self.settle(Instant::now(), outcome(trailers).unwrap_or(Outcome::Unknown));
    }

    /// Records that the provider was not reached or did not answer.
    fn failed(&mut self) {
        self.answered = true;
        self.settle(Instant::now(), Outcome::Failed);
    }

    /// Records that the connection or stream broke, which counts as a failure unless this side reset it.
    pub(super) fn broke(&mut self, error: &(dyn std::error::Error + 'static)) {
        if is_reset_here(error) { self.void() } else { self.failed() }
    }

    /// Records an outcome that says nothing about the provider.
    fn void(&mut self) {
        self.answered = true;
        self.settle(Instant::now(), Outcome::Unknown);
    }

    fn settle(&mut self, now: Instant, outcome: Outcome) {
        if !self.settled {
            self.settled = true;
            self.provider.settled(now, self.trial, outcome);
        } else if outcome == Outcome::Failed {
            // A stream that had started successfully.
            self.provider.settled(now, false, outcome);
        }
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let now = Instant::now();
        if !self.answered {
            self.provider.gave_up(now, now.saturating_duration_since(self.started));
        }
        self.settle(now, Outcome::Unknown);
        self.provider.ended();
    }
}

/// What a status says about the provider: UNAVAILABLE means that it does not work, CANCELLED that the caller gave up. All others
/// are answers.
fn outcome(headers: &HeaderMap) -> Option<Outcome> {
    let code = Code::from_bytes(headers.get(Status::GRPC_STATUS)?.as_bytes());
    Some(if code == Code::Cancelled || headers.contains_key(IDLE) {
        Outcome::Unknown
    } else if code == Code::Unavailable || (code != Code::Ok && headers.contains_key(LOST)) {
        Outcome::Failed
    } else {
        Outcome::Answered
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{Handler, LocalService, Registry};
    use p2p_core::{
        balancer::CircuitState,
        method::{Idempotency, MethodInfo, StreamingKind},
    };
    use p2p_proto::v1::ServiceState;
    use p2p_runtime::telemetry::Metrics;
    use p2p_schema::Schema;

    /// A process behind this node.
    fn process() -> Arc<Endpoint> {
        let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
        let path = "shop.Orders/Get".parse().expect("a path");
        let (streaming, idempotency) = (StreamingKind::Unary, Idempotency::Unknown);
        let methods = vec![MethodInfo { path, streaming, idempotency }];
        let schema = Arc::new(Schema::decode(p2p_proto::DESCRIPTORS).expect("descriptors"));
        let handler: Handler = Arc::new(|_| unreachable!("nobody calls"));
        let name = "shop.Orders".parse().expect("a name");
        let service = LocalService::of_upstream(name, methods, schema, ServiceState::Serving, handler);
        registry.host(service).expect("hosted");
        let method = registry.resolve("/shop.Orders/Get").expect("known");
        method.local.as_ref().and_then(|local| local.process.clone()).expect("a process")
    }

    #[test]
    fn a_call_that_was_taken_back_leaves_the_circuit_as_it_was() {
        let process = process();
        let answers = |status: Status| {
            Attempt::start(&process, true).head(&status.into_http::<Body>());
            process.snapshot().circuit
        };
        for _ in 0..4 {
            assert_eq!(answers(Status::unavailable("down")), CircuitState::Closed);
        }
        for _ in 0..9 {
            assert_eq!(answers(Status::cancelled("gone")), CircuitState::Closed);
        }
        assert!(matches!(answers(Status::unavailable("down")), CircuitState::Open { .. }), "five in a row");
    }
}
