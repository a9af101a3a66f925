//! The single table of who may call what, and the rules of `access:` that precede it.
//!
//! | access | anonymous | node | admin | token |
//! |---|---|---|---|---|
//! | [`Access::Public`] | yes | yes | yes | yes |
//! | [`Access::Proven`]: channels for calls that are checked one by one | | yes | yes | with any scope |
//! | [`Access::Authenticated`]: user services | | yes, also if asserted | yes, also if asserted | if in its scope |
//! | [`Access::Member`]: facts about the cluster | | yes | yes | if its scope names the method |
//! | [`Access::Minter`]: acts that can be delegated | | | yes | if its scope names the method |
//! | [`Access::Node`]: gossip | | yes | | |
//! | [`Access::Admin`]: acts that change who may do what | | | yes | |
//!
//! A workload on this host has [`Access::Proven`], and may make generic calls. A token also has the methods of its
//! rights, whatever their class; `rights.rs` lists them.
//!
//! The user who operates this node (root, or the one it runs as) may also do what affects only this node. No user of this
//! host can act as a node towards others, even one who counts as this node. An admin or node that a forwarding node merely
//! asserts counts for user services only. HTTP endpoints have the access class of the equivalent method: `/cluster/nodes`
//! that of `ClusterService/ListNodes`.

use super::{
    evidence::{Caller, LocalUser},
    rights,
};
use p2p_config::{
    AccessRules, Allow,
    access::{LOCAL_ACTS, may_list_users},
};
use p2p_core::{Principal, method::is_reserved, policy::Requester, scope::MethodGlob};
use p2p_runtime::error::{Fault, Reason};
use std::sync::LazyLock;

/// Who may call a method or endpoint, unless a rule says otherwise. The table above explains each class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Anybody.
    Public,
    /// Anybody with valid credentials: it opens a channel, and each call through it is checked.
    Proven,
    /// Members of the cluster, and tokens whose scope includes the method.
    Authenticated,
    /// Nodes and admins with their own credentials, and tokens whose scope names the method.
    Member,
    /// Admins with their own credentials, and tokens whose scope names the method.
    Minter,
    /// Nodes only.
    Node,
    /// Admins only, with their own credentials on this very connection.
    Admin,
}

impl Access {
    /// All classes.
    pub(super) const ALL: [Self; 7] = [
        Self::Public,
        Self::Proven,
        Self::Authenticated,
        Self::Member,
        Self::Minter,
        Self::Node,
        Self::Admin,
    ];

    /// Its name in metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Public => "public",
            Self::Proven => "proven",
            Self::Authenticated => "authenticated",
            Self::Member => "member",
            Self::Minter => "minter",
            Self::Node => "node",
            Self::Admin => "admin",
        }
    }

    /// What it requires, for error messages.
    fn takes(self) -> &'static str {
        match self {
            Self::Node => "a node's certificate",
            Self::Admin => "an admin's certificate, presented directly to the node that acts",
            Self::Minter => {
                "an admin's certificate, presented directly to the node that acts, or a token whose scope names it"
            }
            Self::Public | Self::Proven | Self::Authenticated | Self::Member => {
                "a node's or an admin's certificate"
            }
        }
    }
}

/// Every method; the first match counts. Methods without a row are for admins: a system method that somebody forgot to
/// list must not be open.
const TABLE: &[(&str, Access)] = &[
    // It reveals the names of all services.
    ("grpc.health.v1.Health/List", Access::Member),
    ("grpc.health.v1.Health/*", Access::Public),
    // The handler shows a token only the services in its scope.
    ("grpc.reflection.v1.ServerReflection/*", Access::Proven),
    ("grpc.reflection.v1alpha.ServerReflection/*", Access::Proven),
    ("p2p.v1.AuthService/IssueToken", Access::Minter),
    ("p2p.v1.AuthService/ListRevocations", Access::Admin),
    ("p2p.v1.AuthService/RevokeToken", Access::Admin),
    ("p2p.v1.AuthService/VerifyToken", Access::Public),
    ("p2p.v1.ClusterService/Events", Access::Member),
    ("p2p.v1.ClusterService/Evict", Access::Admin),
    ("p2p.v1.ClusterService/GetStatus", Access::Member),
    ("p2p.v1.ClusterService/ListNodes", Access::Member),
    ("p2p.v1.ClusterService/Readmit", Access::Admin),
    ("p2p.v1.ClusterService/Why", Access::Member),
    ("p2p.v1.EnrollmentService/CreateJoinToken", Access::Admin),
    ("p2p.v1.EnrollmentService/Enroll", Access::Public),
    ("p2p.v1.EnrollmentService/ListJoinTokens", Access::Admin),
    ("p2p.v1.EnrollmentService/Recover", Access::Public),
    ("p2p.v1.EnrollmentService/ReissueCa", Access::Node),
    ("p2p.v1.EnrollmentService/Renew", Access::Node),
    ("p2p.v1.EnrollmentService/RevokeJoinToken", Access::Admin),
    ("p2p.v1.EnrollmentService/RotateCa", Access::Admin),
    ("p2p.v1.GossipService/*", Access::Node),
    ("p2p.v1.InsightService/FindUnexpected", Access::Member),
    ("p2p.v1.InsightService/GetNodeStats", Access::Member),
    ("p2p.v1.InsightService/GetStats", Access::Member),
    ("p2p.v1.InsightService/Tap", Access::Admin),
    // The handler takes coordinators only.
    ("p2p.v1.InsightService/TapNode", Access::Node),
    ("p2p.v1.JoinTokenService/CheckJoinToken", Access::Public),
    ("p2p.v1.PeerService/Calls", Access::Node),
    ("p2p.v1.PeerService/ClientCalls", Access::Proven),
    ("p2p.v1.PolicyService/ApplyPolicy", Access::Admin),
    ("p2p.v1.PolicyService/CheckPolicy", Access::Admin),
    ("p2p.v1.PolicyService/Explain", Access::Member),
    ("p2p.v1.PolicyService/ExplainForwarded", Access::Node),
    ("p2p.v1.PolicyService/AwaitPolicy", Access::Node),
    ("p2p.v1.PolicyService/FindUsers", Access::Node),
    // The handler takes coordinators only.
    ("p2p.v1.PolicyService/ForwardPolicy", Access::Node),
    ("p2p.v1.PolicyService/GetPolicy", Access::Member),
    ("p2p.v1.PolicyService/GetPolicyHistory", Access::Member),
    // The handler takes coordinators only.
    ("p2p.v1.RegistryService/ControlNodeService", Access::Node),
    ("p2p.v1.RegistryService/ControlService", Access::Admin),
    ("p2p.v1.RegistryService/DeregisterService", Access::Admin),
    ("p2p.v1.RegistryService/EndStreams", Access::Admin),
    // The handler checks the service: a token may read the schema of what it may call.
    ("p2p.v1.RegistryService/GetDescriptors", Access::Proven),
    ("p2p.v1.RegistryService/ListMethods", Access::Member),
    ("p2p.v1.RegistryService/ListServices", Access::Member),
    ("p2p.v1.RegistryService/RegisterService", Access::Admin),
    ("p2p.v1.RegistryService/RegisterUpstream", Access::Admin),
    ("p2p.v1.RegistryService/RegisterWithSettings", Access::Admin),
    ("p2p.v1.RegistryService/SetServiceState", Access::Admin),
    ("p2p.v1.RelayService/*", Access::Node),
    ("p2p.v1.RpcService/Broadcast", Access::Member),
    ("p2p.v1.RpcService/Call", Access::Member),
    ("p2p.v1.SessionService/Reauthenticate", Access::Node),
    ("p2p.v1.SystemService/Echo", Access::Member),
    ("p2p.v1.SystemService/Examine", Access::Admin),
    ("p2p.v1.SystemService/GetConfig", Access::Admin),
    ("p2p.v1.SystemService/GetInfo", Access::Member),
    ("p2p.v1.SystemService/GetMetrics", Access::Member),
    ("p2p.v1.SystemService/Reload", Access::Admin),
    ("p2p.v1.TrustService/ForgetNode", Access::Admin),
    ("p2p.v1.TrustService/GetNewestCertificate", Access::Node),
    ("p2p.v1.TrustService/KeepBans", Access::Admin),
    ("p2p.v1.TrustService/RevokeAdmin", Access::Admin),
    ("p2p.v1.TunnelEndService/AwaitCalls", Access::Node),
    ("p2p.v1.TunnelEndService/AwaitRelayedCalls", Access::Node),
    ("p2p.v1.TunnelEndService/ReleaseTunnels", Access::Node),
    ("p2p.v1.UpstreamService/CloseConnections", Access::Node),
    ("*", Access::Authenticated),
];

const REGISTER_SERVICE: &str = "p2p.v1.RegistryService/RegisterService";
const REGISTER_UPSTREAM: &str = "p2p.v1.RegistryService/RegisterUpstream";
const REGISTER_WITH_SETTINGS: &str = "p2p.v1.RegistryService/RegisterWithSettings";

/// What the operator of a node may do there besides [`LOCAL_ACTS`]. No `access` rule can list users for these.
const OPERATOR_ACTS: [&str; 2] = [REGISTER_UPSTREAM, "p2p.v1.RegistryService/EndStreams"];

/// The access class of the method `path`, such as `shop.Orders/Get`, by the table.
pub fn access_of(path: &str) -> Access {
    row_of(path).unwrap_or(Access::Admin)
}

fn row_of(path: &str) -> Option<Access> {
    static ROWS: LazyLock<Vec<(MethodGlob, Access)>> = LazyLock::new(|| {
        TABLE.iter().filter_map(|(glob, access)| Some((glob.parse().ok()?, *access))).collect()
    });
    ROWS.iter().find(|(glob, _)| glob.matches(path)).map(|(_, access)| *access)
}

/// Checks whether `caller` may use `path`: by the first rule that applies, or else by `access`.
pub(super) fn authorize(
    rules: &AccessRules,
    caller: &Caller,
    access: Access,
    path: &str,
    what: &str,
) -> Result<(), Fault> {
    // A rule for an older method covers one that only adds options, unless an earlier rule names the newer one.
    let is_covered = |newer: &str, older: &str| {
        let first = rules.iter().find(|rule| rule.methods.matches(newer) || rule.methods.matches(older));
        first.is_none_or(|rule| rule.methods.matches(older))
    };
    let is_upstream = path == REGISTER_WITH_SETTINGS && is_covered(path, REGISTER_UPSTREAM);
    let path = if is_upstream { REGISTER_UPSTREAM } else { path };
    authorize_method(rules, caller, access, path, what).or_else(|fault| {
        // The handler guards the one harmful option, a client certificate.
        if path == REGISTER_UPSTREAM && is_covered(path, REGISTER_SERVICE) {
            authorize_method(rules, caller, access, REGISTER_SERVICE, REGISTER_SERVICE)
        } else {
            Err(fault)
        }
    })
}

/// The node would authenticate with any key that it can read, including its own.
pub(super) fn authorize_upstream_key(rules: &AccessRules, caller: &Caller) -> Result<(), Fault> {
    authorize_method(rules, caller, Access::Admin, REGISTER_UPSTREAM, "a client certificate for an upstream")
}

fn authorize_method(
    rules: &AccessRules,
    caller: &Caller,
    access: Access,
    path: &str,
    what: &str,
) -> Result<(), Fault> {
    let reserved = is_reserved(path.split_once('/').map_or(path, |(service, _)| service));
    // Assertions count for user services only; everything else needs credentials that this node has verified.
    let principal = if reserved { caller.proven() } else { &caller.principal };
    let has_right = rights::grant(caller, path);
    let in_scope = has_right || caller.token().is_some_and(|token| token.scope.matches(path));
    // Port forwarders run as a user, too, so on a listener nobody gets rights over the node for being one.
    let user = caller.user().filter(|_| caller.connection.listener().is_none());
    // One that another node claims counts for user services only.
    let workload = caller.workload().filter(|_| caller.forwarded_by.is_none());
    let (allowed, takes) = match rules.find(path) {
        Some(rule) => {
            let allowed = rule.allow.iter().any(|who| admits(who, principal, in_scope, user))
                || workload
                    .is_some_and(|name| rule.allow.iter().any(|who| who.workload() == Some(name.as_str())));
            if !allowed && has_right {
                let text = format!(
                    "this node's `access` rule for {path} does not list this token, and overrides its rights"
                );
                return Err(Fault::new(Reason::Denied, text));
            }
            (allowed, "a caller that this node's `access` rules list for it")
        }
        None => {
            let here = user.is_some_and(|user| user.operator)
                && LOCAL_ACTS.iter().chain(&OPERATOR_ACTS).any(|act| *act == path);
            let speaks_for_node = access == Access::Node && user.is_some();
            // Each call that it makes is checked.
            let generic =
                workload.is_some() && (access == Access::Proven || path == "p2p.v1.RpcService/Call");
            // Whoever may begin a drain must be able to finish it.
            let deploys = rights::DEPLOY_HERE.contains(&path)
                && (user.zip(rules.find(rights::SET_SERVICE_STATE)))
                    .is_some_and(|(user, rule)| rule.allow.contains(&Allow::User(user.uid)));
            let by_class = grants(access, principal, in_scope) && !speaks_for_node;
            (here || generic || deploys || has_right || by_class, access.takes())
        }
    };
    if allowed {
        return Ok(());
    }
    Err(match principal {
        Principal::Anonymous if let Some(LocalUser { uid, .. }) = user => {
            let advice = if may_list_users(path) {
                format!("root may, or list uid:{uid} in `access`")
            } else if rights::DEPLOY_HERE.contains(&path) && rules.find(path).is_none() {
                format!("root may, or list uid:{uid} for {} in `access`", rights::SET_SERVICE_STATE)
            } else if OPERATOR_ACTS.contains(&path) {
                "only root and admins may".to_owned()
            } else {
                format!("it requires {takes}")
            };
            Fault::new(Reason::Denied, format!("user {uid} of this host may not use {what}; {advice}"))
        }
        Principal::Anonymous => needs_credentials(caller, what),
        Principal::Token(_)
            if rules.find(path).is_none()
                && let Some(flag) = rights::flag_for(path) =>
        {
            let lack =
                if in_scope { "this token may not use" } else { "this token's scope does not include" };
            Fault::new(
                Reason::Denied,
                format!("{lack} {path}; that takes one from `p2pctl token issue {flag}`"),
            )
        }
        Principal::Token(_) if !in_scope && !matches!(access, Access::Node | Access::Admin) => {
            Fault::new(Reason::Denied, format!("this token's scope does not include {path}"))
        }
        Principal::Token(_) | Principal::Certificate(_) => {
            let message = format!("{} may not use {what}; it requires {takes}", Requester::of(principal));
            let mut fault = Fault::new(Reason::Denied, message);
            // Tells this refusal, which another principal might not get, from those that concern the request itself.
            fault.metadata = Some(Box::new(("principal", principal.to_string())));
            fault
        }
    })
}

pub(super) fn needs_credentials(caller: &Caller, what: &str) -> Fault {
    let text = match caller.connection.page_header {
        Some(header) => format!(
            "{what} is refused, because the header `{header}` shows that a web page may have sent this request, which then \
             counts only by its access token; a program keeps the rights of its connection if it {}",
            if header == "host" {
                "names this host as localhost"
            } else {
                "does not pass on that header from a browser"
            }
        ),
        None if caller.connection.has_hidden_user() => format!(
            "{what} needs an access token, because the caller's Unix user is not known; Docker hides a user of this host who \
             connects to a bridge's address, so connect to 127.0.0.1"
        ),
        None => format!(
            "{what} needs a client certificate of this cluster or an access token; none was presented"
        ),
    };
    Fault::new(Reason::Unauthenticated, text)
}

fn grants(access: Access, principal: &Principal, in_scope: bool) -> bool {
    match (access, principal) {
        (Access::Public, _) => true,
        (_, Principal::Anonymous) => false,
        (Access::Proven | Access::Authenticated | Access::Member, Principal::Certificate(id)) => {
            id.role.is_node() || principal.is_admin()
        }
        (Access::Node, Principal::Certificate(id)) => id.role.is_node(),
        (Access::Minter | Access::Admin, Principal::Certificate(_)) => principal.is_admin(),
        (Access::Proven, Principal::Token(_)) => true,
        (Access::Authenticated | Access::Member | Access::Minter, Principal::Token(_)) => in_scope,
        (Access::Node | Access::Admin, Principal::Token(_)) => false,
    }
}

/// Whether an entry of a rule admits the principal. A token never reaches beyond its scope, whoever is admitted.
pub fn admits(who: &Allow, principal: &Principal, in_scope: bool, user: Option<LocalUser>) -> bool {
    who.admits(principal, in_scope, user.map(|user| user.uid))
}

/// Whether the table of access classes names the method at `path`.
#[cfg(feature = "testing")]
pub fn is_listed(path: &str) -> bool {
    row_of(path).is_some()
}
