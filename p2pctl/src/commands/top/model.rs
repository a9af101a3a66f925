//! The known state of the cluster, built from updates. Does no I/O.

use super::history::{History, Rates};
use crate::commands::{cluster::event::ClusterEvent, services::stats};
use p2p_proto::v1::{
    ActiveInstanceChange, ClusterStatus, Evidence, GetMetricsResponse, MemberState, NodeInfo, ServiceInfo,
    ServiceProvider, ServiceState, Stats, StatsRow,
};
use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    time::Instant,
};

/// The most events retained.
const EVENTS_MAX: usize = 500;

/// A change to the model.
#[derive(Debug)]
pub(super) enum Update {
    /// The status of the cluster.
    Status(ClusterStatus),
    /// Its members.
    Members(Vec<NodeInfo>),
    /// Its services.
    Services(Vec<ServiceInfo>),
    /// The statistics of its calls.
    Stats(Stats),
    /// The metrics of a node, or why it did not return them.
    Node { node: String, at: Instant, response: Result<Box<GetMetricsResponse>, String> },
    /// The stream of events starts over, with the events that the node has retained.
    EventsRestarted,
    /// An event about a member.
    Event(Evidence),
    /// A change of a service's active instance.
    Active(ActiveInstanceChange),
    /// The number of events missed.
    Missed(u64),
    /// Why a query fails; `None` once the query works again.
    QueryError(Query, Option<String>),
}

/// The recurring queries, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Query {
    /// The status, members and services of the cluster.
    Cluster,
    /// The statistics of calls.
    Stats,
    /// The metrics of all nodes.
    Nodes,
    /// The stream of events.
    Events,
}

/// What a node has reported about itself.
#[derive(Debug, Default)]
pub(super) struct SelfReport {
    pub(super) history: History,
    /// Why the node's latest response is missing.
    pub(super) error: Option<String>,
}

/// An event, with the number that identifies its row.
#[derive(Debug)]
pub(super) struct EventRow {
    pub(super) number: u64,
    pub(super) kind: EventKind,
}

#[derive(Debug)]
pub(super) enum EventKind {
    Observed(ClusterEvent),
    Missed(u64),
}

/// Rates per second, summed over the cluster. A rate is `None` while it is unknown.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ClusterTotals {
    pub(super) calls: Option<f64>,
    pub(super) errors: Option<f64>,
    /// Bytes of gossip sent.
    pub(super) gossip_sent: Option<f64>,
}

/// Everything known about the cluster.
#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) status: ClusterStatus,
    pub(super) nodes: Vec<NodeInfo>,
    pub(super) services: Vec<ServiceInfo>,
    /// `None` until a node has returned the statistics.
    pub(super) stats: Option<Stats>,
    /// What each node has reported, by node id.
    self_reports: HashMap<String, SelfReport>,
    /// Newest first.
    events: VecDeque<EventRow>,
    /// The number of the latest event.
    latest_event_number: u64,
    /// Why each failing query fails. The map's order puts the most important query first.
    query_errors: BTreeMap<Query, String>,
}

/// Whether a node is polled for metrics. The metrics of any other node are outdated, and are dropped.
fn is_polled(node: &NodeInfo) -> bool {
    match node.state() {
        MemberState::Alive | MemberState::Suspect => true,
        MemberState::Down | MemberState::Left | MemberState::Unspecified => false,
    }
}

impl Model {
    pub(super) fn update(&mut self, update: Update) {
        match update {
            Update::Status(status) => self.status = status,
            Update::Members(nodes) => {
                let polled = nodes.iter().filter(|node| is_polled(node)).map(|node| node.node_id.as_str());
                let polled: HashSet<&str> = polled.collect();
                self.self_reports.retain(|node, _| polled.contains(node.as_str()));
                self.nodes = nodes;
            }
            Update::Services(services) => {
                self.services = services;
                self.add_absent_providers();
                self.add_called_services();
            }
            Update::Stats(stats) => {
                self.stats = Some(stats);
                self.query_errors.remove(&Query::Stats);
                self.add_called_services();
            }
            Update::Node { node, at, response } => {
                let report = self.self_reports.entry(node).or_default();
                match response {
                    Ok(metrics) => {
                        report.history.push(at, *metrics);
                        report.error = None;
                    }
                    Err(error) => *report = SelfReport { error: Some(error), ..SelfReport::default() },
                }
            }
            Update::EventsRestarted => self.events.clear(),
            Update::Event(evidence) => self.add_event(EventKind::Observed(ClusterEvent::Member(evidence))),
            Update::Active(change) => self.add_event(EventKind::Observed(ClusterEvent::Active(change))),
            Update::Missed(missed) => self.add_event(EventKind::Missed(missed)),
            Update::QueryError(query, Some(error)) => {
                self.query_errors.insert(query, error);
            }
            Update::QueryError(query, None) => {
                self.query_errors.remove(&query);
            }
        }
    }

    /// Adds the providers that are suspect or down, which nodes do not list. The page /ui counts them, too.
    fn add_absent_providers(&mut self) {
        let absent = |node: &&NodeInfo| matches!(node.state(), MemberState::Suspect | MemberState::Down);
        for node in self.nodes.iter().filter(absent) {
            let state = ServiceState::NotServing.into();
            let provider =
                ServiceProvider { node_id: node.node_id.clone(), state, ..ServiceProvider::default() };
            for name in &node.services {
                match self.services.iter_mut().find(|service| service.name == *name) {
                    // The node was still alive when the services were listed.
                    Some(service) if service.providers.iter().any(|known| known.node_id == node.node_id) => {}
                    Some(service) => service.providers.push(provider.clone()),
                    None => self.services.push(ServiceInfo {
                        name: name.clone(),
                        state,
                        providers: vec![provider.clone()],
                        ..ServiceInfo::default()
                    }),
                }
            }
        }
    }

    /// Adds each service that has calls but is listed only under a pattern, as a copy of the longest pattern that covers it.
    fn add_called_services(&mut self) {
        let rows = self.stats.iter().flat_map(|stats| &stats.rows);
        for name in rows.filter(|row| row.by == "service").map(|row| &row.service) {
            if self.services.iter().any(|service| service.name == *name) {
                continue;
            }
            let covering = self.services.iter().filter(|service| {
                service.name.strip_suffix('*').is_some_and(|prefix| name.starts_with(prefix))
            });
            if let Some(pattern) = covering.max_by_key(|service| service.name.len()) {
                self.services.push(ServiceInfo { name: name.clone(), ..pattern.clone() });
            }
        }
    }

    /// The rows of all services in the dimension `by` (service, instance, caller or method), worst first.
    pub(super) fn calls_by<'a>(&'a self, by: &'a str) -> impl Iterator<Item = &'a StatsRow> {
        self.stats.iter().flat_map(|stats| &stats.rows).filter(move |row| row.by == by)
    }

    /// The node's findings, a line each. Without statistics, only the problems of members are known.
    pub(super) fn problems(&self) -> Vec<String> {
        match &self.stats {
            Some(stats) => stats.findings.iter().map(|finding| finding.summary.clone()).collect(),
            None => self.status.problems.clone(),
        }
    }

    fn add_event(&mut self, kind: EventKind) {
        self.latest_event_number += 1;
        self.events.push_front(EventRow { number: self.latest_event_number, kind });
        self.events.truncate(EVENTS_MAX);
    }

    pub(super) fn self_report(&self, node: &str) -> Option<&SelfReport> {
        self.self_reports.get(node)
    }

    pub(super) fn rates(&self, node: &str) -> Rates {
        self.self_report(node).map(|report| report.history.rates()).unwrap_or_default()
    }

    /// Newest first.
    pub(super) fn events(&self) -> impl Iterator<Item = &EventRow> {
        self.events.iter()
    }

    /// Why the most important of the failing queries fails.
    pub(super) fn query_error(&self) -> Option<&str> {
        self.query_errors.values().next().map(String::as_str)
    }

    pub(super) fn totals(&self) -> ClusterTotals {
        let sent = self.self_reports.values().filter_map(|report| report.history.rates().sent);
        let gossip_sent = sent.reduce(|a, b| a + b);
        if self.stats.is_none() {
            return ClusterTotals { gossip_sent, ..ClusterTotals::default() };
        }
        let mut calls = 0.0;
        let mut errors = 0.0;
        for row in self.calls_by("service") {
            calls += row.calls_per_second;
            errors += row.calls_per_second * stats::error_share(row);
        }
        ClusterTotals { calls: Some(calls), errors: Some(errors), gossip_sent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::NodeTraffic;
    use std::time::Duration;

    fn response(calls: u64) -> Result<Box<GetMetricsResponse>, String> {
        let traffic = Some(NodeTraffic { calls, gossip_sent_bytes: calls, ..NodeTraffic::default() });
        Ok(Box::new(GetMetricsResponse { traffic, uptime_seconds: calls, ..GetMetricsResponse::default() }))
    }

    fn cluster(nodes: &[&str]) -> Update {
        let node = |id: &&str| NodeInfo {
            node_id: (*id).to_owned(),
            state: MemberState::Alive.into(),
            ..NodeInfo::default()
        };
        Update::Members(nodes.iter().map(node).collect())
    }

    #[test]
    fn a_removed_node_is_forgotten_and_a_silent_node_has_no_rates() {
        let (mut model, start) = (Model::default(), Instant::now());
        model.update(cluster(&["a", "b"]));
        for (second, calls) in [(0, 0), (1, 7)] {
            let at = start + Duration::from_secs(second);
            for node in ["a", "b"] {
                model.update(Update::Node { node: node.to_owned(), at, response: response(calls) });
            }
        }
        let only_gossip = ClusterTotals { calls: None, errors: None, gossip_sent: Some(14.0) };
        assert_eq!(model.totals(), only_gossip, "without statistics, the calls are unknown");
        let refused = Err("it refuses connections".to_owned());
        model.update(Update::Node { node: "a".to_owned(), at: start, response: refused });
        assert_eq!((model.rates("a").calls, model.rates("b").calls), (None, Some(7.0)));
        assert_eq!(
            model.self_report("a").and_then(|report| report.error.as_deref()),
            Some("it refuses connections")
        );
        model.update(cluster(&["a"]));
        assert!(model.self_report("b").is_none());
        assert_eq!(model.totals(), ClusterTotals::default());
        model.update(Update::Stats(Stats::default()));
        assert_eq!(model.totals(), ClusterTotals { calls: Some(0.0), errors: Some(0.0), gossip_sent: None });
    }

    #[test]
    fn a_service_still_counts_the_providers_that_are_down() {
        let node = |id: &str, state: MemberState, service: &str| NodeInfo {
            node_id: id.to_owned(),
            state: state.into(),
            services: vec![service.to_owned()],
            ..NodeInfo::default()
        };
        let mut model = Model::default();
        model.update(Update::Members(vec![
            node("a", MemberState::Alive, "shop.Stock"),
            node("b", MemberState::Down, "shop.Stock"),
            node("c", MemberState::Left, "shop.Stock"),
            node("d", MemberState::Suspect, "shop.Orders"),
        ]));
        let alive = ServiceProvider { node_id: "a".to_owned(), ..ServiceProvider::default() };
        model.update(Update::Services(vec![ServiceInfo {
            name: "shop.Stock".to_owned(),
            providers: vec![alive],
            ..ServiceInfo::default()
        }]));
        let providers = |service: &ServiceInfo| {
            service.providers.iter().map(|provider| provider.node_id.as_str()).collect::<String>()
        };
        assert_eq!(model.services.iter().map(providers).collect::<Vec<_>>(), ["ab", "d"]);
    }

    #[test]
    fn events_are_bounded_and_cleared_by_a_new_stream() {
        let mut model = Model::default();
        for _ in 0..=EVENTS_MAX {
            model.update(Update::Event(Evidence::default()));
        }
        model.update(Update::Missed(3));
        assert_eq!(model.events().count(), EVENTS_MAX);
        let newest = model.events().next().expect("one");
        assert!(matches!(newest.kind, EventKind::Missed(3)) && newest.number == EVENTS_MAX as u64 + 2);
        model.update(Update::EventsRestarted);
        assert_eq!(model.events().count(), 0);
    }

    #[test]
    fn an_error_lasts_until_its_query_succeeds() {
        let mut model = Model::default();
        model.update(Update::QueryError(Query::Events, Some("no events".to_owned())));
        model.update(Update::QueryError(Query::Cluster, Some("unreachable".to_owned())));
        assert_eq!(model.query_error(), Some("unreachable"));
        model.update(Update::QueryError(Query::Cluster, None));
        assert_eq!(model.query_error(), Some("no events"));
        model.update(Update::QueryError(Query::Events, None));
        assert_eq!(model.query_error(), None);
    }
}
