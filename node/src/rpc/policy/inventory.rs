//! What the cluster has, to compare with the names in a policy.
//!
//! A misspelt node, service, Unix user or bridge is valid in a policy, but matches nothing; the comparison turns it into a
//! warning.

use crate::{
    local_node::LocalNode,
    rpc::{insight::LocalListeners, members},
    server::listener::users,
};
use p2p_config::{
    declared::is_port_closed,
    policy::{Inventory, ProvidedService},
};
use p2p_gossip::engine::View;
use p2p_policy::{Labels, Policy, Workload};
use p2p_proto::v1::{
    Coverage, FindUsersRequest, FindUsersResponse, HostNetwork, ListenerInfo, MemberState, NameSupport,
    ServiceRecord, policy_service_client::PolicyServiceClient,
};
use p2p_transport::interfaces::bridge_names;
use p2p_types::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long members have to look up users.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of users that one host looks up; each may be a request to a directory service.
const USERS_MAX: usize = 256;
/// The maximum number of nodes that a warning names.
const NAMED_MAX: usize = 5;

/// What the cluster has, as far as one policy names it.
pub(super) struct Survey {
    pub(super) inventory: Inventory,
    /// Maps each workload that gives its user as a number to a workload that gives the same user by name.
    pub(super) same_user: BTreeMap<String, String>,
    /// How the names of listeners work on each member that has a working name.
    pub(super) name_support: BTreeMap<String, NameSupport>,
    /// The number of members that did not look up their users.
    pub(super) silent: usize,
}

/// The responses of the hosts of a policy's workloads and listeners.
struct Lookups {
    /// The response is empty for a live member that did not respond.
    by_node: Vec<(NodeId, FindUsersResponse)>,
    /// The number of members that did not look up their users.
    silent: usize,
}

/// Reads nodes and services from the view, and asks the hosts of the workloads and listeners for the rest.
pub(super) async fn of(local: &LocalNode, listeners: &LocalListeners, policy: &Policy) -> Survey {
    let view = local.gossip.expected_members().view_without_retired();
    let inventory = published(&view);
    let lookups = look_up_hosts(local, listeners, policy, &view).await;
    let mut survey = Survey {
        inventory,
        same_user: BTreeMap::new(),
        name_support: BTreeMap::new(),
        silent: lookups.silent,
    };
    for (node, lookup) in &lookups.by_node {
        survey.add_users(policy, node, lookup);
        if let Some(network) = &lookup.network {
            survey.add_ports(policy, node, network);
        }
        survey.add_name_support(policy, node, lookup);
    }
    for workload in policy.workloads.values().filter(|workload| workload.interface.is_some()) {
        if let Some(unclaimed) = bridges_instead(policy, workload, &lookups) {
            survey.inventory.missing_bridges.insert(workload.name.clone(), unclaimed);
        }
    }
    survey
}

impl Survey {
    /// Records which ports of its listeners `node` refuses.
    fn add_ports(&mut self, policy: &Policy, node: &NodeId, network: &HostNetwork) {
        for port in listener_ports(policy, node) {
            let nodes = self.inventory.closed_ports.entry(port).or_default();
            if network.closed_ports.contains(&u32::from(port)) && nodes.len() < NAMED_MAX {
                nodes.push(node.clone());
            }
        }
    }

    /// Records how names work on `node`. A node that does not say, such as one of 0.11.0, is taken to need the port.
    fn add_name_support(&mut self, policy: &Policy, node: &NodeId, lookup: &FindUsersResponse) {
        let has_name = policy.listeners.iter().any(|entry| entry.name.is_some() && entry.opens_on(node));
        let support = lookup.network.as_ref().map_or(NameSupport::OnePort, HostNetwork::name_support);
        if has_name && support != NameSupport::Unspecified {
            self.name_support.insert(node.to_string(), support);
        }
    }

    /// Records which users `node` lacks, and which of its users a second workload gives as a number.
    fn add_users(&mut self, policy: &Policy, node: &NodeId, lookup: &FindUsersResponse) {
        for by_name in with_user_name(policy, node) {
            if let Some(uid) = lookup.uids.get(&by_name.user)
                && let Some(by_number) = policy.workload_of(node, *uid, None)
            {
                self.same_user.insert(by_number.to_string(), by_name.name.to_string());
            }
            if lookup.unknown.contains(&by_name.user) {
                let nodes = self.inventory.missing_users.entry(by_name.user.clone()).or_default();
                if nodes.len() < NAMED_MAX {
                    nodes.push(node.clone());
                }
            }
        }
    }
}

/// If no live node of `workload` has its bridge, the bridges on those nodes that no workload has. `None` if a node has the
/// bridge, or may have it.
fn bridges_instead(policy: &Policy, workload: &Workload, lookups: &Lookups) -> Option<BTreeSet<String>> {
    let hosts: Vec<_> = lookups.by_node.iter().filter(|(node, _)| workload.runs_on(node)).collect();
    if hosts.is_empty() {
        return None;
    }
    let mut unclaimed = BTreeSet::new();
    for (node, lookup) in hosts {
        for bridge in &lookup.network.as_ref()?.bridges {
            let owner = policy.workload_behind(node, bridge);
            if owner == Some(&workload.name) {
                return None;
            }
            if owner.is_none() {
                unclaimed.insert(bridge.clone());
            }
        }
    }
    Some(unclaimed)
}

/// The members that are not evicted, and their services.
fn published(view: &View) -> Inventory {
    let mut inventory = Inventory::default();
    for (node, member) in &view.members {
        if member.evicted {
            continue;
        }
        inventory.nodes.push(node.clone());
        for (name, record) in &member.records.services {
            let offered = inventory.services.entry(name.clone()).or_default();
            add_provider(offered, record, &member.records.node.labels);
        }
    }
    inventory
}

/// Adds the methods and instances of one node's `record`. The labels of an instance override those of its node.
fn add_provider(offered: &mut ProvidedService, record: &ServiceRecord, node_labels: &Labels) {
    offered.methods.extend(record.methods.iter().map(|method| method.name.clone()));
    offered.schemaless |= record.coverage() == Coverage::All;
    let merged_labels = |own: &Labels| {
        let mut labels = node_labels.clone();
        labels.extend(own.clone());
        labels
    };
    // A record that lists no instances describes a single one.
    if record.instances.is_empty() {
        offered.labels.insert(merged_labels(&record.labels));
    }
    for instance in &record.instances {
        offered.labels.insert(merged_labels(&instance.labels));
    }
}

/// The workloads of `node` that give their user by name.
fn with_user_name<'a>(policy: &'a Policy, node: &NodeId) -> Vec<&'a Workload> {
    let workloads = policy.workloads.values();
    workloads.filter(|workload| workload.runs_on(node) && workload.user_name().is_some()).collect()
}

/// The ports of the listeners that `policy` gives `node`.
fn listener_ports(policy: &Policy, node: &NodeId) -> BTreeSet<u16> {
    let entries = policy.listeners.iter().filter(|entry| entry.opens_on(node));
    entries.map(|entry| entry.listen.port()).collect()
}

/// Whether `policy` names a Unix user, a bridge or a port of the host of `node`.
fn depends_on_host(policy: &Policy, node: &NodeId) -> bool {
    let mut workloads = policy.workloads.values().filter(|workload| workload.runs_on(node));
    workloads.any(|workload| workload.user_name().is_some() || workload.interface.is_some())
        || policy.listeners.iter().any(|entry| entry.opens_on(node))
}

fn request_for(policy: &Policy, node: &NodeId) -> FindUsersRequest {
    FindUsersRequest {
        names: with_user_name(policy, node).iter().map(|workload| workload.user.clone()).collect(),
        ports: listener_ports(policy, node).into_iter().map(u32::from).collect(),
    }
}

/// Has this node, and each live member on whose host the policy depends, look up what the policy names there. A host with Unix
/// users that is down is counted as silent.
async fn look_up_hosts(
    local: &LocalNode,
    listeners: &LocalListeners,
    policy: &Policy,
    view: &View,
) -> Lookups {
    let here = &local.id;
    let has_users = |node: &NodeId| !with_user_name(policy, node).is_empty();
    let mut hosts = Vec::new();
    let mut silent = 0;
    for (node, member) in &view.members {
        if member.evicted || !depends_on_host(policy, node) {
            continue;
        }
        if node != here && member.may_serve() {
            hosts.push(node.clone());
        }
        if member.state == MemberState::Down && has_users(node) {
            silent += 1;
        }
    }

    let send = |node: &NodeId, connection| {
        let request = request_for(policy, node);
        async move { PolicyServiceClient::new(connection).find_users(request).await }
    };
    let (responses, own) = tokio::join!(
        members::request_all(&local.gossip, hosts, LOOKUP_TIMEOUT, send),
        tokio::time::timeout(LOOKUP_TIMEOUT, look_up(request_for(policy, here), listeners)),
    );

    let (with_users, without_users): (Vec<_>, Vec<_>) =
        responses.into_iter().partition(|(node, _)| has_users(node));
    silent += members::count_silent(&with_users);
    let mut by_node = Vec::new();
    for (node, response) in with_users.into_iter().chain(without_users) {
        by_node.push((node, response.unwrap_or_default()));
    }
    by_node.push((here.clone(), own.unwrap_or_default()));
    Lookups { by_node, silent }
}

/// Looks up the users and ports of `request` on this host, and describes the host's bridges and names.
pub(super) async fn look_up(request: FindUsersRequest, listeners: &LocalListeners) -> FindUsersResponse {
    let network = describe_network(request.ports, listeners).await;
    let mut lookup = FindUsersResponse { network: Some(network), ..FindUsersResponse::default() };
    for name in request.names.into_iter().take(USERS_MAX) {
        match users::uid_of(name.clone()).await {
            Some(uid) => drop(lookup.uids.insert(name, uid)),
            None => lookup.unknown.push(name),
        }
    }
    lookup
}

async fn describe_network(mut ports: Vec<u32>, listeners: &LocalListeners) -> HostNetwork {
    // Version 0 precedes every policy, so nothing is awaited.
    let listed = listeners.list_after_policy(0).await;
    // A system that cannot list its interfaces is not Linux, and has no bridge that a listener could identify.
    let bridges = match tokio::task::spawn_blocking(bridge_names).await {
        Ok(Ok(bridges)) => bridges,
        Ok(Err(_)) | Err(_) => Vec::new(),
    };
    let config = listeners.running.current();
    ports.retain(|port| u16::try_from(*port).is_ok_and(|port| is_port_closed(&config, port)));
    HostNetwork { bridges, closed_ports: ports, name_support: name_support(&listed).into() }
}

/// How names work on a node that has the `listed` listeners.
fn name_support(listed: &[ListenerInfo]) -> NameSupport {
    let has_working_name = |info: &ListenerInfo| {
        !info.name.is_empty() && info.name_problem.is_empty() && info.problem.is_empty()
    };
    if listed.iter().any(|info| !info.virtual_ip.is_empty()) {
        NameSupport::AnyPort
    } else if listed.iter().any(|info| info.is_address_only) {
        NameSupport::AddressOnly
    } else if listed.iter().any(has_working_name) {
        NameSupport::OnePort
    } else {
        NameSupport::Unspecified
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_is_missing_only_if_every_live_node_lacks_it() {
        let text = "workloads:\n  shop: {nodes: ['web-*'], interface: br-shop}\n  wiki: {nodes: ['*'], interface: br-wiki}";
        let policy = p2p_config::policy::parse(text).unwrap().policy;
        let lookup = |node: &str, bridges: Option<&str>| -> (NodeId, FindUsersResponse) {
            let network = bridges.map(|names| HostNetwork {
                bridges: names.split_whitespace().map(str::to_owned).collect(),
                ..HostNetwork::default()
            });
            (node.parse().unwrap(), FindUsersResponse { network, ..FindUsersResponse::default() })
        };
        let instead = |bridges_of_web_2| {
            let by_node = vec![
                lookup("db-1", Some("br-shop")),
                lookup("web-1", Some("br-shops br-wiki")),
                lookup("web-2", bridges_of_web_2),
            ];
            bridges_instead(&policy, &policy.workloads["shop"], &Lookups { by_node, silent: 0 })
        };
        assert_eq!(instead(Some("")), Some(BTreeSet::from(["br-shops".to_owned()])));
        assert_eq!(instead(Some("br-shop")), None);
        assert_eq!(instead(None), None, "a node that does not report may have it");
    }
}
