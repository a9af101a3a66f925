//! The gRPC services that every node has: thin translations between messages and the parts that do the work.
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
//! | `p2p.v1.ClusterService` | nodes, admins; admins: Evict, Readmit | `cluster` `events` `evict` |
//! | `p2p.v1.RegistryService` | nodes, admins; tokens: GetDescriptors of what they may call; admins: RegisterService, RegisterUpstream, RegisterWithSettings, RegisterWithOptions, DeregisterService, SetServiceState, EndStreams, CheckDrain, ControlService, Lease; coordinators: ControlNodeService, NodeLease | `registry` `services` `permit` |
//! | `p2p.v1.InsightService` | nodes, admins; admins: Tap, CountUnserved; nodes: CountNodeUnserved; coordinators: TapNode | `insight` |
//! | `p2p.v1.RpcService` | nodes, admins | `call` `broadcast` `generic` |
//! | `p2p.v1.SystemService` | nodes, admins; admins: Examine, GetConfig, Reload | `system` `settings` |
//! | `p2p.v1.EnrollmentService` | admins; nodes: Renew; anybody with a join token or an old key: Enroll, Recover | `enrollment` |
//! | `p2p.v1.AuthService` | admins, and tokens that name IssueToken; anybody: VerifyToken | `auth` |
//! | `p2p.v1.TokenExchangeService` | the bearer of an ID token | `exchange` |
//! | `p2p.v1.PolicyService` | nodes, admins; admins: ApplyPolicy, CheckPolicy; nodes: AwaitPolicy, ExplainForwarded, FindUsers | `policy` |
//! | `grpc.health.v1.Health` | anybody; nodes, admins: List | `health` |
//! | `grpc.reflection.v1`, `v1alpha` | nodes, admins; tokens and workloads: what they may call | `reflection` |

/// Callers may compress whatever they send. tonic applies the size limits to the result, too.
macro_rules! decompressing {
    ($server:expr) => {
        $server
            .accept_compressed(tonic::codec::CompressionEncoding::Gzip)
            .accept_compressed(tonic::codec::CompressionEncoding::Deflate)
    };
}

pub(crate) mod cluster;
pub(crate) mod events;

mod auth;
mod broadcast;
mod call;
mod enrollment;
mod evict;
mod exchange;
pub(crate) mod generic;
mod gossip;
mod health;
pub(crate) mod insight;
mod join_token;
mod link;
mod members;
mod peer;
mod permit;
pub(crate) mod policy;
mod queue;
mod reflection;
mod registry;
mod relay;
mod revoke;
mod services;
mod session;
mod settings;
mod system;
mod trust;
pub(crate) mod tunnel_end;
mod upstream;

pub(crate) use system::NodeFacts;

use p2p_auth::{
    Auth, Caller,
    audit::{Audit, AuditNote},
    not_coordinator,
    revocation::Revocations,
    token::Issuer,
};
use p2p_cluster::{
    enrol::{Enrolment, Rotation},
    gossip::Gossip,
};
use p2p_config::Running;
use p2p_gossip::wire::MAX_FRAME;
use p2p_peer::{Streams, stream::FRAME_MAX};
use p2p_proto::{
    health::health_server::HealthServer,
    v1::{
        auth_service_server::AuthServiceServer, cluster_service_server::ClusterServiceServer,
        enrollment_service_server::EnrollmentServiceServer, gossip_service_server::GossipServiceServer,
        link_service_server::LinkServiceServer, peer_service_server::PeerServiceServer,
        queue_service_server::QueueServiceServer, registry_service_server::RegistryServiceServer,
        rpc_service_server::RpcServiceServer, session_service_server::SessionServiceServer,
        system_service_server::SystemServiceServer,
        token_exchange_service_server::TokenExchangeServiceServer, trust_service_server::TrustServiceServer,
        upstream_service_server::UpstreamServiceServer,
    },
};
use p2p_proxy::{
    insight::Insight,
    limit::Limits,
    registry::{LocalService, Registry, ServiceError},
    router::Router,
    upstream::Upstreams,
};
use p2p_schema::Schema;
use p2p_telemetry::trace::Tracer;
use p2p_transport::{
    error::{Fault, Reason},
    shutdown::ShutdownWatch,
};
use p2p_types::{NodeId, Principal, Role, SpiffeId};
use std::sync::Arc;
use tonic::{Extensions, Status};
use tonic_reflection::pb::{v1, v1alpha};

/// The method for generic calls.
pub(crate) const CALL: &str = "p2p.v1.RpcService/Call";
/// The method for generic calls to many nodes.
const BROADCAST: &str = "p2p.v1.RpcService/Broadcast";

/// Maximum size of a request to EnrollmentService, in bytes: a signing request or a grant, with names.
const MAX_ENROLMENT_BYTES: usize = 64 * 1024;

/// Maximum size of a request to AuthService or TokenExchangeService, in bytes: a token or a scope.
const MAX_AUTH_BYTES: usize = 32 * 1024;

/// Maximum size of a request to Health, in bytes. Anybody may send one, and a small one could inflate to megabytes.
const MAX_HEALTH_BYTES: usize = 64 * 1024;

/// Maximum size of a request to RegistryService, in bytes: descriptors and a CA certificate.
const MAX_REGISTRATION_BYTES: usize = 2 * 1024 * 1024;

/// The parts that the built-in services use.
#[derive(Clone, Debug)]
pub(crate) struct NodeContext {
    /// Facts that do not change while the node runs.
    pub facts: Arc<NodeFacts>,
    /// Gossip.
    pub gossip: Gossip,
    /// Joining.
    pub enrolment: Arc<Enrolment>,
    /// Revocations.
    pub revocations: Arc<Revocations>,
    /// Signing of access tokens.
    pub issuer: Arc<Issuer>,
    /// Rotation of the CA.
    pub rotation: Arc<Rotation>,
    /// Routing.
    pub router: Arc<Router>,
    /// The methods and their providers.
    pub registry: Arc<Registry>,
    /// Authentication and access policy.
    pub auth: Arc<Auth>,
    /// The statistics and records of calls.
    pub insight: Arc<Insight>,
    /// Traces.
    pub tracer: Tracer,
    /// Request limits, by which generic calls are also charged for their targets.
    pub limits: Arc<Limits>,
    /// The audit log.
    pub audit: Arc<Audit>,
    /// Generic calls.
    pub generic: generic::GenericCalls,
    /// Processes behind this node.
    pub upstreams: Arc<Upstreams>,
    /// Peer streams.
    pub streams: Arc<Streams>,
    /// The stop signal.
    pub shutdown: ShutdownWatch,
    /// Maximum size of a message in a generic call, in bytes.
    pub max_message_bytes: usize,
    /// The configuration in force, and a way to reload it.
    pub running: Running,
}

/// All built-in services.
///
/// # Errors
///
/// If our own descriptors do not describe our own services, which is a bug.
pub(crate) fn built_in(context: &NodeContext) -> Result<Vec<LocalService>, ServiceError> {
    let ours = Arc::new(Schema::built_in(p2p_proto::DESCRIPTORS));
    let reflect_v1 = Arc::new(Schema::built_in(v1::FILE_DESCRIPTOR_SET));
    let reflect_alpha = Arc::new(Schema::built_in(v1alpha::FILE_DESCRIPTOR_SET));
    let limit = context.max_message_bytes;
    // Leaves room for the frame around the largest message.
    let call = RpcServiceServer::new(call::CallService(context.clone()))
        .max_decoding_message_size(limit.saturating_add(4096))
        .max_encoding_message_size(limit.saturating_add(4096));
    let gossip = GossipServiceServer::new(gossip::GossipFrames(context.gossip.clone()))
        .max_decoding_message_size(MAX_FRAME);
    let peers =
        PeerServiceServer::new(peer::PeerCalls(context.streams.clone())).max_decoding_message_size(FRAME_MAX);
    let relay = p2p_proto::v1::relay_service_server::RelayServiceServer::new(relay::Relay::new(context))
        .max_decoding_message_size(p2p_peer::relay::DATA_MAX + 16);
    let sessions = SessionServiceServer::new(session::Sessions(context.gossip.clone()))
        .max_decoding_message_size(p2p_peer::reauth::PROOF_MAX);
    let upstreams = UpstreamServiceServer::new(upstream::ServerConnections(context.upstreams.clone()))
        .max_decoding_message_size(upstream::REQUEST_MAX);
    let queue = QueueServiceServer::new(queue::Tickets(context.router.clone()))
        .max_decoding_message_size(queue::REQUEST_MAX);
    let links = LinkServiceServer::new(link::Links(context.gossip.pool().clone()))
        .max_decoding_message_size(link::REQUEST_MAX);
    let trust = TrustServiceServer::new(trust::Trust(context.clone()));
    let cluster = ClusterServiceServer::new(cluster::Cluster(context.clone()));
    let registry = RegistryServiceServer::new(registry::Methods(context.clone()))
        .max_decoding_message_size(MAX_REGISTRATION_BYTES);
    let system = SystemServiceServer::new(system::System::new(context.clone()));
    let enrollment = EnrollmentServiceServer::new(enrollment::Enrollment {
        enrolment: context.enrolment.clone(),
        rotation: context.rotation.clone(),
        gossip: context.gossip.clone(),
    })
    .max_decoding_message_size(MAX_ENROLMENT_BYTES);
    let join_tokens = p2p_proto::v1::join_token_service_server::JoinTokenServiceServer::new(
        join_token::JoinTokens(context.enrolment.clone()),
    )
    .max_decoding_message_size(MAX_ENROLMENT_BYTES);
    let auth =
        AuthServiceServer::new(auth::AccessTokens(context.clone())).max_decoding_message_size(MAX_AUTH_BYTES);
    let exchange = TokenExchangeServiceServer::new(exchange::TokenExchange::new(context.clone()))
        .max_decoding_message_size(MAX_AUTH_BYTES);
    let insight =
        p2p_proto::v1::insight_service_server::InsightServiceServer::new(insight::Insights(context.clone()));
    let reflection = reflection::Reflection {
        router: context.router.clone(),
        registry: context.registry.clone(),
        auth: context.auth.clone(),
    };
    let reflection_v1 = v1::server_reflection_server::ServerReflectionServer::new(reflection.clone());
    let reflection_alpha = v1alpha::server_reflection_server::ServerReflectionServer::new(reflection);
    let health = HealthServer::new(health::Health {
        registry: context.registry.clone(),
        shutdown: context.shutdown.clone(),
    });
    Ok(vec![
        LocalService::new(gossip, ours.clone())?,
        LocalService::new(peers, ours.clone())?,
        LocalService::new(relay, ours.clone())?,
        LocalService::new(sessions, ours.clone())?,
        LocalService::new(upstreams, ours.clone())?,
        LocalService::new(queue, ours.clone())?,
        LocalService::new(links, ours.clone())?,
        LocalService::new(decompressing!(trust), ours.clone())?,
        LocalService::new(decompressing!(cluster), ours.clone())?,
        LocalService::new(decompressing!(registry), ours.clone())?,
        LocalService::new(decompressing!(call), ours.clone())?,
        LocalService::new(decompressing!(insight), ours.clone())?,
        LocalService::new(decompressing!(auth), ours.clone())?,
        LocalService::new(decompressing!(exchange), ours.clone())?,
        LocalService::new(decompressing!(enrollment), ours.clone())?,
        LocalService::new(decompressing!(join_tokens), ours.clone())?,
        LocalService::new(decompressing!(system), ours.clone())?,
        LocalService::new(decompressing!(health.max_decoding_message_size(MAX_HEALTH_BYTES)), ours)?,
        LocalService::new(decompressing!(reflection_v1), reflect_v1)?,
        LocalService::new(decompressing!(reflection_alpha), reflect_alpha)?,
    ])
}

/// Refuses what only coordinators can do, and names the coordinators.
fn coordinator_only(context: &NodeContext) -> Result<(), Fault> {
    let facts = &context.facts;
    if context.revocations.is_evicted(&facts.node) {
        return Err(Fault::new(
            Reason::Precondition,
            format!("{} is evicted, so other nodes ignore it; ask another coordinator", facts.node),
        ));
    }
    if facts.role == Role::Coordinator {
        return Ok(());
    }
    let own = SpiffeId::new(context.gossip.cluster().clone(), facts.role, facts.node.clone());
    Err(not_coordinator(&own, "", &context.gossip.view().borrow()))
}

/// Refuses unless this node is a coordinator that the root has certified. Other members refuse any other in
/// [`from_root_coordinator`].
fn root_coordinator_only(context: &NodeContext) -> Result<(), Fault> {
    let identity = context.gossip.pool().identity().current();
    p2p_auth::check_acts_for_admins(identity.spiffe(), &context.gossip.view().borrow())?;
    coordinator_only(context)
}

/// Records for the audit log what an act concerns; never a secret.
fn note(extensions: &Extensions, text: impl FnOnce() -> String) {
    if let Some(note) = extensions.get::<AuditNote>() {
        note.set(text());
    }
}

/// Records for the audit log what an act has made; never a secret.
fn note_made(extensions: &Extensions, text: &str) {
    if let Some(note) = extensions.get::<AuditNote>() {
        note.set_made(text);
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

/// Like [`from_coordinator`], but also refuses a coordinator that has joined. Such a coordinator cannot make an admin, so its
/// word that one has asked counts for nothing.
fn from_root_coordinator(extensions: &Extensions) -> Result<(), Status> {
    from_coordinator(extensions)?;
    if caller(extensions)?
        .connection
        .certificate()
        .is_some_and(|certificate| p2p_auth::has_joined(certificate))
    {
        return Err(Fault::new(Reason::Denied, "a coordinator that has joined may not call this").to_status());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// They are only read when somebody asks for them, and must be valid then.
    #[test]
    fn the_schemas_of_built_in_services_are_valid() {
        for set in [p2p_proto::DESCRIPTORS, v1::FILE_DESCRIPTOR_SET, v1alpha::FILE_DESCRIPTOR_SET] {
            Schema::decode(set).expect("valid");
        }
    }

    #[test]
    fn every_method_of_the_system_has_its_row_in_the_table_of_access() {
        let ours = Schema::built_in(p2p_proto::DESCRIPTORS);
        for service in [
            "Auth",
            "Cluster",
            "Enrollment",
            "Gossip",
            "Insight",
            "Peer",
            "Policy",
            "Registry",
            "Rpc",
            "System",
            "TokenExchange",
        ] {
            let name = format!("p2p.v1.{service}Service").parse().expect("a name");
            for method in ours.methods(&name).expect("its methods") {
                let path = method.path.as_str();
                assert!(p2p_auth::policy::is_listed(path), "{path} is missing from the table");
            }
        }
    }
}
