//! Instances and callers that the statistics of calls show a problem of.

use super::Finding;
use crate::output::quoted;
use p2p_core::stats::{EJECTED, NOWHERE, OVERLOADED, SLOW};
use p2p_proto::v1::StatsRow;

/// A service as a whole is reported only if no instance is to blame; a caller only if it alone is slow.
pub(super) fn troubled(rows: &[StatsRow]) -> Vec<Finding> {
    let bad = || rows.iter().filter(|row| !row.problem.is_empty());
    let is_instance = |row: &StatsRow| row.by == "instance" && row.name != NOWHERE;
    let is_reported = |row: &&StatsRow| match row.by.as_str() {
        "service" => !bad().any(|other| other.service == row.service && is_instance(other)),
        "caller" => row.problem == SLOW,
        _ => is_instance(row),
    };
    bad().filter(is_reported).map(finding).collect()
}

fn finding(row: &StatsRow) -> Finding {
    let StatsRow { by, name, problem, why, .. } = row;
    let service = quoted(&row.service);
    let (subject, rows, calls) = match by.as_str() {
        "caller" => (format!("the caller {name}"), "caller", format!("--caller {}", quoted(name))),
        "instance" if problem == SLOW => {
            (format!("the instance {name}"), "instance", "--slower-than 400ms".to_owned())
        }
        "instance" => (format!("the instance {name}"), "instance", "--errors".to_owned()),
        _ => ("it".to_owned(), "method", "--errors".to_owned()),
    };
    let matters = match problem.as_str() {
        SLOW => "these calls take far longer than the same ones beside them",
        EJECTED | OVERLOADED => "its calls go to other instances, or fail if there are none",
        _ => "callers get errors, or will once no other instance is left",
    };
    Finding {
        check: format!("{by}_{problem}").into(),
        subject: row.service.clone(),
        what: format!("{subject} is {problem}: {why}"),
        why: matters.into(),
        fix: format!(
            "`p2pctl services stats {service} --by {rows}` compares; `p2pctl rpc tap {service} {calls}` shows the calls"
        ),
    }
}
