//! The entry of `providers` that `p2pctl policy allow` writes.
//!
//! `providers` says which nodes may provide a service, so that no other host can take its calls. A cluster refuses a policy that
//! newly names a service without such an entry. Unless the user lists the nodes, the entry gets the members that *announce* the
//! service now, that is, have registered it.

use super::edit::refused_edit;
use crate::{
    error::Failure,
    output::{Output, quoted},
    session::Session,
};
use p2p_client::Connection;
use p2p_policy::NameGlob;
use p2p_proto::v1::UncoveredService;
use p2p_types::scope::MethodGlob;
use p2pctl_edit::policy::{Draft, comma_separated};
use std::time::Duration;

const PASS_PROVIDERS: &str = "Add --providers with the nodes that may provide it, such as --providers 'db-*'";

/// The delays before the coordinator is asked again about a service that no member announces. `services register` returns before
/// gossip has spread the service, and a script runs `policy allow` right after it.
const GOSSIP_DELAYS: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_millis(800), Duration::from_secs(2)];

/// The service, the package or the `*` of `methods`, as `providers` writes it.
pub(super) fn name_of(methods: &MethodGlob) -> String {
    super::methods::service(methods).unwrap_or_else(|| methods.to_string())
}

/// Adds an entry of `providers` for each service that `draft` newly names and that has no entry. The entry lists the members that
/// announce the service.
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
            draft.provide(&service.name, &lasting_nodes(&service)?).map_err(refused_edit)?;
        }
    }
    Ok(())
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
    if nodes.iter().any(|glob| glob.to_string() == "*") {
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
