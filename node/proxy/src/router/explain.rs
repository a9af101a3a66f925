//! Where calls of a method would go, and why, for `p2pctl rpc explain`. It runs the code that routes real calls, so that the
//! explanation cannot differ from what they do.

use super::{
    endpoints::{EndpointIndex, Endpoints, Side, Tier},
    steer::{Instances, Location, Ranking, Scope},
};
use crate::registry::{Endpoint, Method, OverruleCause, Registry};
use p2p_balancer::Condition;
use p2p_policy::Route;
use p2p_proto::v1::{ExplainedEndpoint, ServiceState};
use p2p_types::MethodPath;
use std::time::Instant;

/// How often the balancer is run, since its choice is random among equals.
const DRAWS: usize = 32;

/// How far an instance is from this node, nearest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    Direct(Tier),
    Relayed,
}

impl Distance {
    fn of(endpoints: Endpoints<'_>, index: EndpointIndex) -> Self {
        if endpoints.get(index).is_relayed() { Self::Relayed } else { Self::Direct(endpoints.tier(index)) }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Direct(Tier::ThisNode) => "at this node",
            Self::Direct(Tier::ThisZone) => "in this zone",
            Self::Direct(Tier::Elsewhere) => "at another node",
            Self::Relayed => "behind a relay",
        }
    }
}

/// The row of an instance that gets no calls. An empty `instance` stands for all instances of `node`.
fn unchosen(node: &str, instance: &str, reason: String) -> ExplainedEndpoint {
    ExplainedEndpoint { node_id: node.to_owned(), instance: instance.to_owned(), chosen: false, reason }
}

/// Each instance that publishes the service of `path`, with why calls that enter here go there or not.
pub(super) fn explain(
    registry: &Registry,
    path: &MethodPath,
    route: Option<&Route>,
) -> Vec<ExplainedEndpoint> {
    let mut rows = match registry.find(path.as_wire()) {
        Some(method) => explain_choice(registry, &method, route.unwrap_or(&Route::default())),
        None => Vec::new(),
    };
    add_overruled(registry, path, &mut rows);
    let idle = explain_idle(registry, path, &rows);
    rows.extend(idle);
    rows
}

/// Adds a row for each node whose offer of the service is overruled. If that is only audited, the node keeps its rows, and the
/// cause is added to them.
fn add_overruled(registry: &Registry, path: &MethodPath, rows: &mut Vec<ExplainedEndpoint>) {
    for overruled in registry.overruled(Some(path.service())) {
        let node = overruled.node.as_str();
        let cause = &overruled.cause;
        let has_rows = rows.iter().any(|row| row.node_id == node);
        if !has_rows {
            rows.push(unchosen(node, "", cause.to_string()));
        } else if matches!(cause, OverruleCause::Audited(_)) {
            for row in rows.iter_mut().filter(|row| row.node_id == node) {
                row.reason = format!("{}; {cause}", row.reason);
            }
        }
    }
}

/// The published instances of the service that have no row in `existing_rows` yet, with why they take no calls.
fn explain_idle(
    registry: &Registry,
    path: &MethodPath,
    existing_rows: &[ExplainedEndpoint],
) -> Vec<ExplainedEndpoint> {
    let mut rows = Vec::new();
    let has_one_active = registry.has_one_active(path.service());
    for (node, member) in &registry.members().members {
        let Some(record) = member.records.services.get(path.service()) else { continue };
        let mut add = |name: &str, state: ServiceState| {
            if has_row(existing_rows, node.as_str(), name) {
                return;
            }
            let reason = if !member.may_serve() {
                "its node is down or has left"
            } else if has_one_active && state == ServiceState::Serving {
                "it is not the active instance"
            } else {
                idle_reason(state)
            };
            rows.push(unchosen(node.as_str(), name, reason.to_owned()));
        };
        if record.instances.is_empty() {
            add("", record.state());
        }
        for instance in &record.instances {
            add(&instance.name, instance.state());
        }
    }
    rows
}

/// Whether `rows` cover an instance. A row without a name stands for all instances of its node.
fn has_row(rows: &[ExplainedEndpoint], node: &str, instance: &str) -> bool {
    rows.iter().any(|row| row.node_id == node && (row.instance == instance || row.instance.is_empty()))
}

/// Why an instance in `state` at a live node takes no calls of the method.
fn idle_reason(state: ServiceState) -> &'static str {
    match state {
        ServiceState::Serving => "it does not provide this method",
        ServiceState::Draining => "it is draining",
        ServiceState::Disabled => "it is disabled",
        ServiceState::NotServing | ServiceState::Excluded | ServiceState::Unspecified => "it is not serving",
    }
}

/// The instances that take calls of `method`. An instance is chosen if the balancer now picks it, or an equally near instance.
fn explain_choice(registry: &Registry, method: &Method, route: &Route) -> Vec<ExplainedEndpoint> {
    let view = registry.members();
    let local = registry.local();
    let endpoints = Endpoints::of(method, Side::Entry);
    let Instances { all, locations } = Instances::of(registry.node(), method, endpoints, &view, &local);
    let subsets = route.arrange(&all);
    let mut rows = Vec::new();
    for instance in &all {
        rows.push(unchosen(instance.node, instance.name, "in no subset that has a weight".to_owned()));
    }
    for Share { subset, suffix } in shares(route, &route.usable(&all)) {
        let Some(selection) = route.select(&all, None, subset, &mut rand::rng()) else { continue };
        let ranking = Ranking::of(&subsets, selection.subset, &locations, endpoints, Scope::AnySubset);
        let picks = Picks::of(registry, method, &ranking);
        let any_healthy = selection.preferred.iter().any(|instance| all[*instance].healthy);
        for instance in selection.preferred {
            let row = &mut rows[instance];
            // An instance may be in several subsets. The first that chooses it gives the reason.
            if row.chosen {
                continue;
            }
            let distance = match locations[instance] {
                Location::InProcess => Distance::Direct(Tier::ThisNode),
                Location::Endpoint(index) if all[instance].healthy => Distance::of(endpoints, index),
                Location::Endpoint(index) => {
                    row.chosen = !any_healthy;
                    row.reason = format!("{}; a last resort", unhealthy_reason(endpoints.get(index)));
                    continue;
                }
            };
            // Keys spread over all healthy instances, however far they are.
            row.chosen = locations[instance] == Location::InProcess
                || route.hash_on.is_some()
                || picks.include(distance);
            row.reason = if row.chosen {
                format!("healthy, {}{suffix}", distance.as_str())
            } else {
                picks.reason_not_picked(distance)
            };
        }
    }
    rows
}

/// A part of the calls of a method.
struct Share {
    /// The subset that gets these calls; `None` without a split.
    subset: Option<usize>,
    /// What the row of a chosen instance says about the share.
    suffix: String,
}

/// How `route` divides the calls among its `usable` subsets.
fn shares(route: &Route, usable: &[usize]) -> Vec<Share> {
    if route.split.is_empty() {
        return vec![Share { subset: None, suffix: String::new() }];
    }
    let total: f64 = usable.iter().map(|index| f64::from(route.split[*index].weight)).sum();
    let mut shares = Vec::new();
    for &index in usable {
        let subset = &route.split[index];
        let percent = (f64::from(subset.weight) * 1000.0 / total).round() / 10.0;
        shares
            .push(Share { subset: Some(index), suffix: format!("; {subset} gets {percent} % of the calls") });
    }
    shares
}

fn unhealthy_reason(endpoint: &Endpoint) -> &'static str {
    let condition = endpoint.condition();
    if condition != Condition::Responsive {
        condition.as_str()
    } else if endpoint.state.is_stopping() {
        "its node is stopping"
    } else {
        "ejected because its calls fail"
    }
}

/// Where the first attempts of a subset's calls go now.
enum Picks {
    /// To the service inside this node, without the balancer.
    InProcess,
    /// To endpoints at these distances.
    Balanced(Vec<Distance>),
}

impl Picks {
    fn of(registry: &Registry, method: &Method, ranking: &Ranking) -> Self {
        if ranking.in_process {
            return Self::InProcess;
        }
        let endpoints = ranking.endpoints();
        let has_zone = registry.has_zone();
        let mut distances = Vec::new();
        for _ in 0..DRAWS {
            let picked = endpoints.pick(method, method.call_kind(), Instant::now(), None, || has_zone);
            // The trial of an ejected endpoint says nothing about its neighbours.
            if let Some(index) = picked
                && endpoints.get(index).ejection().is_none()
            {
                distances.push(Distance::of(endpoints, index));
            }
        }
        Self::Balanced(distances)
    }

    /// Whether the balancer picks endpoints at `distance`.
    fn include(&self, distance: Distance) -> bool {
        match self {
            Self::InProcess => false,
            Self::Balanced(picked) => picked.contains(&distance),
        }
    }

    /// Why a healthy endpoint at `distance` is not picked.
    fn reason_not_picked(&self, distance: Distance) -> String {
        let location = distance.as_str();
        if let Self::Balanced(picked) = self
            && picked.iter().all(|picked| *picked > distance)
        {
            return format!("{location}, but calls queue or fail there");
        }
        format!("{location}; a nearer one is healthy, and preferred until calls queue there")
    }
}
