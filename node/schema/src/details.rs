//! The details of a gRPC error: the messages in `grpc-status-details-bin`, such as `google.rpc.BadRequest`.

use crate::{Schema, decode_json, descriptors, rename::rename};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::DescriptorPool;
use prost_types::Any;
use serde_json::{Value, json};
use std::sync::{Arc, LazyLock};

/// The largest detail that is converted, in bytes of JSON.
const DETAIL_MAX_BYTES: usize = 1024 * 1024;

static STANDARD_TYPES: LazyLock<Arc<Schema>> = LazyLock::new(|| {
    let set = Bytes::from_static(tonic_types::pb::FILE_DESCRIPTOR_SET);
    let files = descriptors::split(&set).expect("tonic's descriptors are valid");
    let files = files.iter().map(|file| rename(file, usual_name)).collect();
    Arc::new(Schema::decode(descriptors::join(files)).expect("tonic's descriptors are valid"))
});

/// The name under which clients know a file of `google.rpc`. tonic leaves out the folder. `None` if `file` has its folder, and
/// so keeps its name.
fn usual_name(file: &str) -> Option<String> {
    if file.contains('/') { None } else { Some(format!("google/rpc/{file}")) }
}

/// The descriptors of `google.rpc`. Services use these types in errors without importing them.
pub fn standard_types() -> Arc<Schema> {
    Arc::clone(&STANDARD_TYPES)
}

/// The details in an encoded `google.rpc.Status`, as proto3 JSON with `@type`. Their types are looked up in the `service`'s
/// descriptors, and then among the standard types. Any other detail has its bytes in `value`, in base64.
pub fn to_json(status: &[u8], service: Option<&DescriptorPool>) -> Vec<Value> {
    let Ok(status) = tonic_types::Status::decode(status) else { return Vec::new() };
    let mut details = Vec::new();
    for detail in status.details {
        let mut fields = fields(&detail, service).unwrap_or_else(|| json!(STANDARD.encode(&detail.value)));
        // Well-known types such as Duration are no JSON objects either.
        if !fields.is_object() {
            fields = json!({"value": fields});
        }
        fields["@type"] = detail.type_url.into();
        details.push(fields);
    }
    details
}

/// `detail` as JSON, if its type is known and its bytes are of that type.
fn fields(detail: &Any, service: Option<&DescriptorPool>) -> Option<Value> {
    let name = detail.type_url.rsplit('/').next()?;
    let own = service.and_then(|pool| pool.get_message_by_name(name));
    let message = own.or_else(|| STANDARD_TYPES.pool().get_message_by_name(name))?;
    let Ok(Some(json)) = decode_json(&message, detail.value.clone().into(), DETAIL_MAX_BYTES) else {
        return None;
    };
    serde_json::from_str(&json).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic_types::pb::{BadRequest, bad_request::FieldViolation};

    fn status(name: &str, value: Vec<u8>) -> Vec<u8> {
        let detail = Any { type_url: format!("type.googleapis.com/{name}"), value };
        tonic_types::Status { code: 3, message: String::new(), details: vec![detail] }.encode_to_vec()
    }

    #[test]
    fn a_standard_detail_needs_no_descriptors() {
        let violation = FieldViolation { field: "sku".to_owned(), ..FieldViolation::default() };
        let detail = BadRequest { field_violations: vec![violation] };
        let details = to_json(&status("google.rpc.BadRequest", detail.encode_to_vec()), None);
        assert_eq!(details[0]["@type"], "type.googleapis.com/google.rpc.BadRequest");
        assert_eq!(details[0]["fieldViolations"][0]["field"], "sku");
    }

    #[test]
    fn another_detail_is_decoded_only_with_the_descriptors_of_its_service() {
        let echo = p2p_proto::v1::EchoRequest { message: "hi".to_owned() };
        let status = status("p2p.v1.EchoRequest", echo.encode_to_vec());
        let service = Schema::built_in(p2p_proto::DESCRIPTORS);
        assert_eq!(to_json(&status, Some(service.pool()))[0]["message"], "hi");
        assert_eq!(to_json(&status, None)[0]["value"], "CgJoaQ==");
    }

    #[test]
    fn a_malformed_detail_keeps_its_bytes() {
        assert_eq!(to_json(&status("google.rpc.BadRequest", vec![0xff]), None)[0]["value"], "/w==");
        assert!(to_json(&[0xff], None).is_empty());
    }
}
