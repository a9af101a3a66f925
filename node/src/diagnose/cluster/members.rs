//! Members that are down or absent, and services and listeners without a provider.

use super::{FindingKind, first_few, quoted};
use crate::diagnose::advice;
use p2p_proto::v1::{Finding, MemberState, NodeInfo, ServiceState};
use p2p_types::{ServiceName, suggest::nearest};
use std::collections::{BTreeMap, BTreeSet};

/// How long a host that has left is taken to be restarting. By default, it exits within 17 s.
const RESTART_SECONDS: i64 = 20;

pub(super) fn is_running(member: &NodeInfo) -> bool {
    !member.evicted && matches!(member.state(), MemberState::Alive | MemberState::Suspect)
}

/// Whether an operator has taken an instance in this state out of service.
pub(super) fn is_withdrawn(state: &str) -> bool {
    [ServiceState::Draining, ServiceState::Disabled].iter().any(|candidate| candidate.as_str() == state)
}

/// The finding about a member, if its `state` is suspect or down.
pub(crate) fn of_member(node: &str, state: MemberState) -> Option<Finding> {
    let (kind, description, remedy) = match state {
        MemberState::Suspect => (
            FindingKind::NodeSuspect,
            "it is suspect: it does not answer probes",
            "check its host and its network",
        ),
        MemberState::Down => {
            (FindingKind::NodeDown, "it is down", "start its host and the node there, or repair its network")
        }
        MemberState::Alive | MemberState::Left | MemberState::Unspecified => return None,
    };
    let fix = format!(
        "{remedy}; `p2pctl cluster why {node}` has the evidence; if it is gone for good, an admin runs `p2pctl cluster forget {node}`"
    );
    Some(kind.finding(
        node,
        description.to_owned(),
        "its services get no calls, and its clients may reach none",
        fix,
    ))
}

/// The findings about the `members` that are suspect, down or absent.
pub fn of_members(members: &[NodeInfo], unix_seconds: i64) -> impl Iterator<Item = Finding> {
    members.iter().filter(|member| !member.evicted).filter_map(move |member| {
        let is_absent = member.absent_at.is_some_and(|at| at.seconds <= unix_seconds);
        if is_absent { Some(of_absent_member(member)) } else { of_member(&member.node_id, member.state()) }
    })
}

/// The finding if no other member responds to `node`. `others` is their number, and `silent` has the name and the reason for each
/// member that has not responded. A single silent member is no finding, since the fault is as likely to be that member's.
pub fn cut_off(node: &str, others: usize, silent: &[(&str, &str)]) -> Option<Finding> {
    let [(first, reason), _, ..] = silent else { return None };
    if silent.len() != others {
        return None;
    }
    let description = format!("it reaches none of the {others} other members ({first}: {reason})");
    let impact = "it can call only its own services, and cannot tell which members are really down";
    let fix = "run `p2pctl doctor` on another host; if the other nodes are down, start them; if they see each other, repair the \
               network or the firewall of this one";
    Some(FindingKind::CutOff.finding(node, description, impact, fix.to_owned()))
}

/// The finding about a `node` that is alive, while the dials of `coordinator` keep failing with `error`.
pub fn of_closed_port(node: &str, coordinator: &str, error: &str) -> Finding {
    FindingKind::NodeUnreachable.finding(
        node,
        format!("it is alive, but {coordinator} cannot connect to it: {error}"),
        "calls of its services may fail, and its own calls and problems may be in no report",
        "open the port in its firewall and security group, or on its host set advertise_addresses; behind NAT, set \
         outbound_only instead, and use a relay"
            .to_owned(),
    )
}

/// The finding about a member that has stopped, and has not returned in time.
fn of_absent_member(NodeInfo { node_id, .. }: &NodeInfo) -> Finding {
    FindingKind::NodeAbsent.finding(
        node_id,
        "it has stopped, and has not returned".to_owned(),
        "its services get no calls, and a rotation of the CA waits for it",
        format!(
            "start its node; if it is gone for good, an admin runs `p2pctl cluster forget {node_id}`; workers that come and go need \
             `ephemeral: true` in their configuration"
        ),
    )
}

/// Whether a member that publishes a service also serves it, and if not, why.
#[derive(Clone, Copy, PartialEq)]
enum Provision {
    /// The member serves, or will after its restart.
    Serving,
    /// An operator has drained or disabled the service there.
    Withdrawn,
    /// The member has left, and may not be expected back.
    Left,
    /// The member runs, but the service fails its health check.
    Unhealthy,
    /// The member is down, or has stopped and is expected back. The text says which.
    Lost(&'static str),
}

fn provision(member: &NodeInfo, service: &str, unix_seconds: i64) -> Provision {
    let has_just_changed =
        member.last_change.is_some_and(|at| unix_seconds.saturating_sub(at.seconds) < RESTART_SECONDS);
    match (member.state(), member.service_states.get(service)) {
        (_, Some(state)) if is_withdrawn(state) => Provision::Withdrawn,
        (MemberState::Left, _) if has_just_changed => Provision::Serving,
        (MemberState::Left, _) if member.absent_at.is_some() => Provision::Lost("has stopped"),
        (MemberState::Left, _) => Provision::Left,
        (MemberState::Down | MemberState::Unspecified, _) => Provision::Lost("is down"),
        // `service_states` lists only the services that are not serving.
        (MemberState::Alive | MemberState::Suspect, Some(_)) => Provision::Unhealthy,
        (MemberState::Alive | MemberState::Suspect, None) => Provision::Serving,
    }
}

/// Whether a member serves `service`, or will after its restart.
pub fn has_provider(members: &[NodeInfo], service: &str, unix_seconds: i64) -> bool {
    let mut hosts =
        members.iter().filter(|member| !member.evicted && member.services.iter().any(|name| name == service));
    hosts.any(|member| provision(member, service, unix_seconds) == Provision::Serving)
}

/// A member that publishes a service.
struct Host<'a> {
    node: &'a str,
    provision: Provision,
}

fn hosts_by_service(members: &[NodeInfo], unix_seconds: i64) -> BTreeMap<&str, Vec<Host<'_>>> {
    let mut services = BTreeMap::<&str, Vec<_>>::new();
    for member in members.iter().filter(|member| !member.evicted) {
        for service in &member.services {
            let host = Host { node: &member.node_id, provision: provision(member, service, unix_seconds) };
            services.entry(service).or_default().push(host);
        }
    }
    services
}

fn any_host_is(hosts: &[Host<'_>], provision: Provision) -> bool {
    hosts.iter().any(|host| host.provision == provision)
}

/// The findings about services that no member serves, unless that is planned. `call_findings` are the findings from the
/// statistics of calls, which may already say why the instances of a service fail.
pub(super) fn without_provider(
    members: &[NodeInfo],
    call_findings: &[Finding],
    unix_seconds: i64,
) -> Vec<Finding> {
    let services = hosts_by_service(members, unix_seconds);
    let served_patterns = served_package_patterns(&services);
    let with_failing_instance = services_with_failing_instance(call_findings);

    let mut findings = Vec::new();
    for (service, hosts) in services {
        let is_served = any_host_is(&hosts, Provision::Serving)
            || served_patterns.iter().any(|pattern| pattern.includes(service));
        if is_served {
            continue;
        }
        let reasons = unplanned_reasons(&hosts);
        if reasons.is_empty() {
            continue;
        }
        let fix = fix_for_no_provider(service, &hosts);
        let mut finding = FindingKind::NoProvider.of_service(
            service,
            "it has no provider".to_owned(),
            "its calls fail",
            fix,
        );
        // The summary always has the reasons. The description omits them if they are all failed health checks, which a finding
        // about an instance already explains.
        let reasons = format!(": {}", first_few(reasons));
        finding.summary += &reasons;
        let is_explained = with_failing_instance.contains(service)
            && hosts.iter().all(|host| host.provision == Provision::Unhealthy);
        if !is_explained {
            finding.what += &reasons;
        }
        findings.push(finding);
    }
    findings
}

/// The package patterns among `services` that a member serves. Such a member provides every service in the package.
fn served_package_patterns(services: &BTreeMap<&str, Vec<Host<'_>>>) -> Vec<ServiceName> {
    let mut patterns = Vec::new();
    for (name, hosts) in services {
        if any_host_is(hosts, Provision::Serving)
            && let Ok(name) = ServiceName::or_pattern(name)
            && name.package_pattern().is_some()
        {
            patterns.push(name);
        }
    }
    patterns
}

/// The services of which `findings` report a failing instance.
fn services_with_failing_instance(findings: &[Finding]) -> BTreeSet<&str> {
    findings
        .iter()
        .filter(|finding| FindingKind::named(&finding.check) == Some(FindingKind::InstanceFailing))
        .map(|finding| finding.service.as_str())
        .collect()
}

/// Why `hosts` do not serve, without the hosts for which that is planned; so the list is empty if the whole outage is
/// planned. A host's departure is planned if an operator has withdrawn the service at another host.
fn unplanned_reasons(hosts: &[Host<'_>]) -> Vec<String> {
    let is_withdrawn = any_host_is(hosts, Provision::Withdrawn);
    let reasons = hosts.iter().filter_map(|Host { node, provision }| match provision {
        Provision::Unhealthy => Some(format!("{node} fails the health check")),
        Provision::Lost(reason) => Some(format!("{node} {reason}")),
        Provision::Left if !is_withdrawn => Some(format!("{node} has left")),
        Provision::Left | Provision::Withdrawn | Provision::Serving => None,
    });
    reasons.collect()
}

fn fix_for_no_provider(service: &str, hosts: &[Host<'_>]) -> String {
    let unhealthy: Vec<_> = hosts.iter().filter(|host| host.provision == Provision::Unhealthy).collect();
    if !unhealthy.is_empty() {
        let node = if let [only] = &unhealthy[..] { only.node } else { "each of its hosts" };
        return format!(
            "start its server, or repair what fails its check; {}; if it is off on purpose, run `p2pctl services drain {}` \
             as root on {node}; if it is retired, {}",
            advice::show_instances(service),
            quoted(service),
            advice::remove_service(service, node)
        );
    }
    let node = if let [only] = hosts { only.node } else { "NODE" };
    format!(
        "start its host and the node there; `p2pctl cluster why {node}` has the evidence; if a host is gone for good, an admin \
         runs `p2pctl cluster forget {node}`"
    )
}

/// The finding about a listener of `node`, unless its `service` is among the `known`.
pub fn of_listener<'a>(
    node: &str,
    listen: &str,
    service: &str,
    known: impl Iterator<Item = &'a str> + Clone,
) -> Option<Finding> {
    if known.clone().any(|name| name == service) {
        return None;
    }
    let hint = nearest(service, known).map(|name| format!("; did you mean {name}?")).unwrap_or_default();
    let finding = FindingKind::ListenerWithoutService.finding(
        node,
        format!("its listener {listen} names {service}, which does not exist{hint}"),
        "none of its clients is served",
        "register the service; or correct `listeners` in the policy, or on its host and then `p2pctl config reload`".to_owned(),
    );
    Some(Finding { service: service.to_owned(), ..finding })
}

/// The finding that `node` has not opened the policy's listener at `listen` for `target`, because of `problem`.
pub fn of_unopened_listener(node: &str, listen: &str, target: &str, problem: &str) -> Finding {
    FindingKind::NodeImpaired.finding(
        node,
        format!("it has not opened the policy's listener {listen} for {target}: {problem}"),
        "clients on its host are refused there, or reach something else",
        "fix the cause on its host, and run `p2pctl config reload` there; or choose another port in the policy"
            .to_owned(),
    )
}

/// The finding about a `node` that has refused `count` connections at its limit.
pub fn of_refused_connections(node: &str, count: u64) -> Finding {
    FindingKind::NodeImpaired.finding(
        node,
        format!("it has refused connections at its limit, connections_max ({count} so far)"),
        "their clients get a reset",
        "on its host, `p2pctl listeners list` and `ss -tn` show who has the connections; let those clients close them, or raise \
         connections_max, and keep the limit of open files above twice that number"
            .to_owned(),
    )
}

/// The finding that the names of the listeners of `node` do not work, for `reason`.
pub fn of_broken_names(node: &str, reason: &str) -> Finding {
    FindingKind::NodeImpaired.finding(
        node,
        format!("the names of its listeners do not work: {reason}"),
        "clients on its host cannot connect by name",
        "on its host, fix that cause; names.md also says what to do on a host that cannot have virtual IPs, such as one without \
         systemd"
            .to_owned(),
    )
}

/// The finding that the names of `node` have not moved from loopback to their virtual IPs, for `reason`.
pub fn of_names_on_loopback(node: &str, reason: &str) -> Finding {
    FindingKind::NodeImpaired.finding(
        node,
        format!("the names of its listeners still have loopback addresses: {reason}"),
        "a name works only with its port, and not in containers; any other port leads to the client's own host",
        "on its host, fix that cause (names.md); if the host cannot have virtual IPs, run `p2pctl config set names_on_loopback true \
         --reload` there"
            .to_owned(),
    )
}

/// The finding that programs on the host of `node` open so many connections to `name` that they may run out of ports.
pub fn of_busy_name(node: &str, name: &str) -> Finding {
    FindingKind::NodeImpaired.finding(
        node,
        format!("programs on its host have opened more than 300 connections a second to {name}"),
        "above about 470 a second, they run out of ports, and connections fail",
        "let them reuse their connections; or on its host, set net.ipv4.tcp_tw_reuse = 1 in /etc/sysctl.d, and run `sysctl --system`"
            .to_owned(),
    )
}

/// The finding about a listener of `node` that has dropped the data of `count` clients. `table_problem` says why the node's
/// nftables table is not loaded.
pub fn of_dropped_data(
    node: &str,
    listen: &str,
    service: &str,
    count: u64,
    table_problem: Option<&str>,
) -> Finding {
    let fix = match table_problem {
        Some(reason) => format!(
            "its host needs p2p-host.socket and the package nftables (names.md), but {reason}; or, in the node's own \
             file, give that listener a `workload`"
        ),
        None => "the nftables table that identifies such clients is loaded; if losses go on, stop what flushes the rules on its \
                 host, or look for SYN floods in the kernel's log"
            .to_owned(),
    };
    let finding = FindingKind::ListenerDropsData.finding(
        node,
        format!("its listener {listen} for {service} has dropped the data of clients that wrote and closed at once ({count} so far)"),
        "a closed socket has no Unix user that the policy could allow, and its client sees no error",
        fix,
    );
    Finding { service: service.to_owned(), ..finding }
}
