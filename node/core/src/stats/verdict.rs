//! Which rows show a problem. The findings about calls follow from this verdict.

use super::{
    NOWHERE, OTHERS,
    durations::{bucket, quantile},
};
use crate::outcome::CallOutcome;
use p2p_proto::v1::StatsRow;
use std::{cmp::Ordering, time::Duration};

/// Many of its calls fail.
pub const FAILING: &str = "failing";
/// It refuses calls for lack of room, or lets them time out.
pub const OVERLOADED: &str = "overloaded";
/// Nodes avoid it.
pub const EJECTED: &str = "ejected";
/// A service of which an instance is ejected.
const DEGRADED: &str = "degraded";
/// Its calls take far longer than those beside it.
pub const SLOW: &str = "slow";

/// Fewer calls prove nothing.
pub(crate) const CALLS_MIN: u64 = 3;
/// That many calls of missing methods, and no others, are more than somebody trying out a name.
const UNIMPLEMENTED_MIN: u64 = 10;
const UNIMPLEMENTED: &str = "UNIMPLEMENTED";
const FAILING_SHARE: f64 = 0.05;
const SLOW_FACTOR: f64 = 10.0;
/// Distance alone can explain less, in seconds.
const SLOW_MIN: f64 = 0.4;

fn share(part: u64, row: &StatsRow) -> f64 {
    part as f64 / row.calls.max(1) as f64
}

pub(crate) fn count(row: &StatsRow, status: &str) -> u64 {
    row.errors.get(status).copied().unwrap_or_default()
}

fn recent_count(row: &StatsRow, status: &str) -> u64 {
    count(row, status).saturating_sub(row.earlier_errors.get(status).copied().unwrap_or_default())
}

pub(super) fn slow_calls(row: &StatsRow) -> u64 {
    let first = bucket(Duration::from_secs_f64(SLOW_MIN)) as u32;
    row.durations.range(first..).fold(0, |sum, (_, count)| sum.saturating_add(*count))
}

/// What all rows of a service say about the failures in one of them.
pub(crate) struct Context {
    /// It has enough recent calls to show that a problem is over.
    is_busy: bool,
    /// A call has worked since the last failure. A pool that has reconnected ends no calls, so it is never busy.
    has_recovered: bool,
    /// UNIMPLEMENTED is a release's fault, and not a caller's: the same method also works, or none does.
    lacks_methods: bool,
}

impl Context {
    pub(crate) fn of(rows: &[&StatsRow]) -> Self {
        let any = |by: &str, test: fn(&StatsRow) -> bool| rows.iter().any(|row| row.by == by && test(row));
        let has_none = any("service", |row| count(row, UNIMPLEMENTED) >= row.calls.max(UNIMPLEMENTED_MIN))
            && any("instance", |row| row.name != NOWHERE && row.calls > 0);
        let has_lost_one = any("method", |row| {
            row.name != OTHERS && count(row, UNIMPLEMENTED) >= CALLS_MIN && errors(row) < row.calls
        });
        Self {
            is_busy: any("service", |row| row.calls.saturating_sub(row.earlier_calls) >= CALLS_MIN),
            has_recovered: any("service", |row| {
                row.last_failure_ms.is_some() && row.last_success_ms > row.last_failure_ms
            }),
            lacks_methods: has_none || has_lost_one,
        }
    }

    /// The problem that the failed calls of `row` show, and the evidence.
    pub(crate) fn failure(&self, row: &StatsRow) -> Option<(&'static str, String)> {
        let mut failed = row.failed;
        let mut recently_failed = row.failed.saturating_sub(row.earlier_failed);
        if self.lacks_methods {
            failed = failed.saturating_add(count(row, UNIMPLEMENTED)).min(row.calls);
            recently_failed = recently_failed.saturating_add(recent_count(row, UNIMPLEMENTED));
        }
        // An ejected instance gets no calls that could fail.
        let is_over = (self.is_busy || self.has_recovered) && recently_failed == 0 && row.problem != EJECTED;
        if failed < CALLS_MIN || is_over {
            return None;
        }
        // A broken instance is avoided, so its earlier successes would outweigh its few failures for a minute.
        let recent =
            (row.by == "instance").then_some((recently_failed, row.calls.saturating_sub(row.earlier_calls)));
        let (share, calls) = std::iter::once((failed, row.calls))
            .chain(recent)
            .map(|(failed, calls)| (failed.min(calls) as f64 / calls.max(1) as f64, calls))
            .find(|(share, _)| *share >= FAILING_SHARE)?;
        let faults = CallOutcome::named().filter(|(_, outcome)| {
            outcome.class().failed || (self.lacks_methods && *outcome == CallOutcome::Unimplemented)
        });
        let (status, outcome) = faults.max_by_key(|(status, _)| row.errors.get(*status))?;
        let is_load =
            matches!(outcome, CallOutcome::Timeout | CallOutcome::Overloaded) && row.by == "instance";
        let why = format!("{:.0}% of {calls} calls failed, most with {status}", share * 100.0);
        Some((if is_load { OVERLOADED } else { FAILING }, why))
    }
}

/// The median of `row`, if it has enough calls.
fn median(row: &StatsRow) -> Option<f64> {
    row.p50_seconds.filter(|_| row.calls >= CALLS_MIN && ![OTHERS, NOWHERE].contains(&row.name.as_str()))
}

/// Whether the median is long even if the longest calls were the failed ones. Timeouts would outlast their own finding.
fn is_slow_without_failures(row: &StatsRow) -> bool {
    let timed = row.durations.values().fold(0, |sum: u64, count| sum.saturating_add(*count));
    let rest = timed.saturating_sub(row.failed);
    rest >= CALLS_MIN && quantile(&row.durations, 0.5 * rest as f64 / timed as f64) >= Some(SLOW_MIN)
}

/// The fastest row of a dimension that works: failures can be quick.
fn fastest(rows: &[StatsRow], by: &str) -> Option<(f64, String)> {
    let working = rows.iter().filter(|row| row.by == by && share(errors(row), row) < 0.5);
    let (median, row) =
        working.filter_map(|row| Some((median(row)?, row))).min_by(|a, b| a.0.total_cmp(&b.0))?;
    Some((median, row.name.clone()))
}

fn errors(row: &StatsRow) -> u64 {
    row.errors.values().fold(0, |sum, count| sum.saturating_add(*count))
}

/// Completes the `rows` of one service, the first of which is its total.
pub(super) fn judge(mut rows: Vec<StatsRow>) -> Vec<StatsRow> {
    for row in &mut rows {
        row.p50_seconds = quantile(&row.durations, 0.5);
        row.p99_seconds = quantile(&row.durations, 0.99);
    }
    let methods = rows.iter().filter(|row| row.by == "method");
    let slowest_method = methods.filter_map(|row| row.p50_seconds).fold(0.0, f64::max);
    let (instance, caller) = (fastest(&rows, "instance"), fastest(&rows, "caller"));
    let slowness = |row: &StatsRow, fastest: &Option<(f64, String)>| {
        let (own, (best, name)) =
            median(row).filter(|_| is_slow_without_failures(row)).zip(fastest.as_ref())?;
        // Whoever mostly has calls of a slow method, such as a long poll, is not slow.
        (own >= SLOW_FACTOR * best && own > 2.0 * slowest_method).then(|| {
            (SLOW, format!("its calls take {:.0} ms, those of {name} {:.1} ms", own * 1e3, best * 1e3))
        })
    };
    let slow_callers = rows.iter().filter(|row| row.by == "caller" && slowness(row, &caller).is_some());
    let of_slow_callers = slow_callers.fold(0, |sum: u64, row| sum.saturating_add(row.calls));
    let context = Context::of(&Vec::from_iter(&rows));
    // One verb has both quick requests and long polls. Where even the fastest instance has slow ones, they prove nothing.
    let is_http = rows.iter().any(|row| row.http);
    let is_fastest =
        |row: &StatsRow| row.by == "instance" && instance.as_ref().is_some_and(|(_, name)| *name == row.name);
    let has_slow_paths = is_http && rows.iter().any(|row| is_fastest(row) && (slow_calls(row) > 0));
    for row in &mut rows {
        let slowness = || match row.by.as_str() {
            // It is over, although a row with few calls keeps its median for a minute.
            _ if context.is_busy && slow_calls(row) <= row.earlier_slow => None,
            "caller" if !is_http => slowness(row, &caller),
            // Otherwise their calls may be all that makes it seem slow.
            "instance" if !has_slow_paths && of_slow_callers < row.calls / 2 => slowness(row, &instance),
            _ => None,
        };
        // Its node may have reported one already, and a failed check says more than failed calls.
        if row.problem != FAILING
            && let Some((problem, why)) =
                context.failure(row).or_else(|| slowness().filter(|_| row.problem.is_empty()))
        {
            let ejected = if row.problem == EJECTED { "; it is ejected" } else { "" };
            (row.problem, row.why) = (problem.to_owned(), why + ejected);
        }
        row.durations.clear();
    }
    // Once an instance is avoided, the total hardly shows it.
    let instances =
        rows.iter().filter(|row| row.by == "instance" && !row.problem.is_empty() && row.name != NOWHERE);
    if let Some(worst) = instances.min_by(|a, b| worst_first(a, b)).filter(|_| rows[0].problem.is_empty()) {
        let problem = if worst.problem == EJECTED { DEGRADED } else { &worst.problem };
        (rows[0].problem, rows[0].why) = (problem.to_owned(), format!("at {}, {}", worst.name, worst.why));
    }
    rows
}

pub(super) fn worst_first(a: &StatsRow, b: &StatsRow) -> Ordering {
    let badness = |row: &StatsRow| {
        let has_problem = f64::from(u8::from(!row.problem.is_empty()));
        [has_problem, share(row.failed, row), share(errors(row), row), row.p99_seconds.unwrap_or_default()]
    };
    badness(b).partial_cmp(&badness(a)).unwrap_or(Ordering::Equal)
}
