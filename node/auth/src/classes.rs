//! The access classes, and the class of every built-in method.
//!
//! | access | anonymous | node | admin | token |
//! |---|---|---|---|---|
//! | [`Access::Public`] | yes | yes | yes | yes |
//! | [`Access::Proven`]: channels for calls that are checked one by one | | yes | yes | with any scope |
//! | [`Access::UserService`] | | yes, also if asserted | yes, also if asserted | if in its scope |
//! | [`Access::Member`]: facts about the cluster | | yes | yes | if its scope names the method |
//! | [`Access::Minter`]: actions that can be delegated | | | yes | if its scope names the method |
//! | [`Access::Node`]: gossip | | yes | | |
//! | [`Access::Admin`]: actions that change who may do what | | | yes | |
//!
//! A caller is *asserted* if a node forwards its call and names it, in place of the caller's own credentials.
//!
//! HTTP endpoints have the access class of the equivalent method: `/cluster/nodes` that of `ClusterService/ListNodes`.

use p2p_types::{Principal, scope::MethodGlob};
use std::sync::LazyLock;

/// Who may call a method or endpoint, unless a rule says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Anybody.
    Public,
    /// Anybody with valid credentials: the method opens a channel, and each call through that channel is checked.
    Proven,
    /// The methods of user services: members of the cluster, and tokens whose scope includes the method. The cluster's policy
    /// narrows that.
    UserService,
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
    pub(super) const ALL: [Self; 7] =
        [Self::Public, Self::Proven, Self::UserService, Self::Member, Self::Minter, Self::Node, Self::Admin];

    /// The label of the class in metrics.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Public => "public",
            Self::Proven => "proven",
            Self::UserService => "authenticated",
            Self::Member => "member",
            Self::Minter => "minter",
            Self::Node => "node",
            Self::Admin => "admin",
        }
    }

    /// Whether this class admits `principal`, by the table above. `in_scope`: whether its token may call the method.
    pub(super) fn admits(self, principal: &Principal, in_scope: bool) -> bool {
        match (self, principal) {
            (Self::Public, _) => true,
            (_, Principal::Anonymous) => false,
            (Self::Proven | Self::UserService | Self::Member, Principal::Certificate(id)) => {
                id.role.is_node() || principal.is_admin()
            }
            (Self::Node, Principal::Certificate(id)) => id.role.is_node(),
            (Self::Minter | Self::Admin, Principal::Certificate(_)) => principal.is_admin(),
            (Self::Proven, Principal::Token(_)) => true,
            (Self::UserService | Self::Member | Self::Minter, Principal::Token(_)) => in_scope,
            (Self::Node | Self::Admin, Principal::Token(_)) => false,
        }
    }
}

/// The class of every method; the first matching row applies. Methods without a row are for admins: a system method that somebody
/// forgot to list must not be open.
const TABLE: &[(&str, Access)] = &[
    // It reveals the names of all services.
    ("grpc.health.v1.Health/List", Access::Member),
    ("grpc.health.v1.Health/*", Access::Public),
    // The handler shows a token only the services in its scope.
    ("grpc.reflection.v1.ServerReflection/*", Access::Proven),
    ("grpc.reflection.v1alpha.ServerReflection/*", Access::Proven),
    ("p2p.v1.AuthService/ConfirmRevocation", Access::Admin),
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
    ("p2p.v1.InsightService/CountNodeUnserved", Access::Node),
    ("p2p.v1.InsightService/CountUnserved", Access::Admin),
    ("p2p.v1.InsightService/FindUnexpected", Access::Member),
    ("p2p.v1.InsightService/GetNodeStats", Access::Member),
    ("p2p.v1.InsightService/GetStats", Access::Member),
    ("p2p.v1.InsightService/Tap", Access::Admin),
    // The handler admits coordinators only.
    ("p2p.v1.InsightService/TapNode", Access::Node),
    ("p2p.v1.JoinTokenService/CheckJoinToken", Access::Public),
    ("p2p.v1.LinkService/LocateHolder", Access::Node),
    ("p2p.v1.LinkService/PingConnections", Access::Node),
    ("p2p.v1.PeerService/Calls", Access::Node),
    ("p2p.v1.PeerService/ClientCalls", Access::Proven),
    ("p2p.v1.PolicyService/ApplyPolicy", Access::Admin),
    ("p2p.v1.PolicyService/CheckPolicy", Access::Admin),
    ("p2p.v1.PolicyService/Explain", Access::Member),
    ("p2p.v1.PolicyService/ExplainForwarded", Access::Node),
    ("p2p.v1.PolicyService/AwaitPolicy", Access::Node),
    ("p2p.v1.PolicyService/FindUsers", Access::Node),
    // The handler admits coordinators only.
    ("p2p.v1.PolicyService/ForwardPolicy", Access::Node),
    ("p2p.v1.PolicyService/GetPolicy", Access::Member),
    ("p2p.v1.PolicyService/GetPolicyHistory", Access::Member),
    ("p2p.v1.QueueService/AwaitSlot", Access::Node),
    ("p2p.v1.RegistryService/CheckDrain", Access::Admin),
    // The handler admits coordinators only.
    ("p2p.v1.RegistryService/ControlNodeService", Access::Node),
    ("p2p.v1.RegistryService/ControlService", Access::Admin),
    ("p2p.v1.RegistryService/DeregisterService", Access::Admin),
    ("p2p.v1.RegistryService/EndStreams", Access::Admin),
    // The handler checks the service: a token may read the schema of what it may call.
    ("p2p.v1.RegistryService/GetDescriptors", Access::Proven),
    ("p2p.v1.RegistryService/Lease", Access::Admin),
    ("p2p.v1.RegistryService/ListMethods", Access::Member),
    ("p2p.v1.RegistryService/ListServices", Access::Member),
    // The handler admits coordinators only.
    ("p2p.v1.RegistryService/NodeLease", Access::Node),
    ("p2p.v1.RegistryService/RegisterService", Access::Admin),
    ("p2p.v1.RegistryService/RegisterUpstream", Access::Admin),
    ("p2p.v1.RegistryService/RegisterWithOptions", Access::Admin),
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
    ("p2p.v1.TokenExchangeService/ExchangeToken", Access::Public),
    // The handler admits coordinators only.
    ("p2p.v1.TokenRecordService/ListNodeTokens", Access::Node),
    ("p2p.v1.TokenRecordService/ListTokens", Access::Admin),
    ("p2p.v1.TrustService/ForgetNode", Access::Admin),
    ("p2p.v1.TrustService/GetNewestCertificate", Access::Node),
    ("p2p.v1.TrustService/KeepBans", Access::Admin),
    ("p2p.v1.TrustService/RevokeAdmin", Access::Admin),
    ("p2p.v1.TunnelEndService/AwaitCalls", Access::Node),
    ("p2p.v1.TunnelEndService/AwaitRelayedCalls", Access::Node),
    ("p2p.v1.TunnelEndService/ReleaseTunnels", Access::Node),
    ("p2p.v1.UpstreamService/CloseConnections", Access::Node),
    // `*` matches only user services, so an unlisted built-in method has no row.
    ("*", Access::UserService),
];

/// The access class of the method `path`, such as `shop.Orders/Get`, by the table.
pub fn access_of(path: &str) -> Access {
    row_of(path).unwrap_or(Access::Admin)
}

/// The class in the first row of [`TABLE`] that matches `path`.
fn row_of(path: &str) -> Option<Access> {
    static ROWS: LazyLock<Vec<(MethodGlob, Access)>> = LazyLock::new(|| {
        TABLE.iter().filter_map(|(glob, access)| Some((glob.parse().ok()?, *access))).collect()
    });
    ROWS.iter().find(|(glob, _)| glob.matches(path)).map(|(_, access)| *access)
}

/// Whether the table of access classes names the method at `path`.
#[cfg(feature = "testing")]
pub fn is_listed(path: &str) -> bool {
    row_of(path).is_some()
}
