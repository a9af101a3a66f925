//! The warnings for a node that begins to provide a service, by a registration or by a reload.

use crate::{
    registry::{OverruleCause, Registry},
    upstream::{Definition, hosting::Hosting},
};
use p2p_types::{ServiceName, advice::quoted};
use std::collections::BTreeSet;

/// The maximum number of nodes that a warning names.
const NAMED_MAX: usize = 5;

/// A warning that names the other nodes which provide `name` already: they may run another deployment of the same software.
/// If the policy lists this node as a provider, an admin has already decided that it shares the calls. With `one_active`, no calls are shared.
pub(super) fn other_providers_warning(registry: &Registry, name: &ServiceName) -> Option<String> {
    if registry.is_listed_provider(name.as_str()) || registry.has_one_active(name.as_str()) {
        return None;
    }
    let view = registry.cluster();
    let others = view.members.iter().filter(|(node, member)| {
        *node != registry.node() && !member.evicted && member.records.services.contains_key(name)
    });
    let nodes: Vec<&str> = others.map(|(node, _)| node.as_str()).take(NAMED_MAX).collect();
    if nodes.is_empty() {
        return None;
    }
    Some(format!("{name} is also provided by {}, so its calls will be shared", nodes.join(", ")))
}

/// The advice on how to make the policy list this node as a provider of `name`.
pub(super) fn how_to_admit(registry: &Registry, name: &ServiceName) -> String {
    format!(
        "an admin can add it with `p2pctl policy allow {} --providers {}`",
        quoted(name.as_str()),
        registry.node()
    )
}

/// The warnings about the services that `configured` names, and that this node does not provide yet.
pub(in crate::upstream) fn warnings(hosting: &Hosting, configured: &[Definition]) -> Vec<String> {
    let mut added = BTreeSet::new();
    for entry in configured {
        if let Some(name) = &entry.name
            && let Some(id) = entry.id(name)
            && !hosting.services().keys().any(|known| known.name == id.name)
        {
            added.insert(id.name);
        }
    }
    let registry = &hosting.registry;
    let mut warnings = Vec::new();
    for name in &added {
        let objection = registry.policy_exclusion(name.as_str());
        if let Some(cause) = &objection {
            warnings.push(format!(
                "as a provider of {name}, this node is {cause}; {}",
                how_to_admit(registry, name)
            ));
        }
        // A policy that only audits objects, too, but still lets this node get calls.
        let gets_calls = !matches!(objection, Some(OverruleCause::Ignored(_)));
        if gets_calls && let Some(shared) = other_providers_warning(registry, name) {
            warnings.push(format!("{shared}; if this is another deployment, give its entry a `namespace`"));
        }
    }
    warnings
}
