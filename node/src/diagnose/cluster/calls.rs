//! Findings from the statistics of calls.
//!
//! A row sums up the calls of one service in one dimension (`by`): the total, an instance, a method or a caller. Its `problem` is
//! the verdict on those calls, `state` is what the instance's node publishes, and `hangs` says that the instance responds to no
//! request.
//!
//! An instance is *withdrawn* if an operator has drained or disabled it. It then gets no finding of its own.

use super::{
    FindingKind, first_few,
    members::{START_SERVER, is_running, is_withdrawn},
    quoted,
};
use p2p_proto::v1::{Finding, NodeInfo, ServiceState, StatsRow};
use p2p_proxy::stats::{Dimension, EJECTED, FAILING, OVERLOADED, SLOW, is_instance, verdict::FailureContext};
use std::collections::{BTreeMap, BTreeSet};

/// The fix of an instance that hangs.
const RESTART_SERVER: &str = "restart its server, or repair what that waits for; if it has only long polls that their \
                              clients end, give their route in the policy `long_poll: true`";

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
    for rows in by_service(rows).values() {
        let is_present = |row: &StatsRow| is_instance(row) && !gone.contains(node_of(row));
        // An instance that no node publishes has no state.
        let instances: Vec<_> =
            rows.iter().copied().filter(|row| is_present(row) && !row.state.is_empty()).collect();
        findings.extend(of_hung_service(&instances));
        for row in rows {
            if is_failing_service(row, rows) {
                findings.push(
                    of_drained_service(row, &instances)
                        .unwrap_or_else(|| finding(FindingKind::ServiceFailing, row)),
                );
            } else if is_present(row)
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

/// Whether `row` is the total of a service whose own calls fail. The `problem` of a total is not enough: it may stem from an
/// instance that callers no longer reach.
fn is_failing_service(row: &StatsRow, rows: &[&StatsRow]) -> bool {
    Dimension::Service.includes(row) && row.problem == FAILING && FailureContext::of(rows).is_failing(row)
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

/// The finding if all of a service's `instances` that get calls hang.
fn of_hung_service(instances: &[&StatsRow]) -> Option<Finding> {
    // Once its backlog is full, a hung server also fails the check of its port.
    let hanging = instances.iter().find(|row| row.hangs && !is_withdrawn(&row.state))?;
    if instances.iter().any(|row| is_serving(row) && !row.hangs) {
        return None;
    }
    let fix = RESTART_SERVER.to_owned();
    Some(FindingKind::ServiceHung.of_service(
        &hanging.service,
        "it hangs".to_owned(),
        "its callers time out",
        fix,
    ))
}

/// The finding about a failing `service`, if an operator has left none of its `instances` serving.
fn of_drained_service(service: &StatsRow, instances: &[&StatsRow]) -> Option<Finding> {
    let withdrawn = instances.iter().filter(|row| is_withdrawn(&row.state));
    let states: Vec<_> = withdrawn.map(|row| format!("{} is {}", row.name, row.state)).collect();
    if states.is_empty() || instances.iter().any(|row| is_serving(row)) {
        return None;
    }
    Some(FindingKind::ServiceFailing.of_service(
        &service.service,
        format!("it is failing because no instance is in service: {}", first_few(states)),
        "it is still called, and those calls fail",
        format!(
            "`p2pctl services enable {}` on the host of an instance; or stop its callers",
            quoted(&service.service)
        ),
    ))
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
    let fix = if kind == FindingKind::InstanceFailing && row.hangs {
        RESTART_SERVER.to_owned()
    } else if row.state == ServiceState::NotServing.as_str() {
        START_SERVER.to_owned()
    } else {
        format!(
            "`p2pctl services stats {service} --by {dimension}` compares; `p2pctl rpc tap {service} {filter}` shows the calls to an admin"
        )
    };
    kind.of_service(&row.service, format!("{subject} is {problem}: {why}"), impact, fix)
}
