//! The retry loop. [`Attempts`] decides; this waits for responses, and enforces the budget and the deadline.
//!
//! | the previous attempt | next attempt | takes from the budget |
//! |---|---|---|
//! | was not sent, or provably not processed | yes | no |
//! | still waits for a connection to an unreachable endpoint | in its place, at a healthy endpoint | no |
//! | waits for a node that has stopped responding | if idempotent: beside it, at a healthy endpoint | no |
//! | waits for a process that does not respond, and far longer than usual | the same, except for HTTP | yes |
//! | broke, and nothing of a response was passed on | if idempotent | yes |
//! | got UNAVAILABLE with `grpc-retry-pushback-ms` (gRFC A6) | if idempotent, after that time | yes |
//! | got any other response | no | |

use super::{
    ClientConnection, Router, endpoints::Endpoints, late, outcome::AttemptError, overhead::Overhead,
    resend::Resendable, timed_out, transport::SentOver,
};
use crate::{insight::Trail, registry::Method, upstream::Upstream};
use futures_util::FutureExt as _;
use http::{Request, Response};
use p2p_auth::auth::Caller;
use p2p_core::{
    NodeId, Protocol,
    balancer::{ATTEMPTS_MAX, Attempts, Condition, Progress, RetryReason},
    method::StreamingKind,
};
use p2p_runtime::error::Fault;
use p2p_transport::outgoing::{Ahead, Outgoing};
use std::{
    future::{pending, poll_fn},
    sync::Arc,
    task::Poll,
    time::Duration,
};
use tokio::time::{Instant, sleep};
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
    fn first(&self, attempts: &mut Attempts) -> Option<usize> {
        let has_zone = || self.router.registry.has_zone();
        let chosen = self.endpoints.pick(self.method, self.deadline.map(Instant::into_std), has_zone)?;
        Some(attempts.first_at(chosen))
    }

    /// Makes attempts until one has a final response. Returns it with the node that gave it.
    pub(super) async fn run(
        &self,
        mut request: Box<Request<Body>>,
    ) -> Result<(Response<Body>, NodeId), Fault> {
        let Self { router, method, endpoints, .. } = self;
        if endpoints.local.is_empty() && endpoints.remote.is_empty() {
            return Err(router.registry.no_provider(&method.info.path));
        }
        let trail = request.extensions_mut().remove::<Arc<Trail>>();
        let is_http_entry = method.protocol() == Protocol::Http && self.is_entry();
        let client = is_http_entry.then(|| ClientConnection::take_from(&mut request)).flatten();
        // Not measured for calls that this node makes on a caller's behalf: they also wait for descriptors and for their turn.
        let direct = std::mem::take(request.extensions_mut()).get::<Arc<Caller>>().is_some();
        let mut overhead = Overhead::since(self.caller.arrived);
        overhead.stop();
        let ahead = match method.info.streaming {
            StreamingKind::Unary | StreamingKind::Server => Ahead::ToItsEnd,
            StreamingKind::Unspecified => Ahead::AsItIs,
            StreamingKind::Client | StreamingKind::Bidi => Ahead::Not,
        };
        let mut request = Resendable::new(Outgoing::of(request, ahead).await);
        overhead.go_on();
        if self.is_entry() {
            router.budget().called(router.now());
        }
        let can_hedge = self.idempotent && request.is_complete();

        let mut attempts = Attempts::new(endpoints.tiers(), self.idempotent);
        let sent: [SentOver; ATTEMPTS_MAX] = Default::default();
        let mut running = [const { None }; ATTEMPTS_MAX];
        let mut failure: Option<(Box<AttemptError>, usize)> = None;
        let mut next = self.first(&mut attempts);
        let began = can_hedge.then(Instant::now);
        overhead.stop();
        let (response, endpoint) = loop {
            let latest = attempts.tried().len().saturating_sub(1);
            if let Some(endpoint) = next.take() {
                if let Some(trail) = &trail {
                    let endpoint = endpoints.get(endpoint);
                    trail.attempt(&endpoint.node, endpoint.upstream().and_then(Upstream::instance));
                }
                let copy = request.take(attempts.processed());
                running[latest] = Some(Box::pin(self.attempt(endpoint, copy, &sent[latest])));
            } else if running.iter().all(Option::is_none) {
                let (error, endpoint) =
                    failure.ok_or_else(|| router.registry.no_provider(&method.info.path))?;
                break (error.result?, endpoint);
            }
            let review = async {
                if can_hedge || sent[latest].get().is_none() {
                    Box::pin(sleep(HEDGE_INTERVAL)).await
                } else {
                    pending().await
                }
            };
            let ended = tokio::select! {
                biased;
                ended = first_ready(&mut running) => Some(ended),
                () = review => None,
            };
            match ended {
                Some((number, Ok(response))) => break (response, attempts.tried()[number]),
                Some((number, Err(error))) => {
                    let endpoint = attempts.tried()[number];
                    if request.rewind() {
                        next = Box::pin(self.retry(&mut attempts, endpoint, error.reason)).await;
                    }
                    if failure.as_ref().is_none_or(|(earlier, _)| error.supersedes(earlier)) {
                        failure = Some((error, endpoint));
                    }
                }
                None if can_hedge || sent[latest].get().is_none() => {
                    let waited = began.map_or(Duration::ZERO, |began| began.elapsed());
                    next =
                        self.hedge(&mut attempts, &mut running, &sent, waited).filter(|_| request.rewind());
                }
                None => {}
            }
        };
        if let Some(trail) = trail {
            trail.served(&endpoints.get(endpoint).node, response.headers());
        }
        if let Some(client) = client {
            client.note_response(endpoints.get(endpoint), response.headers());
        }
        if timed_out(response.headers(), self.deadline) {
            return Err(late());
        }
        if endpoint < endpoints.local.len() {
            router.metrics.served_here.inc();
        } else {
            router.metrics.forwarded(direct.then_some(&overhead));
        }
        Ok((response, endpoints.get(endpoint).node.clone()))
    }

    /// Whether the call entered the cluster here. Only that node repeats failed calls, or retries would multiply.
    pub(super) fn is_entry(&self) -> bool {
        self.caller.forwarded_by.is_none()
    }

    /// The endpoint to try after `failed`, if the budget and the deadline allow it. Waits for the service's pushback.
    async fn retry(&self, attempts: &mut Attempts, failed: usize, reason: RetryReason) -> Option<usize> {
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
        if !pause.is_zero() {
            sleep(pause).await;
        }
        self.count_retry(next, reason);
        Some(next)
    }

    /// A healthy endpoint, if most `running` attempts have stalled. Those that were sent go on, so a false alarm fails no call.
    fn hedge<F>(
        &self,
        attempts: &mut Attempts,
        running: &mut [Option<F>],
        sent: &[SentOver],
        waited: Duration,
    ) -> Option<usize> {
        let (mut pending, mut reason, mut may_be_busy) = (Vec::new(), RetryReason::NotSent, false);
        // A slow page can be what silences a web server, and would silence the next one, too.
        let overdue =
            self.method.protocol() != Protocol::Http && self.method.balancer().is_worth_hedging(waited);
        for (number, &endpoint) in
            attempts.tried().iter().enumerate().filter(|(number, _)| running[*number].is_some())
        {
            let connection = sent[number].get().inspect(|_| reason = RetryReason::Stalled);
            let silent = connection.as_ref().filter(|connection| connection.is_silent());
            let condition = self.endpoints.get(endpoint).condition();
            // A node responds to probes itself; a process whose workers are all taken does not.
            let is_process = match silent {
                Some(_) => endpoint < self.endpoints.local.len(),
                None => connection.is_some() && condition == Condition::Unresponsive,
            };
            let progress = match silent {
                Some(silent) if silent.replaced.is_cancelled() && (overdue || !is_process) => {
                    Progress::Replaced
                }
                None if condition == Condition::Responsive => Progress::Live,
                Some(_) | None if is_process && !overdue => Progress::Live,
                Some(_) | None => Progress::Stalled,
            };
            may_be_busy |= is_process && progress == Progress::Stalled;
            pending.push((endpoint, progress));
        }
        let look = self.endpoints.next_candidates(self.method, attempts.tried());
        let mut hedged = attempts.clone();
        let next = hedged.hedge(&pending, reason, look, &mut rand::rng())?;
        if may_be_busy && !self.router.budget().take(self.router.now()) {
            return None;
        }
        *attempts = hedged;
        if reason == RetryReason::NotSent {
            running.fill_with(|| None);
        }
        self.count_retry(next, reason);
        Some(next)
    }

    fn count_retry(&self, next: usize, reason: RetryReason) {
        let node = &self.endpoints.get(next).node;
        p2p_runtime::debug!(peer.id = %node, method = %self.method.info.path, why = reason.word(), "retrying call");
        self.router.metrics.retried(reason);
    }
}

/// Waits for one of `futures` and removes it. Returns its index and output.
fn first_ready<F: Future + Unpin>(futures: &mut [Option<F>]) -> impl Future<Output = (usize, F::Output)> {
    poll_fn(|context| {
        for (index, slot) in futures.iter_mut().enumerate() {
            if let Some(Poll::Ready(output)) = slot.as_mut().map(|future| future.poll_unpin(context)) {
                *slot = None;
                return Poll::Ready((index, output));
            }
        }
        Poll::Pending
    })
}
