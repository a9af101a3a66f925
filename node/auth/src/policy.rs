//! Decides who may call a built-in method. `enforce.rs` does that for user services.
//!
//! If a rule of the node's `access:` matches the method, only that rule decides. The four methods that register a service share
//! their rules, and `Lease` also follows the rules of `SetServiceState`. Without a rule, any of these grants admits:
//!
//! | grant | who | which methods |
//! |---|---|---|
//! | the access class | as [`Access`] says | all of that class; `classes.rs` has the table |
//! | a right | a token with `--view`, `--deploy` or `--policy` | the right's methods, of any class; see `rights.rs` |
//! | operating the node | root, or the user that the node runs as | methods that affect only this node |
//! | being a workload | a workload on this host | methods that only carry other calls, each of which is checked |
//! | finishing a drain | a user whom a rule lets start a drain | the other methods that `services drain` calls |
//!
//! `refusal.rs` writes the message of a refusal, and decides nothing.

#[cfg(feature = "testing")]
pub use super::classes::is_listed;
pub use super::classes::{Access, access_of};

use super::{Caller, LocalUser, refusal, rights};
use p2p_config::{
    AccessRules, Allow,
    access::{AccessRule, LOCAL_METHODS},
};
use p2p_transport::error::Fault;
use p2p_types::{NodeId, Principal, method::is_reserved};

const REGISTER_SERVICE: &str = "p2p.v1.RegistryService/RegisterService";
const REGISTER_UPSTREAM: &str = "p2p.v1.RegistryService/RegisterUpstream";
const GENERIC_CALL: &str = "p2p.v1.RpcService/Call";

/// The methods that the operator of a node may call there, besides [`LOCAL_METHODS`]. No `access` rule can list users for these.
pub(super) const OPERATOR_METHODS: [&str; 4] = [
    REGISTER_UPSTREAM,
    "p2p.v1.InsightService/CountUnserved",
    "p2p.v1.RegistryService/CheckDrain",
    "p2p.v1.RegistryService/EndStreams",
];

/// The methods that register a service. They are one action, so a rule for any of them applies to all.
const REGISTER_METHODS: [&str; 4] = [
    REGISTER_SERVICE,
    REGISTER_UPSTREAM,
    "p2p.v1.RegistryService/RegisterWithSettings",
    "p2p.v1.RegistryService/RegisterWithOptions",
];

/// The methods whose rules apply to `Lease`. `Lease` drains an instance temporarily, and `SetServiceState` does so permanently.
const LEASE_METHODS: [&str; 2] = [rights::SET_SERVICE_STATE, rights::LEASE];

/// Checks whether `caller` may use the method `path` of the class `access`. A refusal calls the method `display_name`.
pub(super) fn authorize(
    rules: &AccessRules,
    caller: &Caller,
    access: Access,
    path: &str,
    display_name: &str,
) -> Result<(), Fault> {
    if REGISTER_METHODS.contains(&path) {
        let method = first_with_rule(rules, &REGISTER_METHODS).unwrap_or(REGISTER_SERVICE);
        // The refusal names the method that an operator would write into a rule.
        return authorize_method(rules, caller, access, method, method);
    }
    if path == rights::LEASE {
        let method = first_with_rule(rules, &LEASE_METHODS).unwrap_or(rights::SET_SERVICE_STATE);
        return authorize_method(rules, caller, access, method, display_name);
    }
    authorize_method(rules, caller, access, path, display_name)
}

/// Which of `methods` is matched by the earliest rule that matches any of them.
fn first_with_rule(rules: &AccessRules, methods: &[&'static str]) -> Option<&'static str> {
    for rule in rules.iter() {
        for method in methods {
            if rule.methods.matches(method) {
                return Some(method);
            }
        }
    }
    None
}

/// Checks whether `caller` may give an upstream a client certificate. Being listed for `RegisterService` is not enough,
/// because the node would authenticate with any key that it can read, including its own.
pub(super) fn authorize_upstream_key(rules: &AccessRules, caller: &Caller) -> Result<(), Fault> {
    authorize_method(rules, caller, Access::Admin, REGISTER_UPSTREAM, "a client certificate for an upstream")
}

/// Checks whether `caller` may take a lease at another member. That needs the right to `ControlService`, which drains
/// the instances of other nodes.
pub(super) fn authorize_remote_deploy(rules: &AccessRules, caller: &Caller) -> Result<(), Fault> {
    authorize_method(rules, caller, Access::Admin, rights::CONTROL_SERVICE, "a deploy at another node")
}

/// Decides about the one method `path`: by the rule that matches it, or else by the grants in this module's table.
fn authorize_method(
    rules: &AccessRules,
    caller: &Caller,
    access: Access,
    path: &str,
    display_name: &str,
) -> Result<(), Fault> {
    let call = BuiltInCall::new(caller, access, path);
    let rule = rules.find(path);
    // A matching rule replaces all grants, so it can narrow access as well as widen it.
    let is_admitted = match rule {
        Some(rule) => call.is_listed_in(rule),
        None => {
            call.is_in_access_class()
                || call.has_right
                || call.operates_this_node()
                || call.only_carries_calls_of_a_workload()
                || call.finishes_a_drain(rules)
        }
    };
    if is_admitted {
        return Ok(());
    }
    Err(refusal::explain(&call, rule, display_name))
}

/// A call of a built-in method, with the facts about its caller that the decision may use.
pub(super) struct BuiltInCall<'a> {
    pub(super) caller: &'a Caller,
    pub(super) access: Access,
    pub(super) path: &'a str,
    pub(super) principal: &'a Principal,
    /// Whether a right of the caller's token includes the method.
    pub(super) has_right: bool,
    /// Whether the caller's token includes the method, by a right or by its scope.
    pub(super) in_scope: bool,
    /// The user of this host who calls over the local socket.
    pub(super) user: Option<LocalUser>,
    /// The workload of this host that calls.
    workload: Option<&'a NodeId>,
}

impl<'a> BuiltInCall<'a> {
    fn new(caller: &'a Caller, access: Access, path: &'a str) -> Self {
        let service = path.split_once('/').map_or(path, |(service, _)| service);
        // A stolen node could assert anybody, so built-in services trust only credentials that this node has verified.
        let principal = if is_reserved(service) { caller.proven() } else { &caller.principal };
        // For the same reason, a workload that another node claims is ignored here.
        let workload = if caller.forwarded_by.is_none() { caller.workload() } else { None };
        // Port forwarders run as a user, too, so on a listener the Unix user gives no rights over the node.
        let user = if caller.connection.listener().is_none() { caller.user() } else { None };
        let has_right = rights::is_granted(caller, path);
        let in_scope = has_right || caller.token().is_some_and(|token| token.scope.matches(path));
        Self { caller, access, path, principal, has_right, in_scope, user, workload }
    }

    /// Whether `rule` lists the caller, by its credentials, its Unix user or its workload.
    fn is_listed_in(&self, rule: &AccessRule) -> bool {
        for entry in &rule.allow {
            if admits(entry, self.principal, self.in_scope, self.user) {
                return true;
            }
            if let Some(workload) = self.workload
                && entry.workload() == Some(workload.as_str())
            {
                return true;
            }
        }
        false
    }

    /// Whether the access class of the method admits the caller.
    fn is_in_access_class(&self) -> bool {
        // At the local socket, the node's operator has the node's own principal, which would pass this class. Its methods, such
        // as gossip, are only for other nodes.
        if self.access == Access::Node && self.user.is_some() {
            return false;
        }
        self.access.admits(self.principal, self.in_scope)
    }

    /// The operator of a node may do what affects only that node.
    fn operates_this_node(&self) -> bool {
        let Some(user) = self.user else { return false };
        user.operator && (LOCAL_METHODS.contains(&self.path) || OPERATOR_METHODS.contains(&self.path))
    }

    /// A workload may open channels (the class `Proven`) and make generic calls, because each call that they carry is checked.
    fn only_carries_calls_of_a_workload(&self) -> bool {
        self.workload.is_some() && (self.access == Access::Proven || self.path == GENERIC_CALL)
    }

    /// A user whom a rule lets begin a drain must be able to finish it.
    fn finishes_a_drain(&self, rules: &AccessRules) -> bool {
        let Some(user) = self.user else { return false };
        if !rights::is_part_of_local_deploy(self.path) {
            return false;
        }
        let Some(rule) = rules.find(rights::SET_SERVICE_STATE) else { return false };
        rule.allow.contains(&Allow::User(user.uid))
    }
}

/// Whether an entry of a rule admits the principal. A token never reaches beyond its scope, whoever is admitted.
pub(crate) fn admits(entry: &Allow, principal: &Principal, in_scope: bool, user: Option<LocalUser>) -> bool {
    entry.admits(principal, in_scope, user.map(|user| user.uid))
}
