//! The methods that each [`Right`] grants. The methods keep their access class, so a right widens no other scope.
//!
//! A *right* is a permission of an access token that stands for a fixed set of built-in methods: `--view`, `--deploy NAME` or
//! `--policy` of `p2pctl token issue`. It lets a dashboard or a CI job do its work without an admin's certificate. A *generic
//! call* is a call of `RpcService`, which carries a call of another method.

use super::Caller;
use p2p_proto::v1::ServiceState;
use p2p_transport::error::{Fault, Reason};
use p2p_types::{ServiceName, rights::Right};

const VIEW: &[&str] = &[
    "p2p.v1.AuthService/ListRevocations",
    "p2p.v1.ClusterService/Events",
    "p2p.v1.ClusterService/GetStatus",
    "p2p.v1.ClusterService/ListNodes",
    "p2p.v1.ClusterService/Why",
    "p2p.v1.InsightService/GetNodeStats",
    "p2p.v1.InsightService/GetStats",
    "p2p.v1.PolicyService/Explain",
    "p2p.v1.PolicyService/GetPolicy",
    "p2p.v1.PolicyService/GetPolicyHistory",
    "p2p.v1.RegistryService/GetDescriptors",
    "p2p.v1.RegistryService/ListMethods",
    "p2p.v1.RegistryService/ListServices",
    // `check_generic` lets these two carry only the other methods of this list.
    "p2p.v1.RpcService/Broadcast",
    "p2p.v1.RpcService/Call",
    "p2p.v1.SystemService/Examine",
    "p2p.v1.SystemService/GetInfo",
    "p2p.v1.SystemService/GetMetrics",
];

pub(super) const SET_SERVICE_STATE: &str = "p2p.v1.RegistryService/SetServiceState";
pub(super) const CONTROL_SERVICE: &str = "p2p.v1.RegistryService/ControlService";
pub(super) const LEASE: &str = "p2p.v1.RegistryService/Lease";

/// What a method of `--deploy` acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeployTarget {
    /// The service that its request names, which [`check_deploy`] must compare with the token's.
    OneService,
    /// No service: the method only reads, and every deployer gets the same response.
    NoService,
}

/// The methods of `--deploy`.
pub const DEPLOY: &[(&str, DeployTarget)] = &[
    ("p2p.v1.ClusterService/GetStatus", DeployTarget::NoService),
    ("p2p.v1.ClusterService/ListNodes", DeployTarget::NoService),
    ("p2p.v1.InsightService/CountUnserved", DeployTarget::OneService),
    ("p2p.v1.RegistryService/CheckDrain", DeployTarget::OneService),
    (CONTROL_SERVICE, DeployTarget::OneService),
    ("p2p.v1.RegistryService/EndStreams", DeployTarget::OneService),
    (LEASE, DeployTarget::OneService),
    ("p2p.v1.RegistryService/ListServices", DeployTarget::NoService),
    (SET_SERVICE_STATE, DeployTarget::OneService),
];

const POLICY: &[&str] = &[
    "p2p.v1.InsightService/GetStats",
    "p2p.v1.PolicyService/ApplyPolicy",
    "p2p.v1.PolicyService/CheckPolicy",
    "p2p.v1.PolicyService/GetPolicy",
    "p2p.v1.PolicyService/GetPolicyHistory",
    "p2p.v1.RegistryService/ListServices",
];

/// Whether `right` grants the method `path`.
pub(crate) fn includes(right: Right<'_>, path: &str) -> bool {
    match right {
        Right::View => VIEW.contains(&path),
        Right::Deploy(_) => is_part_of_deploy(path),
        Right::Policy => POLICY.contains(&path),
    }
}

/// Whether `--deploy` includes the method `path`.
fn is_part_of_deploy(path: &str) -> bool {
    DEPLOY.iter().any(|(method, _)| *method == path)
}

/// Whether a deploy at the service's own node calls `path`. Only a deploy at another node needs `ControlService`.
pub(super) fn is_part_of_local_deploy(path: &str) -> bool {
    is_part_of_deploy(path) && path != CONTROL_SERVICE
}

/// Whether a right of the caller's token includes `path`.
pub(super) fn is_granted(caller: &Caller, path: &str) -> bool {
    let Some(token) = caller.token() else { return false };
    for right in token.scope.rights() {
        // Like an admin, a writer must come directly to the node that acts.
        if right.writes() && caller.forwarded_by.is_some() {
            continue;
        }
        if includes(right, path) {
            return true;
        }
    }
    false
}

/// The flag of `token issue` for the weakest right that includes `path`.
pub fn flag_for(path: &str) -> Option<&'static str> {
    // For a generic call, its target decides.
    if path.starts_with("p2p.v1.RpcService/") {
        return None;
    }
    let flags = [(Right::View, "--view"), (Right::Deploy(""), "--deploy NAME"), (Right::Policy, "--policy")];
    let (_, flag) = flags.into_iter().find(|(right, _)| includes(*right, path))?;
    Some(flag)
}

/// Checks a call of `path` that the method `generic` carries. A token that may use `generic` only by its right to view reaches
/// only the methods of that right.
pub fn check_generic(caller: &Caller, generic: &str, path: &str) -> Result<(), Fault> {
    let Some(token) = caller.token() else { return Ok(()) };
    if token.scope.matches(generic) || VIEW.contains(&path) {
        return Ok(());
    }
    let message = format!(
        "--view does not include {path}; for a generic call, add `--scope {generic}` as well as that method"
    );
    Err(Fault::new(Reason::Denied, message))
}

/// Checks that the caller's token, if it has one, may set `service` to `state`.
pub fn check_deploy(caller: &Caller, service: &ServiceName, state: ServiceState) -> Result<(), Fault> {
    let Some(token) = caller.token() else { return Ok(()) };
    if state == ServiceState::Disabled {
        let message = "no token may disable a service; use `p2pctl services drain`, or ask an admin";
        return Err(Fault::new(Reason::Denied, message));
    }
    if service.package_pattern().is_some() {
        let message = format!(
            "no token may deploy the pattern {service}; ask an admin, or register its services by name"
        );
        return Err(Fault::new(Reason::Denied, message));
    }
    if !token.scope.may_deploy(service) {
        let message = format!(
            "this token may not deploy {service}; that takes one from `p2pctl token issue --deploy {service}`"
        );
        return Err(Fault::new(Reason::Denied, message));
    }
    Ok(())
}
