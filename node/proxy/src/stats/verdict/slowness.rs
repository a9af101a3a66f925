//! When the slow calls of an instance or a caller are a problem: only in comparison with the fastest of its kind.

use super::{CALLS_MIN, Problem, SLOW, errors, share};
use crate::stats::{
    Dimension, NOWHERE, OTHERS,
    durations::{bucket, quantile},
};
use p2p_proto::v1::StatsRow;
use std::time::Duration;

/// The median of a slow row is at least this many times the median of the fastest row.
const SLOW_FACTOR: f64 = 10.0;
/// The shortest median that is slow, in seconds. Network distance can explain a shorter median.
const SLOW_MIN: f64 = 0.4;

/// What the rows of one service are compared with.
pub(super) struct Baseline {
    fastest_instance: Option<Fastest>,
    fastest_caller: Option<Fastest>,
    /// The longest median of any method, in seconds.
    slowest_method: f64,
    /// The number of calls of all callers that are slow.
    calls_of_slow_callers: u64,
    /// One HTTP verb has both quick requests and long polls, so the medians of methods do not tell them apart.
    is_http: bool,
    /// Even the fastest instance of an HTTP service has slow requests, so they prove nothing about another instance.
    has_slow_paths: bool,
}

impl Baseline {
    /// The baseline of `rows`, which have their medians already.
    pub(super) fn of(rows: &[StatsRow]) -> Self {
        let methods = rows.iter().filter(|row| Dimension::Method.includes(row));
        let slowest_method = methods.filter_map(|row| row.p50_seconds).fold(0.0, f64::max);
        let fastest_instance = Fastest::of(rows, Dimension::Instance);
        let fastest_caller = Fastest::of(rows, Dimension::Caller);

        let mut calls_of_slow_callers: u64 = 0;
        for row in rows.iter().filter(|row| Dimension::Caller.includes(row)) {
            if let Some(fastest) = &fastest_caller
                && slowness_against(row, fastest, slowest_method).is_some()
            {
                calls_of_slow_callers = calls_of_slow_callers.saturating_add(row.calls);
            }
        }

        let is_http = rows.iter().any(|row| row.http);
        let has_slow_paths =
            is_http && fastest_instance.as_ref().is_some_and(|instance| instance.has_slow_calls);
        Self {
            fastest_instance,
            fastest_caller,
            slowest_method,
            calls_of_slow_callers,
            is_http,
            has_slow_paths,
        }
    }

    /// The problem of `row` if it is that of a slow caller or instance.
    pub(super) fn slowness(&self, row: &StatsRow) -> Option<Problem> {
        if Dimension::Caller.includes(row) && !self.is_http {
            return slowness_against(row, self.fastest_caller.as_ref()?, self.slowest_method);
        }
        // The calls of slow callers may be all that makes an instance seem slow.
        let may_be_due_to_callers = self.calls_of_slow_callers >= row.calls / 2;
        if Dimension::Instance.includes(row) && !self.has_slow_paths && !may_be_due_to_callers {
            return slowness_against(row, self.fastest_instance.as_ref()?, self.slowest_method);
        }
        None
    }
}

/// The row of a dimension with the shortest median.
struct Fastest {
    name: String,
    /// In seconds.
    median: f64,
    has_slow_calls: bool,
}

impl Fastest {
    /// Only rows whose calls mostly work take part, since failures can be quick.
    fn of(rows: &[StatsRow], dimension: Dimension) -> Option<Self> {
        let working =
            rows.iter().filter(|row| dimension.includes(row) && share(errors(row), row.calls) < 0.5);
        let medians = working.filter_map(|row| Some((median(row)?, row)));
        let (median, row) = medians.min_by(|(a, _), (b, _)| a.total_cmp(b))?;
        Some(Self { name: row.name.clone(), median, has_slow_calls: slow_calls(row) > 0 })
    }
}

/// The problem of `row` if its median is long, ten times that of the `fastest`, and over twice that of the slowest method.
fn slowness_against(row: &StatsRow, fastest: &Fastest, slowest_method: f64) -> Option<Problem> {
    let own_median = median(row)?;
    if !is_slow_without_failures(row) || own_median < SLOW_FACTOR * fastest.median {
        return None;
    }
    // A row that mostly has calls of a slow method, such as a long poll, is not slow.
    if own_median <= 2.0 * slowest_method {
        return None;
    }
    let evidence = format!(
        "its calls take {:.0} ms, those of {} {:.1} ms",
        own_median * 1e3,
        fastest.name,
        fastest.median * 1e3
    );
    Some(Problem { name: SLOW, evidence })
}

/// The median of `row`, if it stands for one instance or caller, and has enough calls.
fn median(row: &StatsRow) -> Option<f64> {
    if row.calls < CALLS_MIN || row.name == OTHERS || row.name == NOWHERE {
        return None;
    }
    row.p50_seconds
}

/// Whether the median is long even if the longest calls were the failed calls. Otherwise timeouts would make a row seem slow
/// after it has stopped failing.
fn is_slow_without_failures(row: &StatsRow) -> bool {
    let timed = row.durations.values().copied().fold(0, u64::saturating_add);
    let not_failed = timed.saturating_sub(row.failed);
    not_failed >= CALLS_MIN
        && quantile(&row.durations, 0.5 * not_failed as f64 / timed as f64) >= Some(SLOW_MIN)
}

/// The number of calls that took about [`SLOW_MIN`] or longer.
pub(crate) fn slow_calls(row: &StatsRow) -> u64 {
    let first = bucket(Duration::from_secs_f64(SLOW_MIN)) as u32;
    row.durations.range(first..).map(|(_, count)| *count).fold(0, u64::saturating_add)
}
