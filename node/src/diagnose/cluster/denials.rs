//! Callers whom the access rules deny, and listeners that refuse their clients. A denial is reported only if it looks like a
//! lockout by mistake.
//!
//! The `rows` are the statistics of the last minute: for each service, a row per method, instance and caller. Calls that have
//! reached no instance are in the row of the instance `NOWHERE`. Fewer denials than `CALLS_MIN` prove nothing.

use super::{FindingKind, calls::by_service, quoted};
use p2p_policy::Policy;
use p2p_proto::v1::{Finding, StatsRow};
use p2p_proxy::stats::{CALLS_MIN, Dimension, NOWHERE, is_instance, verdict::count};
use p2p_types::ServiceName;
use std::collections::BTreeSet;

const DENIED: &str = "PERMISSION_DENIED";
const RATE_LIMITED: &str = "RESOURCE_EXHAUSTED";

/// The findings about denied callers of provided services: one finding if a service denies all its callers, and otherwise one for
/// each workload of `policy` that it denies. `admitted` has the services to which the current rules have admitted a call. Other
/// denials are intended, and are not reported.
pub(super) fn of_services(rows: &[StatsRow], admitted: &BTreeSet<String>, policy: &Policy) -> Vec<Finding> {
    let names = rows.iter().filter(|row| is_instance(row)).map(|row| row.service.as_str());
    let provided: BTreeSet<_> = names.filter_map(|name| ServiceName::or_pattern(name).ok()).collect();
    let mut findings = Vec::new();
    for (service, rows) in by_service(rows) {
        let denied = denied_calls(&rows);
        let is_used =
            admitted.contains(service) || rows.iter().any(|row| is_instance(row) && row.in_flight > 0);
        let of_service = if denied >= CALLS_MIN && !is_used {
            vec![all_denied(service, denied)]
        } else {
            rows.iter().filter_map(|row| denied_workload(row, policy)).collect()
        };
        // Callers can make up names of services, so only a service that has an instance is reported.
        if !of_service.is_empty() && provided.iter().any(|name| name.includes(service)) {
            findings.extend(of_service);
        }
    }
    findings
}

/// The number of calls of one service that were denied before they reached an instance.
fn denied_calls(rows: &[&StatsRow]) -> u64 {
    let unrouted = rows.iter().find(|row| Dimension::Instance.includes(row) && row.name == NOWHERE);
    unrouted.map_or(0, |row| count(row, DENIED))
}

fn all_denied(service: &str, denied: u64) -> Finding {
    FindingKind::AllDenied.of_service(
        service,
        format!("it has only denied callers: {denied} calls were denied in the last minute"),
        "the access rules in force may lock out a program that needs it",
        format!(
            "`p2pctl services stats {} --by caller` names them, and `p2pctl rpc explain` the rule. If they are \
             locked out on purpose, stop them; otherwise grant them access with `p2pctl policy allow`",
            quoted(service)
        ),
    )
}

/// The finding if `row` is the row of a workload of `policy`, none of whose calls was admitted.
fn denied_workload(row: &StatsRow, policy: &Policy) -> Option<Finding> {
    if !Dimension::Caller.includes(row) || row.denied < CALLS_MIN {
        return None;
    }
    let workload = row.name.strip_prefix("workload:")?;
    // The rate limit refuses a call before the rules see it, so a rate-limited call was not admitted either.
    let refused = row.denied.saturating_add(count(row, RATE_LIMITED));
    // An open connection is not among the calls yet, but is a success.
    let is_admitted = row.calls > refused || row.last_success_ms.is_some();
    if is_admitted || !policy.workloads.contains_key(workload) {
        return None;
    }
    Some(FindingKind::WorkloadDenied.of_service(
        &row.service,
        format!("it denies workload:{workload}: {} calls in the last minute, and none was allowed", row.denied),
        "the access rules in force may lock out a program that needs it",
        format!(
            "if the workload is locked out on purpose, stop its calls; otherwise `p2pctl policy allow {} --workload {workload}`",
            quoted(&row.service)
        ),
    ))
}

/// The finding about a listener of `node` that admits nothing. `service` is its only service, if it has one.
pub fn of_refusing_listener(node: &str, listen: &str, service: Option<&str>, last_reason: &str) -> Finding {
    let target = service.map(|service| format!(" for {service}")).unwrap_or_default();
    let finding = FindingKind::ListenerRefuses.finding(
        node,
        format!("its listener {listen}{target} refuses every request: {last_reason}"),
        "none of its clients was served in the last minute",
        "remove that cause, or stop the clients; on its host, `p2pctl listeners list` shows the last refusal"
            .to_owned(),
    );
    Finding { service: service.unwrap_or_default().to_owned(), ..finding }
}

/// Removes each finding about a refusing listener if another finding says why its service's clients are refused.
pub(super) fn remove_explained(findings: &mut Vec<Finding>) {
    let causes = [
        FindingKind::NoProvider,
        FindingKind::AllDenied,
        FindingKind::ListenerDropsData,
        FindingKind::ListenerWithoutService,
    ];
    let is_cause = |finding: &&Finding| causes.iter().any(|kind| kind.name() == finding.check);
    let explained: BTreeSet<String> =
        findings.iter().filter(is_cause).map(|finding| finding.service.clone()).collect();
    findings.retain(|finding| {
        finding.check != FindingKind::ListenerRefuses.name() || !explained.contains(&finding.service)
    });
}
