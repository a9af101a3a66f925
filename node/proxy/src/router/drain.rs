//! What would become of calls if some instances were drained, by the same instances and routes that calls follow.
//!
//! A deploy asks this (`CheckDrain`) before it drains, to learn whether it would cause downtime. Its token cannot read the
//! policy, so it could not work that out itself.

use super::{
    RouteSettings, Router,
    endpoints::{Endpoints, Side},
    steer::{Instances, NO_LABELS},
    timeout::Deadlines,
};
use crate::registry::{Method, OverruleCause};
use http::HeaderMap;
use p2p_gossip::engine::View;
use p2p_policy::{Instance, Route};
use p2p_proto::v1::{CheckDrainResponse, InstanceId, ServiceRecord};
use p2p_types::{NodeId, ServiceName};
use std::time::Duration;
use tokio::time::Instant;

/// A node that publishes the service in question.
struct Publisher<'a> {
    node: &'a NodeId,
    record: &'a ServiceRecord,
}

/// Finds the methods under `name` that could reach no instance if the instances `drained` took no calls. The instances `restored`
/// count as serving, even if they do not serve now. Calls of the methods found would wait if their route has a `queue_timeout`,
/// and otherwise fail. The response has the failing methods, and the shortest time for which the others can wait.
pub(super) fn check(
    router: &Router,
    name: &ServiceName,
    drained: &[InstanceId],
    restored: &[InstanceId],
) -> CheckDrainResponse {
    let registry = &router.registry;
    let policy = router.auth.cluster_policy();
    let here = registry.node();
    let view = registry.cluster();
    let local = registry.local();
    let own_records = registry.records();
    let mut response = CheckDrainResponse::default();

    // A node that the policy's `providers` excludes gets no calls, so its instances cannot count as restored.
    let mut restored_instances = Vec::new();
    for publisher in publishers(name, here, &own_records, &view) {
        let exclusion =
            OverruleCause::in_policy(policy.policy().map(AsRef::as_ref), publisher.node, name.as_str());
        if matches!(exclusion, Some(OverruleCause::Ignored(_))) {
            response.excluded_nodes.push(publisher.node.to_string());
        } else {
            restored_instances
                .extend(publisher.instances(&view).filter(|instance| is_among(restored, instance)));
        }
    }

    let no_route = Route::default();
    let mut waits = Vec::new();
    for method in registry.table().methods_under(name) {
        let path = method.info.path.as_str();
        let route = policy.route(method.access, path).unwrap_or(&no_route);
        let serving = Instances::of(here, &method, Endpoints::of(&method, Side::Entry), &view, &local).all;
        if stays_routable(route, &serving, drained, &restored_instances) {
            continue;
        }
        match route.queues_for() {
            Some(queue_timeout) => {
                let settings = RouteSettings::of(router, &method);
                waits.push(longest_wait(&router.deadlines, &method, &settings, queue_timeout));
            }
            None => response.failing_methods.push(path.to_owned()),
        }
    }
    if let Some(shortest) = waits.into_iter().min() {
        // Zero would say that no call waits.
        response.queue_timeout_ms = u64::try_from(shortest.as_millis()).unwrap_or(u64::MAX).max(1);
    }
    response.failing_methods.sort();
    response
}

/// How long a call of `method` can wait if its caller sets no deadline: its timeout runs in the queue, too.
fn longest_wait(
    deadlines: &Deadlines,
    method: &Method,
    route: &RouteSettings,
    queue_timeout: Duration,
) -> Duration {
    let now = Instant::now();
    let (deadline, _) = deadlines.of(method.info.streaming, method, route, &HeaderMap::new(), now);
    match deadline {
        Some(deadline) => queue_timeout.min(deadline - now),
        None => queue_timeout,
    }
}

/// Whether the calls of a method fare no worse without the `drained` instances: either those instances get no calls anyway, or
/// `route` leads to another instance that is healthy or `restored`.
fn stays_routable(
    route: &Route,
    serving: &[Instance<'_>],
    drained: &[InstanceId],
    restored: &[Instance<'_>],
) -> bool {
    let eligible: Vec<&Instance<'_>> =
        route.arrange(serving).eligible.iter().map(|index| &serving[*index]).collect();
    if !eligible.iter().any(|instance| is_among(drained, instance)) {
        return true;
    }
    if eligible.iter().any(|instance| instance.healthy && !is_among(drained, instance)) {
        return true;
    }
    !route.arrange(restored).eligible.is_empty()
}

fn is_among(ids: &[InstanceId], instance: &Instance<'_>) -> bool {
    ids.iter().any(|id| id.node_id == instance.node && id.instance == instance.name)
}

/// The publishers of `name`. This node knows its `own_records` before they appear in the `view`.
fn publishers<'a>(
    name: &ServiceName,
    here: &'a NodeId,
    own_records: &'a [ServiceRecord],
    view: &'a View,
) -> Vec<Publisher<'a>> {
    let mut publishers = Vec::new();
    if let Some(record) = own_records.iter().find(|record| record.name == name.as_str()) {
        publishers.push(Publisher { node: here, record });
    }
    for (node, member) in view.members.iter() {
        if node != here
            && let Some(record) = member.records.services.get(name)
        {
            publishers.push(Publisher { node, record });
        }
    }
    publishers
}

impl<'a> Publisher<'a> {
    /// Its instances as they would be if all served.
    fn instances(&self, view: &'a View) -> impl Iterator<Item = Instance<'a>> {
        let node = self.node.as_str();
        let node_labels =
            view.members.get(self.node).map_or(&NO_LABELS, |member| &member.records.node.labels);
        let mut instances = Vec::new();
        if self.record.instances.is_empty() {
            instances.push(Instance {
                node,
                name: "",
                labels: [&self.record.labels, node_labels],
                healthy: true,
            });
        }
        for instance in &self.record.instances {
            instances.push(Instance {
                node,
                name: &instance.name,
                labels: [&instance.labels, node_labels],
                healthy: true,
            });
        }
        instances.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::{Registry, testing::host_orders};
    use p2p_policy::{Labels, Subset};
    use p2p_proto::v1::{ServiceState, StreamingKind};
    use p2p_telemetry::Metrics;

    fn release(name: &str) -> Labels {
        Labels::from([("release".to_owned(), name.to_owned())])
    }

    fn instance<'a>(node: &'a str, labels: &'a Labels) -> Instance<'a> {
        Instance { node, name: "", labels: [labels, &NO_LABELS], healthy: true }
    }

    fn at(node: &str) -> [InstanceId; 1] {
        [InstanceId { node_id: node.to_owned(), instance: String::new() }]
    }

    #[test]
    fn the_timeout_of_a_call_cuts_its_wait() {
        for (streaming, of_route, of_node, expected) in [
            (StreamingKind::Unary, Some(2), 10, 2),
            (StreamingKind::Unary, None, 10, 10),
            (StreamingKind::Unary, Some(60), 10, 30),
            (StreamingKind::Unary, None, 0, 30),
            (StreamingKind::Server, Some(2), 10, 30),
        ] {
            let registry = Registry::new("c1".parse().unwrap(), &Metrics::default());
            host_orders(&registry, streaming, ServiceState::Serving);
            let method = registry.find("/shop.Orders/Get").unwrap();
            let deadlines = Deadlines::new(Duration::from_secs(of_node), Default::default());
            let route =
                RouteSettings { timeout: of_route.map(Duration::from_secs), ..RouteSettings::default() };
            let wait = longest_wait(&deadlines, &method, &route, Duration::from_secs(30));
            assert_eq!(wait, Duration::from_secs(expected), "{streaming:?}, {of_route:?}, {of_node}");
        }
    }

    #[test]
    fn a_drain_needs_another_instance_that_is_healthy_or_restored() {
        let route = Route::default();
        let (a, b) = (instance("a", &NO_LABELS), instance("b", &NO_LABELS));
        assert!(stays_routable(&route, &[a, b], &at("a"), &[]));
        assert!(!stays_routable(&route, &[a], &at("a"), &[]));
        assert!(!stays_routable(&route, &[a, Instance { healthy: false, ..b }], &at("a"), &[]));
        assert!(stays_routable(&route, &[a], &at("a"), &[b]));
        assert!(stays_routable(&route, &[], &at("a"), &[]), "it gets no calls anyway");
    }

    #[test]
    fn an_instance_without_weight_neither_needs_a_substitute_nor_is_one() {
        let (blue, green) = (release("blue"), release("green"));
        let split =
            vec![Subset { labels: blue.clone(), weight: 1 }, Subset { labels: green.clone(), weight: 0 }];
        let route = Route { split, ..Route::default() };
        let (live, parked) = (instance("a", &blue), instance("b", &green));
        assert!(!stays_routable(&route, &[live, parked], &at("a"), &[]));
        assert!(!stays_routable(&route, &[live], &at("a"), &[parked]));
        assert!(stays_routable(&route, &[parked], &at("b"), &[]));
    }
}
