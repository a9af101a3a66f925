//! The retry loop, which enforces the budget and the deadline. `running` waits for the attempts, `outcome` says why one has
//! failed, and [`Attempts`] whether another follows.
//!
//! | the previous attempt | next attempt | takes from the budget |
//! |---|---|---|
//! | was not sent, or provably not processed | yes | no |
//! | still waits for a connection to an unreachable endpoint | in its place, at a healthy endpoint | no |
//! | waits for a node that has stopped responding, or is suspect | if idempotent: beside it, at a healthy endpoint | no |
//! | waits for a process that does not respond, and far longer than usual | the same, except for HTTP | yes, unless a new connection to it works |
//! | broke, and nothing of a response was passed on | if idempotent; only once if the server itself has cut it | yes |
//! | got UNAVAILABLE with `grpc-retry-pushback-ms` (gRFC A6) | if idempotent, after that time | yes |
//! | got any other response | no | |

use super::{
    Router,
    endpoints::Endpoints,
    late,
    observer::Observer,
    resend::Resendable,
    running::{Event, Failed, HEDGE_INTERVAL, Responded, Running},
    timed_out,
};
use crate::registry::Method;
use http::{Request, Response};
use p2p_auth::auth::Caller;
use p2p_core::{
    NodeId,
    balancer::{Attempts, CallKind, RetryReason},
    method::StreamingKind,
};
use p2p_runtime::error::Fault;
use p2p_transport::{
    connection::OutboundRequest,
    outgoing::{Ahead, Outgoing},
};
use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout};
use tonic::body::Body;

/// What all attempts of a call share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call<'a> {
    pub(super) router: &'a Router,
    pub(super) method: &'a Method,
    pub(super) caller: &'a Arc<Caller>,
    pub(super) deadline: Option<Instant>,
    pub(super) endpoints: Endpoints<'a>,
    /// Whether it may be repeated after it may have been processed.
    pub(super) idempotent: bool,
    /// Whether its server holds it on purpose.
    pub(super) is_long_poll: bool,
    /// What ties it to one endpoint, if it is not balanced.
    pub(super) key: Option<u64>,
}

impl Call<'_> {
    /// Makes attempts until one has a final response. Returns it with the node that gave it.
    pub(super) async fn run(
        &self,
        mut request: Box<Request<Body>>,
    ) -> Result<(Response<Body>, NodeId), Fault> {
        let Self { router, method, endpoints, .. } = self;
        if endpoints.local.is_empty() && endpoints.remote.is_empty() {
            return Err(router.registry.no_provider(&method.info.path));
        }
        // The clock is read again after each wait.
        let mut now = Instant::now();
        let observer = Observer::take_from(self, &mut request, now.into_std());
        let carries_http = method.protocol().rules().carries_http;
        if let Some(entry_node) = self.caller.forwarded_by.as_ref().filter(|_| carries_http) {
            router.close_notices.read(entry_node, request.headers());
        }
        let ahead = match method.info.streaming {
            StreamingKind::Unary | StreamingKind::Server => Ahead::ToItsEnd,
            StreamingKind::Unspecified => Ahead::AsItIs,
            StreamingKind::Client | StreamingKind::Bidi => Ahead::Not,
        };
        let mut request = Resendable::new(timed(&mut now, pin!(Outgoing::of(request, ahead))).await);
        let began = now;
        if self.is_entry() {
            router.budget().called(router.moment(now));
        }
        let can_hedge = self.idempotent && request.is_complete();

        let mut attempts = Attempts::new(endpoints.tiers(), self.idempotent);
        let mut running = Running::new();
        let mut failure = Failure { began, reported: None };
        let deadline = self.deadline.map(Instant::into_std);
        let first =
            endpoints.pick(method, self.workload(), now.into_std(), deadline, || router.registry.has_zone());
        let mut next = first.map(|endpoint| attempts.first_at(endpoint));
        let (response, endpoint) = loop {
            if let Some(endpoint) = next.take() {
                observer.attempt(endpoints.get(endpoint));
                let copy = self.request_for(endpoint, &mut request, &mut attempts);
                running.start(attempts.tried().len() - 1, endpoint, |sent| {
                    self.attempt(endpoint, copy, sent, now)
                });
            } else if running.all().is_empty() {
                break self.give_up(failure.reported)?;
            }
            match running.next(can_hedge).await {
                Event::Responded(responded) => break responded,
                // A hedge goes on beside the slow attempts.
                Event::Slow => {
                    let waited = if can_hedge { began.elapsed() } else { Duration::ZERO };
                    next = self.hedge(&mut attempts, &mut running, waited).filter(|_| request.rewind());
                }
                // A retry takes the place of the failed attempt.
                Event::Failed(failed) => {
                    let endpoint = failed.endpoint;
                    let reason = failed.error.reason;
                    failure.record(failed, &mut attempts);
                    next = request.rewind().then(|| self.retry(&mut attempts, endpoint, reason)).flatten();
                    let Some(next) = next else { continue };
                    // A pushback delays the retry, and a hedge may respond meanwhile.
                    if let RetryReason::Pushback(pause) = reason {
                        let hedged = running.first_response(|failed| failure.record(failed, &mut attempts));
                        if let Ok(responded) = Box::pin(timeout(pause, hedged)).await {
                            break responded;
                        }
                    }
                    self.count_retry(next, reason);
                }
            }
            now = Instant::now();
        };
        observer.responded(endpoints.get(endpoint), response.headers());
        if timed_out(response.headers(), self.deadline) {
            return Err(late());
        }
        observer.served(self, endpoint);
        Ok((response, endpoints.get(endpoint).node.clone()))
    }

    /// The kind of the call for the balancer, to which the duration of a long poll says nothing.
    pub(super) fn workload(&self) -> CallKind {
        if self.is_long_poll { CallKind::Stream } else { self.method.workload() }
    }

    /// Whether the call entered the cluster here. Only that node repeats failed calls, or retries would multiply.
    pub(super) fn is_entry(&self) -> bool {
        self.caller.forwarded_by.is_none()
    }

    /// The copy of `request` for an attempt at `endpoint`.
    fn request_for(
        &self,
        endpoint: usize,
        request: &mut Resendable,
        attempts: &mut Attempts,
    ) -> OutboundRequest {
        let rules = self.method.protocol().rules();
        let mut copy = request.take(attempts.processed());
        if rules.carries_http && endpoint >= self.endpoints.local.len() {
            self.router.close_notices.attach(&self.endpoints.get(endpoint).node, copy.headers_mut());
        }
        if self.idempotent && request.is_complete() && rules.hedges_silent_server {
            self.share_hedges(attempts, endpoint, copy.headers_mut());
        }
        copy
    }

    /// What the caller gets when no attempt is left: the response or the fault of the `reported` one.
    fn give_up(&self, reported: Option<Failed>) -> Result<Responded, Fault> {
        // That a port is still closed is no news.
        let is_no_news = |failed: &Failed| {
            self.method.tries_closed_ports && self.is_entry() && !failed.error.reason.is_possibly_processed()
        };
        match reported.filter(|failed| !is_no_news(failed)) {
            Some(Failed { error, endpoint, .. }) => Ok((error.result?, endpoint)),
            None => Err(self.router.registry.no_provider(&self.method.info.path)),
        }
    }

    /// The endpoint to try after an attempt at the endpoint `failed`, if the budget and the deadline allow it.
    fn retry(&self, attempts: &mut Attempts, failed: usize, reason: RetryReason) -> Option<usize> {
        let router = self.router;
        let pause = if let RetryReason::Pushback(pause) = reason { pause } else { Duration::ZERO };
        let late = self.deadline.is_some_and(|deadline| Instant::now() + pause >= deadline);
        if late || (reason.is_possibly_processed() && !self.is_entry()) {
            return None;
        }
        let look = self.endpoints.next_candidates(self.method, attempts.tried());
        let next = attempts.retry(failed, reason, look, &mut rand::rng())?;
        if reason.is_possibly_processed() && !router.budget().take(router.now()) {
            router.metrics.denied.inc();
            return None;
        }
        Some(next)
    }

    pub(super) fn count_retry(&self, next: usize, reason: RetryReason) {
        let node = &self.endpoints.get(next).node;
        p2p_runtime::debug!(peer.id = %node, method = %self.method.info.path, why = reason.word(), "retrying call");
        self.router.metrics.retried(reason);
    }
}

/// Awaits `step`, and brings `now` up to date if that took a wait.
pub(super) fn timed<F: Future>(now: &mut Instant, mut step: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let mut has_waited = false;
    poll_fn(move |context| {
        let polled = step.as_mut().poll(context);
        if std::mem::replace(&mut has_waited, true) {
            *now = Instant::now();
        }
        polled
    })
}

/// The failed attempts of a call.
struct Failure {
    began: Instant,
    /// The attempt whose error the caller gets if none succeeds.
    reported: Option<Failed>,
}

impl Failure {
    fn record(&mut self, failed: Failed, attempts: &mut Attempts) {
        if failed.error.is_cut_by_server() {
            attempts.count_cut();
        }
        if !failed.error.reason.is_possibly_processed() || self.began.elapsed() < HEDGE_INTERVAL {
            attempts.reclaim_hedges(failed.number);
        }
        if self.reported.as_ref().is_none_or(|earlier| failed.error.supersedes(&earlier.error)) {
            self.reported = Some(failed);
        }
    }
}
