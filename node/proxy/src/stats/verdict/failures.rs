//! When the failed calls of a row are a problem.
//!
//! A *row* counts the calls of a service in the last minute, its *whole window*: all of them, or those of one method, instance or
//! caller. The *recent* calls are those of the last 10 to 20 seconds, and show whether a problem is over. The `earlier_*` fields
//! of a row count the rest.

use super::{CALLS_MIN, EJECTED, FAILING, OVERLOADED, Problem, count, errors, share};
use crate::stats::{Dimension, OTHERS, is_instance};
use p2p_proto::v1::StatsRow;
use p2p_types::outcome::CallOutcome;

/// If all calls of a service are for missing methods, this many are a problem. Fewer may be somebody trying out a name.
const UNIMPLEMENTED_MIN: u64 = 10;
const UNIMPLEMENTED: &str = "UNIMPLEMENTED";
/// The share of failed calls from which a row is failing.
const FAILING_SHARE: f64 = 0.05;

/// What all rows of a service say about the failures in one of them.
pub struct FailureContext {
    /// The service has enough recent calls to show that a problem is over.
    pub(super) is_busy: bool,
    /// A call has worked since the last failure. This ends the problem of a service that is never busy: the TCP connections of a
    /// client's pool stay open once it has reconnected, and only calls that end are counted.
    has_recovered: bool,
    /// UNIMPLEMENTED is a release's fault, and not a caller's: the same method also works, or no method works.
    lacks_methods: bool,
}

/// The calls of a row in some period.
#[derive(Clone, Copy)]
struct Tally {
    calls: u64,
    failed: u64,
}

impl Tally {
    fn failed_share(self) -> f64 {
        share(self.failed.min(self.calls), self.calls)
    }
}

impl FailureContext {
    /// Reads the context from the `rows` of one service.
    pub fn of(rows: &[&StatsRow]) -> Self {
        let totals = || rows.iter().filter(|row| Dimension::Service.includes(row));
        Self {
            is_busy: totals().any(|total| recent_calls(total) >= CALLS_MIN),
            has_recovered: totals().any(|total| has_succeeded_since_failure(total)),
            lacks_methods: implements_no_method(rows) || rows.iter().any(|row| is_partly_implemented(row)),
        }
    }

    /// The evidence, if the failed calls of `row` are a problem.
    pub fn evidence(&self, row: &StatsRow) -> Option<String> {
        Some(self.failure(row)?.evidence)
    }

    /// The problem of `row` if a twentieth of its calls have failed, and the failures are not over.
    pub(super) fn failure(&self, row: &StatsRow) -> Option<Problem> {
        let whole = self.whole_window(row);
        let recent = self.recent(row);
        // An ejected instance gets no calls that could fail.
        let is_over = (self.is_busy || self.has_recovered) && recent.failed == 0 && row.problem != EJECTED;
        if whole.failed < CALLS_MIN || is_over {
            return None;
        }

        let is_of_instance = Dimension::Instance.includes(row);
        let tally = if whole.failed_share() >= FAILING_SHARE {
            whole
        } else if is_of_instance && recent.failed_share() >= FAILING_SHARE {
            // A broken instance is avoided, so its earlier successes would outweigh its few failures for a minute.
            recent
        } else {
            return None;
        };

        let (status, outcome) = self.commonest_failure(row)?;
        let is_load = matches!(outcome, CallOutcome::Timeout | CallOutcome::Overloaded);
        let name = if is_load && is_of_instance { OVERLOADED } else { FAILING };
        let percent = tally.failed_share() * 100.0;
        let evidence = format!("{percent:.0}% of {} calls failed, most with {status}", tally.calls);
        Some(Problem { name, evidence })
    }

    fn whole_window(&self, row: &StatsRow) -> Tally {
        let mut failed = row.failed;
        if self.lacks_methods {
            failed = failed.saturating_add(count(row, UNIMPLEMENTED)).min(row.calls);
        }
        Tally { calls: row.calls, failed }
    }

    fn recent(&self, row: &StatsRow) -> Tally {
        let mut failed = row.failed.saturating_sub(row.earlier_failed);
        if self.lacks_methods {
            failed = failed.saturating_add(recent_count(row, UNIMPLEMENTED));
        }
        Tally { calls: recent_calls(row), failed }
    }

    /// The status with which most failed calls of `row` have ended, and its outcome.
    fn commonest_failure(&self, row: &StatsRow) -> Option<(&'static str, CallOutcome)> {
        let failures = CallOutcome::named().filter(|(_, outcome)| self.counts_as_failure(*outcome));
        failures.max_by_key(|(status, _)| row.errors.get(*status))
    }

    fn counts_as_failure(&self, outcome: CallOutcome) -> bool {
        outcome.class().failed || (self.lacks_methods && outcome == CallOutcome::Unimplemented)
    }
}

fn has_succeeded_since_failure(row: &StatsRow) -> bool {
    row.last_failure_ms.is_some() && row.last_success_ms > row.last_failure_ms
}

/// Whether all calls of a service end with UNIMPLEMENTED, although they reach an instance.
fn implements_no_method(rows: &[&StatsRow]) -> bool {
    let mut totals = rows.iter().filter(|row| Dimension::Service.includes(row));
    totals.any(|total| count(total, UNIMPLEMENTED) >= total.calls.max(UNIMPLEMENTED_MIN))
        && rows.iter().any(|row| is_instance(row) && row.calls > 0)
}

/// Whether `row` is that of a method of which some calls work, while others end with UNIMPLEMENTED.
fn is_partly_implemented(row: &StatsRow) -> bool {
    let is_one_method = Dimension::Method.includes(row) && row.name != OTHERS;
    is_one_method && count(row, UNIMPLEMENTED) >= CALLS_MIN && errors(row) < row.calls
}

fn recent_calls(row: &StatsRow) -> u64 {
    row.calls.saturating_sub(row.earlier_calls)
}

fn recent_count(row: &StatsRow, status: &str) -> u64 {
    count(row, status).saturating_sub(row.earlier_errors.get(status).copied().unwrap_or_default())
}
