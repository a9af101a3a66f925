//! The services in an encoded `google.protobuf.FileDescriptorSet`. Messages and comments, which are nearly all of it, are skipped.
//!
//! This lists the methods of a built-in service without building its pool of descriptors, which would slow down a node's start.

use super::{SchemaError, descriptors::unreadable};
use p2p_types::method::{Idempotency, MethodInfo, MethodPath, ServiceName, StreamingKind};
use prost::Message;
use prost_types::method_options::IdempotencyLevel;

// Each of these structs mirrors a message of google/protobuf/descriptor.proto, with only the fields that are needed here.

#[derive(Clone, PartialEq, Message)]
struct FileDescriptorSet {
    #[prost(message, repeated, tag = "1")]
    file: Vec<File>,
}

#[derive(Clone, PartialEq, Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    service: Vec<Service>,
}

#[derive(Clone, PartialEq, Message)]
struct Service {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    method: Vec<Method>,
}

#[derive(Clone, PartialEq, Message)]
struct Method {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "4")]
    options: Option<Options>,
    #[prost(bool, tag = "5")]
    client_streaming: bool,
    #[prost(bool, tag = "6")]
    server_streaming: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Options {
    #[prost(enumeration = "IdempotencyLevel", tag = "34")]
    idempotency_level: i32,
}

/// The methods of `service`.
pub(super) fn methods(encoded: &[u8], service: &ServiceName) -> Result<Vec<MethodInfo>, SchemaError> {
    let set = FileDescriptorSet::decode(encoded).map_err(unreadable)?;
    let described = find(&set, service.as_str()).ok_or_else(|| SchemaError::NoService(service.clone()))?;
    let mut methods = Vec::new();
    for method in &described.method {
        let path =
            MethodPath::new(service, &method.name).map_err(|_| SchemaError::Method(service.clone()))?;
        methods.push(MethodInfo { path, streaming: streaming(method), idempotency: idempotency(method) });
    }
    Ok(methods)
}

/// The first service in `set` with this full name.
fn find<'a>(set: &'a FileDescriptorSet, full_name: &str) -> Option<&'a Service> {
    set.file.iter().find_map(|file| {
        let name = name_within(&file.package, full_name)?;
        file.service.iter().find(|service| service.name == name)
    })
}

/// `full_name` without `package`, if the name is in that package.
fn name_within<'a>(package: &str, full_name: &'a str) -> Option<&'a str> {
    if package.is_empty() {
        return Some(full_name);
    }
    full_name.strip_prefix(package)?.strip_prefix('.')
}

fn streaming(method: &Method) -> StreamingKind {
    match (method.client_streaming, method.server_streaming) {
        (false, false) => StreamingKind::Unary,
        (false, true) => StreamingKind::Server,
        (true, false) => StreamingKind::Client,
        (true, true) => StreamingKind::Bidi,
    }
}

fn idempotency(method: &Method) -> Idempotency {
    match method.options.as_ref().map(Options::idempotency_level) {
        Some(IdempotencyLevel::NoSideEffects) => Idempotency::NoSideEffects,
        Some(IdempotencyLevel::Idempotent) => Idempotency::Idempotent,
        Some(IdempotencyLevel::IdempotencyUnknown) | None => Idempotency::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_found_by_its_full_name_also_without_a_package() {
        let service = |name: &str, method: &str| Service {
            name: name.to_owned(),
            method: vec![Method { name: method.to_owned(), ..Method::default() }],
        };
        let file = |package: &str, service| File { package: package.to_owned(), service: vec![service] };
        let file = vec![file("shop", service("S", "InPackage")), file("", service("S", "Alone"))];
        let set = FileDescriptorSet { file }.encode_to_vec();
        let found = |name: &str| {
            let methods = methods(&set, &name.parse().expect("a name")).ok()?;
            Some(methods.iter().map(|method| method.path.to_string()).collect::<Vec<_>>())
        };
        assert_eq!(found("S"), Some(vec!["S/Alone".to_owned()]));
        assert_eq!(found("shop.S"), Some(vec!["shop.S/InPackage".to_owned()]));
        assert_eq!([found("shop.T"), found("op.S"), found("shop")], [None, None, None]);
    }
}
