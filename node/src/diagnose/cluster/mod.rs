//! What is wrong with the cluster. Nodes make this one list of findings; commands, the web page and alerts only display it.
//!
//! A `Finding` has four texts: `what` is the problem, `why` its impact, `fix` the remedy, and `summary` the subject and the
//! problem in one line. Its `check` is the name of its kind.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | the kinds, their severity, and the list |
//! | `calls` | findings from the statistics of calls |
//! | `denials` | callers whom the rules deny, and listeners that admit nobody |
//! | `drains` | instances that somebody has forgotten to enable |
//! | `members` | members that are down or absent, and services and listeners without a provider |
//! | `one_active` | services that must have one active instance |

mod calls;
mod denials;
mod drains;
mod members;
mod one_active;
#[cfg(test)]
mod tests;

pub(crate) use calls::{mark_services_without_provider, of_calls};
pub use denials::of_refusing_listener;
pub use members::{
    cut_off, has_provider, of_broken_names, of_busy_name, of_closed_port, of_dropped_data, of_listener,
    of_members, of_names_on_loopback, of_refused_connections, of_unopened_listener,
};
pub(crate) use one_active::{
    Providers, of_one_active_services, of_refused_rival, of_unexpected_overlap, remove_switchovers,
};

use p2p_policy::Policy;
use p2p_proto::v1::{Finding, MemberState, NodeInfo, StatsRow};
use p2p_types::{
    ServiceName,
    advice::{first_few, quoted},
};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum length of the list of findings. The least urgent findings are dropped.
pub const FINDINGS_MAX: usize = 256;
/// The limit of findings that one node reports about itself.
const REPORTED_MAX: usize = 16;
/// The maximum length of a text in a finding that a node reports, in bytes.
const TEXT_MAX: usize = 600;
const CRITICAL: &str = "critical";

/// The kind of a finding, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingKind {
    /// The reporting node reaches no other member.
    CutOff,
    /// Several instances of a service with `one_active` stay healthy, or a node does not trust the instance that is left.
    SplitBrain,
    /// No instance of a service serves.
    NoProvider,
    /// The access rules admit none of the callers of a service.
    AllDenied,
    /// Many calls of a service fail.
    ServiceFailing,
    /// All instances of a service hang, or are last resorts that answer nothing.
    ServiceHung,
    /// A listener drops what its clients have written.
    ListenerDropsData,
    /// A listener admits none of its clients.
    ListenerRefuses,
    /// The access rules admit no call of a workload to a service.
    WorkloadDenied,
    /// An instance fails its health check, or many calls.
    InstanceFailing,
    /// An instance sheds calls, or lets them time out.
    InstanceOverloaded,
    /// Nodes avoid an instance.
    InstanceEjected,
    /// An instance is far slower than another.
    InstanceSlow,
    /// A service seems to need `one_active`, or has it at only some nodes.
    OneActiveMissing,
    /// A member is down, and has neither left nor been evicted.
    NodeDown,
    /// A member is alive, but a coordinator cannot connect to it.
    NodeUnreachable,
    /// A member has stopped, and has neither returned nor been retired.
    NodeAbsent,
    /// A member misses probes.
    NodeSuspect,
    /// A node lacks something that it needs, such as a relay.
    NodeImpaired,
    /// The service of a listener does not exist.
    ListenerWithoutService,
    /// A policy is missing, discarded, or too new for a member.
    Policy,
    /// A provider is refused or overruled.
    Provider,
    /// An instance has been drained for long, while another serves.
    InstanceDrained,
}

impl FindingKind {
    /// All kinds.
    pub const ALL: &[Self] = &[
        Self::CutOff,
        Self::SplitBrain,
        Self::NoProvider,
        Self::AllDenied,
        Self::ServiceFailing,
        Self::ServiceHung,
        Self::ListenerDropsData,
        Self::ListenerRefuses,
        Self::WorkloadDenied,
        Self::InstanceFailing,
        Self::InstanceOverloaded,
        Self::InstanceEjected,
        Self::InstanceSlow,
        Self::OneActiveMissing,
        Self::NodeDown,
        Self::NodeUnreachable,
        Self::NodeAbsent,
        Self::NodeSuspect,
        Self::NodeImpaired,
        Self::ListenerWithoutService,
        Self::Policy,
        Self::Provider,
        Self::InstanceDrained,
    ];

    /// Its name in [`Finding::check`] and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::CutOff => "cut_off",
            Self::SplitBrain => "split_brain",
            Self::NoProvider => "no_provider",
            Self::AllDenied => "all_denied",
            Self::ServiceFailing => "service_failing",
            Self::ServiceHung => "service_hung",
            Self::ListenerDropsData => "listener_drops_data",
            Self::ListenerRefuses => "listener_refuses",
            Self::WorkloadDenied => "workload_denied",
            Self::InstanceFailing => "instance_failing",
            Self::InstanceOverloaded => "instance_overloaded",
            Self::InstanceEjected => "instance_ejected",
            Self::InstanceSlow => "instance_slow",
            Self::OneActiveMissing => "one_active_missing",
            Self::NodeDown => "node_down",
            Self::NodeUnreachable => "node_unreachable",
            Self::NodeAbsent => "node_absent",
            Self::NodeSuspect => "node_suspect",
            Self::NodeImpaired => "node_impaired",
            Self::ListenerWithoutService => "listener_without_service",
            Self::Policy => "policy",
            Self::Provider => "provider",
            Self::InstanceDrained => "instance_drained",
        }
    }

    /// The kind of that name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.name() == name)
    }

    /// A finding of this kind about a node. `what` describes the problem. In the summary, `subject` replaces the "it" with which
    /// `what` may begin.
    pub fn finding(self, subject: &str, what: String, impact: &str, fix: String) -> Finding {
        let summary = match what.strip_prefix("it ") {
            Some(predicate) => format!("{subject} {predicate}"),
            None => format!("{subject}: {what}"),
        };
        Finding {
            check: self.name().to_owned(),
            severity: severity(self.name()).to_owned(),
            subject: subject.to_owned(),
            service: String::new(),
            summary,
            what,
            why: impact.to_owned(),
            fix,
        }
    }

    /// Whether a node is trusted when it reports this kind of finding about itself.
    fn is_self_reported(self) -> bool {
        matches!(
            self,
            Self::NodeImpaired
                | Self::SplitBrain
                | Self::ListenerDropsData
                | Self::ListenerRefuses
                | Self::ListenerWithoutService
                | Self::OneActiveMissing
                | Self::Policy
                | Self::Provider
        )
    }

    /// A finding of this kind whose subject is a service.
    fn of_service(self, service: &str, what: String, impact: &str, fix: String) -> Finding {
        Finding { service: service.to_owned(), ..self.finding(service, what, impact, fix) }
    }
}

/// "critical" if a finding of this `check` means that callers are hurt, otherwise "warning".
pub fn severity(check: &str) -> &'static str {
    let hurts_callers = matches!(
        FindingKind::named(check),
        Some(
            FindingKind::CutOff
                | FindingKind::SplitBrain
                | FindingKind::NoProvider
                | FindingKind::AllDenied
                | FindingKind::ServiceFailing
                | FindingKind::ServiceHung
        )
    );
    if hurts_callers { CRITICAL } else { "warning" }
}

/// The credible part of what `node` reports: a few warnings about itself.
pub fn reported_by(node: &str, findings: &[Finding]) -> Vec<Finding> {
    let credible = findings.iter().filter_map(|finding| sanitized(node, finding));
    credible.take(REPORTED_MAX).collect()
}

/// `finding` with bounded texts and the severity of its kind; `None` unless `node` may report it.
fn sanitized(node: &str, finding: &Finding) -> Option<Finding> {
    let kind = FindingKind::named(&finding.check)?;
    if finding.subject != node || !kind.is_self_reported() {
        return None;
    }
    let truncate = |text: &str| text[..text.floor_char_boundary(TEXT_MAX)].replace(char::is_control, " ");
    let service = ServiceName::or_pattern(&finding.service).map(|name| name.to_string()).unwrap_or_default();
    Some(Finding {
        service,
        ..kind.finding(node, truncate(&finding.what), &truncate(&finding.why), truncate(&finding.fix))
    })
}

/// Merges the findings about a service's calls and instances into the finding that the service fails, which then mentions the
/// first few. One outage thus makes one finding.
fn one_per_cause(mut findings: Vec<Finding>) -> Vec<Finding> {
    // By service, and the most urgent first, so that a cause directly precedes the findings that it absorbs.
    findings.sort_by_cached_key(|finding| (finding.service.clone(), FindingKind::named(&finding.check)));
    let mut merged: Vec<Finding> = Vec::new();
    for finding in findings {
        match merged.last_mut() {
            Some(cause) if absorbs(cause, &finding) => mention(cause, &finding),
            Some(_) | None => merged.push(finding),
        }
    }
    merged
}

/// A critical finding absorbs the less urgent findings of its service, except findings about slowness and hangs.
fn absorbs(cause: &Finding, other: &Finding) -> bool {
    let is_separate_problem = matches!(
        FindingKind::named(&other.check),
        Some(FindingKind::InstanceSlow | FindingKind::ServiceHung)
    );
    cause.service == other.service && cause.severity == CRITICAL && !is_separate_problem
}

/// Appends the text of an `absorbed` warning to the text of its `cause`, up to [`TEXT_MAX`].
fn mention(cause: &mut Finding, absorbed: &Finding) {
    if absorbed.severity == CRITICAL || cause.what.len() + absorbed.what.len() >= TEXT_MAX {
        return;
    }
    // A sole instance has the same figures as its service.
    let addition = match figures(&cause.what) {
        Some(figures) => absorbed.what.replace(figures, ""),
        None => absorbed.what.clone(),
    };
    cause.what = format!("{}; {addition}", cause.what);
    if FindingKind::named(&cause.check) == Some(FindingKind::ServiceFailing) {
        cause.summary = format!("{}; {addition}", cause.summary);
    }
}

/// The first clause of `what` from its colon on, such as ": 9% of 100 calls failed, most with INTERNAL".
fn figures(what: &str) -> Option<&str> {
    let clause = what.split("; ").next()?;
    let colon = clause.find(": ")?;
    Some(&clause[colon..])
}

/// The list of findings, the most urgent first. `rows` are the cluster's statistics with their verdicts, `admitted` the services
/// to which the current access rules have admitted a call, and `reported` is what [`reported_by`] returned for each node.
pub fn of_cluster(
    members: &[NodeInfo],
    rows: &[StatsRow],
    admitted: &BTreeSet<String>,
    policy: &Policy,
    reported: Vec<Finding>,
    unix_seconds: i64,
) -> Vec<Finding> {
    let mut findings = of_calls(rows, members);
    findings.extend(members::without_provider(members, &findings, unix_seconds));
    let mut findings = one_per_cause(findings);
    findings.extend(denials::of_services(rows, admitted, policy));
    findings.extend(drains::of_forgotten_drains(rows));
    completed(findings, members, reported, unix_seconds)
}

/// The list of findings if `node` is cut off; `silent` has the members that did not respond, with the reasons. The list has
/// nothing about services, which the other members may still reach.
pub fn of_cut_off_node(
    node: &str,
    members: &[NodeInfo],
    silent: &BTreeMap<String, String>,
    reported: &[Finding],
    unix_seconds: i64,
) -> Option<Vec<Finding>> {
    let others = members
        .iter()
        .filter(|member| member.node_id != node && !member.evicted && member.state() != MemberState::Left);
    // Late responses alone may be due to load.
    if !others.clone().any(|member| member.state() == MemberState::Down) {
        return None;
    }
    let silent: Vec<_> = silent.iter().map(|(member, reason)| (member.as_str(), reason.as_str())).collect();
    let finding = cut_off(node, others.count(), &silent)?;
    Some(completed(vec![finding], members, reported.to_vec(), unix_seconds))
}

/// Adds the findings about nodes, and puts the most urgent first.
fn completed(
    mut findings: Vec<Finding>,
    members: &[NodeInfo],
    reported: Vec<Finding>,
    unix_seconds: i64,
) -> Vec<Finding> {
    findings.extend(of_members(members, unix_seconds));
    findings.extend(reported);
    denials::remove_explained(&mut findings);
    findings.sort_by_cached_key(|finding| (FindingKind::named(&finding.check), finding.subject.clone()));
    findings.truncate(FINDINGS_MAX);
    findings
}
