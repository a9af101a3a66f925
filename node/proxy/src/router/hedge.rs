//! Hedging: a further attempt beside attempts that have stalled. This file finds the stalled attempts, and [`Attempts::hedge`]
//! decides whether a hedge follows.
//!
//! An endpoint is *silent* if it does not respond to probes. An attempt there may stay open until its deadline, so no retry would
//! follow in time. A provider may hedge among its own instances, too, so the entry node *lends* it some of the call's attempts.
//!
//! A call is *overdue* once it has waited far longer than recent calls of its method. Until then, a silent process may just be
//! busy.

use super::{
    endpoints::EndpointIndex,
    outcome::Outcome,
    resend::Resendable,
    retry::Call,
    running::{Movable, RunningAttempts},
};
use http::{HeaderMap, HeaderName};
use p2p_balancer::{Attempts, Condition, Progress, RetryReason};
use p2p_transport::{liveness::Liveness, lookup::Lookup as _};
use tokio::time::Instant;

/// Tells a provider with several instances how often it may hedge.
const HEDGES: HeaderName = HeaderName::from_static("p2p-hedges");

/// What is known when the endpoint of an attempt does not respond.
struct Silence {
    /// Whether a process is silent, rather than a node. A node responds to probes itself; a process whose workers are all taken
    /// does not, so it may just be busy.
    is_of_process: bool,
    /// Whether a new connection to the endpoint works.
    is_replaced: bool,
}

/// How the running attempts of a call are doing.
struct ProgressReport {
    /// The position of each attempt's endpoint, and its progress, as [`Attempts::hedge`] takes them.
    pending: Vec<(usize, Progress)>,
    /// Whether any attempt has sent something that a server could process.
    is_sent: bool,
    /// Whether an attempt has stalled at a process that may just be busy.
    may_be_busy: bool,
}

impl Call<'_> {
    /// Whether a call with this `request` is hedged once it is overdue at a silent process.
    pub(super) fn hedges_silent_server(&self, request: &Resendable) -> bool {
        self.movable(request) == Movable::Always && self.method.protocol().rules().hedges_silent_server
    }

    /// Makes the limit on attempts hold for entry node and provider together. `headers` are those of an attempt at `endpoint`.
    pub(super) fn share_hedges(
        &self,
        attempts: &mut Attempts,
        endpoint: EndpointIndex,
        headers: &mut HeaderMap,
    ) {
        // A provider keeps within what its entry node has lent.
        if let Some(lent) = take_lent_hedges(headers) {
            attempts.limit_hedges(lent);
        }
        // An entry node lends hedges to a provider that has a further instance for them.
        let instances = self.endpoints.get(endpoint).instances();
        if instances > 1 {
            headers.insert(HEDGES, attempts.lend_hedges(instances).into());
        }
    }

    /// Chooses a healthy endpoint if most `running` attempts have stalled, and records it in `attempts`. Attempts that were sent
    /// go on, so a false alarm fails no call. If no attempt was sent, all are cancelled.
    pub(super) fn choose_hedge<F: Future<Output = Outcome>>(
        &self,
        attempts: &mut Attempts,
        running: &mut RunningAttempts<F>,
        request: &Resendable,
        call_began: Instant,
    ) -> Option<EndpointIndex> {
        let report = self.progress_report(running, request, call_began);
        let reason = if report.is_sent { RetryReason::Stalled } else { RetryReason::NotSent };
        let candidates = self.endpoints.next_candidates(self.method, attempts.tried());
        // On a copy, so that a hedge that the budget denies leaves no trace.
        let mut with_hedge = attempts.clone();
        let position = with_hedge.hedge(&report.pending, reason, candidates, &mut rand::rng())?;
        // A hedge adds to the load of a process that may just be busy, so such a hedge must take from the retry budget.
        if report.may_be_busy && !self.router.retry_budget().take(self.router.now()) {
            return None;
        }
        *attempts = with_hedge;
        if !report.is_sent {
            for number in running.cancel() {
                attempts.reclaim_hedges(number);
            }
        }
        let endpoint = EndpointIndex::new(position);
        self.count_retry(endpoint, reason);
        Some(endpoint)
    }

    /// Finds the progress of each `running` attempt. An attempt at a silent process is treated as live until the call is overdue.
    fn progress_report<F: Future<Output = Outcome>>(
        &self,
        running: &RunningAttempts<F>,
        request: &Resendable,
        call_began: Instant,
    ) -> ProgressReport {
        let is_overdue = self.hedges_silent_server(request)
            && self.method.balancer().is_worth_hedging(call_began.elapsed());
        let mut report = ProgressReport { pending: Vec::new(), is_sent: false, may_be_busy: false };
        // The data of a TCP connection is not read before a provider has accepted it, so its request alone does not count as
        // sent.
        let has_sent_no_data = self.movable(request) == Movable::UntilAccepted;
        for attempt in running.all() {
            let connection = attempt.send_state.connection();
            if connection.is_some() && !has_sent_no_data {
                report.is_sent = true;
            }
            let progress = match self.silence(attempt.endpoint, connection.as_deref()) {
                None => Progress::Live,
                Some(silence) if silence.is_of_process && !is_overdue => Progress::Live,
                Some(silence) if silence.is_replaced => Progress::Replaced,
                Some(silence) => {
                    report.may_be_busy |= silence.is_of_process;
                    Progress::Stalled
                }
            };
            report.pending.push((attempt.endpoint.position(), progress));
        }
        report
    }

    /// How `endpoint` is silent; `None` if it responds. `connection` has taken the request of the attempt, if that was sent.
    fn silence(&self, endpoint: EndpointIndex, connection: Option<&Liveness>) -> Option<Silence> {
        if let Some(connection) = connection
            && connection.is_silent()
        {
            return Some(Silence {
                is_of_process: self.endpoints.is_local(endpoint),
                is_replaced: connection.replaced.is_cancelled(),
            });
        }
        let condition = self.endpoints.get(endpoint).condition();
        if condition == Condition::Responsive {
            return None;
        }
        // An attempt that was not sent has reached no process.
        let is_of_process = connection.is_some() && condition == Condition::Unresponsive;
        Some(Silence { is_of_process, is_replaced: false })
    }
}

/// Removes [`HEDGES`] from `headers`, and returns its number.
fn take_lent_hedges(headers: &mut HeaderMap) -> Option<u32> {
    headers.remove_value(HEDGES)?.to_str().ok()?.parse().ok()
}
