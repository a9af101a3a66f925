//! What the cluster has, to compare with the names in a policy.

use crate::{
    config::policy::Inventory,
    rpc::{Parts, members},
    server::local,
};
use p2p_core::{
    NodeId,
    policy::{Labels, Policy},
};
use p2p_proto::v1::{Coverage, FindUsersRequest, policy_service_client::PolicyServiceClient};
use std::time::Duration;

/// How long members have to look up users. One that is silent causes no warning.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of users that one host looks up; each may be a request to a directory service.
const USERS_MAX: usize = 256;
/// The maximum number of nodes that a warning names.
const NAMED_MAX: usize = 5;

pub(super) async fn of(parts: &Parts, policy: &Policy) -> Inventory {
    let view = parts.gossip.view().borrow().clone();
    let members = || view.members.iter().filter(|(_, member)| !member.evicted);
    let mut inventory =
        Inventory { nodes: members().map(|(node, _)| node.clone()).collect(), ..Inventory::default() };
    for (_, member) in members() {
        for (name, record) in &member.records.services {
            let offered = inventory.services.entry(name.clone()).or_default();
            offered.methods.extend(record.methods.iter().map(|method| method.name.clone()));
            offered.schemaless |= record.coverage() == Coverage::All;
            let own = record.instances.iter().map(|instance| &instance.labels);
            let with_node =
                |own: &Labels| member.records.node.labels.clone().into_iter().chain(own.clone()).collect();
            offered
                .labels
                .extend(own.chain(record.instances.is_empty().then_some(&record.labels)).map(with_node));
        }
    }
    let users_at = |node: &NodeId| -> Vec<String> {
        let placed = policy
            .workloads
            .values()
            .filter(|it| it.runs_on(node) && !it.user.is_empty() && it.user.parse::<u32>().is_err());
        placed.map(|workload| workload.user.clone()).collect()
    };
    let here = &parts.facts.node;
    let hosts =
        members().filter(|(node, member)| *node != here && member.may_serve() && !users_at(node).is_empty());
    let ask = |node: &NodeId, connection| {
        let mut request = FindUsersRequest::default();
        request.names = users_at(node);
        async move { PolicyServiceClient::new(connection).find_users(request).await }
    };
    let asked = members::ask(parts, hosts.map(|(node, _)| node.clone()).collect(), LOOKUP_TIMEOUT, ask).await;
    let found = asked.into_iter().filter_map(|(node, response)| Some((node, response.ok()?.unknown)));
    for (node, unknown) in found.chain([(here.clone(), unknown_users(users_at(here)).await)]) {
        for user in users_at(&node).into_iter().filter(|user| unknown.contains(user)) {
            let nodes = inventory.missing_users.entry(user).or_default();
            nodes.extend((nodes.len() < NAMED_MAX).then(|| node.clone()));
        }
    }
    inventory
}

/// Those of `names` that this host lacks.
pub(super) async fn unknown_users(names: Vec<String>) -> Vec<String> {
    let mut unknown = Vec::new();
    for name in names.into_iter().take(USERS_MAX) {
        if local::uid_of(name.clone()).await.is_none() {
            unknown.push(name);
        }
    }
    unknown
}
