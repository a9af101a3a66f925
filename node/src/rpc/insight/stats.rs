//! Gathers the statistics and findings of all members.
//!
//! A *finding* is a problem that is reported to the operator. A *round* asks each running member once. A member also reports the
//! services to which its rules have *admitted* a call, so that none of them is reported as denying all its callers.

use super::{LocalListeners, failure_reason};
use crate::{
    diagnose::{
        cluster as findings,
        node::{
            instances::{InstanceChecks, InstanceProblem, members_as_routed, one_active_services},
            ports,
            report::OwnReport,
        },
    },
    local_node::LocalNode,
    rpc::{members, services::UserServices},
};
use p2p_auth::Auth;
use p2p_proto::v1::{
    Finding, GetNodeStatsRequest, MemberState, ServiceInfo, ServiceProvider, Stats, StatsRow,
    insight_service_client::InsightServiceClient,
};
use p2p_proxy::{
    insight::Insight,
    stats::{FAILING, Table},
};
use p2p_types::{NodeId, Protocol, ServiceName, unix::unix_now};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// How long members have to respond.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The limit of rows in the cluster's statistics, beyond the rows of the published instances.
const ROWS_MAX: usize = 8192;
/// The limit of services that one member reports as admitting calls.
const ADMITTED_MAX: usize = 1024;

pub(super) fn instance_name(provider: &ServiceProvider) -> String {
    match provider.instance.as_str() {
        "" => provider.node_id.clone(),
        instance => format!("{}/{instance}", provider.node_id),
    }
}

fn row_of(service: &ServiceInfo, provider: &ServiceProvider) -> StatsRow {
    let name = instance_name(provider);
    StatsRow { service: service.name.clone(), by: "instance".to_owned(), name, ..StatsRow::default() }
}

/// The statistics and findings of this node, and of the cluster.
#[derive(Debug)]
pub(crate) struct Statistics {
    pub local: LocalNode,
    pub auth: Arc<Auth>,
    pub insight: Arc<Insight>,
    pub services: UserServices,
    pub listeners: LocalListeners,
    pub instances: InstanceChecks,
    pub report: OwnReport,
}

impl Statistics {
    /// The statistics of the calls that have entered here, of this node's instances, and of the instances that it avoids.
    pub(super) fn of_node(&self) -> Stats {
        let mut table = self.insight.stats();
        for service in &self.services.list() {
            for provider in &service.providers {
                let problem = self.instances.problem(service, provider);
                let state_seconds = self.instances.state_seconds(service, provider);
                let upstream = self.instances.own_upstream(service, provider);
                let is_last_resort = upstream.is_some() && provider.condition == "unresponsive";
                if problem.is_none() && state_seconds.is_none() && !is_last_resort {
                    continue;
                }
                let InstanceProblem { kind, reason } = problem.unwrap_or_default();
                let hangs = upstream.is_some_and(|upstream| upstream.hangs);
                // The clients of a plain TCP server may expect no answer.
                let owes_answers = upstream.is_some_and(|upstream| {
                    service.protocol != Protocol::Tcp.as_str() || !upstream.database.is_empty()
                });
                table.add(&StatsRow {
                    problem: kind.to_owned(),
                    why: reason,
                    hangs,
                    is_stalled: kind == FAILING && owes_answers,
                    is_last_resort,
                    state_seconds,
                    ..row_of(service, provider)
                });
            }
        }
        let callers = self.auth.callers();
        let admitted: BTreeSet<_> = callers.iter().filter_map(|pair| pair.admitted_to()).collect();
        Stats {
            rows: table.into_rows().collect(),
            findings: self.report.findings(),
            listeners: self.listeners.list(),
            admitted: admitted.into_iter().map(str::to_owned).collect(),
            ..Stats::default()
        }
    }

    /// The statistics of all members, with verdicts and findings.
    pub(crate) async fn of_cluster(&self) -> Stats {
        self.gather(None).await
    }

    /// Like [`Self::of_cluster`]. With a `spacing`, the requests to the members start that far apart.
    pub(super) async fn gather(&self, spacing: Option<Duration>) -> Stats {
        let others = running_members(&self.local);
        let published = self.services.list();
        let table =
            Table::new(published.iter().map(|service| service.providers.len()).sum::<usize>() + ROWS_MAX);
        let mut gathered = Gathered { table, admitted: BTreeSet::new(), reported: Vec::new() };
        // The published instances come first, so that no member's rows can crowd them out.
        instance_rows(published).for_each(|row| gathered.add_row(row));
        let mut own = self.of_node();
        let listeners = std::mem::take(&mut own.listeners);
        gathered.add(&self.local.id, own);
        // Each response is added as it arrives, so that they are not all in memory at once.
        let gathered = std::sync::Mutex::new(gathered);
        let request = |node: &NodeId, connection| {
            let node = node.clone();
            let gathered = &gathered;
            async move {
                let response = InsightServiceClient::new(connection)
                    .get_node_stats(GetNodeStatsRequest::default())
                    .await?;
                Ok(response.map(|stats| p2p_types::lock(gathered).add(&node, stats)))
            }
        };
        let responses = match spacing {
            Some(spacing) => {
                members::request_spaced(&self.local.gossip, others, spacing, TIMEOUT, request).await
            }
            None => members::request_all(&self.local.gossip, others, TIMEOUT, request).await,
        };
        let mut failed = BTreeMap::new();
        for (node, result) in responses {
            if let Err(status) = result {
                failed.insert(node.to_string(), failure_reason(&status));
            }
        }
        let gathered = gathered.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
        Stats { listeners, ..self.evaluate(gathered, failed) }
    }

    /// Derives the findings of a round from the current membership. `failed` has the members that gave no statistics, with the
    /// reasons.
    fn evaluate(&self, gathered: Gathered, mut failed: BTreeMap<String, String>) -> Stats {
        let Gathered { mut table, admitted, mut reported } = gathered;
        // The instances are added again, now with their states, which may have changed during the round.
        let published = self.services.list();
        let one_active = one_active_instances(&published);
        instance_rows(published).for_each(|row| table.add(&row));
        // The table is dropped before the members are listed, since each takes megabytes in a large cluster.
        let mut rows = table.into_report();
        mark_active(&mut rows, &one_active);
        let nodes = members_as_routed(&self.local.gossip, &self.services.registry);
        let mut missing = BTreeMap::new();
        let mut running = BTreeSet::from([self.local.id.as_str()]);
        for member in nodes.iter().filter(|node| !node.evicted && node.node_id != self.local.id.as_str()) {
            let node = &member.node_id;
            match member.state() {
                MemberState::Alive | MemberState::Suspect => {
                    running.insert(node);
                    missing.extend(failed.remove_entry(node));
                }
                MemberState::Down => drop(missing.insert(node.clone(), "it is down".to_owned())),
                MemberState::Left | MemberState::Unspecified => {}
            }
        }
        reported.retain(|finding| running.contains(finding.subject.as_str()));
        let now = unix_now();
        // If this node is cut off, nothing is reported about services, which the other members may still reach.
        let findings =
            match findings::of_cut_off_node(self.local.id.as_str(), &nodes, &missing, &reported, now) {
                Some(findings) => findings,
                None => {
                    reported.extend(ports::findings(&self.local));
                    let view = self.local.view();
                    let services = one_active_services(&view, &self.services.registry);
                    reported.extend(findings::of_one_active_services(&services, &nodes));
                    let policy = self.auth.cluster_policy().policy().cloned().unwrap_or_default();
                    let mut all = findings::of_cluster(&nodes, &rows, &admitted, &policy, reported, now);
                    findings::remove_switchovers(&mut all, &services, &rows);
                    all
                }
            };
        findings::mark_services_without_provider(&mut rows, &findings);
        let degraded = Some(!findings.is_empty());
        Stats { rows, missing, findings, degraded, ..Stats::default() }
    }
}

/// The sum of the members' responses.
struct Gathered {
    table: Table,
    /// The services to which a member has admitted calls.
    admitted: BTreeSet<String>,
    /// What the members have found about themselves.
    reported: Vec<Finding>,
}

impl Gathered {
    /// Adds the response of `node`.
    fn add(&mut self, node: &NodeId, stats: Stats) {
        let names = stats.admitted.iter().filter(|name| ServiceName::or_pattern(name).is_ok());
        self.admitted.extend(names.take(ADMITTED_MAX).cloned());
        self.reported.extend(findings::reported_by(node.as_str(), &stats.findings));
        for mut row in stats.rows {
            // Only an instance's own node knows how the instance is doing, and for how long.
            if row.name.split('/').next() != Some(node.as_str()) {
                row.state_seconds = None;
                row.is_stalled = false;
                row.is_last_resort = false;
            }
            self.add_row(row);
        }
    }

    /// Leaves out the row's state, which only the signed records at the end of the round may set.
    fn add_row(&mut self, row: StatsRow) {
        self.table.add(&StatsRow { state: String::new(), ..row });
    }
}

/// A row with the state of each published instance.
fn instance_rows(published: Vec<ServiceInfo>) -> impl Iterator<Item = StatsRow> {
    published.into_iter().flat_map(|service| {
        let row = |provider: &ServiceProvider| StatsRow {
            state: provider.state().as_str().to_owned(),
            ..row_of(&service, provider)
        };
        service.providers.iter().map(row).collect::<Vec<_>>()
    })
}

/// The active and the inactive instances, by service and name.
type OneActiveInstances = BTreeMap<String, BTreeMap<String, ServiceProvider>>;

fn one_active_instances(published: &[ServiceInfo]) -> OneActiveInstances {
    let mut found = OneActiveInstances::new();
    for service in published {
        for provider in &service.providers {
            if provider.inactive || provider.active_since.is_some() {
                let instances = found.entry(service.name.clone()).or_default();
                instances.insert(instance_name(provider), provider.clone());
            }
        }
    }
    found
}

/// Marks the rows with this node's own choice. The choices of other members do not add up.
fn mark_active(rows: &mut [StatsRow], one_active: &OneActiveInstances) {
    for row in rows {
        if row.by == "instance"
            && let Some(instances) = one_active.get(&row.service)
            && let Some(provider) = instances.get(&row.name)
        {
            row.active_since = provider.active_since;
            row.inactive = provider.inactive;
        }
    }
}

/// The other members that are running.
pub(super) fn running_members(local: &LocalNode) -> Vec<NodeId> {
    let view = local.view();
    let others = view.members.iter().filter(|(node, member)| **node != local.id && !member.evicted);
    others
        .filter(|(_, member)| matches!(member.state, MemberState::Alive | MemberState::Suspect))
        .map(|(node, _)| node.clone())
        .collect()
}
