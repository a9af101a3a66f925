//! Schemas of services, and translation between JSON and their messages.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! | file | contents |
//! |---|---|
//! | [`descriptors`] | reading descriptor sets from untrusted sources |
//! | `compile` | .proto files to a descriptor set, without protoc |
//! | `sources` | reading those files within limits |
//! | `rename` | new names for an encoded file and its imports |
//! | `editions` | rewriting .proto files in an edition as proto2 or proto3 |
//! | [`json`] | conversion between proto3 JSON and encoded messages |
//! | `any` | the kinds of `google.protobuf.Any` that prost-reflect lacks |
//! | `non_finite` | NaN and the infinities in JSON |
//! | `details` | the details of a gRPC error, and their standard types |
//! | `outline` | the services in a descriptor set, without reading the rest |
//! | [`cache`] | schemas of other nodes |
//!
//! `router/descriptors.rs` of `p2p-proxy` fetches the schemas of other nodes.

mod any;
pub mod cache;
pub mod compile;
pub mod descriptors;
pub mod details;
mod editions;
pub mod json;
mod non_finite;
mod outline;
pub mod rename;
pub mod sources;

pub use cache::SchemaCache;
pub use descriptors::Comments;
pub use json::{decode_json, encode_json};

use bytes::Bytes;
use p2p_types::method::{MethodInfo, MethodPath, ServiceName};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use std::{collections::BTreeMap, sync::OnceLock};

/// The maximum size of a descriptor set from another node, in bytes.
pub const MAX_DESCRIPTOR_BYTES: usize = 2 * 1024 * 1024;
/// The maximum size of the descriptor set of a node's own service, in bytes.
pub const MAX_SERVICE_BYTES: usize = 1024 * 1024;
/// The maximum number of files in that set.
pub const MAX_SERVICE_FILES: usize = 256;

/// Why a descriptor set was refused.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    /// Not a `FileDescriptorSet`.
    #[error("the descriptor set cannot be decoded: {0}")]
    Unreadable(String),
    /// The set's files do not fit together.
    #[error("the descriptor set is unusable: {0}")]
    Descriptors(#[from] prost_reflect::DescriptorError),
    /// A file imports itself, directly or indirectly.
    #[error("the descriptor set is unusable: {0} imports itself")]
    ImportCycle(String),
    /// Two files have the same name.
    #[error("the descriptor set is unusable: {0} is in it twice")]
    Twice(String),
    /// A file is in an edition of Protobuf whose defaults are not known.
    #[error(
        "the descriptor set is unusable: {0} is in an edition of Protobuf other than 2023, 2024 and 2026"
    )]
    Edition(String),
    /// The set exceeds a limit.
    #[error("the descriptor set is too large: it has more than {limit} {what}")]
    TooMany {
        /// What there is too much of.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// The service is not in the set.
    #[error("the descriptor set has no service {0}")]
    NoService(ServiceName),
    /// A method's name is invalid.
    #[error("service {0} has a method with an invalid name")]
    Method(ServiceName),
}

/// The descriptors of one or more services, as published by their provider.
#[derive(Clone, Debug)]
pub struct Schema {
    encoded: Bytes,
    digest: OnceLock<[u8; 32]>,
    contents: OnceLock<Contents>,
}

/// A descriptor set that was read.
#[derive(Clone, Debug)]
struct Contents {
    pool: DescriptorPool,
    /// The encoded files by name.
    files: BTreeMap<Box<str>, Bytes>,
}

impl Schema {
    /// Decodes a `google.protobuf.FileDescriptorSet` that contains all its imports. Drops the comments of the .proto files.
    pub fn decode(encoded: impl Into<Bytes>) -> Result<Self, SchemaError> {
        Self::decode_with(encoded, Comments::Drop)
    }

    /// Like [`Self::decode`], with a choice to keep the comments.
    pub fn decode_with(encoded: impl Into<Bytes>, comments: Comments) -> Result<Self, SchemaError> {
        let encoded = encoded.into();
        let contents = descriptors::read(&encoded, comments)?;
        let digest = sha256(&encoded);
        Ok(Self { encoded, digest: digest.into(), contents: contents.into() })
    }

    /// A set that is part of this program, and thus known to be usable. It is decoded only on first use: decoding the sets of all
    /// built-in services at once would take almost half of a node's start, and a tenth of its memory.
    pub fn built_in(encoded: &'static [u8]) -> Self {
        Self { encoded: Bytes::from_static(encoded), digest: OnceLock::new(), contents: OnceLock::new() }
    }

    fn contents(&self) -> &Contents {
        let read =
            || descriptors::read(&self.encoded, Comments::Drop).expect("our own descriptors are valid");
        self.contents.get_or_init(read)
    }

    /// The original bytes of the file `name`.
    pub fn file(&self, name: &str) -> Option<&Bytes> {
        self.contents().files.get(name)
    }

    /// The original bytes of the set.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// SHA-256 of [`Self::encoded`].
    pub fn digest(&self) -> [u8; 32] {
        *self.digest.get_or_init(|| sha256(&self.encoded))
    }

    /// The descriptors.
    pub fn pool(&self) -> &DescriptorPool {
        &self.contents().pool
    }

    /// The methods of a service.
    pub fn methods(&self, service: &ServiceName) -> Result<Vec<MethodInfo>, SchemaError> {
        outline::methods(&self.encoded, service)
    }

    /// The descriptor of a method.
    pub fn method(&self, path: &MethodPath) -> Option<MethodDescriptor> {
        self.service(path.service())?.methods().find(|method| method.name() == path.method())
    }

    /// The descriptor of a service, whose full name may begin with a namespace.
    pub fn service(&self, name: &str) -> Option<prost_reflect::ServiceDescriptor> {
        // Descriptors know no namespaces, so the name is also tried without its first part.
        let bare = || self.pool().get_service_by_name(name.split_once('.')?.1);
        self.pool().get_service_by_name(name).or_else(bare)
    }
}

/// The SHA-256 digest of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    let mut out = [0; 32];
    out.copy_from_slice(digest.as_ref());
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_types::method::{Idempotency, StreamingKind};

    fn schema() -> Schema {
        Schema::built_in(p2p_proto::DESCRIPTORS)
    }

    #[test]
    fn the_methods_are_those_that_the_descriptors_describe() {
        let schema = schema();
        let (mut kinds, mut repeatable) = (std::collections::BTreeSet::new(), 0);
        for service in schema.pool().services() {
            let name = service.full_name().parse().expect("a name");
            let methods = schema.methods(&name).expect("known");
            assert_eq!(methods.len(), service.methods().len());
            for (method, described) in methods.iter().zip(service.methods()) {
                assert_eq!(method.path.method(), described.name());
                let streams = match method.streaming {
                    StreamingKind::Unary | StreamingKind::Unspecified => (false, false),
                    StreamingKind::Server => (false, true),
                    StreamingKind::Client => (true, false),
                    StreamingKind::Bidi => (true, true),
                };
                assert_eq!(streams, (described.is_client_streaming(), described.is_server_streaming()));
                kinds.insert(method.streaming.as_str());
                let options = described.method_descriptor_proto().options.as_ref();
                let declared = options.is_some_and(|options| options.idempotency_level.is_some());
                assert_eq!(method.idempotency != Idempotency::Unknown, declared, "{}", method.path);
                repeatable += usize::from(declared);
            }
        }
        assert!(kinds.len() >= 3 && repeatable > 0, "{kinds:?}");
        let echo = schema.methods(&"p2p.v1.SystemService".parse().expect("a name")).expect("known");
        let echo = echo.iter().find(|method| method.path.method() == "Echo").expect("Echo");
        assert_eq!(echo.idempotency, Idempotency::NoSideEffects);
    }
}
