//! Findings from the statistics of calls.
//!
//! A row sums up the calls of one service in one dimension (`by`): the total, an instance, a method or a caller. Its `problem` is
//! the verdict on those calls, `state` is what the instance's node publishes, and `hangs` says that the instance responds to no
//! request.
//!
//! An instance is *withdrawn* if an operator has drained or disabled it. It then gets no finding of its own.

use super::{
    FindingKind, first_few,
    members::{is_running, is_withdrawn},
    quoted,
};
use crate::diagnose::advice;
use p2p_proto::v1::{Finding, NodeInfo, ServiceState, StatsRow};
use p2p_proxy::stats::{
    DOWN, Dimension, EJECTED, FAILING, OVERLOADED, SLOW, is_instance,
    verdict::{FailureContext, SILENCE_SECONDS, has_answered_within, serves},
};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn by_service(rows: &[StatsRow]) -> BTreeMap<&str, Vec<&StatsRow>> {
    let mut services = BTreeMap::<_, Vec<_>>::new();
    for row in rows {
        services.entry(row.service.as_str()).or_default().push(row);
    }
    services
}

/// The findings about failing services and troubled instances. Each of `rows` already has its verdict in `problem`.
pub(crate) fn of_calls(rows: &[StatsRow], members: &[NodeInfo]) -> Vec<Finding> {
    let gone: BTreeSet<_> =
        members.iter().filter(|member| !is_running(member)).map(|member| member.node_id.as_str()).collect();
    let mut findings = Vec::new();
    let services = by_service(rows);
    for rows in services.values() {
        let is_present = |row: &StatsRow| is_instance(row) && !gone.contains(node_of(row));
        // An instance that no node publishes has no state.
        let instances: Vec<_> =
            rows.iter().copied().filter(|row| is_present(row) && !row.state.is_empty()).collect();
        // A hang explains the failed calls, and one outage must not page twice.
        let of_service =
            of_hung_service(&instances, &services).or_else(|| of_failing_service(rows, &instances));
        findings.extend(of_service);
        for row in rows {
            if is_present(row)
                && !is_withdrawn(&row.state)
                && let Some(kind) = kind_of_instance(row)
            {
                findings.push(finding(kind, row));
            }
        }
    }
    findings
}

/// The node in the name of an instance, which is `NODE` or `NODE/INSTANCE`.
fn node_of(instance: &StatsRow) -> &str {
    match instance.name.split_once('/') {
        Some((node, _)) => node,
        None => &instance.name,
    }
}

/// The finding if the calls of a service fail. The `problem` of its total does not tell: that may stem from an instance that
/// callers no longer reach, or say that the service is down.
fn of_failing_service(rows: &[&StatsRow], instances: &[&StatsRow]) -> Option<Finding> {
    let total = *rows.iter().find(|row| Dimension::Service.includes(row))?;
    let why = FailureContext::of(rows).evidence(total)?;
    let failing = StatsRow { problem: FAILING.to_owned(), why, ..total.clone() };
    Some(
        of_drained_service(total, instances)
            .unwrap_or_else(|| finding(FindingKind::ServiceFailing, &failing)),
    )
}

/// Marks as down the services for which `findings` know no provider. Their `rows` cannot show that, since a host that is down
/// publishes no instance.
pub(crate) fn mark_services_without_provider(rows: &mut [StatsRow], findings: &[Finding]) {
    let without_provider: BTreeMap<&str, &Finding> = findings
        .iter()
        .filter(|finding| finding.check == FindingKind::NoProvider.name())
        .map(|finding| (finding.service.as_str(), finding))
        .collect();
    for row in rows.iter_mut().filter(|row| Dimension::Service.includes(row) && row.problem != DOWN) {
        if let Some(finding) = without_provider.get(row.service.as_str()) {
            DOWN.clone_into(&mut row.problem);
            row.why.clone_from(&finding.what);
        }
    }
    // A report lists the rows with a problem first.
    rows.sort_by_key(|row| row.problem.is_empty());
}

fn kind_of_instance(row: &StatsRow) -> Option<FindingKind> {
    match row.problem.as_str() {
        FAILING => Some(FindingKind::InstanceFailing),
        OVERLOADED => Some(FindingKind::InstanceOverloaded),
        EJECTED => Some(FindingKind::InstanceEjected),
        SLOW => Some(FindingKind::InstanceSlow),
        _ => None,
    }
}

fn is_serving(row: &StatsRow) -> bool {
    row.state == ServiceState::Serving.as_str()
}

/// Whether `instance` is a last resort that has failed its checks, and answered no call, for [`SILENCE_SECONDS`].
fn is_silent(instance: &StatsRow, services: &BTreeMap<&str, Vec<&StatsRow>>) -> bool {
    let has_failed_for_long = instance.state_seconds.is_some_and(|seconds| seconds >= SILENCE_SECONDS);
    if instance.problem != FAILING || !has_failed_for_long {
        return false;
    }
    // The answers of a pattern's process are counted under the names of its services.
    let Some(package) = instance.service.strip_suffix('*') else {
        return !has_answered_within(instance, SILENCE_SECONDS);
    };
    let mut rows = services.iter().filter(|(name, _)| name.starts_with(package)).flat_map(|(_, rows)| rows);
    !rows.any(|row| row.name == instance.name && has_answered_within(row, SILENCE_SECONDS))
}

/// The finding if all of a service's `instances` that get calls hang, or are last resorts that answer nothing.
fn of_hung_service(instances: &[&StatsRow], services: &BTreeMap<&str, Vec<&StatsRow>>) -> Option<Finding> {
    if instances.iter().any(|row| serves(row)) {
        return None;
    }
    let mut hanging = None;
    for row in instances.iter().filter(|row| !is_withdrawn(&row.state)) {
        // Once its backlog is full, a hung server also fails the check of its port.
        if row.hangs || (row.is_last_resort && is_silent(row, services)) {
            hanging = Some(row);
        } else if row.is_last_resort {
            return None;
        }
    }
    let hanging = hanging?;
    let fix = fix_for_server(hanging);
    Some(FindingKind::ServiceHung.of_service(
        &hanging.service,
        "it hangs".to_owned(),
        "its callers time out",
        fix,
    ))
}

/// The finding about a failing `service`, if an operator has left none of its `instances` serving.
fn of_drained_service(service: &StatsRow, instances: &[&StatsRow]) -> Option<Finding> {
    if instances.iter().any(|row| is_serving(row)) {
        return None;
    }
    let withdrawn: Vec<_> = instances.iter().filter(|row| is_withdrawn(&row.state)).collect();
    let enable = advice::enable_instance(&service.service, &withdrawn.first()?.name);
    let states = withdrawn.iter().map(|row| format!("{} is {}", row.name, row.state));
    Some(FindingKind::ServiceFailing.of_service(
        &service.service,
        format!("it is failing because no instance is in service: {}", first_few(states)),
        "it is still called, and those calls fail",
        format!("{}; {enable}; or stop its callers", advice::show_instances(&service.service)),
    ))
}

/// The fix of an `instance` that hangs or fails its check. A server that fails its check may be stopped, frozen or merely unwell,
/// and the finding's description tells which.
fn fix_for_server(instance: &StatsRow) -> String {
    let show = advice::show_instances(&instance.service);
    let node = node_of(instance);
    if instance.hangs {
        return format!(
            "{show}; as root on {node}, repair what the server waits for, or restart it; if it has only long polls that \
             their clients end, let an admin give their route in the policy `long_poll: true`"
        );
    }
    format!("{show}; as root on {node}, repair what this finding describes; the server's log may say more")
}

/// The finding for the problem of `row`.
fn finding(kind: FindingKind, row: &StatsRow) -> Finding {
    let StatsRow { by, name, problem, why, .. } = row;
    let service = quoted(&row.service);
    let subject =
        if kind == FindingKind::ServiceFailing { "it".to_owned() } else { format!("the {by} {name}") };
    let dimension = if kind == FindingKind::ServiceFailing { "method" } else { by };
    let filter = if problem == SLOW { "--slower-than 400ms" } else { "--errors" };
    let impact = match problem.as_str() {
        SLOW => "these calls take far longer than the same ones beside them",
        EJECTED | OVERLOADED => "its calls go to other instances, and may fail if there are none",
        _ => "callers get errors, or will once no other instance is left",
    };
    // A tap shows no error for calls that get no answer.
    let is_reported_by_its_node = kind == FindingKind::InstanceFailing && (row.hangs || row.is_stalled);
    let fix = if is_reported_by_its_node || row.state == ServiceState::NotServing.as_str() {
        fix_for_server(row)
    } else {
        format!(
            "`p2pctl services stats {service} --by {dimension}` compares; `p2pctl rpc tap {service} {filter}` shows the calls to an admin"
        )
    };
    kind.of_service(&row.service, format!("{subject} is {problem}: {why}"), impact, fix)
}
