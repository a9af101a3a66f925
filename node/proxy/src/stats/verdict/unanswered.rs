//! When calls that have got no answer count as failed.
//!
//! To their entry node, such calls look like long queries whose callers have lost interest. Only the instance's own node knows
//! that the instance is *stalled*: it hangs or fails its check. The two facts meet here, in the sum of all nodes' rows.

use crate::stats::{Dimension, is_instance};
use p2p_proto::v1::StatsRow;
use std::collections::BTreeSet;

const CANCELLED: &str = "CANCELLED";
const UNAVAILABLE: &str = "UNAVAILABLE";

/// Counts the unanswered calls of stalled instances as failed, in all `rows` of one service. If the service `is_down`, so are the
/// calls that still wait there, since a client's pool may never give its connections up.
pub(super) fn count_as_failed(rows: &mut [StatsRow], is_down: bool) {
    let stalled = stalled_names(rows);
    if stalled.is_empty() {
        return;
    }
    let mut at_all = 0_u128;
    let mut at_stalled = 0_u128;
    for row in rows.iter().filter(|row| is_instance(row)) {
        let calls = u128::from(row.unanswered) + if is_down { u128::from(row.waiting) } else { 0 };
        at_all += calls;
        if stalled.contains(&row.name) {
            at_stalled += calls;
        }
    }
    if at_stalled == 0 {
        return;
    }
    // No row tells which caller's or method's calls were at which instance, so each gets its share.
    let share = |count: u64| {
        let part = u128::from(count).saturating_mul(at_stalled) / at_all;
        u64::try_from(part).unwrap_or(count)
    };
    for row in rows {
        if !Dimension::Instance.includes(row) {
            fail_calls(row, is_down, share);
        } else if stalled.contains(&row.name) {
            fail_calls(row, is_down, |count| count);
        }
    }
}

/// The names of the rows whose instance is stalled.
fn stalled_names(rows: &[StatsRow]) -> BTreeSet<String> {
    let published: BTreeSet<&str> =
        rows.iter().filter(|row| !row.state.is_empty()).map(|row| row.name.as_str()).collect();
    let mut names = BTreeSet::new();
    for row in rows.iter().filter(|row| is_instance(row) && row.is_stalled) {
        names.insert(row.name.clone());
        // Only a response names its instance, so a call without one is in the row of its node.
        if let Some((node, _)) = row.name.split_once('/')
            && !published.contains(node)
        {
            names.insert(node.to_owned());
        }
    }
    names
}

/// Turns a `part` of the unanswered calls of `row` into failed calls.
fn fail_calls(row: &mut StatsRow, is_down: bool, part: impl Fn(u64) -> u64) {
    let left = part(row.unanswered);
    let waiting = if is_down { part(row.waiting) } else { 0 };
    let failed = left.saturating_add(waiting);
    if failed == 0 {
        return;
    }
    row.calls = row.calls.saturating_add(waiting);
    row.failed = row.failed.saturating_add(failed);
    row.earlier_failed = row.earlier_failed.saturating_add(part(row.earlier_unanswered));
    if let Some(cancelled) = row.errors.get_mut(CANCELLED) {
        *cancelled = cancelled.saturating_sub(left);
    }
    let unavailable = row.errors.entry(UNAVAILABLE.to_owned()).or_default();
    *unavailable = unavailable.saturating_add(failed);
    row.errors.retain(|_, count| *count > 0);
}
