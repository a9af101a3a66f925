//! Hedging: a further attempt beside those that have stalled. [`Attempts::hedge`] decides; this says which have.

use super::{outcome::Outcome, retry::Call, running::Running};
use http::{HeaderMap, HeaderName};
use p2p_core::balancer::{Attempts, Condition, Progress, RetryReason};
use std::time::Duration;

/// Tells a provider with several instances how often it may hedge. Nodes before 0.6.0 neither send nor read it.
const HEDGES: HeaderName = HeaderName::from_static("p2p-hedges");

impl Call<'_> {
    /// Makes the limit on attempts hold for entry node and provider together. `headers` are those of an attempt at `endpoint`.
    pub(super) fn share_hedges(&self, attempts: &mut Attempts, endpoint: usize, headers: &mut HeaderMap) {
        if let Some(hedges) = headers.remove(HEDGES).and_then(|it| it.to_str().ok()?.parse().ok()) {
            attempts.limit_hedges(hedges);
        }
        if let instances @ 2.. = self.endpoints.get(endpoint).instances() {
            headers.insert(HEDGES, attempts.lend_hedges(instances).into());
        }
    }

    /// A healthy endpoint, if most `running` attempts have stalled. Those that were sent go on, so a false alarm fails no call.
    pub(super) fn hedge<F: Future<Output = Outcome>>(
        &self,
        attempts: &mut Attempts,
        running: &mut Running<F>,
        waited: Duration,
    ) -> Option<usize> {
        let (mut pending, mut reason, mut may_be_busy) = (Vec::new(), RetryReason::NotSent, false);
        let overdue = self.method.protocol().rules().hedges_silent_server
            && self.method.balancer().is_worth_hedging(waited);
        for attempt in running.all() {
            let endpoint = attempt.endpoint;
            let connection = attempt.sent.get();
            if connection.is_some() {
                reason = RetryReason::Stalled;
            }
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
            running.cancel().for_each(|number| attempts.reclaim_hedges(number));
        }
        self.count_retry(next, reason);
        Some(next)
    }
}
