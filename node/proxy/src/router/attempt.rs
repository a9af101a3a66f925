//! A single attempt of a call at one provider, and its outcome for load balancing and the circuit breaker.
//!
//! Three readers judge an attempt, and each gets its own verdict:
//!
//! | reader | verdict | question |
//! |---|---|---|
//! | the balancer | `outcome_for_balancer` | should the endpoint get fewer calls? |
//! | a deploy | `outcome_for_deploy` | does the new release of a process behind this node work? |
//! | the metrics of such a process | `code` | with which status did the attempt end? |
//!
//! An end for which the endpoint is not to blame is reported to the balancer as `Planned` or `ClientError`, which do not count
//! against it.

use super::{
    forwarded::ForwardedBody,
    outcome::{self, AttemptError, CUT_BY_SERVER},
};
use crate::{
    database::LoginResponse,
    endpoint::monotonic_time,
    insight::counted_code,
    registry::{Endpoint, Method},
    upstream::{POSTGRES_LOGIN, hang_up},
};
use bytes::Bytes;
use http::{HeaderMap, Response};
use p2p_balancer::{CallKind, EndpointGuard, MethodState, RetryReason};
use p2p_peer::PeerConnection;
use p2p_transport::{
    error::attempt_outcome,
    http_call,
    liveness::{Liveness, OutageGuard},
    replay::is_local_reset,
    tcp,
};
use p2p_types::{MonotonicTime, ProtocolRules, outcome::CallOutcome};
use std::{
    error::Error,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};
use tonic::{Code, body::Body};

/// A call that is not known to be unary has proved to be a stream once it stays open this long after its headers. Its status then
/// ejects no endpoint.
const STREAM_AFTER: Duration = Duration::from_secs(2);

/// From this many bytes on, an HTTP body is kept off the connection for calls. At 10 Mbit/s, they take 100 ms.
const LARGE_BODY: u64 = 128 * 1024;

/// The outcome of a login that PostgreSQL has denied.
const LOGIN_DENIED: CallOutcome = CallOutcome::ServerError("PostgreSQL's 28000 (see pg_hba.conf)");

/// The body of a response, as any transport returns it.
pub(super) trait ResponseBody:
    http_body::Body<Data = Bytes, Error: Error + Send + Sync> + Send + 'static
{
}

impl<B> ResponseBody for B where B: http_body::Body<Data = Bytes, Error: Error + Send + Sync> + Send + 'static {}

/// A call at a provider, which counts as in flight there until this is dropped.
#[derive(Debug)]
pub(super) struct Attempt {
    provider: Arc<Endpoint>,
    method: Arc<MethodState>,
    call_kind: CallKind,
    rules: ProtocolRules,
    began: MonotonicTime,
    endpoint_guard: EndpointGuard,
    /// When the headers of the response arrived. The rest also depends on how fast the caller reads.
    headers_at: Option<MonotonicTime>,
    /// Whether an outcome was reported to the balancer.
    is_reported: bool,
    /// Whether a server may have processed an earlier attempt of its call.
    pub(super) is_repetition: bool,
    /// Whether its caller may give up at any time, which says nothing about the endpoint.
    pub(super) is_long_poll: bool,
    /// Whether the server itself has closed or reset the call, rather than a node or the network.
    is_cut_by_server: bool,
    /// Whether its call may wait for a busy instance, whose refusal is then no failure.
    pub(super) has_queue: bool,
    /// Whether the attempt tries a TCP server whose port was closed, in place of a provider. A failure to connect is then
    /// expected, and an ejection would only add an alarm.
    tries_closed_port: bool,
    /// Whether the response begins with PostgreSQL's response to a login.
    is_postgres_login: bool,
    /// Its status for the upstream's metrics, in which CANCELLED stands for all that is neither success nor failure. `None` if
    /// the attempt does not count there.
    code: Option<Code>,
    connection: Option<Box<PeerConnection>>,
    outage_guard: Option<OutageGuard>,
    /// The bytes so far, of an HTTP response other than an upgraded connection.
    response_bytes: Option<u64>,
}

fn now() -> MonotonicTime {
    monotonic_time(Instant::now())
}

impl Attempt {
    /// Counts a call as in flight at `provider`. `affinity_key` is what ties the call to `provider`, if it was not balanced.
    pub(super) fn start(
        provider: &Arc<Endpoint>,
        method: &Method,
        call_kind: CallKind,
        affinity_key: Option<u64>,
        now: Instant,
    ) -> Self {
        provider.in_flight.fetch_add(1, Relaxed);
        let began = monotonic_time(now);
        Self {
            provider: provider.clone(),
            method: method.balancer().clone(),
            call_kind,
            rules: method.protocol().rules(),
            endpoint_guard: provider.state.begin(began, method.balancer(), call_kind, affinity_key),
            began,
            headers_at: None,
            is_reported: false,
            is_repetition: false,
            is_long_poll: false,
            is_cut_by_server: false,
            has_queue: false,
            tries_closed_port: method.tries_closed_ports,
            is_postgres_login: false,
            code: Some(Code::Cancelled),
            connection: None,
            outage_guard: None,
            response_bytes: None,
        }
    }

    pub(super) fn provider(&self) -> &Endpoint {
        &self.provider
    }

    /// Keeps the connection of a stream in the pool, which closes it if its node goes down.
    pub(super) fn retain_connection(&mut self, connection: PeerConnection) {
        if self.call_kind != CallKind::Unary {
            self.connection = Some(Box::new(connection));
        }
    }

    /// Lets an HTTP request on `connection` outlast a short outage, as it would on a direct connection: the connection
    /// stays open even if its node is declared down. Does nothing for other calls.
    pub(super) fn survive_outage_if_http(&mut self, connection: &Liveness) {
        if self.rules.carries_http {
            self.outage_guard = Some(connection.guard());
        }
    }

    /// Whether the call is an HTTP request whose body or response may be large. `request` holds its headers.
    pub(super) fn is_transfer(&self, request: &HeaderMap) -> bool {
        if !self.rules.carries_http {
            return false;
        }
        // A body of unknown length may be large.
        let Some(length) = http_call::upload_length(request) else { return true };
        length >= LARGE_BODY || self.method.has_large_responses(self.began)
    }

    /// Records what the transport returned. The attempt lasts as long as the body of a response.
    pub(super) fn track(
        mut self,
        result: Result<Response<impl ResponseBody>, Box<AttemptError>>,
    ) -> outcome::Outcome {
        let response = match result {
            Ok(response) => response,
            Err(error) => return self.fail(error),
        };
        self.record_head(&response);
        Ok(response.map(|body| Body::new(ForwardedBody::new(body, self))))
    }

    /// Ends the attempt with the `error` of its transport, and returns the error.
    pub(super) fn fail(mut self, error: Box<AttemptError>) -> outcome::Outcome {
        if let Err(fault) = &error.result {
            self.code = Some(fault.reason.row().code);
        }
        if error.is_busy() {
            self.record_busy();
        }
        let outcome = match error.reason {
            RetryReason::NotSent if self.tries_closed_port => CallOutcome::Planned,
            RetryReason::NotSent => CallOutcome::ConnectFailure,
            RetryReason::Lost | RetryReason::Pushback(_) => CallOutcome::Reset,
            RetryReason::Closed | RetryReason::Refused | RetryReason::Stalled => CallOutcome::Planned,
        };
        self.report(outcome);
        Err(error)
    }

    /// Counts the refusal of a busy process as a failure, unless the call may wait. If a waiting call fails in the end, its entry
    /// node counts that failure.
    fn record_busy(&mut self) {
        if self.has_queue {
            self.code = None;
        } else if let Some(upstream) = self.provider.upstream() {
            upstream.count_busy();
        }
    }

    /// Records the arrival of the response's headers.
    fn record_head<B>(&mut self, response: &Response<B>) {
        self.headers_at = Some(now());
        self.is_postgres_login =
            self.rules.carries_connections && response.headers().contains_key(POSTGRES_LOGIN);
        self.record_code(response.headers());
        if let Some(outcome) = attempt_outcome(response.headers()) {
            self.report_status(outcome, response.headers());
        } else if response.status() != http::StatusCode::OK {
            // Nodes respond to gRPC calls with 200, unless the request's headers are too large for them.
            self.report(CallOutcome::Denied);
        } else if self.rules.carries_http
            && let Some(status) = http_call::status(response.headers())
        {
            self.record_http_status(status);
        }
    }

    /// Records the `status` of a web server. An error or an upgrade is reported as the outcome at once: clients often leave the
    /// body of an error unread, and an upgraded connection may never end.
    fn record_http_status(&mut self, status: http::StatusCode) {
        let is_upgrade = status.is_informational();
        if !is_upgrade {
            self.response_bytes = Some(0);
        }
        let outcome = CallOutcome::of_http(status.as_u16());
        if outcome != CallOutcome::Success || is_upgrade {
            self.code = Some(counted_code(Code::Ok, outcome));
            self.report(outcome);
        }
    }

    /// Records a data frame of the response. The first frame is the success of a stream, since a stream may never end.
    pub(super) fn record_data(&mut self, data: &[u8]) {
        let length = data.len();
        if self.rules.carries_connections && !self.is_reported {
            // A TCP connection succeeds only with the first bytes from its server.
            if !tcp::has_payload(length) {
                return;
            }
            self.method.record_bytes();
            if self.is_postgres_login {
                match LoginResponse::of(tcp::payload(data)) {
                    LoginResponse::Undecided => return,
                    // Like a 5xx, this may be due to the client or to the instance. Statistics do not count it as a failure,
                    // or one client with a wrong user would page somebody.
                    LoginResponse::Denied => return self.report(LOGIN_DENIED),
                    LoginResponse::Admitted | LoginResponse::Other => {}
                }
            }
        }
        if let Some(bytes) = &mut self.response_bytes {
            *bytes += length as u64;
            // The count starts over, so that a long download keeps renewing the method's mark, which `is_transfer` reads.
            if *bytes >= LARGE_BODY {
                *bytes = 0;
                self.method.record_large_response(now());
            }
        }
        match self.call_kind {
            CallKind::Stream => self.report(CallOutcome::Success),
            // A call of unknown kind may be a stream that stays open, so from its first data on, it is no load on the endpoint.
            CallKind::Unknown if self.rules.carries_http => {
                self.provider.state.respond(now(), &self.method, &mut self.endpoint_guard)
            }
            CallKind::Unknown => self.provider.state.release(&mut self.endpoint_guard),
            CallKind::Unary => {}
        }
    }

    /// Records the end of the response.
    pub(super) fn record_trailers(&mut self, trailers: &mut HeaderMap) {
        if self.rules.carries_connections {
            // The provider marks a TCP connection that its server has ended at once. That is a failure only if this node has seen
            // the service send bytes, since some servers never send any.
            hang_up::judge(trailers, &self.method);
            if hang_up::has_failed(trailers) {
                self.code = Some(Code::Unavailable);
                return self.report(CallOutcome::Reset);
            }
        }
        self.record_code(trailers);
        self.report_status(
            attempt_outcome(trailers).unwrap_or(CallOutcome::of_status(Code::Unknown)),
            trailers,
        );
    }

    /// Records the `outcome` of the status in `headers`.
    fn report_status(&mut self, outcome: CallOutcome, headers: &HeaderMap) {
        self.is_cut_by_server = outcome == CallOutcome::Reset && headers.contains_key(CUT_BY_SERVER);
        self.report(outcome);
    }

    /// Stores the status in `headers` for the metrics of a process behind this node, if it is a success or a failure.
    fn record_code(&mut self, headers: &HeaderMap) {
        if self.provider.upstream().is_none() {
            return;
        }
        let Some(status) = p2p_transport::status::code(headers) else { return };
        let Some(outcome) = attempt_outcome(headers) else { return };
        if outcome == CallOutcome::Success || outcome.class().failed {
            self.code = Some(counted_code(Code::from_bytes(status.as_bytes()), outcome));
        }
    }

    /// Records that the connection or stream broke, which counts as a failure unless this side reset it.
    pub(super) fn record_broken(&mut self, error: &(dyn Error + 'static)) {
        self.code = Some(Code::Unavailable);
        self.report(if is_local_reset(error) { CallOutcome::Cancelled } else { CallOutcome::Reset });
    }

    /// Reports `outcome` to the balancer. After the first outcome, only a reset is still reported: a stream succeeds with its
    /// first data, and may break later.
    fn report(&mut self, outcome: CallOutcome) {
        if self.is_reported && outcome != CallOutcome::Reset {
            return;
        }
        let now = now();
        let of_endpoint = self.outcome_for_balancer(outcome, now);
        if !self.is_reported
            && let Some(upstream) = self.provider.upstream()
        {
            upstream.record_outcome(self.began, self.outcome_for_deploy(outcome, now));
        }
        self.is_reported = true;
        let latency = self.latency(now);
        self.provider.end(now, &self.method, &mut self.endpoint_guard, of_endpoint, latency);
    }

    /// What `outcome` says about the endpoint, as opposed to the caller or the request.
    fn outcome_for_balancer(&self, mut outcome: CallOutcome, now: MonotonicTime) -> CallOutcome {
        // The status with which a lasting stream ends ejects nobody.
        if self.has_proved_stream(now) && !matches!(outcome, CallOutcome::Reset | CallOutcome::Success) {
            outcome = CallOutcome::ClientError;
        }
        if self.is_given_up_early(outcome, now) {
            return CallOutcome::Planned;
        }
        // A request that has failed elsewhere, too, may itself be the cause.
        if self.is_cut_by_server && self.is_repetition {
            return CallOutcome::Planned;
        }
        // Many web servers close the connection at an exception, where others respond with 500.
        if self.is_cut_by_server && self.rules.carries_http {
            return CallOutcome::ServerError("a closed connection");
        }
        outcome
    }

    /// What `outcome` says about a new release. A release that hangs shows only in callers that give up on an overdue response.
    fn outcome_for_deploy(&self, outcome: CallOutcome, now: MonotonicTime) -> CallOutcome {
        if self.is_given_up_early(outcome, now) {
            return CallOutcome::Cancelled;
        }
        let awaits_headers = self.headers_at.is_none() && self.call_kind != CallKind::Stream;
        if outcome == CallOutcome::Cancelled && awaits_headers { CallOutcome::Timeout } else { outcome }
    }

    /// Whether the caller gave up before a response was due. The response to a long poll is never due.
    fn is_given_up_early(&self, outcome: CallOutcome, now: MonotonicTime) -> bool {
        if self.is_long_poll {
            return matches!(outcome, CallOutcome::Cancelled | CallOutcome::Timeout);
        }
        outcome == CallOutcome::Cancelled
            && self.headers_at.is_none()
            && self.method.is_early(now.since(self.began))
    }

    /// Whether the call has proved to be a stream, by staying open for [`STREAM_AFTER`] after its headers.
    fn has_proved_stream(&self, now: MonotonicTime) -> bool {
        let Some(headers_at) = self.headers_at else { return false };
        self.call_kind != CallKind::Unary && now.since(headers_at) > STREAM_AFTER
    }

    /// The time until the response's headers, or until `now` without any. A stream has no latency.
    fn latency(&self, now: MonotonicTime) -> Option<Duration> {
        if self.call_kind == CallKind::Stream || self.has_proved_stream(now) {
            return None;
        }
        Some(self.headers_at.unwrap_or(now).since(self.began))
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        // An attempt that has no outcome yet was given up.
        self.report(CallOutcome::Cancelled);
        self.provider.in_flight.fetch_sub(1, Relaxed);
        if let Some(upstream) = self.provider.upstream()
            && let Some(code) = self.code
        {
            upstream.count_attempt(code);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{Registry, testing::host_orders};
    use p2p_balancer::CircuitState;
    use p2p_proto::v1::ServiceState;
    use p2p_telemetry::Metrics;
    use p2p_types::method::StreamingKind;
    use std::assert_matches;
    use tonic::Status;

    /// A process behind this node.
    fn process() -> (Arc<Endpoint>, Arc<Method>) {
        let registry = Registry::new("c1".parse().expect("a node id"), &Metrics::default());
        host_orders(&registry, StreamingKind::Unary, ServiceState::Serving);
        let method = registry.find("/shop.Orders/Get").expect("known");
        (method.instances[0].clone(), method)
    }

    #[test]
    fn a_cancelled_call_leaves_the_circuit_unchanged() {
        let (process, method) = process();
        let lost = || {
            p2p_transport::error::Fault::new(p2p_transport::error::Reason::ProviderLost, "down").to_status()
        };
        let responses = |status: Status| {
            Attempt::start(&process, &method, method.call_kind(), None, Instant::now())
                .record_head(&status.into_http::<Body>());
            process.snapshot().circuit
        };
        for _ in 0..4 {
            assert_eq!(responses(lost()), CircuitState::Closed);
        }
        for _ in 0..9 {
            assert_eq!(responses(Status::cancelled("gone")), CircuitState::Closed);
        }
        assert_matches!(responses(lost()), CircuitState::Open { .. }, "five in a row");
    }
}
