//! Filters and sorts the rows.

use super::model::{EventKind, EventRow, Model};
use clap::ValueEnum;
use p2p_proto::v1::{MemberState, NodeInfo, ServiceInfo, ServiceState};
use std::cmp::Ordering;

/// The sort orders of the list of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum SortBy {
    /// Nodes with problems first
    State,
    /// By node id
    Node,
    /// Most calls per second first
    Calls,
    /// Most errors per second first
    Errors,
    /// Slowest first
    P99,
    /// Most gossip traffic first
    Gossip,
    /// Certificates that expire soonest first
    Cert,
}

impl SortBy {
    const ALL: [Self; 7] =
        [Self::State, Self::Node, Self::Calls, Self::Errors, Self::P99, Self::Gossip, Self::Cert];

    pub(super) fn next(self) -> Self {
        self.advanced(1)
    }

    pub(super) fn previous(self) -> Self {
        self.advanced(Self::ALL.len() - 1)
    }

    /// The order that comes `steps` later in [`Self::ALL`], which wraps around.
    fn advanced(self, steps: usize) -> Self {
        let index = Self::ALL.iter().position(|by| *by == self).unwrap_or(0);
        Self::ALL[(index + steps) % Self::ALL.len()]
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Node => "node",
            Self::Calls => "calls",
            Self::Errors => "errors",
            Self::P99 => "p99",
            Self::Gossip => "gossip",
            Self::Cert => "cert",
        }
    }
}

/// The nodes that match the filter, sorted; ties are sorted by node id.
pub(super) fn nodes<'a>(model: &'a Model, by: SortBy, reversed: bool, filter: &str) -> Vec<&'a NodeInfo> {
    let filter = filter.to_lowercase();
    let mut nodes: Vec<&NodeInfo> = model.nodes.iter().filter(|node| node_matches(node, &filter)).collect();
    nodes.sort_by(|a, b| {
        let order = compare(model, by, a, b);
        let order = if reversed { order.reverse() } else { order };
        order.then_with(|| a.node_id.cmp(&b.node_id))
    });
    nodes
}

fn compare(model: &Model, by: SortBy, a: &NodeInfo, b: &NodeInfo) -> Ordering {
    let rates = |node: &NodeInfo| model.rates(&node.node_id);
    match by {
        SortBy::State => urgency(a).cmp(&urgency(b)),
        SortBy::Node => a.node_id.cmp(&b.node_id),
        SortBy::Calls => largest_first(rates(a).calls, rates(b).calls),
        SortBy::Errors => largest_first(rates(a).errors, rates(b).errors),
        SortBy::P99 => rates(b).p99.cmp(&rates(a).p99),
        SortBy::Gossip => largest_first(rates(a).gossip(), rates(b).gossip()),
        SortBy::Cert => cert_expiry(a).cmp(&cert_expiry(b)),
    }
}

/// Sorts larger values first and unknown values last.
fn largest_first(a: Option<f64>, b: Option<f64>) -> Ordering {
    b.unwrap_or(-1.0).total_cmp(&a.unwrap_or(-1.0))
}

/// The sort key for the end of the certificate; an unknown end comes last.
fn cert_expiry(node: &NodeInfo) -> i64 {
    node.cert_expires_at.as_ref().map_or(i64::MAX, |end| end.seconds)
}

/// How urgently a node needs attention; 0 is the most urgent. Nodes that left did so on purpose.
fn urgency(node: &NodeInfo) -> u8 {
    match node.state() {
        MemberState::Down => 0,
        MemberState::Suspect => 1,
        MemberState::Unspecified => 2,
        MemberState::Alive => 3,
        MemberState::Left => 4,
    }
}

fn contains(text: &str, filter: &str) -> bool {
    text.to_lowercase().contains(filter)
}

/// Whether the node matches `filter`, which is in lower case.
fn node_matches(node: &NodeInfo, filter: &str) -> bool {
    let fields = [&node.node_id, &node.role, &node.zone, &node.version];
    let state = if node.evicted { "evicted" } else { node.state().as_str() };
    fields.into_iter().any(|field| contains(field, filter))
        || state.contains(filter)
        || node.addresses.iter().any(|address| contains(address, filter))
        || node.labels.iter().any(|(name, value)| contains(&format!("{name}={value}"), filter))
}

/// The services that match the filter by name, state or provider. Services that are not serving come first, then services with a
/// problem.
pub(super) fn services<'a>(model: &'a Model, filter: &str) -> Vec<&'a ServiceInfo> {
    let filter = filter.to_lowercase();
    let is_match = |service: &&ServiceInfo| {
        contains(&service.name, &filter)
            || service.state().as_str().contains(&filter)
            || service.providers.iter().any(|provider| contains(&provider.node_id, &filter))
    };
    let mut services: Vec<&ServiceInfo> = model.services.iter().filter(is_match).collect();
    let urgency = |service: &&ServiceInfo| match service.state() {
        ServiceState::NotServing | ServiceState::Excluded => 0,
        ServiceState::Unspecified | ServiceState::Draining | ServiceState::Serving => 1,
        ServiceState::Disabled => 2,
    };
    let with_problem: Vec<&String> =
        model.calls_by("service").filter(|row| !row.problem.is_empty()).map(|row| &row.service).collect();
    // The statistics list the worst problem first.
    let rank = |service: &ServiceInfo| {
        with_problem.iter().position(|name| **name == service.name).unwrap_or(usize::MAX)
    };
    services.sort_by_key(|service| (urgency(service), rank(service), &service.name));
    services
}

/// The events that match the filter by node, state or reason, newest first.
pub(super) fn events<'a>(model: &'a Model, filter: &str) -> Vec<&'a EventRow> {
    let filter = filter.to_lowercase();
    let is_match = |event: &&EventRow| match &event.kind {
        EventKind::Observed(event) => {
            contains(event.node_id(), &filter)
                || event.state().contains(&filter)
                || contains(&event.reason(), &filter)
        }
        EventKind::Missed(_) => true,
    };
    model.events().filter(is_match).collect()
}

#[cfg(test)]
mod tests;
