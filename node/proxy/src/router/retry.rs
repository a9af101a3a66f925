//! The retry loop: [`Call::run`] makes attempts until one has a final response, within the deadline and the retry budget.
//! `running` waits for the attempts, `outcome` says why an attempt has failed, and [`Attempts`] whether another follows.
//!
//! A *retry* replaces a failed attempt. A *hedge* runs beside an attempt that has stalled.
//!
//! | the previous attempt | next attempt | takes from the budget |
//! |---|---|---|
//! | was not sent, or provably not processed | yes | no |
//! | still waits for a connection to an unreachable endpoint | instead of it, at a healthy endpoint | no |
//! | is a TCP connection that a silent node has yet to accept | the same | no |
//! | is a TCP connection that broke before it was accepted | yes | no |
//! | waits for a node that has stopped responding, or is suspect | if idempotent: beside it, at a healthy endpoint | no |
//! | waits for a process that does not respond, and far longer than usual | the same, except for HTTP | yes, unless a new connection to it works |
//! | broke, and nothing of a response was passed on | if idempotent; only once if the server itself has cut it | yes |
//! | got UNAVAILABLE with `grpc-retry-pushback-ms` (gRFC A6) | if idempotent, after that time | yes |
//! | got any other response | no | |
//!
//! If a new connection to a silent process works, the fault was the old connection's, and the process is not overloaded.
//!
//! A provider with several instances hedges among them, too. One limit holds for both nodes together, so the entry node *lends*
//! some of the call's hedges to the provider with each attempt, and takes them back if the provider cannot have used them.

use super::{
    Router, deadline_exceeded,
    endpoints::{EndpointIndex, Endpoints},
    observer::Observer,
    outcome::Outcome,
    queue::QueueContext,
    resend::Resendable,
    running::{AttemptEvent, EndpointResponse, FailedAttempt, HEDGE_INTERVAL, Movable, RunningAttempts},
    timed_out,
};
use crate::{registry::Method, upstream::CallSlot};
use http::{HeaderMap, Request, Response};
use p2p_auth::Caller;
use p2p_balancer::{Attempts, CallKind, RetryReason};
use p2p_transport::{
    connection::OutboundRequest,
    error::Fault,
    outgoing::{Outgoing, Prefetch},
};
use p2p_types::{NodeId, method::StreamingKind};
use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout};
use tonic::body::Body;

/// The [`Call::affinity_key`] of calls that name their endpoint: calls with `p2p-target-node`, broadcasts, and resumed
/// connections.
pub(super) const UNBALANCED_KEY: u64 = 0;

/// What all attempts of a call share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call<'a> {
    pub(super) router: &'a Router,
    pub(super) method: &'a Method,
    pub(super) caller: &'a Arc<Caller>,
    pub(super) deadline: Option<Instant>,
    pub(super) endpoints: Endpoints<'a>,
    /// Whether the call may be repeated after it may have been processed.
    pub(super) idempotent: bool,
    /// Whether the server delays its response on purpose.
    pub(super) is_long_poll: bool,
    /// Whether its route has a `queue_timeout`, so that it may wait for a busy instance.
    pub(super) has_queue: bool,
    /// Set at the entry node if the call comes from the queue.
    pub(super) queue_context: Option<&'a QueueContext>,
    /// What ties an unbalanced call to one endpoint: the hash of its `hash_on` header, or [`UNBALANCED_KEY`].
    pub(super) affinity_key: Option<u64>,
}

impl Call<'_> {
    /// Makes attempts until one has a final response. Returns that response with the node that gave it.
    pub(super) async fn run(
        &self,
        mut request: Box<Request<Body>>,
    ) -> Result<(Response<Body>, NodeId), Fault> {
        if self.endpoints.is_empty() {
            return Err(self.no_provider());
        }
        // Reading the clock is costly, so `now` is passed on, and renewed only after a wait.
        let mut now = Instant::now();

        // 1. Take from the request what is meant for this node.
        let observer = Observer::take_from(self, &mut request, now.into_std());
        self.read_close_notices(request.headers());
        let mut reserved_slot = self.redeem_reservation(request.headers());

        // 2. Read ahead in the body, so that a small request can be sent more than once.
        let outgoing = await_and_update_now(&mut now, pin!(Outgoing::of(request, self.read_ahead()))).await;
        let mut request = Resendable::new(outgoing);
        if self.is_entry() {
            // Each call adds a fraction of a retry to the budget.
            self.router.retry_budget().record_call(self.router.monotonic_time(now));
        }

        // 3. Choose the first endpoint. `attempts` has the limits on attempts and the endpoints that were tried, `running` the
        // attempts in progress, and `failures` the error for the caller.
        let mut attempts = Attempts::new(self.endpoints.tiers(), self.idempotent);
        let mut running = RunningAttempts::new();
        let mut failures = FailedAttempts { call_began: now, for_caller: None };
        let mut next_endpoint = self.choose_first(&mut attempts, &mut reserved_slot, now);

        let response = loop {
            // 4. Start an attempt at the chosen endpoint. With no such endpoint and no running attempt, the call has failed.
            if let Some(endpoint) = next_endpoint.take() {
                observer.record_attempt(self.endpoints.get(endpoint));
                let copy = self.request_for(endpoint, &mut request, &mut attempts);
                let number = attempts.tried().len() - 1;
                running.start(number, endpoint, |send_state| {
                    self.attempt(endpoint, copy, reserved_slot.take(), send_state, now)
                });
            } else if running.is_empty() {
                // The call may go on to wait in the queue, where the removal of its last provider must not end it.
                self.caller.unbind_provider();
                if let Some(offer) = self.offer_to_wait(&mut failures.for_caller) {
                    return Ok(offer);
                }
                break self.give_up(failures.for_caller)?;
            }

            // 5. Wait for the running attempts. A response ends the loop, a stall may lead to a hedge, and a failure to a retry.
            match running.next(self.movable(&request)).await {
                AttemptEvent::Responded(response) => break response,
                AttemptEvent::Slow => {
                    next_endpoint =
                        self.prepare_hedge(&mut request, &mut attempts, &mut running, failures.call_began);
                }
                AttemptEvent::Failed(failed) => {
                    let reason = self.reason_to_retry(&failed, &request);
                    next_endpoint =
                        self.prepare_retry(failed, reason, &mut request, &mut attempts, &mut failures);
                    if let Some(endpoint) = next_endpoint {
                        if let RetryReason::Pushback(delay) = reason {
                            // Boxed, so that this rare wait does not enlarge the future of every call.
                            let pushback = Box::pin(wait_out_pushback(
                                delay,
                                &mut running,
                                &mut failures,
                                &mut attempts,
                            ));
                            if let Some(response_to_hedge) = pushback.await {
                                break response_to_hedge;
                            }
                        }
                        self.count_retry(endpoint, reason);
                    }
                }
            }
            now = Instant::now();
        };
        let (response, provider) = self.finish(response, &observer)?;
        // The call is bound to its latest attempt, but an earlier attempt may have overtaken its hedge.
        if attempts.tried().len() > 1 {
            self.bind_provider(&provider)?;
        }
        Ok((response, provider))
    }

    /// [`Router::bind_provider`], except for a unary call, which ends soon anyway.
    pub(super) fn bind_provider(&self, provider: &NodeId) -> Result<(), Fault> {
        if self.call_kind() == CallKind::Unary {
            return Ok(());
        }
        self.router.bind_provider(self.method, self.caller, provider)
    }

    /// Chooses the endpoint of a hedge, and rewinds `request` for it. `None` if no hedge is due, or the beginning of `request` is
    /// no longer buffered.
    fn prepare_hedge<F: Future<Output = Outcome>>(
        &self,
        request: &mut Resendable,
        attempts: &mut Attempts,
        running: &mut RunningAttempts<F>,
        call_began: Instant,
    ) -> Option<EndpointIndex> {
        let endpoint = self.choose_hedge(attempts, running, request, call_began)?;
        if !request.rewind() {
            return None;
        }
        Some(endpoint)
    }

    /// Records the `failed` attempt, rewinds `request`, and chooses the endpoint of a retry. `None` if the beginning of `request`
    /// is no longer buffered, or no retry is allowed.
    fn prepare_retry(
        &self,
        failed: FailedAttempt,
        reason: RetryReason,
        request: &mut Resendable,
        attempts: &mut Attempts,
        failures: &mut FailedAttempts,
    ) -> Option<EndpointIndex> {
        let failed_at = failed.endpoint;
        self.record_for_queue(&failed, attempts);
        failures.record(failed, attempts);
        if !request.rewind() {
            return None;
        }
        self.choose_retry(attempts, failed_at, reason)
    }

    /// The kind of the call for the balancer. A long poll is treated as a stream, since its duration says nothing about the
    /// server.
    pub(super) fn call_kind(&self) -> CallKind {
        if self.is_long_poll { CallKind::Stream } else { self.method.call_kind() }
    }

    /// Whether the call entered the cluster here. Only the entry node repeats failed calls, or retries would multiply.
    pub(super) fn is_entry(&self) -> bool {
        self.caller.forwarded_by.is_none()
    }

    /// Closes this node's connections to HTTP servers whose clients have gone. A server connection is never shared between
    /// clients, since a server may tie a login to it. Entry nodes name the clients that have gone in the `headers` of later
    /// requests.
    fn read_close_notices(&self, headers: &HeaderMap) {
        if self.method.protocol().rules().carries_http
            && let Some(entry_node) = &self.caller.forwarded_by
        {
            self.router.close_notices.read(entry_node, headers);
        }
    }

    /// How much of the request to read before the first attempt. A client that streams may wait for a response first.
    fn read_ahead(&self) -> Prefetch {
        match self.method.info.streaming {
            StreamingKind::Unary | StreamingKind::Server => Prefetch::Whole,
            StreamingKind::Unspecified => Prefetch::Available,
            StreamingKind::Client | StreamingKind::Bidi => Prefetch::Nothing,
        }
    }

    /// Until when the call may move to another endpoint while an attempt is running.
    pub(super) fn movable(&self, request: &Resendable) -> Movable {
        // A new TCP connection can move while it has sent no byte. A resumed connection names its endpoint, and stays.
        let names_its_endpoint = self.affinity_key == Some(UNBALANCED_KEY);
        let is_new_connection =
            self.method.protocol().carries_connections() && self.is_entry() && !names_its_endpoint;
        if is_new_connection && request.is_unread() {
            return Movable::UntilAccepted;
        }
        // Any other call can move after it was sent only if it is idempotent, and this node has buffered its whole request.
        if self.idempotent && request.is_complete() { Movable::Always } else { Movable::UntilSent }
    }

    /// Why the `failed` attempt may be repeated. A TCP connection that broke before it was accepted has sent no byte to a
    /// server, so it is treated as `Closed` (not processed) rather than `Lost` (perhaps processed), and its retry is free. The
    /// usual cause is a pooled connection to the provider that has died unnoticed.
    fn reason_to_retry(&self, failed: &FailedAttempt, request: &Resendable) -> RetryReason {
        let reason = failed.error.reason;
        if reason == RetryReason::Lost && self.movable(request) == Movable::UntilAccepted {
            return RetryReason::Closed;
        }
        reason
    }

    /// Chooses the endpoint of the first attempt, and records it in `attempts`. An endpoint that has reserved a slot for the call
    /// comes first; otherwise the balancer picks.
    fn choose_first(
        &self,
        attempts: &mut Attempts,
        reserved_slot: &mut Option<CallSlot>,
        now: Instant,
    ) -> Option<EndpointIndex> {
        if let Some(first) = self.reserved_endpoint(reserved_slot.as_ref()) {
            attempts.first_at(first.position());
            return Some(first);
        }
        // A reserved slot whose instance is not among the endpoints is of no use, so it is freed.
        *reserved_slot = None;
        let deadline = self.deadline.map(Instant::into_std);
        let has_zone = || self.router.registry.has_zone();
        let first = self.endpoints.pick(self.method, self.call_kind(), now.into_std(), deadline, has_zone)?;
        attempts.first_at(first.position());
        Some(first)
    }

    /// Chooses the endpoint of a retry after an attempt has failed for `reason`, and records it in `attempts`. Returns `None` if
    /// one of four rules forbids a retry.
    fn choose_retry(
        &self,
        attempts: &mut Attempts,
        failed_at: EndpointIndex,
        reason: RetryReason,
    ) -> Option<EndpointIndex> {
        // 1. The retry must start before the deadline.
        if self.is_too_late_to_retry(reason) {
            return None;
        }
        // 2. Only the entry node repeats a call that a server may have processed.
        let is_repetition = reason.is_possibly_processed();
        if is_repetition && !self.is_entry() {
            return None;
        }
        // 3. The call must be idempotent for a repetition, and must have an attempt and an endpoint left.
        let candidates = self.endpoints.next_candidates(self.method, attempts.tried());
        let position = attempts.retry(failed_at.position(), reason, candidates, &mut rand::rng())?;
        // 4. A repetition must fit into the retry budget. Other retries add no load to a service, and are free.
        if is_repetition && !self.router.retry_budget().take(self.router.now()) {
            self.router.metrics.denied.inc();
            return None;
        }
        Some(EndpointIndex::new(position))
    }

    /// Whether the deadline passes before a retry could start, which a pushback delays.
    fn is_too_late_to_retry(&self, reason: RetryReason) -> bool {
        let Some(deadline) = self.deadline else { return false };
        let delay = if let RetryReason::Pushback(delay) = reason { delay } else { Duration::ZERO };
        Instant::now() + delay >= deadline
    }

    /// The copy of `request` for an attempt at `endpoint`. Its headers tell the provider which HTTP clients have gone, and how
    /// many hedges it may make among its own instances. Those hedges are deducted from `attempts`.
    fn request_for(
        &self,
        endpoint: EndpointIndex,
        request: &mut Resendable,
        attempts: &mut Attempts,
    ) -> OutboundRequest {
        // The copy tells the server, in `grpc-previous-rpc-attempts`, how many earlier attempts it may have processed.
        let mut copy = request.take(attempts.processed());
        if self.method.protocol().rules().carries_http && !self.endpoints.is_local(endpoint) {
            let provider = &self.endpoints.get(endpoint).node;
            self.router.close_notices.attach(provider, copy.headers_mut());
        }
        if self.hedges_silent_server(request) {
            self.share_hedges(attempts, endpoint, copy.headers_mut());
        }
        copy
    }

    /// Logs and counts a retry or hedge that goes to `endpoint`.
    pub(super) fn count_retry(&self, endpoint: EndpointIndex, reason: RetryReason) {
        let node = &self.endpoints.get(endpoint).node;
        p2p_types::debug!(peer.id = %node, method = %self.method.info.path, why = reason.as_str(), "retrying call");
        self.router.metrics.count_retry(reason);
    }

    /// What the caller gets when no attempt is left: the response or the fault of the `failure`.
    fn give_up(&self, failure: Option<FailedAttempt>) -> Result<EndpointResponse, Fault> {
        let Some(FailedAttempt { error, endpoint, .. }) = failure else { return Err(self.no_provider()) };
        // No instance was serving, so this TCP connection has tried the instances whose port was closed at their last check. If
        // the ports are still closed, the caller should learn that there is no provider.
        if self.method.tries_closed_ports && self.is_entry() && !error.reason.is_possibly_processed() {
            return Err(self.no_provider());
        }
        let response = error.result?;
        Ok(EndpointResponse { response, endpoint })
    }

    /// Records the final response, and returns it with its node. A failure at the deadline is reported as a timeout.
    fn finish(&self, last: EndpointResponse, observer: &Observer) -> Result<(Response<Body>, NodeId), Fault> {
        let EndpointResponse { response, endpoint: index } = last;
        let endpoint = self.endpoints.get(index);
        observer.record_response(endpoint, response.headers());
        if timed_out(response.headers(), self.deadline) {
            return Err(deadline_exceeded());
        }
        observer.count_served(self, index);
        Ok((response, endpoint.node.clone()))
    }

    fn no_provider(&self) -> Fault {
        self.router.registry.no_provider(&self.method.info.path)
    }
}

/// What a `queue_timeout` adds to the retry loop; `queue/mod.rs` has the rest.
///
/// 1. A provider whose instances are all busy responds with an offer to wait.
/// 2. The queue of the entry node keeps the request, and sends that provider a ticket.
/// 3. The provider reserves its next free slot for the ticket.
/// 4. The queue runs the call again, with a [`QueueContext`] that names the provider, and the provider redeems the reservation.
impl Call<'_> {
    /// Takes the slot that this node has reserved for the call, if its `headers` name a reservation.
    fn redeem_reservation(&self, headers: &HeaderMap) -> Option<CallSlot> {
        if !self.has_queue {
            return None;
        }
        self.router.queue.redeem(headers, self.caller)
    }

    /// The provider at which the queue of this node has reserved a slot for the call.
    pub(super) fn reserved_at(&self) -> Option<&NodeId> {
        self.queue_context?.reserved_at.as_ref()
    }

    /// The endpoint that has reserved a slot for the call: the local instance of `slot`, or else the node that the queue names.
    fn reserved_endpoint(&self, slot: Option<&CallSlot>) -> Option<EndpointIndex> {
        let endpoints = self.endpoints;
        if let Some(slot) = slot {
            let has_slot =
                |index: &_| endpoints.get(*index).upstream().is_some_and(|upstream| slot.is_at(upstream));
            return endpoints.indices().find(has_slot);
        }
        let node = self.reserved_at()?;
        endpoints.indices().find(|index| !endpoints.is_local(*index) && endpoints.get(*index).node == *node)
    }

    /// Reports to the queue how many calls wait at the provider of the `failed` attempt. A call that can wait for a busy endpoint
    /// is also kept away from ejected endpoints.
    fn record_for_queue(&self, failed: &FailedAttempt, attempts: &mut Attempts) {
        if self.has_queue && failed.error.is_busy() {
            attempts.keep_to_healthy();
        }
        if let Some(queue_context) = self.queue_context {
            queue_context.record_depth(&self.endpoints.get(failed.endpoint).node, failed.error.queue_depth);
        }
    }

    /// At a provider whose instances are all busy, turns that `failure` into an offer to wait, if the call's route has a queue.
    fn offer_to_wait(&self, failure: &mut Option<FailedAttempt>) -> Option<(Response<Body>, NodeId)> {
        if !self.has_queue || self.is_entry() {
            return None;
        }
        let busy = failure.take_if(|failed| failed.error.is_busy())?;
        Some((busy.error.into_offer(), self.router.registry.node().clone()))
    }
}

/// Waits for the `delay` that a server has requested. If a hedge that is still `running` responds meanwhile, returns its
/// response, which makes the retry needless.
async fn wait_out_pushback<F: Future<Output = Outcome>>(
    delay: Duration,
    running: &mut RunningAttempts<F>,
    failures: &mut FailedAttempts,
    attempts: &mut Attempts,
) -> Option<EndpointResponse> {
    let response = running.first_response(|failed| failures.record(failed, attempts));
    timeout(delay, response).await.ok()
}

/// Awaits `step`, and brings `now` up to date if that took a wait. A step that is ready at once costs no reading of the clock.
pub(super) fn await_and_update_now<F: Future>(
    now: &mut Instant,
    mut step: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    let mut has_waited = false;
    poll_fn(move |context| {
        let polled = step.as_mut().poll(context);
        if has_waited {
            *now = Instant::now();
        }
        // Any further poll follows a wait.
        has_waited = true;
        polled
    })
}

/// The failed attempts of a call.
struct FailedAttempts {
    /// When the call began, which shows whether a provider has had the time to hedge.
    call_began: Instant,
    /// The attempt whose error the caller gets if no attempt succeeds.
    for_caller: Option<FailedAttempt>,
}

impl FailedAttempts {
    /// Records in `attempts` what the `failed` attempt has used up, and stores its error if the caller should get that error.
    fn record(&mut self, failed: FailedAttempt, attempts: &mut Attempts) {
        if failed.error.is_cut_by_server() {
            attempts.count_cut();
        }
        if !self.provider_may_have_hedged(&failed) {
            attempts.reclaim_hedges(failed.number);
        }
        if self.for_caller.as_ref().is_none_or(|earlier| failed.error.supersedes(&earlier.error)) {
            self.for_caller = Some(failed);
        }
    }

    /// A provider hedges among its instances only if it has taken the request, and not before [`HEDGE_INTERVAL`].
    fn provider_may_have_hedged(&self, failed: &FailedAttempt) -> bool {
        failed.error.reason.is_possibly_processed() && self.call_began.elapsed() >= HEDGE_INTERVAL
    }
}
