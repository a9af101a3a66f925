//! Which members have not opened a listener that a change of the policy gave them. Only members with a new listener are asked.

use super::spread::{NAMED_MAX, PER_MEMBER};
use crate::{
    local_node::LocalNode,
    rpc::{insight::LocalListeners, members},
};
use p2p_policy::{NameGlob, Policy, PolicyListener};
use p2p_proto::v1::{
    GetNodeStatsRequest, ListenerInfo, PolicyInfo, insight_service_client::InsightServiceClient,
};
use p2p_types::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tonic::Status;

/// How long the members have to respond. One whose firewall blocks its names first waits for its test connections.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The limit of a member's reason, in characters. It leaves room for the longest advice that a node gives.
const REASON_MAX: usize = 1000;

/// A listener of the policy that a change opens on more nodes.
struct AddedListener<'a> {
    entry: &'a PolicyListener,
    /// The nodes that had the same listener before.
    earlier_nodes: Vec<NameGlob>,
}

impl AddedListener<'_> {
    fn is_new_on(&self, node: &NodeId) -> bool {
        self.entry.opens_on(node) && !self.earlier_nodes.iter().any(|glob| glob.matches(node.as_str()))
    }
}

/// Adds to the `counts` of a change from `before` to `after`, which is `version`, the members that have not opened their new
/// listeners.
pub(super) async fn report(
    local: &LocalNode,
    listeners: &LocalListeners,
    before: Option<&Policy>,
    after: &Policy,
    version: u64,
    counts: &mut PolicyInfo,
) {
    let added = added_entries(before, after);
    let mut pending = Vec::new();
    let view = local.view();
    for (node, member) in view.members.iter() {
        let has_policy = member.may_serve() && !counts.missing.iter().any(|name| name == node.as_str());
        if has_policy && added.iter().any(|added| added.is_new_on(node)) {
            pending.push(node.clone());
        }
    }

    let mut failed = BTreeMap::new();
    for (node, response) in first_problems(local, listeners, pending, version, &added).await {
        let reason = match response {
            Ok(None) => continue,
            Ok(Some(reason)) => reason,
            Err(status) => {
                format!("it has not said whether its listeners are open: {}", truncate(status.message()))
            }
        };
        failed.insert(node.to_string(), reason);
    }
    counts.unopened_count = u32::try_from(failed.len()).unwrap_or(u32::MAX);
    counts.unopened = failed.into_iter().take(NAMED_MAX).collect();
}

fn added_entries<'a>(before: Option<&Policy>, after: &'a Policy) -> Vec<AddedListener<'a>> {
    let mut added = Vec::new();
    for entry in after.listeners.iter() {
        let earlier_nodes = before.map(|policy| policy.nodes_with(entry)).unwrap_or_default();
        if NameGlob::remainder(&entry.nodes, &earlier_nodes).is_some() {
            added.push(AddedListener { entry, earlier_nodes });
        }
    }
    added
}

/// Fetches the listeners of `nodes`, which may include this node, under `version` of the policy. Returns each node's
/// [`first_problem`], which is `None` if its new listeners work, or the error of the request.
async fn first_problems(
    local: &LocalNode,
    listeners: &LocalListeners,
    nodes: Vec<NodeId>,
    version: u64,
    added: &[AddedListener<'_>],
) -> Vec<(NodeId, Result<Option<String>, Status>)> {
    let (own, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| *node == local.id);
    let timeout = TIMEOUT + PER_MEMBER * u32::try_from(others.len()).unwrap_or(u32::MAX);
    let request = |node: &NodeId, connection| {
        let node = node.clone();
        async move {
            let request = GetNodeStatsRequest { policy_version: version };
            let response = InsightServiceClient::new(connection).get_node_stats(request).await?;
            // Evaluated at once, so that the statistics of all members are never in memory together.
            Ok(response.map(|stats| first_problem(&node, added, &stats.listeners)))
        }
    };
    let mut responses = members::request_all(&local.gossip, others, timeout, request).await;
    for node in own {
        let reply = match tokio::time::timeout(TIMEOUT, listeners.list_after_policy(version)).await {
            Ok(listed) => Ok(first_problem(&node, added, &listed)),
            Err(_) => Err(Status::deadline_exceeded("it is still opening them")),
        };
        responses.push((node, reply));
    }
    responses
}

/// Describes the first new listener that `node` has `listed` with a problem. An unlisted listener is no problem: the node has
/// opted out, or has a listener of its own instead.
fn first_problem(node: &NodeId, added: &[AddedListener<'_>], listed: &[ListenerInfo]) -> Option<String> {
    for AddedListener { entry, .. } in added.iter().filter(|added| added.is_new_on(node)) {
        let Some(info) = listed.iter().find(|info| describes(info, entry)) else { continue };
        if !info.problem.is_empty() {
            return Some(format!(
                "it has not opened the listener {}: {}",
                entry.described(),
                truncate(&info.problem)
            ));
        }
        if !info.name_problem.is_empty() && !info.is_address_only {
            return Some(format!(
                "the name of the listener {} does not work there: {}",
                entry.described(),
                truncate(&info.name_problem)
            ));
        }
    }
    None
}

fn describes(info: &ListenerInfo, entry: &PolicyListener) -> bool {
    let service = entry.service.as_ref().map(ToString::to_string).unwrap_or_default();
    let namespace = entry.namespace.as_ref().map(ToString::to_string).unwrap_or_default();
    info.listen == entry.listen.to_string()
        && info.protocol == entry.protocol.as_str()
        && info.service == service
        && info.namespace == namespace
}

fn truncate(reason: &str) -> String {
    match reason.char_indices().nth(REASON_MAX) {
        Some((end, _)) => format!("{}...", &reason[..end]),
        None => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(service: &str, problem: &str) -> [ListenerInfo; 1] {
        [ListenerInfo {
            listen: "127.0.0.1:15432".to_owned(),
            service: service.to_owned(),
            protocol: "tcp".to_owned(),
            problem: problem.to_owned(),
            ..ListenerInfo::default()
        }]
    }

    #[test]
    fn only_listeners_that_are_new_on_a_node_are_judged() {
        let policy = |nodes: &str| {
            let text = format!("listeners: [{{service: db, listen: 15432, nodes: [{nodes}]}}]");
            p2p_config::policy::parse(&text).unwrap().policy
        };
        let before = policy("web-1");
        let after = policy("'web-*'");
        assert!(added_entries(Some(&after), &before).is_empty());

        let added = added_entries(Some(&before), &after);
        let problem_of = |node: &str, service: &str, problem: &str| {
            first_problem(&node.parse().unwrap(), &added, &listed(service, problem))
        };
        assert_eq!(problem_of("web-1", "db", "in use"), None);
        assert_eq!(problem_of("web-2", "db", ""), None);
        assert_eq!(
            problem_of("web-2", "db", "in use"),
            Some("it has not opened the listener 127.0.0.1:15432 for db: in use".to_owned())
        );
        assert_eq!(problem_of("web-2", "cache", "in use"), None, "the entry before the change");

        let advice = format!("permission denied; {}", p2p_config::hardening::port_hint(443).unwrap());
        assert!(problem_of("web-2", "db", &advice).unwrap().ends_with(&advice));
    }

    #[test]
    fn a_name_that_is_not_meant_to_resolve_is_no_problem() {
        let text = "listeners: [{service: db, by_name: true, nodes: [a]}]";
        let policy = p2p_config::policy::parse(text).unwrap().policy;
        let problem = |is_address_only| {
            let [info] = listed("db", "");
            let listen = policy.listeners[0].listen.to_string();
            let info =
                ListenerInfo { listen, name_problem: "no p2p-host".to_owned(), is_address_only, ..info };
            first_problem(&"a".parse().unwrap(), &added_entries(None, &policy), &[info])
        };
        assert_eq!(problem(true), None);
        assert_eq!(
            problem(false).unwrap(),
            "the name of the listener db.p2p.internal for db does not work there: no p2p-host"
        );
    }
}
