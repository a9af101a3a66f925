//! The retry loop. `outcome` says why an attempt has failed, and [`Attempts`] whether another follows. This waits for
//! responses, and enforces the budget and the deadline.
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
    outcome::{AttemptError, Outcome},
    resend::Resendable,
    timed_out,
    transport::SentOver,
};
use crate::registry::Method;
use futures_util::FutureExt as _;
use http::{Request, Response};
use p2p_auth::auth::Caller;
use p2p_core::{
    NodeId,
    balancer::{ATTEMPTS_MAX, Attempts, RetryReason},
    method::StreamingKind,
};
use p2p_runtime::error::Fault;
use p2p_transport::outgoing::{Ahead, Outgoing};
use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;

/// How often a waiting call that could move checks whether it should.
const HEDGE_INTERVAL: Duration = Duration::from_millis(200);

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
        let no_provider = || router.registry.no_provider(&method.info.path);
        if endpoints.local.is_empty() && endpoints.remote.is_empty() {
            return Err(no_provider());
        }
        let mut observer = Observer::take_from(self, &mut request);
        let carries_http = method.protocol().rules().carries_http;
        if let Some(entry_node) = self.caller.forwarded_by.as_ref().filter(|_| carries_http) {
            router.close_notices.read(entry_node, request.headers());
        }
        let ahead = match method.info.streaming {
            StreamingKind::Unary | StreamingKind::Server => Ahead::ToItsEnd,
            StreamingKind::Unspecified => Ahead::AsItIs,
            StreamingKind::Client | StreamingKind::Bidi => Ahead::Not,
        };
        let mut request = Resendable::new(Outgoing::of(request, ahead).await);
        let began = Instant::now();
        if self.is_entry() {
            router.budget().called(router.now());
        }
        let can_hedge = self.idempotent && request.is_complete();

        let mut attempts = Attempts::new(endpoints.tiers(), self.idempotent);
        let sent: [SentOver; ATTEMPTS_MAX] = Default::default();
        let mut running = [const { None }; ATTEMPTS_MAX];
        let mut failure = Failure::default();
        let first =
            endpoints.pick(method, self.deadline.map(Instant::into_std), || router.registry.has_zone());
        let mut next = first.map(|endpoint| attempts.first_at(endpoint));
        observer.worked_since(began.into_std());
        let (response, endpoint) = loop {
            let latest = attempts.tried().len().saturating_sub(1);
            if let Some(endpoint) = next.take() {
                observer.attempt(endpoints.get(endpoint));
                let mut copy = request.take(attempts.processed());
                if carries_http && endpoint >= endpoints.local.len() {
                    router.close_notices.attach(&endpoints.get(endpoint).node, copy.headers_mut());
                }
                if can_hedge && method.protocol().rules().hedges_silent_server {
                    self.share_hedges(&mut attempts, endpoint, copy.headers_mut());
                }
                running[latest] = Some(Box::pin(self.attempt(endpoint, copy, &sent[latest])));
            } else if running.iter().all(Option::is_none) {
                let (error, endpoint) = failure.0.ok_or_else(no_provider)?;
                if method.tries_closed_ports && self.is_entry() && !error.reason.is_possibly_processed() {
                    return Err(no_provider());
                }
                break (error.result?, endpoint);
            }
            let may_move = || can_hedge || sent[latest].get().is_none();
            match first_ready(&mut running, may_move).await {
                Some((number, Ok(response))) => break (response, attempts.tried()[number]),
                Some((number, Err(error))) => {
                    let reason = error.reason;
                    failure.record(error, number, &mut attempts, began);
                    next = request.rewind().then(|| self.retry(&mut attempts, number, reason)).flatten();
                    let Some(next) = next else { continue };
                    if let RetryReason::Pushback(pause) = reason {
                        let failed = |number, error| failure.record(error, number, &mut attempts, began);
                        let earlier = Box::pin(timeout(pause, first_response(&mut running, failed))).await;
                        if let Ok((number, response)) = earlier {
                            break (response, attempts.tried()[number]);
                        }
                    }
                    self.count_retry(next, reason);
                }
                None if may_move() => {
                    let waited = if can_hedge { began.elapsed() } else { Duration::ZERO };
                    next =
                        self.hedge(&mut attempts, &mut running, &sent, waited).filter(|_| request.rewind());
                }
                None => {}
            }
        };
        observer.responded(endpoints.get(endpoint), response.headers());
        if timed_out(response.headers(), self.deadline) {
            return Err(late());
        }
        observer.served(self, endpoint);
        Ok((response, endpoints.get(endpoint).node.clone()))
    }

    /// Whether the call entered the cluster here. Only that node repeats failed calls, or retries would multiply.
    pub(super) fn is_entry(&self) -> bool {
        self.caller.forwarded_by.is_none()
    }

    /// The endpoint to try after the attempt with this `number`, if the budget and the deadline allow it.
    fn retry(&self, attempts: &mut Attempts, number: usize, reason: RetryReason) -> Option<usize> {
        let router = self.router;
        let failed = attempts.tried()[number];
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

/// The error that the caller gets if no attempt succeeds, and its endpoint.
#[derive(Default)]
struct Failure(Option<(Box<AttemptError>, usize)>);

impl Failure {
    /// Records the end of the attempt with this `number`, of a call that `began` then.
    fn record(&mut self, error: Box<AttemptError>, number: usize, attempts: &mut Attempts, began: Instant) {
        if error.is_cut_by_server() {
            attempts.count_cut();
        }
        if !error.reason.is_possibly_processed() || began.elapsed() < HEDGE_INTERVAL {
            attempts.reclaim_hedges(number);
        }
        if self.0.as_ref().is_none_or(|(earlier, _)| error.supersedes(earlier)) {
            self.0 = Some((error, attempts.tried()[number]));
        }
    }
}

/// The first final response of the `running` attempts, with its index. It never resolves if all have `failed`.
async fn first_response(
    running: &mut [Option<impl Future<Output = Outcome> + Unpin>],
    mut failed: impl FnMut(usize, Box<AttemptError>),
) -> (usize, Response<Body>) {
    loop {
        match first_ready(running, || false).await {
            Some((number, Ok(response))) => return (number, response),
            Some((number, Err(error))) => failed(number, error),
            None => {}
        }
    }
}

/// Waits for one of the `running` attempts and removes it. Returns its index and output, or `None` after [`HEDGE_INTERVAL`] if
/// the call `may_move`.
fn first_ready<F: Future + Unpin>(
    running: &mut [Option<F>],
    may_move: impl Fn() -> bool,
) -> impl Future<Output = Option<(usize, F::Output)>> {
    let mut review = None;
    poll_fn(move |context| {
        for (index, attempt) in running.iter_mut().enumerate() {
            if let Some(Poll::Ready(output)) = attempt.as_mut().map(|future| future.poll_unpin(context)) {
                *attempt = None;
                return Poll::Ready(Some((index, output)));
            }
        }
        // Asked after the first poll, by which most attempts are sent and need no timer.
        let timer = review.get_or_insert_with(|| may_move().then(|| Box::pin(sleep(HEDGE_INTERVAL))));
        timer.as_mut().map_or(Poll::Pending, |timer| timer.poll_unpin(context).map(|()| None))
    })
}
