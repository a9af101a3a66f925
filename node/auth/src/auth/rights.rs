//! The methods that each [`Right`] grants. They keep their access class, so no other scope comes to include them.

use super::Caller;
use p2p_core::{ServiceName, rights::Right};
use p2p_proto::v1::ServiceState;
use p2p_runtime::error::{Fault, Reason};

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
    // `check_generic` limits these two to the others.
    "p2p.v1.RpcService/Broadcast",
    "p2p.v1.RpcService/Call",
    "p2p.v1.SystemService/Examine",
    "p2p.v1.SystemService/GetInfo",
    "p2p.v1.SystemService/GetMetrics",
];

pub(super) const SET_SERVICE_STATE: &str = "p2p.v1.RegistryService/SetServiceState";
const CONTROL_SERVICE: &str = "p2p.v1.RegistryService/ControlService";

/// What `services drain` and `enable` call at the service's own node. The handlers of the acts call [`check_deploy`].
pub(super) const DEPLOY_HERE: &[&str] = &[
    "p2p.v1.ClusterService/GetStatus",
    "p2p.v1.ClusterService/ListNodes",
    "p2p.v1.RegistryService/EndStreams",
    "p2p.v1.RegistryService/ListServices",
    SET_SERVICE_STATE,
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
pub fn includes(right: Right<'_>, path: &str) -> bool {
    match right {
        Right::View => VIEW.contains(&path),
        Right::Deploy(_) => DEPLOY_HERE.contains(&path) || path == CONTROL_SERVICE,
        Right::Policy => POLICY.contains(&path),
    }
}

/// Whether a right of the caller's token includes `path`. Like an admin, a writer must come directly to the node that acts.
pub(super) fn grant(caller: &Caller, path: &str) -> bool {
    let mut rights = caller.token().into_iter().flat_map(|token| token.scope.rights());
    rights.any(|right| includes(right, path) && !(right.writes() && caller.forwarded_by.is_some()))
}

/// The flag of `token issue` for the weakest right that includes `path`. Generic calls have none, since their target decides.
pub fn flag_for(path: &str) -> Option<&'static str> {
    let flags = [(Right::View, "--view"), (Right::Deploy(""), "--deploy NAME"), (Right::Policy, "--policy")];
    let found = flags.into_iter().find(|(right, _)| includes(*right, path));
    found.filter(|_| !path.starts_with("p2p.v1.RpcService/")).map(|(_, flag)| flag)
}

/// Checks a call of `path` through the method `generic`, for a token that has the latter only by its right to view.
pub fn check_generic(caller: &Caller, generic: &str, path: &str) -> Result<(), Fault> {
    let is_named = caller.token().is_none_or(|token| token.scope.matches(generic));
    if is_named || VIEW.contains(&path) {
        return Ok(());
    }
    let text = format!(
        "--view does not include {path}; for a generic call, add `--scope {generic}` as well as that method"
    );
    Err(Fault::new(Reason::Denied, text))
}

/// Checks that the caller's token, if it has one, may set `service` to `state`.
pub fn check_deploy(caller: &Caller, service: &ServiceName, state: ServiceState) -> Result<(), Fault> {
    let Some(token) = caller.token() else { return Ok(()) };
    let text = if state == ServiceState::Disabled {
        "no token may disable a service; use `p2pctl services drain`, or ask an admin".to_owned()
    } else if service.package_pattern().is_some() {
        format!("no token may deploy the pattern {service}; ask an admin, or register its services by name")
    } else if token.scope.may_deploy(service) {
        return Ok(());
    } else {
        format!(
            "this token may not deploy {service}; that takes one from `p2pctl token issue --deploy {service}`"
        )
    };
    Err(Fault::new(Reason::Denied, text))
}
