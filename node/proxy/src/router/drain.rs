//! What would become of calls if some instances were drained, by the same instances and routes that calls follow.

use super::{
    endpoints::{Endpoints, Side},
    steer::{Instances, NO_LABELS},
};
use crate::registry::{Cause, Registry};
use p2p_auth::auth::PolicyState;
use p2p_core::{
    NodeId, ServiceName,
    gossip::View,
    policy::{Instance, Route},
};
use p2p_proto::v1::{CheckDrainResponse, InstanceId, ServiceRecord};

/// A node that publishes the service in question.
struct Publisher<'a> {
    node: &'a NodeId,
    record: &'a ServiceRecord,
}

/// Finds the methods under `name` that would have no way to an instance if the instances `drained` took no calls and those
/// `restored` served. Their calls would wait if their route has a `queue_timeout`, and otherwise fail.
pub(super) fn check(
    registry: &Registry,
    policy: &PolicyState,
    name: &ServiceName,
    drained: &[InstanceId],
    restored: &[InstanceId],
) -> CheckDrainResponse {
    let here = registry.node();
    let view = registry.cluster();
    let local = registry.local();
    let own_records = registry.records();
    let mut response = CheckDrainResponse::default();

    let mut restored_instances = Vec::new();
    for publisher in publishers(name, here, &own_records, &view) {
        let objection = Cause::in_policy(policy.policy().map(AsRef::as_ref), publisher.node, name.as_str());
        if matches!(objection, Some(Cause::Ignored(_))) {
            response.excluded_nodes.push(publisher.node.to_string());
        } else {
            restored_instances
                .extend(publisher.instances(&view).filter(|instance| is_among(restored, instance)));
        }
    }

    let no_route = Route::default();
    let mut queue_timeouts = Vec::new();
    for method in registry.table().methods_under(name) {
        let path = method.info.path.as_str();
        let route = policy.route(method.access, path).unwrap_or(&no_route);
        let serving = Instances::of(here, &method, Endpoints::of(&method, Side::Entry), &view, &local).all;
        if has_way(route, &serving, drained, &restored_instances) {
            continue;
        }
        match route.queues_for() {
            Some(timeout) => queue_timeouts.push(timeout),
            None => response.failing_methods.push(path.to_owned()),
        }
    }
    if let Some(shortest) = queue_timeouts.into_iter().min() {
        response.queue_timeout_ms = u64::try_from(shortest.as_millis()).unwrap_or(u64::MAX);
    }
    response.failing_methods.sort();
    response
}

/// Whether the calls of a method fare no worse without the `drained` instances: those get none of them, or `route` leads to
/// another instance that is healthy or `restored`.
fn has_way(
    route: &Route,
    serving: &[Instance<'_>],
    drained: &[InstanceId],
    restored: &[Instance<'_>],
) -> bool {
    let eligible: Vec<&Instance<'_>> =
        route.arrange(serving).eligible.iter().map(|at| &serving[*at]).collect();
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
    let mut found = Vec::new();
    if let Some(record) = own_records.iter().find(|record| record.name == name.as_str()) {
        found.push(Publisher { node: here, record });
    }
    for (node, member) in view.members.iter() {
        if node != here
            && let Some(record) = member.records.services.get(name)
        {
            found.push(Publisher { node, record });
        }
    }
    found
}

impl<'a> Publisher<'a> {
    /// Its instances as they would be if all served.
    fn instances(&self, view: &'a View) -> impl Iterator<Item = Instance<'a>> {
        let node = self.node.as_str();
        let of_node = view.members.get(self.node).map_or(&NO_LABELS, |member| &member.records.node.labels);
        let mut instances = Vec::new();
        if self.record.instances.is_empty() {
            instances.push(Instance {
                node,
                name: "",
                labels: [&self.record.labels, of_node],
                healthy: true,
            });
        }
        for instance in &self.record.instances {
            instances.push(Instance {
                node,
                name: &instance.name,
                labels: [&instance.labels, of_node],
                healthy: true,
            });
        }
        instances.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_core::policy::{Labels, Subset};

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
    fn a_drain_needs_another_instance_that_is_healthy_or_restored() {
        let route = Route::default();
        let (a, b) = (instance("a", &NO_LABELS), instance("b", &NO_LABELS));
        assert!(has_way(&route, &[a, b], &at("a"), &[]));
        assert!(!has_way(&route, &[a], &at("a"), &[]));
        assert!(!has_way(&route, &[a, Instance { healthy: false, ..b }], &at("a"), &[]));
        assert!(has_way(&route, &[a], &at("a"), &[b]));
        assert!(has_way(&route, &[], &at("a"), &[]), "it gets no calls anyway");
    }

    #[test]
    fn an_instance_without_weight_neither_needs_a_substitute_nor_is_one() {
        let (blue, green) = (release("blue"), release("green"));
        let split =
            vec![Subset { labels: blue.clone(), weight: 1 }, Subset { labels: green.clone(), weight: 0 }];
        let route = Route { split, ..Route::default() };
        let (live, parked) = (instance("a", &blue), instance("b", &green));
        assert!(!has_way(&route, &[live, parked], &at("a"), &[]));
        assert!(!has_way(&route, &[live], &at("a"), &[parked]));
        assert!(has_way(&route, &[parked], &at("b"), &[]));
    }
}
