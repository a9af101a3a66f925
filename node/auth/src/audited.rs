//! Which calls the audit log records, and how it names their callers.

use super::{
    Caller, Connection,
    policy::{Access, access_of},
};
use crate::audit::AuditEntry;
use p2p_types::Principal;
use std::net::IpAddr;

/// Whether the audit log records calls of the method `path`: methods that change who may do what, and methods by which nodes
/// join.
pub fn is_audited(path: &str) -> bool {
    match access_of(path) {
        Access::Admin | Access::Minter => true,
        Access::Public | Access::Proven | Access::UserService | Access::Member | Access::Node => {
            // These methods are not reserved for admins, but are recorded as well: nodes join and renew, a coordinator acts at
            // another node in its own name, or a CI job obtains a token.
            path.starts_with("p2p.v1.EnrollmentService/")
                || path == "p2p.v1.RegistryService/ControlNodeService"
                || path == "p2p.v1.RegistryService/NodeLease"
                || path == "p2p.v1.PolicyService/ForwardPolicy"
                || path == crate::exchange::METHOD
        }
    }
}

/// The audit log entry for a call of `path` over `connection` from `origin`. `caller` is `None` if authentication failed.
pub fn audit_entry(
    path: &str,
    connection: &Connection,
    origin: IpAddr,
    caller: Option<&Caller>,
) -> AuditEntry {
    let mut entry = AuditEntry {
        action: path.to_owned(),
        evidence: "none",
        address: origin.to_string(),
        ..AuditEntry::default()
    };
    let Some(caller) = caller else {
        entry.caller = "not authenticated".to_owned();
        return entry;
    };
    entry.caller = if caller.token().is_some() { caller.name() } else { caller.principal.to_string() };
    entry.uid = connection.user().map(|user| user.uid);
    entry.forwarded_by = caller.forwarded_by.as_ref().map(ToString::to_string);
    entry.token_id = caller.token().map(|token| token.holder.jti.to_string());
    // The evidence is what this node has verified itself, never what a forwarding node asserts. "local" means rights without
    // credentials: by a Unix user, a bridge or a listener, or at a node that runs without TLS.
    entry.evidence = match (caller.proven(), connection.is_locally_trusted()) {
        (Principal::Token(_), _) => "token",
        (Principal::Certificate(_) | Principal::Anonymous, true) => "local",
        (Principal::Certificate(_), false) => "certificate",
        (Principal::Anonymous, false) => "none",
    };
    entry
}
