//! The serving services that a new policy's splits would leave without any instance.

use p2p_gossip::engine::View;
use p2p_policy::{Instance, Policy};
use p2p_proto::v1::{Coverage, ServiceRecord, ServiceState};
use p2p_types::{NodeId, ServiceName};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of services that are reported.
const REPORTED_MAX: usize = 20;

/// What the live members publish of one service.
#[derive(Default)]
struct Service<'a> {
    /// Paths that stand for all calls that it takes.
    paths: BTreeSet<String>,
    serving: Vec<(&'a NodeId, Instance<'a>)>,
}

impl Service<'_> {
    /// The serving instances that `policy` accepts as providers of the service `name`.
    fn providers(&self, name: &ServiceName, policy: &Policy) -> Vec<Instance<'_>> {
        let accepted = self
            .serving
            .iter()
            .filter(|(node, _)| policy.audit || policy.excludes(node, name.as_str()).is_none());
        accepted.map(|(_, instance)| *instance).collect()
    }

    /// The line of a route of `after` whose split has no instance for calls that have an instance under `before`.
    fn emptied_by(&self, name: &ServiceName, before: &Policy, after: &Policy) -> Option<u64> {
        let old_providers = self.providers(name, before);
        let new_providers = self.providers(name, after);
        // Without any provider, the split is not the cause.
        if new_providers.is_empty() {
            return None;
        }
        for path in &self.paths {
            if let Some(route) = after.routes.find_in_any_case(path)
                && !has_instance(after, path, &new_providers)
                && has_instance(before, path, &old_providers)
            {
                return Some(route.line);
            }
        }
        None
    }
}

/// Whether `policy` sends calls of `path` to any of `instances`.
fn has_instance(policy: &Policy, path: &str, instances: &[Instance<'_>]) -> bool {
    match policy.routes.find_in_any_case(path) {
        Some(route) => !route.arrange(instances).eligible.is_empty(),
        None => !instances.is_empty(),
    }
}

/// A side effect for each service in `view` that serves under `before`, and whose calls a split of `after` sends nowhere.
pub(super) fn side_effects(view: &View, before: &Policy, after: &Policy) -> Vec<String> {
    if after.routes.entries().iter().all(|route| route.split.is_empty()) {
        return Vec::new();
    }
    let mut effects = Vec::new();
    for (name, service) in services(view, &after.routes.names()) {
        if let Some(line) = service.emptied_by(name, before, after) {
            effects.push(format!(
                "fail the calls of {name}: none of its serving instances has the labels of a subset with a weight in line {line}"
            ));
        }
    }
    effects.truncate(REPORTED_MAX);
    effects
}

/// The user services of the live members. `routed` has the services and methods that routes name.
fn services<'a>(view: &'a View, routed: &BTreeSet<String>) -> BTreeMap<&'a ServiceName, Service<'a>> {
    let mut services = BTreeMap::<_, Service<'a>>::new();
    for (node, member) in &view.members {
        if member.evicted || !member.may_serve() {
            continue;
        }
        for (name, record) in &member.records.services {
            if name.is_reserved() {
                continue;
            }
            let service = services.entry(name).or_default();
            service.paths.extend(paths(name, record, routed));
            // A record that lists no instances describes a single one.
            let mut instances = Vec::new();
            if record.instances.is_empty() {
                instances.push(("", record.state(), &record.labels));
            }
            for instance in &record.instances {
                instances.push((instance.name.as_str(), instance.state(), &instance.labels));
            }
            for (name, state, labels) in instances {
                if state == ServiceState::Serving {
                    let labels = [labels, &member.records.node.labels];
                    service
                        .serving
                        .push((node, Instance { node: node.as_str(), name, labels, healthy: true }));
                }
            }
        }
    }
    services
}

/// The paths of the methods in `record`. A provider without a schema may serve any method, so it also gets the `routed` names.
fn paths(name: &ServiceName, record: &ServiceRecord, routed: &BTreeSet<String>) -> Vec<String> {
    let mut paths: Vec<String> =
        record.methods.iter().map(|method| format!("{name}/{}", method.name)).collect();
    if paths.is_empty() || record.coverage() == Coverage::All {
        paths.push(format!("{name}/*"));
        for routed_name in routed {
            let (service, method) = routed_name.split_once('/').unwrap_or((routed_name.as_str(), "*"));
            if name.includes(service) {
                paths.push(format!("{service}/{method}"));
            }
        }
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_policy::Labels;

    #[test]
    fn only_a_split_that_takes_the_last_instance_is_reported() {
        let node: NodeId = "web-1".parse().unwrap();
        let name: ServiceName = "api".parse().unwrap();
        let own = Labels::from([("release".to_owned(), "v1".to_owned())]);
        let of_node = Labels::new();
        let instance = Instance { node: "web-1", name: "", labels: [&own, &of_node], healthy: true };
        let service =
            Service { paths: BTreeSet::from(["api/GET".to_owned()]), serving: vec![(&node, instance)] };
        let emptied = |before: &str, after: &str| {
            let [before, after] = [before, after].map(|text| p2p_config::policy::parse(text).unwrap().policy);
            service.emptied_by(&name, &before, &after)
        };
        let split = |weight: u32| {
            let subsets = format!(
                "{{labels: {{release: v1}}, weight: {weight}}}, {{labels: {{release: v2}}, weight: 1}}"
            );
            format!("routes: [{{methods: [api/*], split: [{subsets}]}}]\n")
        };
        assert_eq!(emptied("", &split(9)), None);
        assert_eq!(emptied("", &split(0)), Some(1));
        assert_eq!(emptied(&split(9), &split(0)), Some(1));
        assert_eq!(emptied(&split(0), &split(0)), None, "it had no instance before");
        assert_eq!(
            emptied("", &format!("{}providers: [{{services: [api], nodes: [web-2]}}]", split(0))),
            None
        );
    }
}
