//! Schemas of services on other nodes: fetched from a provider, verified against the digest in its signed record, and cached.
//!
//! A record carries only the digest. This node needs the descriptors themselves to translate JSON calls, and to answer
//! reflection.

use super::with_deadline;
use crate::registry::{Endpoint, Method, Registry};
use bytes::Bytes;
use p2p_balancer::Condition;
use p2p_peer::PeerPool;
use p2p_proto::v1::{GetDescriptorsRequest, registry_service_client::RegistryServiceClient};
use p2p_schema::{MAX_DESCRIPTOR_BYTES, Schema, cache::DecodeResult, sha256};
use p2p_telemetry::Metrics;
use p2p_transport::error::{Fault, Reason};
use prometheus_client::metrics::counter::Counter;
use std::{sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::Instant};

/// Timeout for fetching descriptors from other nodes, over all providers.
const DESCRIPTOR_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each provider.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of providers that are tried for the same descriptors.
const PROVIDERS_MAX: usize = 3;
/// The maximum number of concurrent fetches.
const FETCHES_MAX: usize = 8;

/// Finds the schemas of services.
#[derive(Debug)]
pub(super) struct Descriptors {
    registry: Arc<Registry>,
    pool: Arc<PeerPool>,
    fetches: Semaphore,
    refused: Counter,
}

impl Descriptors {
    pub(super) fn new(registry: Arc<Registry>, pool: Arc<PeerPool>, metrics: &Metrics) -> Self {
        let refused = metrics.create(
            "descriptors_refused",
            "Descriptors of other nodes that are unusable or do not match the published digest",
        );
        Self { registry, pool, fetches: Semaphore::new(FETCHES_MAX), refused }
    }

    /// The schema of the service of `method`. This node's own schema is used if it is built in or has the wanted digest;
    /// otherwise the schema comes from the cache or from a provider.
    pub(super) async fn schema(&self, method: &Method) -> Result<Arc<Schema>, Fault> {
        let service = method.info.path.service();
        if let Some(local) = self.registry.local().get(service)
            && (local.name.is_reserved()
                || method.descriptor_digest.is_some_and(|digest| local.digest() == Some(digest)))
        {
            return Ok(local.schema.clone());
        }
        let digest = method.descriptor_digest.ok_or_else(|| self.no_schema(method))?;
        if let Some(cached) = self.cached_schema(service, &digest) {
            return cached;
        }
        let fetched = async {
            let _permit = self.fetches.acquire().await.map_err(Fault::internal)?;
            // It may have been fetched while waiting for the permit.
            match self.cached_schema(service, &digest) {
                Some(cached) => cached,
                None => self.fetch(method, digest).await,
            }
        };
        with_deadline(Some(Instant::now() + DESCRIPTOR_TIMEOUT), fetched).await?
    }

    /// Why a method has no descriptors, and how to add them.
    fn no_schema(&self, method: &Method) -> Fault {
        let (path, service) = (&method.info.path, method.info.path.service());
        if !method.protocol().is_grpc() {
            let protocol = method.protocol().as_str();
            let message = format!(
                "{service} speaks {protocol} and has no schema; reach it through a listener, or `p2pctl services connect`"
            );
            let metadata = Some(Box::new(("protocol", protocol.to_owned())));
            return Fault { metadata, ..Fault::new(Reason::Unknown, message) };
        }
        // A provider that is starting has not learned its methods yet.
        if method.providers.is_empty() && method.instances.is_empty() {
            return self.registry.no_provider(path);
        }
        let advice =
            "register it with --proto FILE or --descriptors FILE (proto or descriptors in services:)";
        if self.registry.table().method_of(service).is_some() {
            let mut fault = self.registry.unknown(path.as_wire());
            fault.message =
                format!("{} (if the schema of {service} is out of date, {advice})", fault.message);
            return fault;
        }
        let message = format!(
            "{service} has no schema, so only clients with their own stubs can call it; enable gRPC reflection in its process (its node logs why that fails), or {advice}"
        );
        Fault::new(Reason::NotFound, message)
    }

    /// The cached result for `digest`, if it was fetched before.
    fn cached_schema(&self, service: &str, digest: &[u8; 32]) -> Option<Result<Arc<Schema>, Fault>> {
        let decoded = self.registry.schemas().get(digest)?;
        Some(decoded.map_err(|reason| unusable(service, &reason)))
    }

    /// Tries providers in turn, the unreachable last, until a provider sends descriptors that match `digest`. Caches the result,
    /// even if the descriptors are unusable. If no provider sends them, returns the last fault.
    async fn fetch(&self, method: &Method, digest: [u8; 32]) -> Result<Arc<Schema>, Fault> {
        let service = method.info.path.service();
        let mut last_fault = self.registry.no_provider(&method.info.path);
        let mut providers = method.described().providers.to_vec();
        let view = self.registry.cluster();
        providers.retain(|provider| {
            let record =
                view.members.get(&provider.node).and_then(|member| member.records.services.get(service));
            record.is_some_and(|record| !record.descriptor_digest.is_empty())
        });
        providers.sort_by_cached_key(|provider| provider.condition() == Condition::Unreachable);
        for provider in providers.iter().take(PROVIDERS_MAX) {
            let deadline = Some(Instant::now() + PROVIDER_TIMEOUT);
            let encoded = match with_deadline(deadline, self.fetch_from(provider, service)).await {
                Ok(Ok(encoded)) => encoded,
                Ok(Err(fault)) | Err(fault) => {
                    last_fault = fault;
                    continue;
                }
            };
            let Some(decoded) = verify_and_decode(digest, encoded, &self.refused) else {
                let node = &provider.node;
                last_fault = Fault::new(
                    Reason::ProviderGarbled,
                    format!("node {node} sent descriptors of {service} other than those published"),
                );
                continue;
            };
            self.registry.schemas().insert(digest, decoded.clone());
            return decoded.map_err(|reason| {
                p2p_types::warn!(service, provider = %provider.node, error = %reason, "unusable descriptors");
                unusable(service, &reason)
            });
        }
        Err(last_fault)
    }

    async fn fetch_from(&self, provider: &Endpoint, service: &str) -> Result<Bytes, Fault> {
        let connection = self
            .pool
            .connection_for_call(&provider.node, provider.address)
            .await
            .map_err(|error| Fault::new(Reason::ProviderUnreachable, error.to_string()))?;
        let mut request = tonic::Request::new(GetDescriptorsRequest {
            service: service.to_owned(),
            ..GetDescriptorsRequest::default()
        });
        // The call is marked as forwarded, so the provider sends its own descriptors or refuses, and contacts no further node.
        request.metadata_mut().insert("p2p-hop", tonic::metadata::MetadataValue::from_static("1"));
        let response = RegistryServiceClient::new(connection.channel())
            .max_decoding_message_size(MAX_DESCRIPTOR_BYTES)
            .get_descriptors(request)
            .await?;
        Ok(response.into_inner().file_descriptor_set)
    }
}

fn unusable(service: &str, reason: &str) -> Fault {
    Fault::new(Reason::ProviderGarbled, format!("the descriptors of {service} cannot be used: {reason}"))
}

/// Parses the descriptors that a provider sent for `digest`, and counts a refusal in `refused`. Returns `None` if they do
/// not match the digest.
fn verify_and_decode(digest: [u8; 32], encoded: Bytes, refused: &Counter) -> Option<DecodeResult> {
    if sha256(&encoded) != digest {
        refused.inc();
        return None;
    }
    Some(Schema::decode(encoded).map(Arc::new).map_err(|error| {
        refused.inc();
        Arc::from(error.to_string())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;
    use prost_types::{FileDescriptorProto, FileDescriptorSet};

    #[test]
    fn descriptors_must_match_their_digest_and_be_usable() {
        let refused = Counter::default();
        let good = Bytes::from_static(p2p_proto::DESCRIPTORS);
        assert!(
            verify_and_decode(sha256(&good), good.clone(), &refused).is_some_and(|decoded| decoded.is_ok())
        );
        assert_eq!(refused.get(), 0);
        assert!(verify_and_decode([0; 32], good, &refused).is_none(), "not those published");
        // The digest is right, but the set would overflow the stack of the descriptor library.
        let circle = FileDescriptorProto {
            name: Some("a.proto".to_owned()),
            dependency: vec!["a.proto".to_owned()],
            public_dependency: vec![0],
            ..FileDescriptorProto::default()
        };
        let bomb: Bytes = FileDescriptorSet { file: vec![circle] }.encode_to_vec().into();
        let reason =
            verify_and_decode(sha256(&bomb), bomb, &refused).expect("those published").expect_err("unusable");
        assert!(reason.contains("imports itself"), "{reason}");
        assert_eq!(refused.get(), 2);
    }
}
