//! Statistics of calls: by service, and within it by method, instance and caller.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | a bounded table of rows, and the tables of the last minute |
//! | `denials` | denied calls by entry node |
//! | [`durations`] | their histogram |
//! | [`hang`] | whether an HTTP server hangs |
//! | `verdict` | which rows show a problem, and their order |

mod denials;
pub mod durations;
pub mod hang;
#[cfg(test)]
mod tests;
pub mod verdict;

pub use verdict::{CALLS_MIN, DOWN, EJECTED, FAILING, OVERLOADED, SLOW};

use p2p_proto::v1::{Denial, StatsRow};
use p2p_types::MonotonicTime;
use std::{collections::BTreeMap, time::Duration};

/// The values of [`StatsRow::by`].
pub(crate) const DIMENSIONS: [&str; 4] = ["service", "method", "instance", "caller"];
/// The index of the dimension whose only row is the total of a service.
const TOTAL: usize = Dimension::Service as usize;
/// The name of the row for all names beyond the limit.
pub const OTHERS: &str = "(others)";
/// The instance of calls that have reached no instance.
pub const NOWHERE: &str = "(none)";

/// The maximum length of a text in a row, in bytes.
const TEXT_MAX: usize = 300;
/// The maximum length of the evidence for a problem, which may have an address, advice and a time.
const WHY_MAX: usize = 480;
/// The maximum number of error names in a row, which is enough for all errors of gRPC and HTTP.
const ERRORS_MAX: usize = 32;
/// The time that a [`Window`] covers.
const WINDOW: Duration = Duration::from_secs(60);
/// A window has [`SLOTS`] slots of this length. The oldest slot lies only partly within the window.
const SLOT: Duration = Duration::from_secs(10);
const SLOTS: usize = 7;
/// The newest slots, which show whether a problem is over.
const RECENT_SLOTS: u64 = 2;
/// The limit of rows in each slot of a window.
const SLOT_ROWS_MAX: usize = 512;

/// What rows group calls by. The order is that of `DIMENSIONS`.
#[derive(Clone, Copy, Debug)]
pub enum Dimension {
    /// All calls of the service.
    Service,
    /// The calls of one method.
    Method,
    /// The calls that one instance served.
    Instance,
    /// The calls of one caller.
    Caller,
}

impl Dimension {
    /// Whether `row` counts by this dimension.
    pub fn includes(self, row: &StatsRow) -> bool {
        row.by == DIMENSIONS[self as usize]
    }
}

/// Whether `row` is that of a real instance, and not of the calls that have reached no instance.
pub fn is_instance(row: &StatsRow) -> bool {
    Dimension::Instance.includes(row) && row.name != NOWHERE
}

/// Names the rows in which a call is counted.
#[derive(Clone, Copy, Debug)]
pub struct Key<'a> {
    /// Its service.
    pub service: &'a str,
    /// Its method, instance and caller.
    pub names: [&'a str; 3],
}

/// The rows of one service: for each dimension, by name. The first dimension has only the total, under the empty name.
type Rows = [BTreeMap<String, StatsRow>; DIMENSIONS.len()];

/// The rows of all services. Beyond the limit in a dimension, new names share one row, so that no call is lost.
#[derive(Clone, Debug)]
pub struct Table {
    services: BTreeMap<String, Rows>,
    /// The number of rows with a name of their own, by dimension.
    named: [usize; DIMENSIONS.len()],
    limit: usize,
}

/// The entry of `name`, or of [`OTHERS`] if that would be one more than `limit`.
fn entry<'a, T: Default>(
    map: &'a mut BTreeMap<String, T>,
    name: &str,
    count: &mut usize,
    limit: usize,
) -> &'a mut T {
    if map.contains_key(name) {
        return map.get_mut(name).expect("it is there");
    }
    if *count >= limit || name.len() > TEXT_MAX {
        return map.entry(OTHERS.to_owned()).or_default();
    }
    *count += 1;
    map.entry(name.to_owned()).or_default()
}

impl Table {
    /// A table with at most `limit` names in each dimension.
    pub fn new(limit: usize) -> Self {
        Self { services: BTreeMap::new(), named: [0; DIMENSIONS.len()], limit }
    }

    /// Applies `change` to the rows of `key`.
    pub fn update(&mut self, key: Key<'_>, change: impl Fn(&mut StatsRow)) {
        let [services, named @ ..] = &mut self.named;
        let [total, parts @ ..] = entry(&mut self.services, key.service, services, self.limit);
        change(total.entry(String::new()).or_default());
        for ((rows, name), count) in parts.iter_mut().zip(key.names).zip(named) {
            change(entry(rows, name, count, self.limit));
        }
    }

    /// Counts a call that a node has denied, in the row of its caller.
    pub fn record_denial(&mut self, key: Key<'_>, denial: &Denial) {
        let [_method, _instance, caller] = key.names;
        let [services, .., named_callers] = &mut self.named;
        let [.., callers] = entry(&mut self.services, key.service, services, self.limit);
        let row = entry(callers, caller, named_callers, self.limit);
        row.denied += 1;
        row.denial = Some(denials::bounded(denial));
    }

    /// Adds a row of another table, which may come from another node.
    pub fn add(&mut self, from: &StatsRow) {
        let Some(dimension) = DIMENSIONS.iter().position(|name| *name == from.by) else { return };
        let service_rows = entry(&mut self.services, &from.service, &mut self.named[TOTAL], self.limit);
        let rows = &mut service_rows[dimension];
        let row = if dimension == TOTAL {
            rows.entry(String::new()).or_default()
        } else {
            entry(rows, &from.name, &mut self.named[dimension], self.limit)
        };
        add_row(row, from);
    }

    /// Its rows, to be added to another table.
    pub fn into_rows(self) -> impl Iterator<Item = StatsRow> {
        self.services.into_iter().flat_map(|(service, rows)| rows_of(service, rows))
    }

    /// Its rows for people: with quantiles and problems, worst first.
    pub fn into_report(self) -> Vec<StatsRow> {
        let judged = |(service, mut rows): (String, Rows)| {
            // The verdict takes the first row for the total, so there must be one.
            rows[TOTAL].entry(String::new()).or_default();
            verdict::judge(rows_of(service, rows))
        };
        let mut rows: Vec<StatsRow> = self.services.into_iter().flat_map(judged).collect();
        rows.sort_by(verdict::worst_first);
        rows
    }
}

/// The `rows` of a service as a list, each with its service, dimension and name filled in.
fn rows_of(service: String, rows: Rows) -> Vec<StatsRow> {
    let mut list = Vec::new();
    for (dimension, by_name) in DIMENSIONS.into_iter().zip(rows) {
        for (name, row) in by_name {
            list.push(StatsRow { service: service.clone(), by: dimension.to_owned(), name, ..row });
        }
    }
    list
}

/// Adds up two rows. Whatever another node has put into `from`, the sum stays bounded.
fn add_row(to: &mut StatsRow, from: &StatsRow) {
    let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
    add(&mut to.calls, from.calls);
    add(&mut to.failed, from.failed);
    add(&mut to.denied, from.denied);
    add(&mut to.earlier_calls, from.earlier_calls);
    add(&mut to.earlier_failed, from.earlier_failed);
    add(&mut to.earlier_slow, from.earlier_slow);
    add(&mut to.in_flight, from.in_flight);
    add(&mut to.unanswered, from.unanswered);
    add(&mut to.earlier_unanswered, from.earlier_unanswered);
    add(&mut to.waiting, from.waiting);
    add(&mut to.request_bytes, from.request_bytes);
    add(&mut to.response_bytes, from.response_bytes);
    // A rate that is negative, absurd or not a number is ignored.
    if (0.0..1e12).contains(&from.calls_per_second) {
        to.calls_per_second += from.calls_per_second;
    }
    to.last_failure_ms = to.last_failure_ms.max(from.last_failure_ms);
    to.last_success_ms = to.last_success_ms.max(from.last_success_ms);
    to.last_answer_ms = to.last_answer_ms.max(from.last_answer_ms);
    to.state_seconds = to.state_seconds.or(from.state_seconds);
    to.tcp |= from.tcp;
    to.http |= from.http;
    to.hangs |= from.hangs;
    to.is_stalled |= from.is_stalled;
    to.is_last_resort |= from.is_last_resort;
    add_errors(&mut to.errors, &from.errors);
    add_errors(&mut to.earlier_errors, &from.earlier_errors);
    for (bucket, count) in from.durations.range(..durations::BUCKETS as u32) {
        add(to.durations.entry(*bucket).or_default(), *count);
    }
    // What an instance's own node has seen says more than another node's ejection, whichever is added first.
    if from.problem == FAILING && to.problem != FAILING {
        to.problem.clear();
        to.why.clear();
    }
    fill_if_empty(&mut to.state, &from.state, TEXT_MAX);
    fill_if_empty(&mut to.problem, &from.problem, TEXT_MAX);
    fill_if_empty(&mut to.why, &from.why, WHY_MAX);
    denials::add(to, from);
}

fn add_errors(to: &mut BTreeMap<String, u64>, from: &BTreeMap<String, u64>) {
    for (status, count) in from {
        let is_within_limit = to.len() < ERRORS_MAX || to.contains_key(status);
        if is_within_limit && status.len() <= TEXT_MAX {
            let sum = to.entry(status.clone()).or_default();
            *sum = sum.saturating_add(*count);
        }
    }
}

fn fill_if_empty(to: &mut String, from: &str, max: usize) {
    if to.is_empty() {
        *to = from[..from.floor_char_boundary(max)].to_owned();
    }
}

/// The tables of the last minute.
#[derive(Debug, Default)]
pub struct Window {
    slots: [Option<Slot>; SLOTS],
}

/// The calls of one period of [`SLOT`].
#[derive(Clone, Debug)]
struct Slot {
    /// The number of the period since the clock's origin.
    number: u64,
    table: Table,
}

impl Slot {
    /// Its rows. Unless the slot is among the `RECENT_SLOTS` at `now`, their counts also appear in the `earlier_` fields. In a
    /// sum of slots, a count minus its `earlier_` field is then the recent part, which shows whether a problem is over.
    fn into_rows(self, now: MonotonicTime) -> impl Iterator<Item = StatsRow> {
        let is_earlier = self.number + RECENT_SLOTS <= slot_at(now);
        let end = MonotonicTime::at(Duration::from_secs((self.number + 1) * SLOT.as_secs()));
        let within_window = WINDOW.saturating_sub(now.since(end));
        self.table.into_rows().filter_map(move |mut row| {
            if within_window < SLOT {
                keep_part(&mut row, within_window);
                if row.calls == 0 && row.request_bytes == 0 && row.response_bytes == 0 {
                    return None;
                }
            }
            if is_earlier {
                row.earlier_calls = row.calls;
                row.earlier_failed = row.failed;
                row.earlier_errors = row.errors.clone();
                row.earlier_unanswered = row.unanswered;
                row.earlier_slow = verdict::slow_calls(&row);
            }
            Some(row)
        })
    }
}

/// Reduces the counts of a slot's `row` to those of a `part` of the slot, as if its calls had come evenly.
fn keep_part(row: &mut StatsRow, part: Duration) {
    let reduced = |count: u64| {
        let rounded = (u128::from(count) * part.as_millis() + SLOT.as_millis() / 2) / SLOT.as_millis();
        u64::try_from(rounded).unwrap_or(count)
    };
    // The calls are summed from their parts, so that rounding invents no call without an error.
    let without_error = row.calls.saturating_sub(row.errors.values().sum());
    for count in row.errors.values_mut().chain(row.durations.values_mut()) {
        *count = reduced(*count);
    }
    row.errors.retain(|_, count| *count > 0);
    row.durations.retain(|_, count| *count > 0);
    row.calls = reduced(without_error) + row.errors.values().sum::<u64>();
    for count in [&mut row.failed, &mut row.denied, &mut row.unanswered] {
        *count = reduced(*count).min(row.calls);
    }
    row.request_bytes = reduced(row.request_bytes);
    row.response_bytes = reduced(row.response_bytes);
}

fn slot_at(now: MonotonicTime) -> u64 {
    now.since(MonotonicTime::at(Duration::ZERO)).as_secs() / SLOT.as_secs()
}

impl Window {
    /// `moment` in milliseconds since the clock's origin, as the rows of [`Self::at`] keep their last success and failure.
    /// [`Self::rows`] makes these times relative to the present, since nodes share no clock.
    pub fn stamp(moment: MonotonicTime) -> i64 {
        i64::try_from(moment.since(MonotonicTime::at(Duration::ZERO)).as_millis()).unwrap_or(i64::MAX)
    }

    /// The table for what happens `now`.
    pub fn at(&mut self, now: MonotonicTime) -> &mut Table {
        let number = slot_at(now);
        let slot = &mut self.slots[(number % SLOTS as u64) as usize];
        slot.take_if(|old| old.number < number);
        &mut slot.get_or_insert_with(|| Slot { number, table: Table::new(SLOT_ROWS_MAX) }).table
    }

    /// A copy of its rows, with their rates. The clock's origin is when counting began.
    pub fn rows(&self, now: MonotonicTime) -> impl Iterator<Item = StatsRow> + use<> {
        let first = slot_at(now).saturating_sub(SLOTS as u64 - 1);
        let covered = now.since(MonotonicTime::at(Duration::ZERO)).min(WINDOW);
        // At least a second, or the first calls after a start would be divided by almost zero.
        let seconds = covered.as_secs_f64().max(1.0);
        let mut slots: Vec<_> =
            self.slots.iter().flatten().filter(|slot| slot.number >= first).cloned().collect();
        // A sum keeps the denial that is added last.
        slots.sort_by_key(|slot| slot.number);
        let rows = slots.into_iter().flat_map(move |slot| slot.into_rows(now));
        let relative = move |stamp: i64| stamp.saturating_sub(Self::stamp(now));
        rows.map(move |row| StatsRow {
            calls_per_second: row.calls as f64 / seconds,
            last_failure_ms: row.last_failure_ms.map(relative),
            last_success_ms: row.last_success_ms.map(relative),
            last_answer_ms: row.last_answer_ms.map(relative),
            ..row
        })
    }
}
