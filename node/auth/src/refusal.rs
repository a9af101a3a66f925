//! Writes the messages of the refusals that `policy.rs` has decided on. Each message says what would admit the caller.

use super::{
    Access, Caller,
    policy::{BuiltInCall, OPERATOR_METHODS},
    rights,
};
use p2p_config::access::{AccessRule, may_list_users};
use p2p_policy::Requester;
use p2p_transport::error::{Fault, Reason};
use p2p_types::Principal;

/// The refusal of `call`, whose method it names as `display_name`. `rule` is the rule of `access` that has decided, if any has.
pub(super) fn explain(call: &BuiltInCall<'_>, rule: Option<&AccessRule>, display_name: &str) -> Fault {
    // A rule also decides about root, and no other credentials would help. So every user is told what the rule lacks.
    if rule.is_some()
        && may_list_users(call.path)
        && let Some(user) = call.user
    {
        let uid = user.uid;
        return denied(format!(
            "user {uid} of this host may not use {display_name}; this node's `access` rule for it does not list uid:{uid}"
        ));
    }
    match call.principal {
        Principal::Anonymous => match call.user {
            Some(user) => refuse_user(call, rule, user.uid, display_name),
            None => needs_credentials(call.caller, display_name),
        },
        Principal::Token(_) => refuse_token(call, rule, display_name),
        Principal::Certificate(_) => refuse_principal(call, rule, display_name),
    }
}

/// The refusal of a user of this host who has no credentials.
fn refuse_user(call: &BuiltInCall<'_>, rule: Option<&AccessRule>, uid: u32, display_name: &str) -> Fault {
    let advice = if may_list_users(call.path) {
        format!("root may, or list uid:{uid} in `access`")
    } else if rights::is_part_of_local_deploy(call.path) && rule.is_none() {
        format!("root may, or list uid:{uid} for {} in `access`", rights::SET_SERVICE_STATE)
    } else if OPERATOR_METHODS.contains(&call.path) {
        "only root and admins may".to_owned()
    } else {
        format!("it requires {}", requirement(call.access, rule))
    };
    denied(format!("user {uid} of this host may not use {display_name}; {advice}"))
}

/// The refusal of a token, with the first cause that applies: a rule overrides its rights, it lacks a right, or its scope lacks
/// the method.
fn refuse_token(call: &BuiltInCall<'_>, rule: Option<&AccessRule>, display_name: &str) -> Fault {
    let path = call.path;
    if rule.is_some() && call.has_right {
        return denied(format!(
            "this node's `access` rule for {path} does not list this token, and overrides its rights"
        ));
    }
    if rule.is_none()
        && let Some(flag) = rights::flag_for(path)
    {
        let problem =
            if call.in_scope { "this token may not use" } else { "this token's scope does not include" };
        return denied(format!("{problem} {path}; that takes one from `p2pctl token issue {flag}`"));
    }
    let class_takes_tokens = !matches!(call.access, Access::Node | Access::Admin);
    if class_takes_tokens && !call.in_scope {
        return denied(format!("this token's scope does not include {path}"));
    }
    refuse_principal(call, rule, display_name)
}

/// The refusal of a caller whose principal may not use the method.
fn refuse_principal(call: &BuiltInCall<'_>, rule: Option<&AccessRule>, display_name: &str) -> Fault {
    let requester = Requester::of(call.principal);
    let mut fault = denied(format!(
        "{requester} may not use {display_name}; it requires {}",
        requirement(call.access, rule)
    ));
    // Distinguishes this refusal, which another principal might not get, from refusals that concern the request itself.
    fault.metadata = Some(Box::new(("principal", call.principal.to_string())));
    fault
}

/// The refusal of a caller without credentials.
pub(super) fn needs_credentials(caller: &Caller, display_name: &str) -> Fault {
    let message = if let Some(header) = caller.connection.page_header {
        let remedy = if header == "host" {
            let listener_name = caller.connection.listener().and_then(|listener| listener.name.as_ref());
            format!("names this host as {}", listener_name.map_or("localhost", |name| name.as_str()))
        } else {
            "does not pass on that header from a browser".to_owned()
        };
        format!(
            "{display_name} is refused, because the header `{header}` shows that a web page may have sent this request, which then \
             counts only by its access token; a program keeps the rights of its connection if it {remedy}"
        )
    } else if caller.connection.has_hidden_user() {
        format!(
            "{display_name} needs an access token, because the caller's Unix user is not known; Docker hides a user of this host who \
             connects to a bridge's address, so connect to 127.0.0.1"
        )
    } else {
        format!(
            "{display_name} needs a client certificate of this cluster or an access token; none was presented"
        )
    };
    Fault::new(Reason::Unauthenticated, message)
}

/// The credentials that a caller would need, as text for a refusal.
fn requirement(access: Access, rule: Option<&AccessRule>) -> &'static str {
    if rule.is_some() {
        return "a caller that this node's `access` rules list for it";
    }
    match access {
        Access::Node => "a node's certificate",
        Access::Admin => "an admin's certificate, presented directly to the node that acts",
        Access::Minter => {
            "an admin's certificate, presented directly to the node that acts, or a token whose scope names it"
        }
        Access::Public | Access::Proven | Access::UserService | Access::Member => {
            "a node's or an admin's certificate"
        }
    }
}

fn denied(message: String) -> Fault {
    Fault::new(Reason::Denied, message)
}
