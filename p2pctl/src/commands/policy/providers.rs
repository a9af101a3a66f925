//! The entry of `providers` that `p2pctl policy allow` writes.
//!
//! `providers` says which nodes may provide a service, so that no other host can take its calls. A cluster refuses a policy that
//! newly names a service without such an entry. Unless the user lists the nodes, the entry gets the member that *announces* the
//! service now, that is, has registered it. If several members do, one of them may be a staging host, so the user must choose.

use super::edit::refused_edit;
use crate::{
    command_line::CommandLine,
    consent::SideEffects,
    error::Failure,
    output::{Output, quoted},
    session::Session,
};
use p2p_client::Connection;
use p2p_policy::{NameGlob, Policy};
use p2p_proto::v1::UncoveredService;
use p2p_types::{NodeId, ServiceName, advice::first_few, scope::MethodGlob};
use p2pctl_edit::policy::{Draft, comma_separated};
use std::{collections::BTreeSet, time::Duration};

const PASS_PROVIDERS: &str = "Add --providers with the nodes that may provide it, such as --providers 'db-*'";

/// The maximum number of announcers for which a command of their own is offered.
const OFFERED_MAX: usize = 4;

/// The delays before the coordinator is asked again about a service that no member announces. `services register` returns before
/// gossip has spread the service, and a script runs `policy allow` right after it.
const GOSSIP_DELAYS: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_millis(800), Duration::from_secs(2)];

/// The service, the package or the `*` of `methods`, as `providers` writes it.
pub(super) fn name_of(methods: &MethodGlob) -> String {
    super::methods::service(methods).unwrap_or_else(|| methods.to_string())
}

/// Adds an entry of `providers` for each service that `draft` newly names and that has no entry. The entry lists the member that
/// announces the service.
pub(super) async fn add_announcers(
    draft: &mut Draft,
    is_file: bool,
    session: &Session<'_>,
    output: &Output,
) -> Result<(), Failure> {
    let required = draft.required_providers().map_err(refused_edit)?;
    let Some(first) = required.first() else { return Ok(()) };
    // A file may be meant for another cluster than the one that p2pctl reaches.
    if is_file {
        return Err(Failure::usage(format!("the file does not say which nodes may provide {first}"))
            .hint(PASS_PROVIDERS));
    }
    // A token that may only change the policy cannot list the members. So the coordinator checks the draft, and returns each
    // service that no entry of `providers` covers, with the members that announce it.
    let document = draft.finish().map_err(refused_edit)?;
    let check = async |connection: &Connection| connection.check_policy(&document).await;
    let mut uncovered = session.at_any_coordinator(output, check).await?.uncovered;
    // While a service has no announcer, ask again: gossip may not have brought a new registration to the coordinator yet.
    for delay in GOSSIP_DELAYS {
        if uncovered.iter().all(|service| !service.nodes.is_empty()) {
            break;
        }
        tokio::time::sleep(delay).await;
        uncovered = session.at_any_coordinator(output, check).await?.uncovered;
    }
    for service in uncovered {
        if required.iter().any(|name| name.as_str() == service.name) {
            let nodes = lasting_nodes(&service)?;
            if nodes.len() > 1 {
                return Err(choice_needed(&service.name, &nodes));
            }
            draft.provide(&service.name, &nodes).map_err(refused_edit)?;
        }
    }
    Ok(())
}

/// The failure if several `nodes` announce `service`.
fn choice_needed(service: &str, nodes: &[NameGlob]) -> Failure {
    let mut side_effects = SideEffects::default();
    side_effects
        .add(format!("share the calls of {service} among all nodes that announce it: {}", first_few(nodes)));
    for node in nodes.iter().take(OFFERED_MAX) {
        side_effects.offer(format!("let only {node} provide it"), command_with(std::slice::from_ref(node)));
    }
    side_effects.offer("let all of them provide it", command_with(nodes));
    side_effects.stop().line("Choose with --providers, which also takes a pattern such as 'db-*'.")
}

/// The user's command, with `nodes` as further providers.
pub(super) fn command_with(nodes: &[NameGlob]) -> String {
    let mut command = CommandLine::current();
    command.add("--providers", &node_list(nodes));
    command.to_string()
}

/// `nodes` as the value of a flag.
pub(super) fn node_list(nodes: &[NameGlob]) -> String {
    nodes.iter().map(NameGlob::to_string).collect::<Vec<_>>().join(",")
}

/// The nodes that serve the clients of `service` under the policy `before`, and that `after` excludes. Before its first
/// grant, a service is expected to have strays, so they count only if no node remains. The result is empty if the cluster does not list its services.
pub(super) async fn cut_off(
    service: &str,
    before: &Policy,
    after: &Policy,
    session: &Session<'_>,
) -> Vec<NameGlob> {
    let has_rule = before.access.names().iter().any(|name| name.split('/').next() == Some(service));
    // An entry with named nodes only gains nodes.
    let is_restricted = before.providers_of(service).is_some_and(|entry| !includes_every_node(&entry.nodes));
    let Ok(named) = ServiceName::or_pattern(service) else { return Vec::new() };
    if is_restricted {
        return Vec::new();
    }
    let mut nodes = BTreeSet::new();
    let mut has_remaining_node = false;
    for registered in super::methods::registered(session).await.unwrap_or_default() {
        for provider in &registered.providers {
            if let Ok(node) = provider.node_id.parse::<NodeId>()
                && named.includes(&registered.name)
                && before.excludes(&node, &registered.name).is_none()
            {
                if after.excludes(&node, &registered.name).is_some() {
                    nodes.insert(node);
                } else {
                    has_remaining_node = true;
                }
            }
        }
    }
    if !has_rule && has_remaining_node {
        return Vec::new();
    }
    nodes.iter().filter_map(|node| node.as_str().parse().ok()).collect()
}

fn includes_every_node(nodes: &[NameGlob]) -> bool {
    nodes.iter().any(|glob| glob.to_string() == "*")
}

/// The members that announce `service`. Fails if no member does, or if a list of their names would soon be out of date.
fn lasting_nodes(service: &UncoveredService) -> Result<Vec<NameGlob>, Failure> {
    let name = &service.name;
    if service.nodes.is_empty() {
        let reason = format!("no member announces {name}, so it is unknown which nodes may provide it");
        return Err(Failure::usage(reason).hint(&format!("{PASS_PROVIDERS}; or register the service first")));
    }
    if let Some(node) = service.ephemeral_nodes.first() {
        let reason =
            format!("{node} announces {name}, but is ephemeral, so its successor will have another name");
        return Err(Failure::usage(reason).hint(PASS_PROVIDERS));
    }
    let mut nodes = Vec::new();
    for node in &service.nodes {
        nodes.push(node.parse().map_err(|_| Failure::other(format!("{node:?} is no name of a node")))?);
    }
    Ok(nodes)
}

/// One line on the nodes that may provide the service of `methods`, if an entry limits them.
pub(super) fn restriction_note(draft: &Draft, methods: &MethodGlob) -> Option<String> {
    let name = name_of(methods);
    let nodes = &draft.policy().providers_of(&name)?.nodes;
    if includes_every_node(nodes) {
        return None;
    }
    let subject =
        if nodes.is_empty() { "No node".to_owned() } else { format!("Only {}", comma_separated(nodes)) };
    Some(format!(
        "{subject} may provide {name} (to add a node: p2pctl policy allow {} --providers NODE).",
        quoted(&name)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_announcers_need_a_choice() {
        let message = choice_needed("db", &["db-1".parse().unwrap(), "stage-1".parse().unwrap()]).message;
        assert!(
            message.contains("--providers db-1\n") && message.contains("--providers 'db-1,stage-1'"),
            "{message}"
        );
        assert!(!message.contains("--yes"), "{message}");
    }

    #[test]
    fn announcers_are_listed_only_if_there_are_some_and_none_is_ephemeral() {
        let nodes = |nodes: &[&str], ephemeral: &[&str]| {
            let owned = |names: &[&str]| names.iter().map(ToString::to_string).collect();
            let service = UncoveredService {
                name: "db".into(),
                nodes: owned(nodes),
                ephemeral_nodes: owned(ephemeral),
            };
            lasting_nodes(&service).ok().map(comma_separated)
        };
        assert_eq!(nodes(&["db-1", "db-2"], &[]).as_deref(), Some("db-1, db-2"));
        assert_eq!(nodes(&["db-1", "db-2"], &["db-2"]), None);
        assert_eq!(nodes(&[], &[]), None);
    }
}
