//! Which outcomes open an endpoint's circuit.
//!
//! An open circuit *ejects* the endpoint: calls avoid it until it passes a *trial*, a single test call. Failed connections and
//! resets are the endpoint's fault, so they go by the fixed thresholds of `circuit`. A server error may be due to the request or
//! to an outage that all endpoints share, so such errors eject only once their run is improbable.
//!
//! A *run* is an endpoint's failures in a row, and is judged by the method's usual error rate over all endpoints. That rate
//! counts only calls at endpoints without a run, so that a failing endpoint does not make its own errors look usual.

use super::{Circuit, CircuitState, EndpointGuard, Verdict, method::MethodStats};
use p2p_types::{MonotonicTime, outcome::CallOutcome};
use std::{fmt, time::Duration};

/// Consecutive server errors eject once the method's usual error rate makes them less likely than this.
const FALSE_EJECTION_RATE: f64 = 1e-7;

/// Why an endpoint is ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ejection {
    /// Connections to the endpoint fail.
    Unreachable,
    /// Its calls are reset.
    Broken,
    /// Its calls fail while the method responds without such errors elsewhere, and this is the name of the latest error status.
    Errors(&'static str),
}

impl fmt::Display for Ejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable | Self::Broken => f.write_str("connection failures or stream resets"),
            Self::Errors(status) => write!(f, "calls fail with {status}, and succeed elsewhere"),
        }
    }
}

/// What the end of a call has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CircuitChange {
    /// The endpoint is ejected; `is_repeated` if it has failed a trial.
    #[expect(missing_docs, reason = "described above")]
    Ejected { reason: Ejection, duration: Duration, is_repeated: bool },
    /// The endpoint has passed a trial.
    Restored,
}

/// An endpoint's circuit, and what decides which outcomes count against it.
#[derive(Clone, Debug, Default)]
pub(super) struct Breaker {
    pub(super) circuit: Circuit,
    /// Why the circuit is open or half open; `None` while it is closed.
    pub(super) ejection: Option<Ejection>,
    /// When the last error or reset was counted. Calls that fail together count once.
    failed_at: MonotonicTime,
    /// The routing keys of the last server errors. Errors with the same key are counted once, too: one user's bad requests always
    /// reach the same endpoint.
    keys: [Option<u64>; 4],
}

/// What the outcome of one call means for the circuit.
struct Judgement {
    verdict: Verdict,
    /// The reason for an ejection, in case this call opens the circuit.
    ejection: Option<Ejection>,
}

impl Judgement {
    const RESPONDED: Self = Self { verdict: Verdict::Responded, ejection: None };
    const UNKNOWN: Self = Self { verdict: Verdict::Unknown, ejection: None };

    fn failed(ejection: Ejection) -> Self {
        Self { verdict: Verdict::Failed, ejection: Some(ejection) }
    }
}

impl Breaker {
    /// Passes the `outcome` of a call to the circuit, and to the `stats` of its method. Returns the change if that has ejected
    /// or restored the endpoint.
    pub(super) fn record(
        &mut self,
        now: MonotonicTime,
        guard: &EndpointGuard,
        outcome: CallOutcome,
        stats: &mut MethodStats,
    ) -> Option<CircuitChange> {
        let Judgement { verdict, ejection } = self.judge(now, guard, outcome, stats);
        let has_opened = match (ejection, self.ejection) {
            // `judge_server_error` has decided to eject, so the circuit's own thresholds do not apply.
            (Some(Ejection::Errors(_)), None) => self.circuit.eject(now),
            _ => self.circuit.ended(now, guard.is_trial, verdict),
        };
        let state = self.circuit.state(now);
        if has_opened
            && let CircuitState::Open { left } = state
            && let Some(ejection) = ejection
        {
            let is_repeated = self.ejection.replace(ejection).is_some();
            return Some(CircuitChange::Ejected { reason: ejection, duration: left, is_repeated });
        }
        if state == CircuitState::Closed && self.ejection.is_some() {
            self.ejection = None;
            return Some(CircuitChange::Restored);
        }
        None
    }

    /// Decides what `outcome` means for the circuit, and adds it to the `stats` of the method.
    fn judge(
        &mut self,
        now: MonotonicTime,
        guard: &EndpointGuard,
        outcome: CallOutcome,
        stats: &mut MethodStats,
    ) -> Judgement {
        use CallOutcome::*;
        match outcome {
            Success | ClientError | Unimplemented => {
                if self.circuit.failures_in_a_row() == 0 {
                    stats.count_response();
                }
                stats.responded_at = now;
                Judgement::RESPONDED
            }
            ServerError(status) => self.judge_server_error(now, guard, status, stats),
            Overloaded => self.judge_server_error(now, guard, "RESOURCE_EXHAUSTED", stats),
            ConnectFailure => Judgement::failed(Ejection::Unreachable),
            // Calls that were in flight together are reset together, and are counted once.
            Reset if guard.started_at >= self.failed_at => {
                self.failed_at = now;
                Judgement::failed(Ejection::Broken)
            }
            Reset | Cancelled | Timeout | Refused | Denied | Planned => Judgement::UNKNOWN,
        }
    }

    /// Judges a call that has ended with the error `status`. An error that is evidence ejects the endpoint once its run of errors
    /// is improbable, or if the endpoint is already ejected for errors.
    fn judge_server_error(
        &mut self,
        now: MonotonicTime,
        guard: &EndpointGuard,
        status: &'static str,
        stats: &mut MethodStats,
    ) -> Judgement {
        if self.is_evidence(guard, stats) {
            if self.circuit.failures_in_a_row() == 0 {
                stats.count_server_error();
            }
            self.circuit.count_error();
            self.failed_at = now;
            self.keys.rotate_right(1);
            self.keys[0] = guard.key;
            if matches!(self.ejection, Some(Ejection::Errors(_))) || self.is_run_improbable(stats) {
                return Judgement::failed(Ejection::Errors(status));
            }
        }
        match self.ejection {
            // Any response shows that the endpoint's connections work again.
            Some(Ejection::Unreachable | Ejection::Broken) => Judgement::RESPONDED,
            Some(Ejection::Errors(_)) | None => Judgement::UNKNOWN,
        }
    }

    /// Whether the server error of a call is evidence against this endpoint. The call must be independent of the previous errors.
    /// And the method must have responded without an error since the last error, so that a shared outage ejects nobody.
    fn is_evidence(&self, guard: &EndpointGuard, stats: &MethodStats) -> bool {
        let is_later_call = guard.started_at >= self.failed_at;
        let has_new_key = guard.key.is_none() || !self.keys.contains(&guard.key);
        is_later_call && has_new_key && stats.responded_at > self.failed_at
    }

    /// Whether a working endpoint would hardly ever have this many errors in a row, at the method's usual error rate.
    fn is_run_improbable(&self, stats: &MethodStats) -> bool {
        // One error is assumed, or the first error of a method that has never failed would eject.
        let usual_rate = stats.error_rate_with_one_more_error();
        usual_rate.powf(self.circuit.failures_in_a_row().into()) < FALSE_EJECTION_RATE
    }
}
