//! Where calls of a method would go, by the code that sends them.

use super::{
    endpoints::Endpoints,
    steer::{Instances, Ranking},
};
use crate::registry::{Cause, Method, Registry};
use p2p_core::{MethodPath, balancer::Condition, policy::Route};
use p2p_proto::v1::{ExplainedEndpoint, ServiceState};

/// How often the balancer is asked, since its choice is random among equals.
const DRAWS: usize = 32;
const PLACES: [&str; 4] = ["at this node", "in this zone", "at another node", "behind a relay"];

/// An index into [`PLACES`].
fn place(endpoints: Endpoints<'_>, at: usize) -> usize {
    if endpoints.get(at).is_relayed() { 3 } else { endpoints.tier(at) }
}

fn row(node: &str, instance: &str, chosen: bool, reason: String) -> ExplainedEndpoint {
    ExplainedEndpoint { node_id: node.to_owned(), instance: instance.to_owned(), chosen, reason }
}

/// The places of the endpoints that the balancer chooses for first attempts now.
fn draw(method: &Method, endpoints: Endpoints<'_>, has_zone: bool) -> Vec<usize> {
    let once = |_| {
        let at = endpoints.pick(method, method.workload(), std::time::Instant::now(), None, || has_zone)?;
        // The trial of an ejected one says nothing about its neighbours.
        endpoints.get(at).ejection().is_none().then(|| place(endpoints, at))
    };
    (0..DRAWS).filter_map(once).collect()
}

/// Each instance that publishes the service of `path`, with why calls that enter here go there or not.
pub(super) fn explain(
    registry: &Registry,
    path: &MethodPath,
    route: Option<&Route>,
) -> Vec<ExplainedEndpoint> {
    let method = registry.find(path.as_wire());
    let mut rows = method
        .map(|it| explain_choice(registry, &it, route.unwrap_or(&Route::default())))
        .unwrap_or_default();
    for overruled in registry.overruled(Some(path.service())) {
        let (node, cause) = (overruled.node.as_str(), &overruled.cause);
        let mut own = rows.iter_mut().filter(|row| row.node_id == node).peekable();
        if matches!(cause, Cause::Audited(_)) && own.peek().is_some() {
            own.for_each(|row| row.reason = format!("{}; {cause}", row.reason));
        } else if own.peek().is_none() {
            rows.push(row(node, "", false, cause.to_string()));
        }
    }
    let serving = rows.len();
    for (node, member) in &registry.members().members {
        let Some(record) = member.records.services.get(path.service()) else { continue };
        let named = record.instances.iter().map(|instance| (instance.name.as_str(), instance.state()));
        for (name, state) in named.chain(record.instances.is_empty().then(|| ("", record.state()))) {
            let is_shown =
                |it: &ExplainedEndpoint| it.node_id == node.as_str() && [name, ""].contains(&&*it.instance);
            let reason = match state {
                _ if rows[..serving].iter().any(is_shown) => continue,
                _ if !member.may_serve() => "its node is down or has left",
                ServiceState::Serving => "it does not provide this method",
                ServiceState::Draining => "it is draining",
                ServiceState::Disabled => "it is disabled",
                ServiceState::NotServing | ServiceState::Unspecified => "it is not serving",
            };
            rows.push(row(node.as_str(), name, false, reason.to_owned()));
        }
    }
    rows
}

/// The instances that take calls of `method`. One is chosen if the balancer now picks it, or an equally near one.
fn explain_choice(registry: &Registry, method: &Method, route: &Route) -> Vec<ExplainedEndpoint> {
    let (view, local) = (registry.members(), registry.local());
    let endpoints = Endpoints::of(method, false);
    let instances = Instances::of(registry.node(), method, endpoints, &view, &local);
    let Instances { all, endpoint } = &instances;
    let outside = || "in no subset that has a weight".to_owned();
    let mut rows: Vec<_> = all.iter().map(|it| row(it.node, it.name, false, outside())).collect();
    let (usable, subsets) = (route.usable(all), route.arrange(all));
    let total: f64 = usable.iter().map(|at| f64::from(route.split[*at].weight)).sum();
    for subset in usable.iter().copied().map(Some).chain(route.split.is_empty().then_some(None)) {
        let Some(selection) = route.select(all, None, subset, &mut rand::rng()) else { continue };
        let plan = Ranking::of(&subsets, selection.subset, endpoint, endpoints, false);
        let drawn =
            if plan.in_process { Vec::new() } else { draw(method, plan.endpoints(), registry.has_zone()) };
        let any_healthy = selection.preferred.iter().any(|at| all[*at].healthy);
        let share = subset.map(|at| &route.split[at]).map_or_else(String::new, |subset| {
            format!(
                "; {subset} gets {} % of the calls",
                (f64::from(subset.weight) * 1000.0 / total).round() / 10.0
            )
        });
        for at in selection.preferred.into_iter().filter(|at| !rows[*at].chosen).collect::<Vec<_>>() {
            let distance = endpoint[at].map_or(0, |at| place(endpoints, at));
            let is_near = endpoint[at].is_none() || route.hash_on.is_some() || drawn.contains(&distance);
            let condition = endpoint[at].filter(|_| !all[at].healthy).map(|at| endpoints.get(at).condition());
            let place = PLACES[distance];
            (rows[at].chosen, rows[at].reason) = match condition {
                Some(Condition::Responsive)
                    if endpoint[at].is_some_and(|at| endpoints.get(at).state.is_stopping()) =>
                {
                    (!any_healthy, "its node is stopping; a last resort".to_owned())
                }
                Some(Condition::Responsive) => {
                    (!any_healthy, "ejected because its calls fail; a last resort".to_owned())
                }
                Some(condition) => (!any_healthy, format!("{}; a last resort", condition.word())),
                None if is_near => (true, format!("healthy, {place}{share}")),
                None if drawn.iter().all(|place| *place > distance) && !plan.in_process => {
                    (false, format!("{place}, but calls queue or fail there"))
                }
                None => (
                    false,
                    format!("{place}; a nearer one is healthy, and preferred until calls queue there"),
                ),
            };
        }
    }
    rows
}
