//! Gathers the statistics and findings of all members.

use super::why;
use crate::{
    diagnose::{
        cluster as findings,
        node::{
            instances::{Problem, members_as_routed, own_upstream, problem, state_seconds},
            ports,
            report::own_findings,
        },
    },
    rpc::{NodeContext, members, services},
};
use p2p_proto::v1::{
    Finding, GetNodeStatsRequest, MemberState, ServiceInfo, ServiceProvider, Stats, StatsRow,
    insight_service_client::InsightServiceClient,
};
use p2p_proxy::stats::Table;
use p2p_types::{NodeId, ServiceName, unix::unix_now};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long members have to respond.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The limit of rows in the cluster's statistics, beyond those of the published instances.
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

/// The calls that have entered here, this node's instances, and those that it avoids.
pub(super) fn of_node(context: &NodeContext) -> Stats {
    let mut table = context.insight.stats();
    for service in &services::list(context) {
        for provider in &service.providers {
            let problem = problem(context, service, provider);
            let state_seconds = state_seconds(context, service, provider);
            if problem.is_none() && state_seconds.is_none() {
                continue;
            }
            let Problem { kind, why } = problem.unwrap_or_default();
            let hangs = own_upstream(context, service, provider).is_some_and(|upstream| upstream.hangs);
            table.add(&StatsRow {
                problem: kind.to_owned(),
                why,
                hangs,
                state_seconds,
                ..row_of(service, provider)
            });
        }
    }
    let callers = context.auth.callers();
    let admitted: BTreeSet<_> = callers.iter().filter_map(|pair| pair.admitted_to()).collect();
    Stats {
        rows: table.into_rows().collect(),
        findings: own_findings(context),
        listeners: super::listeners::list(context),
        admitted: admitted.into_iter().map(str::to_owned).collect(),
        ..Stats::default()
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
            // Only an instance's own node knows for how long it has had its state.
            if row.name.split('/').next() != Some(node.as_str()) {
                row.state_seconds = None;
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
fn instances(published: Vec<ServiceInfo>) -> impl Iterator<Item = StatsRow> {
    published.into_iter().flat_map(|service| {
        let row = |provider: &ServiceProvider| StatsRow {
            state: provider.state().as_str().to_owned(),
            ..row_of(&service, provider)
        };
        service.providers.iter().map(row).collect::<Vec<_>>()
    })
}

/// The other members that are running.
pub(super) fn running(context: &NodeContext) -> Vec<NodeId> {
    let view = context.gossip.view().borrow().clone();
    let others = view.members.iter().filter(|(node, member)| **node != context.facts.node && !member.evicted);
    others
        .filter(|(_, member)| matches!(member.state, MemberState::Alive | MemberState::Suspect))
        .map(|(node, _)| node.clone())
        .collect()
}

/// The statistics of all members, judged.
pub(crate) async fn of_cluster(context: &NodeContext) -> Stats {
    gather(context, None).await
}

/// [`of_cluster`], which asks the members in turn if a `pause` between them is given.
pub(super) async fn gather(context: &NodeContext, pause: Option<Duration>) -> Stats {
    let asked = running(context);
    let published = services::list(context);
    let table = Table::new(published.iter().map(|service| service.providers.len()).sum::<usize>() + ROWS_MAX);
    let mut gathered = Gathered { table, admitted: BTreeSet::new(), reported: Vec::new() };
    // The published instances come first, so that no member's rows can crowd them out.
    instances(published).for_each(|row| gathered.add_row(row));
    let mut own = of_node(context);
    let listeners = std::mem::take(&mut own.listeners);
    gathered.add(&context.facts.node, own);
    // Each response is added as it arrives, so that they are not all held at once.
    let gathered = std::sync::Mutex::new(gathered);
    let ask = |node: &NodeId, connection| {
        let node = node.clone();
        let gathered = &gathered;
        async move {
            let response =
                InsightServiceClient::new(connection).get_node_stats(GetNodeStatsRequest::default()).await?;
            Ok(response.map(|stats| p2p_types::lock(gathered).add(&node, stats)))
        }
    };
    let responses = match pause {
        Some(pause) => members::ask_in_turn(&context.gossip, asked, pause, TIMEOUT, ask).await,
        None => members::ask(&context.gossip, asked, TIMEOUT, ask).await,
    };
    let failed =
        responses.into_iter().filter_map(|(node, result)| Some((node.to_string(), why(&result.err()?))));
    let gathered = gathered.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    Stats { listeners, ..judge(context, gathered, failed.collect()) }
}

/// Judges a round by the present membership. `failed` has the members that gave no statistics, with the reasons.
fn judge(context: &NodeContext, gathered: Gathered, mut failed: BTreeMap<String, String>) -> Stats {
    let Gathered { mut table, admitted, mut reported } = gathered;
    instances(services::list(context)).for_each(|row| table.add(&row));
    // The table goes before the members are listed, since each takes megabytes in a large cluster.
    let rows = table.into_report();
    let nodes = members_as_routed(context);
    let mut missing = BTreeMap::new();
    let mut running = BTreeSet::from([context.facts.node.as_str()]);
    for member in nodes.iter().filter(|node| !node.evicted && node.node_id != context.facts.node.as_str()) {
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
    let findings =
        match findings::of_cut_off_node(context.facts.node.as_str(), &nodes, &missing, &reported, now) {
            Some(findings) => findings,
            None => {
                reported.extend(ports::findings(context));
                let policy = context.auth.cluster_policy().policy().cloned().unwrap_or_default();
                findings::of_cluster(&nodes, &rows, &admitted, &policy, reported, now)
            }
        };
    let degraded = Some(!findings.is_empty());
    Stats { rows, missing, findings, degraded, ..Stats::default() }
}
