//! The gRPC services that every node has: thin translations between messages and the parts that do the work.
//!
//! Each service is a struct of the handles that it uses. `app::built_in` builds them.
//!
//! Tokens also have the methods of their scope, and those of their rights (`p2p_auth::rights`).
//!
//! | service | who may call | file |
//! |---|---|---|
//! | `p2p.v1.GossipService` | nodes | `gossip` |
//! | `p2p.v1.LinkService` | nodes | `link` |
//! | `p2p.v1.PeerService` | nodes | `peer` |
//! | `p2p.v1.QueueService` | nodes | `queue` |
//! | `p2p.v1.RelayService` | nodes | `relay` |
//! | `p2p.v1.SessionService` | nodes | `session` |
//! | `p2p.v1.TrustService` | admins; nodes: GetNewestCertificate | `trust` |
//! | `p2p.v1.JoinTokenService` | the bearer of a join token | `join_token` |
//! | `p2p.v1.TunnelEndService` | nodes | `tunnel_end` |
//! | `p2p.v1.UpstreamService` | nodes | `upstream` |
//! | `p2p.v1.ClusterService` | nodes, admins; admins: Evict, Readmit | `cluster` `events` `active_log` `evict` |
//! | `p2p.v1.RegistryService` | nodes, admins; tokens: GetDescriptors of what they may call; admins: RegisterService, RegisterUpstream, RegisterWithSettings, RegisterWithOptions, DeregisterService, SetServiceState, EndStreams, CheckDrain, ControlService, Lease; coordinators: ControlNodeService, NodeLease | `registry` `services` `permit` |
//! | `p2p.v1.InsightService` | nodes, admins; admins: Tap, CountUnserved; nodes: CountNodeUnserved; coordinators: TapNode | `insight` |
//! | `p2p.v1.RpcService` | nodes, admins | `call` `broadcast` `generic` |
//! | `p2p.v1.SystemService` | nodes, admins; admins: Examine, GetConfig, Reload | `system` `settings` |
//! | `p2p.v1.EnrollmentService` | admins; nodes: Renew; anybody with a join token or an old key: Enroll, Recover | `enrollment` |
//! | `p2p.v1.AuthService` | admins, and tokens that name IssueToken; anybody: VerifyToken | `auth` |
//! | `p2p.v1.TokenExchangeService` | the bearer of an ID token | `exchange` |
//! | `p2p.v1.TokenRecordService` | admins: ListTokens; coordinators: ListNodeTokens | `token_records` |
//! | `p2p.v1.PolicyService` | nodes, admins; admins: ApplyPolicy, CheckPolicy; nodes: AwaitPolicy, ExplainForwarded, FindUsers | `policy` |
//! | `grpc.health.v1.Health` | anybody; nodes, admins: List | `health` |
//! | `grpc.reflection.v1`, `v1alpha` | nodes, admins; tokens and workloads: what they may call | `reflection` |

pub(crate) mod active_log;
pub(crate) mod auth;
mod broadcast;
pub(crate) mod call;
pub(crate) mod cluster;
pub(crate) mod enrollment;
pub(crate) mod events;
mod evict;
pub(crate) mod exchange;
pub(crate) mod generic;
pub(crate) mod gossip;
pub(crate) mod health;
pub(crate) mod insight;
pub(crate) mod join_token;
pub(crate) mod link;
mod members;
pub(crate) mod peer;
mod permit;
pub(crate) mod policy;
pub(crate) mod queue;
pub(crate) mod reflection;
pub(crate) mod registry;
pub(crate) mod relay;
mod revoke;
pub(crate) mod services;
pub(crate) mod session;
mod settings;
pub(crate) mod system;
pub(crate) mod token_records;
pub(crate) mod trust;
pub(crate) mod tunnel_end;
pub(crate) mod upstream;

use crate::local_node::LocalNode;
use p2p_auth::{Caller, audit::AuditNote, not_coordinator};
use p2p_transport::error::{Fault, Reason};
use p2p_types::{NodeId, Principal, Role, SpiffeId};
use std::sync::Arc;
use tonic::{Extensions, Status};

/// The method for generic calls.
pub(crate) const CALL: &str = "p2p.v1.RpcService/Call";
/// The method for generic calls to many nodes.
const BROADCAST: &str = "p2p.v1.RpcService/Broadcast";

/// Refuses what only coordinators can do, and names the coordinators.
fn coordinator_only(local: &LocalNode) -> Result<(), Fault> {
    if local.revocations.is_evicted(&local.id) {
        return Err(Fault::new(
            Reason::Precondition,
            format!("{} is evicted, so other nodes ignore it; ask another coordinator", local.id),
        ));
    }
    if local.is_coordinator() {
        return Ok(());
    }
    Err(not_coordinator(&local.spiffe_id(), "", &local.gossip.view().borrow()))
}

/// Refuses unless this node is a coordinator that the root has certified. Other members refuse any other coordinator in
/// [`from_root_coordinator`].
fn root_coordinator_only(local: &LocalNode) -> Result<(), Fault> {
    let identity = local.gossip.pool().identity().current();
    p2p_auth::check_may_act_for_admins(identity.spiffe(), &local.gossip.view().borrow())?;
    coordinator_only(local)
}

/// Records the target of the request's action for the audit log. `text` must contain no secret.
fn audit_target(extensions: &Extensions, text: impl FnOnce() -> String) {
    if let Some(audit_note) = extensions.get::<AuditNote>() {
        audit_note.set(text());
    }
}

/// Records for the audit log what the request's action has created. `text` must contain no secret.
fn audit_result(extensions: &Extensions, text: &str) {
    if let Some(audit_note) = extensions.get::<AuditNote>() {
        audit_note.set_created(text);
    }
}

/// The caller, as the stack attached it to the request.
fn caller(extensions: &Extensions) -> Result<Arc<Caller>, Status> {
    extensions
        .get::<Arc<Caller>>()
        .cloned()
        .ok_or_else(|| Fault::internal("a request without its caller reached a service").to_status())
}

/// The node that calls over its own connection. Calls forwarded by another node are refused: that node could claim to
/// speak for any other.
fn calling_node(extensions: &Extensions) -> Result<(NodeId, Arc<Caller>), Status> {
    let caller = caller(extensions)?;
    if caller.forwarded_by.is_none()
        && let Some(node) = caller.connection.peer().cloned()
    {
        return Ok((node, caller));
    }
    Err(Status::permission_denied("only a node may call this, over its own connection"))
}

/// The certificate of the node that calls over its own connection.
fn calling_peer(extensions: &Extensions) -> Result<SpiffeId, Status> {
    let (_, caller) = calling_node(extensions)?;
    match &caller.connection.principal {
        Principal::Certificate(id) => Ok(id.clone()),
        Principal::Anonymous | Principal::Token(_) => {
            Err(Fault::internal("a node without a certificate").to_status())
        }
    }
}

/// Refuses all callers but a coordinator, over its own connection. The caller acts for an admin, which a stolen worker must
/// not.
fn from_coordinator(extensions: &Extensions) -> Result<(), Status> {
    if calling_peer(extensions)?.role != Role::Coordinator {
        return Err(Fault::new(Reason::Denied, "only a coordinator may call this").to_status());
    }
    Ok(())
}

/// Like `from_coordinator`, but also refuses a coordinator that has *joined*: it has only a CA of its own below the root, not the
/// root's key. That CA cannot certify an admin, so its coordinator is not trusted to act for an admin either.
fn from_root_coordinator(extensions: &Extensions) -> Result<(), Status> {
    from_coordinator(extensions)?;
    let caller = caller(extensions)?;
    if caller.connection.certificate().is_some_and(|certificate| p2p_auth::has_joined(certificate)) {
        return Err(Fault::new(Reason::Denied, "a coordinator that has joined may not call this").to_status());
    }
    Ok(())
}
