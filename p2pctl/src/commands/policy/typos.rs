//! The last line of a `policy disallow` that has had no effect, perhaps because of a typo. The exit code cannot report a typo,
//! because a repeated command must succeed.

use super::methods;
use crate::session::Session;
use p2p_policy::{Allow, Rule, Rules};
use p2p_proto::v1::ServiceInfo;
use p2p_types::{Protocol, ServiceName, scope::MethodGlob, suggest::nearest};
use std::collections::BTreeSet;

const NOTHING_REMOVED: &str = "Nothing was taken away";

/// A notice if the service or one of the `callers` looks mistyped, or if the command has changed nothing. `rules` are the rules
/// before the command, and `has_changed` says whether the command has changed them.
pub(super) async fn no_effect_notice(
    rules: &Rules<Rule>,
    has_changed: bool,
    service: &MethodGlob,
    callers: &[Allow],
    session: &Session<'_>,
) -> Option<String> {
    let name = service.to_string().trim_end_matches("/*").to_owned();
    let names_in_rules = rules.names();
    if !names_in_rules.contains(&name) {
        // Under a wider rule, a mistyped name gets a rule of its own. Only the cluster knows that no such service exists.
        let known = if has_changed {
            names_of(&name, &methods::registered(session).await.unwrap_or_default())
        } else {
            names_in_rules
        };
        let is_effective_pattern = has_changed && name.contains('*');
        if !is_effective_pattern && let Some(suggestion) = suggestion_for(&name, &known) {
            let reason = if has_changed {
                format!(" from a running service, since no node provides {name}")
            } else {
                String::new()
            };
            return Some(format!("{NOTHING_REMOVED}{reason}; did you mean {suggestion}?"));
        }
    }
    let listed = rules.entries().iter().flat_map(|rule| &rule.allow).map(Allow::to_string).collect();
    // Workloads are skipped, because their names were checked against their declarations.
    for caller in callers.iter().filter(|caller| caller.workload().is_none()) {
        if let Some(suggestion) = suggestion_for(&caller.to_string(), &listed) {
            return Some(format!("{NOTHING_REMOVED} from {caller}; did you mean {suggestion}?"));
        }
    }
    if has_changed { None } else { Some(format!("{NOTHING_REMOVED}.")) }
}

/// The `known` name that is close to `name`; `None` if `name` itself is known.
fn suggestion_for<'a>(name: &str, known: &'a BTreeSet<String>) -> Option<&'a str> {
    if known.contains(name) {
        return None;
    }
    nearest(name, known.iter().map(String::as_str))
}

/// The names of `services` and of their methods. A service without a schema may have any method, so `requested` is included if it
/// belongs to such a service.
fn names_of(requested: &str, services: &[ServiceInfo]) -> BTreeSet<String> {
    let requested_service = requested.split_once('/').map_or(requested, |(service, _)| service);
    let mut names = BTreeSet::new();
    for service in services {
        let fixed = service.protocol.parse().ok().and_then(Protocol::fixed_methods).unwrap_or_default();
        let includes_requested =
            ServiceName::or_pattern(&service.name).is_ok_and(|name| name.includes(requested_service));
        if includes_requested && fixed.is_empty() && service.methods.is_empty() {
            names.insert(requested.to_owned());
        }
        for method in service.methods.iter().map(String::as_str).chain(fixed.iter().copied()) {
            names.insert(format!("{}/{method}", service.name));
        }
        names.insert(service.name.clone());
    }
    names
}
