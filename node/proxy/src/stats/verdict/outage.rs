//! When a service is down: it has published instances, and none of them serves.

use crate::stats::is_instance;
use p2p_proto::v1::{ServiceState, StatsRow};
use p2p_types::advice::first_few;

/// A last resort that has answered nothing for this long is not just busy.
pub const SILENCE_SECONDS: u64 = 30;

/// Whether `row` has an answer of a server within the last `seconds`.
pub fn has_answered_within(row: &StatsRow, seconds: u64) -> bool {
    row.last_answer_ms.is_some_and(|millis| millis.min(0).unsigned_abs() / 1000 < seconds)
}

/// Whether callers get service from `instance`. A last resort must have answered since its checks began to fail, and recently.
pub fn serves(instance: &StatsRow) -> bool {
    if instance.hangs {
        return false;
    }
    if instance.is_last_resort {
        let seconds = instance.state_seconds.unwrap_or(SILENCE_SECONDS).min(SILENCE_SECONDS);
        return has_answered_within(instance, seconds);
    }
    instance.state == ServiceState::Serving.as_str()
}

/// Why the service of these `rows` is down, if it is.
pub(super) fn evidence(rows: &[StatsRow]) -> Option<String> {
    // An instance that no node publishes has no state.
    let instances: Vec<_> = rows.iter().filter(|row| is_instance(row) && !row.state.is_empty()).collect();
    if instances.is_empty() || instances.iter().any(|row| serves(row)) {
        return None;
    }
    let causes: Vec<_> = instances.into_iter().map(cause).collect();
    Some(format!("no instance serves: {}", first_few(causes)))
}

fn cause(instance: &StatsRow) -> String {
    let name = &instance.name;
    if instance.hangs {
        return format!("{name} hangs");
    }
    if instance.is_last_resort {
        return format!("{name} does not answer");
    }
    format!("{name} is {}", instance.state.replace('_', " "))
}
