//! Which outcomes open an endpoint's circuit.

use super::{Circuit, CircuitState, Outcome, Ticket, method::MethodStats};
use crate::{Moment, outcome::CallOutcome};
use std::{fmt, time::Duration};

/// Consecutive server errors eject once the method's usual error rate makes them less likely than this.
const FALSE_EJECTION_RATE: f64 = 1e-7;

/// Why an endpoint is ejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ejection {
    /// Connections to it fail.
    Unreachable,
    /// Its calls are reset.
    Broken,
    /// Its calls fail while the method responds without such errors elsewhere, lately with the status of this name.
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
pub enum Change {
    /// The endpoint is ejected; `again` if it has failed a trial.
    #[expect(missing_docs, reason = "described above")]
    Ejected { why: Ejection, pause: Duration, again: bool },
    /// It has passed a trial.
    Restored,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Breaker {
    pub(super) circuit: Circuit,
    pub(super) ejection: Option<Ejection>,
    /// When the last error or reset was counted. Calls that fail together count once.
    failed_at: Moment,
    /// The keys of the last server errors. Errors with one key count once, too: one user's bad requests always reach the same endpoint.
    keys: [Option<u64>; 4],
}

impl Breaker {
    pub(super) fn record(
        &mut self,
        now: Moment,
        ticket: &Ticket,
        outcome: CallOutcome,
        stats: &mut MethodStats,
    ) -> Option<Change> {
        use CallOutcome::*;
        let (verdict, why) = match outcome {
            Success | ClientError | Unimplemented => {
                if self.circuit.failures_in_a_row() == 0 {
                    stats.count(false);
                }
                stats.responded_at = now;
                (Outcome::Answered, None)
            }
            ServerError(status) => self.server_error(now, ticket, status, stats),
            Overloaded => self.server_error(now, ticket, "RESOURCE_EXHAUSTED", stats),
            ConnectFailure => (Outcome::Failed, Some(Ejection::Unreachable)),
            Reset if ticket.began >= self.failed_at => {
                self.failed_at = now;
                (Outcome::Failed, Some(Ejection::Broken))
            }
            Reset | Cancelled | Timeout | Refused | Denied | Planned => (Outcome::Unknown, None),
        };
        let has_opened = match (why, self.ejection) {
            (Some(Ejection::Errors(_)), None) => self.circuit.eject(now),
            _ => self.circuit.ended(now, ticket.trial, verdict),
        };
        match (self.circuit.state(now), why.filter(|_| has_opened)) {
            (CircuitState::Open { left }, Some(why)) => {
                Some(Change::Ejected { why, pause: left, again: self.ejection.replace(why).is_some() })
            }
            (state, _) => self.ejection.take_if(|_| state == CircuitState::Closed).map(|_| Change::Restored),
        }
    }

    /// An error counts only if the method has responded without one since the last, which was then at another endpoint.
    fn server_error(
        &mut self,
        now: Moment,
        ticket: &Ticket,
        status: &'static str,
        stats: &mut MethodStats,
    ) -> (Outcome, Option<Ejection>) {
        let is_new =
            ticket.began >= self.failed_at && (ticket.key.is_none() || !self.keys.contains(&ticket.key));
        let counts = is_new && stats.responded_at > self.failed_at;
        if counts {
            if self.circuit.failures_in_a_row() == 0 {
                stats.count(true);
            }
            self.circuit.count_error();
            self.failed_at = now;
            self.keys.rotate_right(1);
            self.keys[0] = ticket.key;
        }
        let is_improbable =
            || stats.error_rate(1.0).powf(self.circuit.failures_in_a_row().into()) < FALSE_EJECTION_RATE;
        match self.ejection {
            Some(Ejection::Errors(_)) if counts => (Outcome::Failed, Some(Ejection::Errors(status))),
            _ if counts && is_improbable() => (Outcome::Failed, Some(Ejection::Errors(status))),
            // Any response shows that its connections work again.
            Some(Ejection::Unreachable | Ejection::Broken) => (Outcome::Answered, None),
            Some(Ejection::Errors(_)) | None => (Outcome::Unknown, None),
        }
    }
}
