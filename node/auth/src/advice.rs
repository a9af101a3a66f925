//! Tells a refused caller of a user service what would allow it. Nothing here decides about a call.
//!
//! No advice adds a node, user or bridge to an existing workload, because those callers would get all its other grants.

use super::{Caller, connection::ListenerConnection};
use p2p_config::{Listener, policy::unused_workload_name};
use p2p_policy::{Decision, InterfaceGlob, Policy, Requester};
use p2p_types::{NodeId, Principal};

/// The advice in the error of a caller whom `decision` denies. `None` if this node knows no command that would allow it.
pub(super) fn for_denied_call(
    caller: &Caller,
    requester: &Requester<'_>,
    decision: &Decision,
    policy: Option<&Policy>,
    path: &str,
) -> Option<String> {
    // 1. A workload.
    if let Some(workload) = requester.workload {
        // The error has advice only if the entry node has forwarded the call, and so left the decision to this node. Otherwise
        // the advice is in the log of the entry node's listener.
        if requester.forwarded_by.is_none() || !decision.is_unlisted() {
            return None;
        }
        let target = target_to_allow(policy, path)?;
        return Some(format!(
            "an admin can allow it with `p2pctl policy allow {target} --workload {workload}`"
        ));
    }
    match requester.principal {
        // 2. A Unix user without credentials.
        Principal::Anonymous => {
            let uid = requester.uid?;
            if let Some(listener_connection) = caller.connection.as_listener_connection()
                && let Some(command) = command_to_allow_local(caller, listener_connection, policy, path)
            {
                return Some(format!("an admin can allow it with `{command}`"));
            }
            let advice = "make the user a workload with `p2pctl policy allow`";
            if policy.is_some() {
                return Some(advice.to_owned());
            }
            Some(format!("{advice}, or without a policy list uid:{uid} in `access`"))
        }
        // 3. A token that lacks the scope, or whose subject was made up by another token without an admin's permission. No rule
        // makes up for that.
        Principal::Token(_) if !requester.in_scope || !requester.subject_vouched => None,
        // 4. Any other token or certificate, if it is denied because no rule lists it. A caller with a `uid` is the node's
        // operator at the socket, who has the node's principal: a rule for that would admit the whole node.
        Principal::Token(_) | Principal::Certificate(_) => {
            if requester.uid.is_some() || !decision.is_unlisted() {
                return None;
            }
            let command = command_to_allow_credentials(caller, policy, path)?;
            Some(format!("`{command}` would allow it"))
        }
    }
}

/// The command that admits the Unix user or workload of `caller` to `path`. `None` for a caller with a token, and for a path that
/// a shell would interpret.
pub(super) fn command_to_allow_local(
    caller: &Caller,
    listener_connection: &ListenerConnection,
    policy: Option<&Policy>,
    path: &str,
) -> Option<String> {
    if matches!(caller.principal, Principal::Token(_)) {
        return None;
    }
    let target = target_to_allow(policy, path)?;
    let command = format!("p2pctl policy allow {target}");
    let node = &listener_connection.node;
    let no_policy = Policy::default();
    let policy = policy.unwrap_or(&no_policy);
    if let Some(workload) = caller.workload() {
        return Some(format!("{command} {}", flags_for_workload(workload, node, policy)?));
    }
    let uid = caller.user()?.uid;
    Some(format!("{command} {}", flags_for_user(uid, caller.connection.user_name(), node, policy)?))
}

/// The flags that admit the callers of `workload` at `node`.
fn flags_for_workload(workload: &NodeId, node: &NodeId, policy: &Policy) -> Option<String> {
    let Some(declared) = policy.workloads.get(workload.as_str()) else {
        return Some(format!("--workload {workload} --nodes {node}"));
    };
    if declared.runs_on(node) {
        return Some(format!("--workload {workload}"));
    }
    // Only a listener's own `workload` can name a workload of other nodes.
    let name = unused_workload_name(policy, workload.as_str(), node.as_str())?;
    Some(format!("--workload {name} --nodes {node}  # then set the listener's workload to {name}"))
}

/// The flags that admit a Unix user at `node`. A new workload is named after the user, if possible.
fn flags_for_user(uid: u32, user_name: Option<&str>, node: &NodeId, policy: &Policy) -> Option<String> {
    if let Some(workload) = policy.workload_of(node, uid, user_name) {
        return Some(format!("--workload {workload}"));
    }
    if let Some(user) = user_name
        && is_shell_safe(user)
        && let Some(name) = unused_workload_name(policy, user, node.as_str())
    {
        return Some(format!("--workload {name} --user {user} --nodes {node}"));
    }
    let name = unused_workload_name(policy, &format!("uid-{uid}"), node.as_str())?;
    Some(format!("--workload {name} --user {uid} --nodes {node}"))
}

/// The command that admits a token's subject or a certificate to `path`.
fn command_to_allow_credentials(caller: &Caller, policy: Option<&Policy>, path: &str) -> Option<String> {
    let name = caller.name();
    // Names may also have `:` and `@`, which need no quotes.
    if !is_shell_safe(&name.replace([':', '@'], "")) {
        return None;
    }
    let target = target_to_allow(policy, path)?;
    Some(format!("p2pctl policy allow {target} --caller {name}"))
}

/// What a command should allow: the whole service of `path`, or only the method if a rule of its own would override the
/// service's rule.
fn target_to_allow<'a>(policy: Option<&Policy>, path: &'a str) -> Option<&'a str> {
    if !is_shell_safe(path) {
        return None;
    }
    let (service, _) = path.split_once('/')?;
    let Some(policy) = policy else { return Some(service) };
    // The rules are compared by address, because two different rules may have equal contents.
    let rule_of_method = policy.access.find(path).map(std::ptr::from_ref);
    let rule_of_service = policy.access.find(&format!("{service}/*")).map(std::ptr::from_ref);
    Some(if rule_of_method == rule_of_service { service } else { path })
}

/// Advice on how to admit the containers on `bridge`, which `policy` does not name, at a `listener` of `node`.
pub(super) fn for_bridge(
    bridge: &str,
    listener: &Listener,
    node: &NodeId,
    policy: Option<&Policy>,
) -> String {
    // A name that ends in a star would match other bridges, too.
    let interface = bridge.parse::<InterfaceGlob>().ok().filter(|_| is_shell_safe(bridge));
    match interface {
        None => "a policy cannot name it, so give the bridge a name such as br-shop".to_owned(),
        Some(interface) if let Some(objection) = interface.objection() => objection.to_owned(),
        Some(_) => {
            let workload = workload_name_for(bridge, policy);
            let namespace =
                listener.namespace.as_ref().map(|namespace| format!("{namespace}.")).unwrap_or_default();
            let service = listener.service.as_ref().map_or("SERVICE", |service| service.as_str());
            format!(
                "if only one project uses it, an admin can allow it with `p2pctl policy allow {namespace}{service} --workload \
                 {workload} --interface {bridge} --nodes {node}`"
            )
        }
    }
}

/// The name to suggest for a new workload on `bridge`: the bridge's name, preferably without `br-`, or else a placeholder.
fn workload_name_for<'a>(bridge: &'a str, policy: Option<&Policy>) -> &'a str {
    // An existing workload would give the containers all its rights.
    let is_free = |name: &str| {
        name.parse::<NodeId>().is_ok() && policy.is_none_or(|policy| !policy.workloads.contains_key(name))
    };
    if let Some(short_name) = bridge.strip_prefix("br-")
        && is_free(short_name)
    {
        return short_name;
    }
    if is_free(bridge) { bridge } else { "NAME" }
}

/// Whether `text` can appear unquoted in a suggested command: no shell interprets it, and it is not taken for an option.
fn is_shell_safe(text: &str) -> bool {
    !text.starts_with('-') && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_advice_widens_a_workload() {
        let policy =
            p2p_config::policy::parse("workloads: {shop: {nodes: ['web-*'], user: shop}}").unwrap().policy;
        let id = |name: &str| name.parse::<NodeId>().unwrap();
        for (user, node, expected) in [
            (Some("shop"), "web-1", "--workload shop"),
            (Some("shop"), "staging-1", "--workload shop-staging --user shop --nodes staging-1"),
            (Some("cron"), "web-1", "--workload cron --user cron --nodes web-1"),
            (None, "web-1", "--workload uid-7 --user 7 --nodes web-1"),
        ] {
            assert_eq!(flags_for_user(7, user, &id(node), &policy).unwrap(), expected);
        }
        let flags = |node| flags_for_workload(&id("shop"), &id(node), &policy).unwrap();
        assert_eq!(flags("web-1"), "--workload shop");
        assert!(flags("staging-1").starts_with("--workload shop-staging --nodes staging-1 "));
    }
}
