//! What the cluster has, to compare with the names in a policy.
//!
//! A misspelt node, service or Unix user is valid in a policy, but matches nothing; the comparison turns it into a warning.

use crate::{local_node::LocalNode, rpc::members, server::listener::users};
use p2p_config::policy::{Inventory, ProvidedService};
use p2p_gossip::engine::View;
use p2p_policy::{Labels, Policy, Workload};
use p2p_proto::v1::{
    Coverage, FindUsersRequest, FindUsersResponse, MemberState, ServiceRecord,
    policy_service_client::PolicyServiceClient,
};
use p2p_types::NodeId;
use std::{collections::BTreeMap, time::Duration};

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
    /// The number of members that did not look up their users.
    pub(super) silent: usize,
}

/// What the hosts of a policy's workloads know of their users.
struct Lookups {
    by_node: Vec<(NodeId, FindUsersResponse)>,
    silent: usize,
}

/// Reads nodes and services from the view, and asks the hosts of the workloads for their users.
pub(super) async fn of(local: &LocalNode, policy: &Policy) -> Survey {
    let view = local.gossip.expected_members().view_without_retired();
    let inventory = published(&view);
    let lookups = look_up_users(local, policy, &view).await;
    let mut survey = Survey { inventory, same_user: BTreeMap::new(), silent: lookups.silent };
    for (node, lookup) in &lookups.by_node {
        survey.add_users(policy, node, lookup);
    }
    survey
}

impl Survey {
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

fn user_names(policy: &Policy, node: &NodeId) -> Vec<String> {
    with_user_name(policy, node).iter().map(|workload| workload.user.clone()).collect()
}

/// Has each live member, and this node, look up the users of its workloads. A host that is down is counted as silent.
async fn look_up_users(local: &LocalNode, policy: &Policy, view: &View) -> Lookups {
    let here = &local.id;
    let mut hosts = Vec::new();
    let mut down = 0;
    for (node, member) in &view.members {
        if member.evicted || with_user_name(policy, node).is_empty() {
            continue;
        }
        if node != here && member.may_serve() {
            hosts.push(node.clone());
        }
        if member.state == MemberState::Down {
            down += 1;
        }
    }

    let send = |node: &NodeId, connection| {
        let request = FindUsersRequest { names: user_names(policy, node) };
        async move { PolicyServiceClient::new(connection).find_users(request).await }
    };
    let (responses, own) = tokio::join!(
        members::request_all(&local.gossip, hosts, LOOKUP_TIMEOUT, send),
        tokio::time::timeout(LOOKUP_TIMEOUT, find_users(user_names(policy, here))),
    );

    let silent = members::count_silent(&responses) + down;
    let mut by_node = Vec::new();
    for (node, response) in responses {
        if let Ok(lookup) = response {
            by_node.push((node, lookup));
        }
    }
    by_node.push((here.clone(), own.unwrap_or_default()));
    Lookups { by_node, silent }
}

/// Looks up `names` on this host.
pub(super) async fn find_users(names: Vec<String>) -> FindUsersResponse {
    let mut lookup = FindUsersResponse::default();
    for name in names.into_iter().take(USERS_MAX) {
        match users::uid_of(name.clone()).await {
            Some(uid) => drop(lookup.uids.insert(name, uid)),
            None => lookup.unknown.push(name),
        }
    }
    lookup
}
