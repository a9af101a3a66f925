//! Gathers the statistics of all members.

use super::why;
use crate::rpc::{Parts, cluster, members, services};
use p2p_core::stats::{EJECTED, FAILING, OVERLOADED, Table};
use p2p_proto::v1::{
    GetNodeStatsRequest, MemberState, ServiceInfo, ServiceProvider, ServiceState, Stats, StatsRow,
    insight_service_client::InsightServiceClient,
};
use std::{collections::BTreeMap, time::Duration};

/// How long members have to respond.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// The limit of rows in the cluster's statistics.
const ROWS_MAX: usize = 8192;

fn row_of(service: &ServiceInfo, provider: &ServiceProvider) -> StatsRow {
    let name = match provider.instance.as_str() {
        "" => provider.node_id.clone(),
        instance => format!("{}/{instance}", provider.node_id),
    };
    StatsRow { service: service.name.clone(), by: "instance".to_owned(), name, ..StatsRow::default() }
}

/// What the node `here` finds wrong with an instance, apart from the results of calls.
fn problem(here: &str, service: &ServiceInfo, provider: &ServiceProvider) -> Option<(&'static str, String)> {
    let own =
        service.upstreams.iter().find(|it| provider.node_id == here && it.instance == provider.instance);
    let own = own.filter(|upstream| upstream.state() == ServiceState::Serving);
    // This node ejects another as a whole, which proves nothing against each of its instances.
    let is_sole = || service.providers.iter().filter(|other| other.node_id == provider.node_id).count() == 1;
    match own {
        Some(upstream) if !upstream.healthy => Some((FAILING, upstream.problem.clone())),
        _ if !provider.ejection.is_empty() && (own.is_some() || is_sole()) => {
            Some((EJECTED, provider.ejection.clone()))
        }
        Some(_) if provider.condition == "unresponsive" => {
            Some((OVERLOADED, "its process does not respond".to_owned()))
        }
        Some(upstream) if (1..=upstream.in_flight).contains(&upstream.max_concurrent) => {
            Some((OVERLOADED, format!("it is at its limit of {} concurrent calls", upstream.max_concurrent)))
        }
        Some(_) | None => None,
    }
}

/// The calls that have entered here, this node's instances, and those that it avoids.
pub(super) fn of_node(parts: &Parts) -> Vec<StatsRow> {
    let (mut table, here) = (parts.router.insight().stats(), parts.facts.node.as_str());
    for service in &services::list(parts) {
        for provider in &service.providers {
            let (problem, why) = problem(here, service, provider).unwrap_or_default();
            if !problem.is_empty() {
                table.add(&StatsRow { problem: problem.to_owned(), why, ..row_of(service, provider) });
            }
        }
    }
    table.into_rows().collect()
}

/// The statistics of all members, judged.
pub(crate) async fn of_cluster(parts: &Parts) -> Stats {
    let (mut table, mut missing, mut asked) = (Table::new(ROWS_MAX), BTreeMap::new(), Vec::new());
    // First, so that no member's rows can crowd these out.
    for service in &services::list(parts) {
        for provider in &service.providers {
            table.add(&StatsRow { state: provider.state().word().to_owned(), ..row_of(service, provider) });
        }
    }
    of_node(parts).iter().for_each(|row| table.add(row));
    for member in cluster::members(parts)
        .into_iter()
        .filter(|it| !it.evicted && it.node_id != parts.facts.node.as_str())
    {
        match member.state() {
            MemberState::Alive | MemberState::Suspect => asked.extend(member.node_id.parse().ok()),
            MemberState::Down => drop(missing.insert(member.node_id, "it is down".to_owned())),
            MemberState::Left | MemberState::Unspecified => {}
        }
    }
    // Each response is added as it arrives, so that they are not all held at once.
    let table = std::sync::Mutex::new(table);
    let ask = |_: &_, connection| async {
        let response =
            InsightServiceClient::new(connection).get_node_stats(GetNodeStatsRequest::default()).await?;
        Ok(response.map(|stats| {
            let mut table = p2p_transport::lock(&table);
            stats.rows.iter().for_each(|row| table.add(row));
        }))
    };
    let responses = members::ask(parts, asked, TIMEOUT, ask).await;
    missing.extend(
        responses.iter().filter_map(|(node, result)| Some((node.to_string(), why(result.as_ref().err()?)))),
    );
    Stats {
        rows: table.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner).into_report(),
        missing,
    }
}
