//! Builds the built-in services: gives each its handles, and the limits of its messages.

use super::parts::Parts;
use crate::{
    diagnose::node::Examiner,
    rpc::{
        auth::AccessTokens,
        call::CallService,
        cluster::Cluster,
        enrollment::Enrollment,
        exchange::TokenExchange,
        gossip::GossipFrames,
        health::Health,
        insight::Insights,
        join_token::JoinTokens,
        link::{self, Links},
        peer::PeerCalls,
        policy::{Explainer, Policies},
        queue::{self, Tickets},
        reflection::Reflection,
        registry::Methods,
        relay::Relay,
        services::DeployLeases,
        session::Sessions,
        system::System,
        token_records::TokenRecords,
        trust::Trust,
        tunnel_end::TunnelEnd,
        upstream::{self, ServerConnections},
    },
    server::stop::in_flight::InFlight,
};
use p2p_cluster::policy::PolicyStore;
use p2p_config::Config;
use p2p_gossip::wire::MAX_FRAME;
use p2p_peer::stream::FRAME_MAX;
use p2p_proto::{
    health::health_server::HealthServer,
    v1::{
        auth_service_server::AuthServiceServer, cluster_service_server::ClusterServiceServer,
        enrollment_service_server::EnrollmentServiceServer, gossip_service_server::GossipServiceServer,
        insight_service_server::InsightServiceServer, join_token_service_server::JoinTokenServiceServer,
        link_service_server::LinkServiceServer, peer_service_server::PeerServiceServer,
        policy_service_server::PolicyServiceServer, queue_service_server::QueueServiceServer,
        registry_service_server::RegistryServiceServer, relay_service_server::RelayServiceServer,
        rpc_service_server::RpcServiceServer, session_service_server::SessionServiceServer,
        system_service_server::SystemServiceServer,
        token_exchange_service_server::TokenExchangeServiceServer,
        token_record_service_server::TokenRecordServiceServer, trust_service_server::TrustServiceServer,
        tunnel_end_service_server::TunnelEndServiceServer, upstream_service_server::UpstreamServiceServer,
    },
};
use p2p_proxy::registry::{LocalService, ServiceError};
use p2p_schema::Schema;
use std::sync::Arc;
use tonic_reflection::pb::{v1, v1alpha};

/// Maximum size of a request to EnrollmentService, in bytes: a signing request or a grant, with names.
const MAX_ENROLMENT_BYTES: usize = 64 * 1024;

/// Maximum size of a request to AuthService or another service for tokens, in bytes: a token or a scope.
const MAX_AUTH_BYTES: usize = 32 * 1024;

/// Maximum size of a request to Health, in bytes. Anybody may send one, and a small one could inflate to megabytes.
const MAX_HEALTH_BYTES: usize = 64 * 1024;

/// Maximum size of a request to RegistryService, in bytes: descriptors and a CA certificate.
const MAX_REGISTRATION_BYTES: usize = 2 * 1024 * 1024;

/// Callers may compress whatever they send. tonic applies the size limits to the result, too.
macro_rules! decompressing {
    ($server:expr) => {
        $server
            .accept_compressed(tonic::codec::CompressionEncoding::Gzip)
            .accept_compressed(tonic::codec::CompressionEncoding::Deflate)
    };
}

/// All built-in services.
///
/// # Errors
///
/// If our own descriptors do not describe our own services, which is a bug.
pub(super) fn services(
    parts: &Parts,
    config: &Config,
    policy_store: Arc<PolicyStore>,
    in_flight: InFlight,
) -> Result<Vec<LocalService>, ServiceError> {
    let own_schema = Arc::new(Schema::built_in(p2p_proto::DESCRIPTORS));
    let mut services = between_nodes(parts, config, in_flight, &own_schema)?;
    services.extend(for_clients(parts, config, policy_store, &own_schema)?);
    services.extend(standard(parts, own_schema)?);
    Ok(services)
}

/// The services that only other nodes call.
fn between_nodes(
    parts: &Parts,
    config: &Config,
    in_flight: InFlight,
    own_schema: &Arc<Schema>,
) -> Result<Vec<LocalService>, ServiceError> {
    let local = &parts.local;
    let pool = local.gossip.pool();
    let gossip = GossipServiceServer::new(GossipFrames { gossip: local.gossip.clone() })
        .max_decoding_message_size(MAX_FRAME);
    let peers = PeerServiceServer::new(PeerCalls { streams: pool.streams().clone() })
        .max_decoding_message_size(FRAME_MAX);
    let relay = Relay::new(local.id.clone(), pool.clone(), parts.shutdown.clone(), config);
    // The 16 bytes allow for the Protobuf encoding around the data.
    let relay = RelayServiceServer::new(relay).max_decoding_message_size(p2p_peer::relay::DATA_MAX + 16);
    let sessions = SessionServiceServer::new(Sessions { gossip: local.gossip.clone() })
        .max_decoding_message_size(p2p_peer::reauth::PROOF_MAX);
    let upstreams = UpstreamServiceServer::new(ServerConnections { upstreams: parts.upstreams.clone() })
        .max_decoding_message_size(upstream::REQUEST_MAX);
    let queue = QueueServiceServer::new(Tickets { router: parts.router.clone() })
        .max_decoding_message_size(queue::REQUEST_MAX);
    let links = LinkServiceServer::new(Links { local: local.clone(), pool: pool.clone() })
        .max_decoding_message_size(link::REQUEST_MAX);
    let tunnel_end = TunnelEndServiceServer::new(TunnelEnd::new(in_flight, pool.clone()));
    Ok(vec![
        LocalService::new(gossip, own_schema.clone())?,
        LocalService::new(peers, own_schema.clone())?,
        LocalService::new(relay, own_schema.clone())?,
        LocalService::new(sessions, own_schema.clone())?,
        LocalService::new(upstreams, own_schema.clone())?,
        LocalService::new(queue, own_schema.clone())?,
        LocalService::new(links, own_schema.clone())?,
        LocalService::new(decompressing!(tunnel_end), own_schema.clone())?,
    ])
}

/// The other services of `p2p.v1`.
fn for_clients(
    parts: &Parts,
    config: &Config,
    policy_store: Arc<PolicyStore>,
    own_schema: &Arc<Schema>,
) -> Result<Vec<LocalService>, ServiceError> {
    let trust =
        TrustServiceServer::new(Trust { local: parts.local.clone(), enrolment: parts.enrolment.clone() });
    let cluster = ClusterServiceServer::new(cluster(parts));
    let registry =
        RegistryServiceServer::new(methods(parts)).max_decoding_message_size(MAX_REGISTRATION_BYTES);
    // The margin is for the fields of the request that wrap the largest message.
    let call_limit = (config.rpc_max_message_bytes as usize).saturating_add(4096);
    let call = CallService { generic: parts.generic_calls(), gossip: parts.local.gossip.clone() };
    let call = RpcServiceServer::new(call)
        .max_decoding_message_size(call_limit)
        .max_encoding_message_size(call_limit);
    let insight = InsightServiceServer::new(insights(parts));
    let auth = AuthServiceServer::new(access_tokens(parts)).max_decoding_message_size(MAX_AUTH_BYTES);
    let exchange = TokenExchange::new(access_tokens(parts), parts.limits.clone(), parts.running.clone());
    let exchange = TokenExchangeServiceServer::new(exchange).max_decoding_message_size(MAX_AUTH_BYTES);
    let records = TokenRecords { local: parts.local.clone(), auth: parts.auth.clone() };
    let records = TokenRecordServiceServer::new(records).max_decoding_message_size(MAX_AUTH_BYTES);
    let enrollment =
        EnrollmentServiceServer::new(enrollment(parts)).max_decoding_message_size(MAX_ENROLMENT_BYTES);
    let join_tokens = JoinTokenServiceServer::new(JoinTokens { enrolment: parts.enrolment.clone() })
        .max_decoding_message_size(MAX_ENROLMENT_BYTES);
    let system = SystemServiceServer::new(system(parts));
    let policy = PolicyServiceServer::new(policies(parts, policy_store));
    Ok(vec![
        LocalService::new(decompressing!(trust), own_schema.clone())?,
        LocalService::new(decompressing!(cluster), own_schema.clone())?,
        LocalService::new(decompressing!(registry), own_schema.clone())?,
        LocalService::new(decompressing!(call), own_schema.clone())?,
        LocalService::new(decompressing!(insight), own_schema.clone())?,
        LocalService::new(decompressing!(auth), own_schema.clone())?,
        LocalService::new(decompressing!(exchange), own_schema.clone())?,
        LocalService::new(decompressing!(records), own_schema.clone())?,
        LocalService::new(decompressing!(enrollment), own_schema.clone())?,
        LocalService::new(decompressing!(join_tokens), own_schema.clone())?,
        LocalService::new(decompressing!(system), own_schema.clone())?,
        LocalService::new(decompressing!(policy), own_schema.clone())?,
    ])
}

/// The standard services of gRPC: health and reflection.
fn standard(parts: &Parts, own_schema: Arc<Schema>) -> Result<Vec<LocalService>, ServiceError> {
    let health = Health { registry: parts.registry.clone(), shutdown: parts.shutdown.clone() };
    let health = HealthServer::new(health).max_decoding_message_size(MAX_HEALTH_BYTES);
    let reflection = Reflection {
        router: parts.router.clone(),
        registry: parts.registry.clone(),
        auth: parts.auth.clone(),
    };
    let reflection_v1 = v1::server_reflection_server::ServerReflectionServer::new(reflection.clone());
    let reflection_alpha = v1alpha::server_reflection_server::ServerReflectionServer::new(reflection);
    let schema_v1 = Arc::new(Schema::built_in(v1::FILE_DESCRIPTOR_SET));
    let schema_alpha = Arc::new(Schema::built_in(v1alpha::FILE_DESCRIPTOR_SET));
    Ok(vec![
        LocalService::new(decompressing!(health), own_schema)?,
        LocalService::new(decompressing!(reflection_v1), schema_v1)?,
        LocalService::new(decompressing!(reflection_alpha), schema_alpha)?,
    ])
}

fn cluster(parts: &Parts) -> Cluster {
    Cluster {
        local: parts.local.clone(),
        auth: parts.auth.clone(),
        enrolment: parts.enrolment.clone(),
        registry: parts.registry.clone(),
        event_sources: parts.event_sources(),
        shutdown: parts.shutdown.clone(),
    }
}

fn methods(parts: &Parts) -> Methods {
    let leases = DeployLeases {
        local: parts.local.clone(),
        services: parts.user_services(),
        auth: parts.auth.clone(),
        router: parts.router.clone(),
    };
    Methods {
        local: parts.local.clone(),
        registry: parts.registry.clone(),
        router: parts.router.clone(),
        auth: parts.auth.clone(),
        running: parts.running.clone(),
        services: parts.user_services(),
        leases,
    }
}

fn insights(parts: &Parts) -> Insights {
    Insights {
        local: parts.local.clone(),
        insight: parts.insight.clone(),
        running: parts.running.clone(),
        statistics: parts.statistics(),
    }
}

fn access_tokens(parts: &Parts) -> AccessTokens {
    AccessTokens { local: parts.local.clone(), issuer: parts.issuer.clone(), auth: parts.auth.clone() }
}

fn enrollment(parts: &Parts) -> Enrollment {
    Enrollment {
        enrolment: parts.enrolment.clone(),
        rotation: parts.rotation.clone(),
        gossip: parts.local.gossip.clone(),
    }
}

fn system(parts: &Parts) -> System {
    let examiner = Examiner {
        local: parts.local.clone(),
        running: parts.running.clone(),
        policy: parts.policy_checks(),
        rotation: parts.rotation.clone(),
        enrolment: parts.enrolment.clone(),
    };
    System::new(
        parts.facts.clone(),
        parts.local.gossip.clone(),
        parts.registry.clone(),
        parts.running.clone(),
        examiner,
    )
}

fn policies(parts: &Parts, store: Arc<PolicyStore>) -> Policies {
    let explainer = Explainer {
        local: parts.local.clone(),
        auth: parts.auth.clone(),
        registry: parts.registry.clone(),
        router: parts.router.clone(),
        running: parts.running.clone(),
    };
    Policies::new(parts.local.clone(), parts.auth.clone(), store, parts.local_listeners(), explainer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The schemas are decoded only on their first use, and must be valid then.
    #[test]
    fn the_schemas_of_built_in_services_are_valid() {
        for set in [p2p_proto::DESCRIPTORS, v1::FILE_DESCRIPTOR_SET, v1alpha::FILE_DESCRIPTOR_SET] {
            Schema::decode(set).expect("valid");
        }
    }

    #[test]
    fn every_method_of_the_system_has_its_row_in_the_table_of_access() {
        let own_schema = Schema::built_in(p2p_proto::DESCRIPTORS);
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
            "TokenRecord",
        ] {
            let name = format!("p2p.v1.{service}Service").parse().expect("a name");
            for method in own_schema.methods(&name).expect("its methods") {
                let path = method.path.as_str();
                assert!(p2p_auth::policy::is_listed(path), "{path} is missing from the table");
            }
        }
    }
}
