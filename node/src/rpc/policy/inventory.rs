//! What the cluster has, to compare with the names in a policy.

use crate::{
    config::policy::Inventory,
    rpc::{Parts, members},
    server::listener::users,
};
use p2p_core::{
    NodeId,
    policy::{Labels, Policy},
};
use p2p_proto::v1::{
    Coverage, FindUsersRequest, FindUsersResponse, MemberState, policy_service_client::PolicyServiceClient,
};
use std::{collections::BTreeMap, time::Duration};

/// How long members have to look up users.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of users that one host looks up; each may be a request to a directory service.
const USERS_MAX: usize = 256;
/// The maximum number of nodes that a warning names.
const NAMED_MAX: usize = 5;

/// Also returns `CheckPolicyResponse.same_user`, and the number of members that did not look up their users.
pub(super) async fn of(parts: &Parts, policy: &Policy) -> (Inventory, BTreeMap<String, String>, usize) {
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
        let placed = policy.workloads.values().filter(|it| it.runs_on(node) && it.user_name().is_some());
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
    let (asked, own) = tokio::join!(
        members::ask(parts, hosts.map(|(node, _)| node.clone()).collect(), LOOKUP_TIMEOUT, ask),
        tokio::time::timeout(LOOKUP_TIMEOUT, find_users(users_at(here))),
    );
    let down =
        members().filter(|(node, member)| member.state == MemberState::Down && !users_at(node).is_empty());
    let silent = members::count_silent(&asked) + down.count();
    let found = asked.into_iter().filter_map(|(node, response)| Some((node, response.ok()?)));
    let mut same_user = BTreeMap::new();
    for (node, FindUsersResponse { unknown, uids }) in found.chain([(here.clone(), own.unwrap_or_default())])
    {
        for named in policy.workloads.values().filter(|it| it.runs_on(&node) && it.user_name().is_some()) {
            let numbered = uids.get(&named.user).and_then(|uid| policy.workload_of(&node, *uid, None));
            same_user.extend(numbered.map(|numbered| (numbered.to_string(), named.name.to_string())));
        }
        for user in users_at(&node).into_iter().filter(|user| unknown.contains(user)) {
            let nodes = inventory.missing_users.entry(user).or_default();
            nodes.extend((nodes.len() < NAMED_MAX).then(|| node.clone()));
        }
    }
    (inventory, same_user, silent)
}

/// Looks up `names` on this host.
pub(super) async fn find_users(names: Vec<String>) -> FindUsersResponse {
    let mut found = FindUsersResponse::default();
    for name in names.into_iter().take(USERS_MAX) {
        match users::uid_of(name.clone()).await {
            Some(uid) => drop(found.uids.insert(name, uid)),
            None => found.unknown.push(name),
        }
    }
    found
}
