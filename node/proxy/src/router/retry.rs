//! The retry loop. [`Attempts`] decides; this waits for responses, and enforces the budget and the deadline.
//!
//! | the previous attempt | next attempt | takes from the budget |
//! |---|---|---|
//! | was not sent, or provably not processed | yes | no |
//! | still waits for a connection to an unreachable endpoint | in its place, at a healthy endpoint | no |
//! | waits for an endpoint that has stopped responding | if idempotent: beside it, at a healthy endpoint | no |
//! | broke, and nothing of a response was passed on | if idempotent | yes |
//! | got UNAVAILABLE with `grpc-retry-pushback-ms` (gRFC A6) | if idempotent, after that time | yes |
//! | got any other response | no | |

use super::{
    Router, late, outcome::AttemptError, overhead::Overhead, resend::Resendable, timed_out,
    transport::SentOver,
};
use crate::{endpoint::Endpoint, registry::Method};
use futures_util::FutureExt as _;
use http::{Request, Response};
use p2p_auth::auth::Caller;
use p2p_core::{
    NodeId,
    balancer::{ATTEMPTS_MAX, Attempts, Candidate, Condition, Gate, Progress, RetryReason, Tiers},
    method::StreamingKind,
};
use p2p_runtime::error::Fault;
use p2p_transport::outgoing::{Ahead, Outgoing};
use std::{
    future::{pending, poll_fn},
    sync::{Arc, OnceLock},
    task::Poll,
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tonic::body::Body;

/// How often a waiting call that could move checks whether it should.
const HEDGE_INTERVAL: Duration = Duration::from_millis(200);

/// The endpoints that may serve a call.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Endpoints<'a> {
    pub(super) local: &'a [Arc<Endpoint>],
    pub(super) remote: &'a [Arc<Endpoint>],
    /// How many of `remote`, at its start, are in this node's zone.
    pub(super) near: usize,
    /// Whether each is meant for the first attempt; empty if all are.
    pub(super) preferred: &'a [bool],
}

impl<'a> Endpoints<'a> {
    pub(super) fn only(remote: &'a Arc<Endpoint>) -> Self {
        Self { remote: std::slice::from_ref(remote), ..Self::default() }
    }

    fn tiers(self) -> Tiers {
        Tiers { local: self.local.len(), near: self.near, far: self.remote.len() - self.near }
    }

    /// 0 at this node, 1 in its zone, 2 elsewhere.
    pub(super) fn tier(self, index: usize) -> usize {
        usize::from(index >= self.local.len()) + usize::from(index >= self.local.len() + self.near)
    }

    pub(super) fn get(self, index: usize) -> &'a Arc<Endpoint> {
        self.local.get(index).unwrap_or_else(|| &self.remote[index - self.local.len()])
    }

    fn candidates(self) -> impl Fn(usize) -> Candidate {
        Self { preferred: &[], ..self }.first_candidates()
    }

    /// An endpoint behind a relay is a last resort while a direct one is healthy.
    fn first_candidates(self) -> impl Fn(usize) -> Candidate {
        let (now, has_direct) = (std::time::Instant::now(), OnceLock::new());
        let is_meant = move |index| self.preferred.get(index) != Some(&false);
        let is_healthy = |candidate: Candidate| !matches!(candidate.gate, Gate::Shut { .. });
        let is_direct = move |index| {
            is_meant(index) && !self.get(index).is_relayed() && is_healthy(self.get(index).candidate(now))
        };
        move |index| {
            if !is_meant(index) {
                return Candidate { cost: f64::MAX, gate: Gate::Shut { left: Duration::MAX } };
            }
            let candidate = self.get(index).candidate(now);
            let yields = self.get(index).is_relayed()
                && is_healthy(candidate)
                && *has_direct.get_or_init(|| (0..self.local.len() + self.remote.len()).any(is_direct));
            if yields {
                Candidate { gate: Gate::Shut { left: Duration::ZERO }, ..candidate }
            } else {
                candidate
            }
        }
    }
}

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
}

impl Call<'_> {
    /// Makes attempts until one has a final response. Returns it with the node that gave it.
    pub(super) async fn run(
        self,
        mut request: Box<Request<Body>>,
    ) -> Result<(Response<Body>, NodeId), Fault> {
        let Self { router, method, endpoints, .. } = self;
        if endpoints.local.is_empty() && endpoints.remote.is_empty() {
            return Err(router.registry.no_provider(&method.info.path));
        }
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
        let mut next = attempts.first(endpoints.first_candidates(), &mut rand::rng());
        overhead.stop();
        let (response, endpoint) = loop {
            let latest = attempts.tried().len().saturating_sub(1);
            if let Some(endpoint) = next.take() {
                let copy = request.take(attempts.processed());
                running[latest] = Some(Box::pin(self.attempt(endpoints.get(endpoint), copy, &sent[latest])));
            } else if running.iter().all(Option::is_none) {
                let (error, endpoint) =
                    failure.ok_or_else(|| router.registry.no_provider(&method.info.path))?;
                break (error.result?, endpoint);
            }
            let review = async {
                if can_hedge || sent[latest].get().is_none() {
                    sleep(HEDGE_INTERVAL).await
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
                    next = self.hedge(&mut attempts, &mut running, &sent).filter(|_| request.rewind());
                }
                None => {}
            }
        };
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
        let next = attempts.retry(failed, reason, self.endpoints.candidates(), &mut rand::rng())?;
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
    ) -> Option<usize> {
        let (mut pending, mut reason) = (Vec::new(), RetryReason::NotSent);
        for (number, &endpoint) in
            attempts.tried().iter().enumerate().filter(|(number, _)| running[*number].is_some())
        {
            let connection = sent[number].get().inspect(|_| reason = RetryReason::Stalled);
            pending.push((
                endpoint,
                match connection.filter(|connection| connection.is_silent()) {
                    Some(silent) if silent.replaced.is_cancelled() => Progress::Replaced,
                    None if self.endpoints.get(endpoint).condition() == Condition::Responsive => {
                        Progress::Live
                    }
                    Some(_) | None => Progress::Stalled,
                },
            ));
        }
        let next = attempts.hedge(&pending, reason, self.endpoints.candidates(), &mut rand::rng())?;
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
