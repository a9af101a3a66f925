//! Services that must have one active instance: a split brain, and whatever keeps `one_active` from taking effect.

use super::FindingKind;
use crate::diagnose::{advice, versions};
use p2p_proto::v1::{Finding, NodeInfo, ServiceRecord, StatsRow};
use p2p_types::advice::first_few;
use std::collections::{BTreeMap, BTreeSet};

/// The number of instances for which a fix spells out the command.
const COMMANDS_MAX: usize = 3;
/// How long a switchover may leave a service without an active instance before that is a finding.
const SWITCHOVER_SECONDS: u64 = 15;
const SET_ONE_ACTIVE: &str = "set `one_active: true` in `services`, or register it again with --one-active";

/// The records of one service, by the nodes that are alive and may provide it.
pub(crate) type Providers<'a> = BTreeMap<&'a str, &'a ServiceRecord>;

/// The findings about those of the `services` for which a provider declares `one_active`.
pub(crate) fn of_one_active_services(
    services: &BTreeMap<&str, Providers<'_>>,
    members: &[NodeInfo],
) -> Vec<Finding> {
    let old_nodes = versions::without_one_active(members);
    let mut findings = Vec::new();
    for (service, providers) in services {
        if !providers.values().any(|record| record.one_active) {
            continue;
        }
        findings.extend(split_brain(service, providers));
        findings.extend(ignored_by(service, &old_nodes));
        findings.extend(undeclared_at(service, providers, &old_nodes));
    }
    findings
}

/// Removes the `findings` that every switchover of the `services` causes: the old primary must stop before the new primary starts,
/// so that no instance serves for a moment. Failed calls are still reported.
pub(crate) fn remove_switchovers(
    findings: &mut Vec<Finding>,
    services: &BTreeMap<&str, Providers<'_>>,
    rows: &[StatsRow],
) {
    let mut switching = BTreeSet::new();
    for row in rows {
        let has_just_stopped = row.state_seconds.is_some_and(|seconds| seconds < SWITCHOVER_SECONDS);
        if has_just_stopped && services.contains_key(row.service.as_str()) {
            switching.insert(row.service.as_str());
        }
    }
    findings.retain(|finding| {
        let kind = FindingKind::named(&finding.check);
        let is_expected = matches!(kind, Some(FindingKind::NoProvider | FindingKind::InstanceFailing));
        !is_expected || !switching.contains(finding.service.as_str())
    });
}

fn node_of(instance: &str) -> &str {
    instance.split_once('/').map_or(instance, |(node, _)| node)
}

/// The instances that are healthy beside another, by the word of both their nodes. One node's word is not enough: after a
/// promotion, the record of a dead primary stays healthy until its node is declared down.
fn confirmed_together<'a>(providers: &Providers<'a>) -> BTreeSet<&'a str> {
    let mut confirmed = BTreeSet::new();
    for (node, &record) in providers {
        let listed = &record.healthy_together;
        for own in listed.iter().filter(|instance| node_of(instance) == *node) {
            for other in listed.iter().filter(|instance| *instance != own) {
                let Some(theirs) = providers.get(node_of(other)) else { continue };
                if theirs.healthy_together.contains(own) && theirs.healthy_together.contains(other) {
                    confirmed.insert(own.as_str());
                }
            }
        }
    }
    confirmed
}

fn split_brain(service: &str, providers: &Providers<'_>) -> Option<Finding> {
    let instances = confirmed_together(providers);
    if instances.len() < 2 {
        return None;
    }
    let show = advice::show_instances(service);
    let drains: Vec<String> = instances
        .iter()
        .take(COMMANDS_MAX)
        .map(|instance| advice::drain_instance(service, instance))
        .collect();
    Some(FindingKind::SplitBrain.of_service(
        service,
        format!("it must have one active instance, but several stay healthy: {}", first_few(&instances)),
        "each may accept writes, so their data may diverge; an entry node that has not chosen one refuses calls",
        format!(
            "{show}; keep the one that has the latest writes, usually the one that was promoted last, and drain only the stale \
             one: {}; then make it a standby, and enable it",
            drains.join(", or ")
        ),
    ))
}

/// Any node may be an entry node, so all `old_nodes` are named.
fn ignored_by(service: &str, old_nodes: &[&str]) -> Option<Finding> {
    if old_nodes.is_empty() {
        return None;
    }
    Some(FindingKind::OneActiveMissing.of_service(
        service,
        format!("`one_active` has no effect at nodes of an older release: {}", first_few(old_nodes)),
        "calls that enter there go to every healthy instance, so writes may alternate between two primaries",
        "upgrade these nodes (docs/upgrading.md); `p2pctl cluster nodes -o wide` shows the release of each".to_owned(),
    ))
}

/// The `old_nodes` cannot declare the setting, and have their own finding.
fn undeclared_at(service: &str, providers: &Providers<'_>, old_nodes: &[&str]) -> Option<Finding> {
    let mut nodes = Vec::new();
    for (node, record) in providers {
        if !record.one_active && !old_nodes.contains(node) {
            nodes.push(*node);
        }
    }
    if nodes.is_empty() {
        return None;
    }
    Some(FindingKind::OneActiveMissing.of_service(
        service,
        format!("it has `one_active`, but not at {}", first_few(nodes)),
        "if an instance there stays healthy beside another, no alert fires",
        format!("as root on each of these hosts, {SET_ONE_ACTIVE}"),
    ))
}

/// What `node` reports if its active instance of `service` is out, and it does not trust the healthy instance. `reason` names both.
pub(crate) fn of_refused_rival(node: &str, service: &str, reason: String) -> Finding {
    let finding = FindingKind::SplitBrain.finding(
        node,
        format!("it sends the calls of {service} to no instance"),
        "these calls fail, because the healthy instance has been a primary beside the active instance",
        reason,
    );
    Finding { service: service.to_owned(), ..finding }
}

/// What `node` reports if a fencing health URL that used to pass on one instance at a time now passes on these `instances`.
pub(crate) fn of_unexpected_overlap(node: &str, service: &str, instances: &[String]) -> Finding {
    let finding = FindingKind::OneActiveMissing.finding(
        node,
        format!(
            "the health URL of {service} used to pass on one instance at a time, and now passes on {}",
            first_few(instances)
        ),
        "calls go to all of them; if they are primaries, writes alternate between them",
        format!(
            "{}; if only one may serve, drain the stale one, and on every host of the service, {SET_ONE_ACTIVE}; if several \
             may serve, this warning ends after an hour",
            advice::show_instances(service)
        ),
    );
    Finding { service: service.to_owned(), ..finding }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::MemberState;

    fn record(together: &[&str]) -> ServiceRecord {
        let healthy_together = together.iter().map(|name| (*name).to_owned()).collect();
        ServiceRecord { one_active: true, healthy_together, ..ServiceRecord::default() }
    }

    fn findings(records: &[(&str, ServiceRecord)], members: &[NodeInfo]) -> Vec<Finding> {
        let providers = records.iter().map(|(node, record)| (*node, record)).collect();
        of_one_active_services(&BTreeMap::from([("db", providers)]), members)
    }

    #[test]
    fn a_split_brain_needs_the_word_of_both_nodes() {
        let both = record(&["a", "b/blue"]);
        assert_eq!(findings(&[("a", both.clone()), ("b", record(&[]))], &[]), []);
        assert_eq!(findings(&[("a", both.clone())], &[]), []);
        assert_eq!(findings(&[("a", record(&[])), ("b", record(&[])), ("liar", both.clone())], &[]), []);

        let found = findings(&[("a", both.clone()), ("b", both)], &[]);
        let [finding] = &found[..] else { panic!("{found:?}") };
        assert_eq!(finding.severity, "critical");
        assert_eq!(finding.summary, "db must have one active instance, but several stay healthy: a, b/blue");
        assert!(finding.fix.contains("as root on a, run `p2pctl services drain db --instance default`"));
        assert!(finding.fix.contains("as root on b, run `p2pctl services drain db --instance blue`"));
    }

    #[test]
    fn one_node_speaks_for_two_instances_of_its_own() {
        assert_eq!(findings(&[("a", record(&["a/blue", "a/green"]))], &[])[0].check, "split_brain");
    }

    #[test]
    fn old_nodes_and_providers_without_the_setting_are_named() {
        let member = |id: &str, version: &str| NodeInfo {
            node_id: id.to_owned(),
            version: version.to_owned(),
            state: MemberState::Alive.into(),
            ..NodeInfo::default()
        };
        let members = [member("a", "0.12.0"), member("b", "0.12.0"), member("old", "0.11.0")];
        let records =
            [("a", record(&[])), ("b", ServiceRecord::default()), ("old", ServiceRecord::default())];
        let texts: Vec<String> =
            findings(&records, &members).into_iter().map(|finding| finding.what).collect();
        assert_eq!(
            texts,
            [
                "`one_active` has no effect at nodes of an older release: old",
                "it has `one_active`, but not at b"
            ]
        );
        assert_eq!(findings(&records[1..], &members), []);
    }

    #[test]
    fn only_a_brief_outage_of_a_one_active_service_is_taken_for_a_switchover() {
        let remaining = |service: &str, seconds| {
            let kinds = [FindingKind::NoProvider, FindingKind::InstanceFailing, FindingKind::ServiceFailing];
            let mut findings =
                kinds.map(|kind| kind.of_service(service, String::new(), "", String::new())).to_vec();
            let row =
                StatsRow { service: service.to_owned(), state_seconds: Some(seconds), ..StatsRow::default() };
            remove_switchovers(&mut findings, &BTreeMap::from([("db", Providers::new())]), &[row]);
            findings.len()
        };
        assert_eq!([remaining("db", 14), remaining("db", 15), remaining("cache", 0)], [1, 3, 3]);
    }
}
