//! Which rows show a problem. The findings about calls follow from this verdict.
//!
//! A *row* counts the calls of a service in the last minute: all of them (its *total*), or those of one method, instance or
//! caller. A row may arrive with a `problem` that its node has reported, such as a failed health check or an ejection.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the steps of the verdict, which problem outranks which, and the order of rows |
//! | `failures` | when failed calls are a problem |
//! | `unanswered` | when calls without an answer count as failed |
//! | `outage` | when a service is down |
//! | `slowness` | when slow calls are a problem |

mod failures;
mod outage;
mod slowness;
mod unanswered;

pub use failures::FailureContext;
pub use outage::{SILENCE_SECONDS, has_answered_within, serves};
pub(super) use slowness::slow_calls;

use super::{durations::quantile, is_instance};
use p2p_proto::v1::StatsRow;
use slowness::Baseline;
use std::cmp::Ordering;

/// No instance of the service serves.
pub const DOWN: &str = "down";
/// Many of its calls fail.
pub const FAILING: &str = "failing";
/// The instance refuses calls for lack of capacity, or lets them time out.
pub const OVERLOADED: &str = "overloaded";
/// Nodes avoid it.
pub const EJECTED: &str = "ejected";
/// A service of which an instance is ejected.
const DEGRADED: &str = "degraded";
/// Its calls take far longer than the calls of comparable rows.
pub const SLOW: &str = "slow";

/// Fewer calls prove nothing.
pub const CALLS_MIN: u64 = 3;

/// What is wrong with a row.
struct Problem {
    /// The value of [`StatsRow::problem`], such as [`FAILING`].
    name: &'static str,
    /// The value of [`StatsRow::why`].
    evidence: String,
}

/// Completes the `rows` of one service, the first of which is its total.
pub(super) fn judge(mut rows: Vec<StatsRow>) -> Vec<StatsRow> {
    let outage = outage::evidence(&rows);
    unanswered::count_as_failed(&mut rows, outage.is_some());
    for row in &mut rows {
        row.p50_seconds = quantile(&row.durations, 0.5);
        row.p99_seconds = quantile(&row.durations, 0.99);
    }
    let context = FailureContext::of(&Vec::from_iter(&rows));
    let baseline = Baseline::of(&rows);
    for row in &mut rows {
        if let Some(Problem { name, mut evidence }) = problem_of_calls(row, &context, &baseline) {
            if row.problem == EJECTED {
                evidence += "; it is ejected";
            }
            row.problem = name.to_owned();
            row.why = evidence;
        }
        row.durations.clear();
    }
    copy_worst_instance_to_total(&mut rows);
    if let Some(total) = rows.first_mut() {
        if let Some(evidence) = outage {
            DOWN.clone_into(&mut total.problem);
            total.why = evidence;
        }
        note_recovery(total);
    }
    rows
}

/// Failures stay in a row for a minute, but its problem ends soon after the last failure. Meanwhile, the row says so.
fn note_recovery(total: &mut StatsRow) {
    if !total.problem.is_empty() || total.failed < CALLS_MIN || total.failed > total.earlier_failed {
        return;
    }
    if let Some(millis) = total.last_failure_ms {
        total.why = format!("it has recovered: the last call failed {} s ago", millis.unsigned_abs() / 1000);
    }
}

/// The problem that the calls of `row` show, if it outranks the problem that its node may have reported. A failed check says
/// most, then failed calls, then any other report, then slow calls.
fn problem_of_calls(row: &StatsRow, context: &FailureContext, baseline: &Baseline) -> Option<Problem> {
    if row.problem == FAILING {
        return None;
    }
    if let Some(failure) = context.failure(row) {
        return Some(failure);
    }
    if !row.problem.is_empty() {
        return None;
    }
    // A row with few calls keeps its median for a minute, so only a recent slow call shows that the problem lasts.
    if context.is_busy && slow_calls(row) <= row.earlier_slow {
        return None;
    }
    baseline.slowness(row)
}

/// If the total has no problem, gives it the problem of its worst instance: once an instance is avoided, the total hardly shows
/// it.
fn copy_worst_instance_to_total(rows: &mut [StatsRow]) {
    let [total, parts @ ..] = rows else { return };
    if !total.problem.is_empty() {
        return;
    }
    let troubled = parts.iter().filter(|row| is_instance(row) && !row.problem.is_empty());
    let Some(worst) = troubled.min_by(|a, b| worst_first(a, b)) else { return };
    let problem = if worst.problem == EJECTED { DEGRADED } else { &worst.problem };
    total.problem = problem.to_owned();
    total.why = format!("at {}, {}", worst.name, worst.why);
}

/// The order of a report.
pub(super) fn worst_first(a: &StatsRow, b: &StatsRow) -> Ordering {
    Badness::of(b).partial_cmp(&Badness::of(a)).unwrap_or(Ordering::Equal)
}

/// How bad a row is. The fields are compared in order.
#[derive(PartialEq, PartialOrd)]
struct Badness {
    has_problem: bool,
    failed_share: f64,
    error_share: f64,
    p99_seconds: f64,
}

impl Badness {
    fn of(row: &StatsRow) -> Self {
        Self {
            has_problem: !row.problem.is_empty(),
            failed_share: share(row.failed, row.calls),
            error_share: share(errors(row), row.calls),
            p99_seconds: row.p99_seconds.unwrap_or_default(),
        }
    }
}

fn share(part: u64, calls: u64) -> f64 {
    part as f64 / calls.max(1) as f64
}

/// The number of calls that have ended with `status`.
pub fn count(row: &StatsRow, status: &str) -> u64 {
    row.errors.get(status).copied().unwrap_or_default()
}

/// The number of calls that have ended with any error, including errors that are the caller's fault.
fn errors(row: &StatsRow) -> u64 {
    row.errors.values().copied().fold(0, u64::saturating_add)
}
