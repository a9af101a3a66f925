//! Conversion between proto3 JSON and encoded messages.

use crate::{any, non_finite::NonFiniteAsText};
use bytes::Bytes;
use p2p_transport::error::{Fault, Reason};
use prost::Message as _;
use prost_reflect::{
    DeserializeOptions, DynamicMessage, MessageDescriptor, ReflectMessage as _, SerializeOptions, Value,
};
use std::io;

/// The maximum nesting depth of messages in a response, including those packed in `google.protobuf.Any`. Needed because prost's
/// own limit starts anew in each `Any`, and the serializer recurses for each level.
const MAX_DEPTH: usize = 100;

/// Encodes the proto3 JSON of a request. Unknown fields are refused, since they are usually typos. The error names the field, in
/// its message and as the metadata `field`.
pub fn encode_json(message: &MessageDescriptor, json: &str) -> Result<Bytes, Fault> {
    let parsed = match parse(message, json) {
        Ok(parsed) => parsed,
        Err(fault) if lacks_field_of_any(&fault) => {
            let Ok(value) = serde_json::from_str(json) else { return Err(fault) };
            parse_with_standard_any(message, value)?
        }
        Err(fault) => return Err(fault),
    };
    Ok(parsed.encode_to_vec().into())
}

/// Whether prost-reflect has missed a field of an `Any`, which the standard JSON may leave out. No other message has fields that
/// can be missing.
fn lacks_field_of_any(fault: &Fault) -> bool {
    fault.message.contains("expected '@type' field") || fault.message.contains("expected 'value' field")
}

/// Parses JSON with the kinds of `Any` that prost-reflect lacks.
fn parse_with_standard_any(
    message: &MessageDescriptor,
    mut json: serde_json::Value,
) -> Result<DynamicMessage, Fault> {
    any::from_standard(&mut json, message);
    let mut parsed = parse(message, &json.to_string())?;
    // An `Any` without contents gets its empty URL back.
    any::replace_type_url(&mut parsed, any::PLACEHOLDER_URL, "");
    Ok(parsed)
}

fn parse(message: &MessageDescriptor, json: &str) -> Result<DynamicMessage, Fault> {
    let mut track = serde_path_to_error::Track::new();
    let mut reader = serde_json::Deserializer::from_str(json);
    let options = DeserializeOptions::new().deny_unknown_fields(true);
    let tracked = serde_path_to_error::Deserializer::new(&mut reader, &mut track);
    let decoded = DynamicMessage::deserialize_with_options(message.clone(), tracked, &options);
    let decoded = decoded
        .map_err(|error| invalid_json_fault(message, faulty_field_path(&track.path(), &error), &error))?;
    reader.end().map_err(|error| invalid_json_fault(message, None, &error))?;
    Ok(decoded)
}

/// The path of the field that caused `error`, such as `lines[2].amount`; `None` for the message as a whole.
fn faulty_field_path(path: &serde_path_to_error::Path, error: &serde_json::Error) -> Option<String> {
    let path = path.to_string();
    // A question mark stands for an unknown part of the path.
    let path = path.split('?').next().unwrap_or_default().trim_end_matches('.');
    // The path ends before an unknown field, but prost-reflect's message names it.
    let unknown = unknown_field(error);
    if path.is_empty() {
        return unknown;
    }
    match unknown {
        Some(name) if path.rsplit('.').next() != Some(name.as_str()) => Some(format!("{path}.{name}")),
        Some(_) | None => Some(path.to_owned()),
    }
}

/// The name of the unknown field that `error` reports, by prost-reflect's wording.
fn unknown_field(error: &serde_json::Error) -> Option<String> {
    let text = error.to_string();
    let (_, rest) = text.split_once("unrecognized field name '")?;
    let (name, _) = rest.split_once('\'')?;
    Some(name.to_owned())
}

/// The fault for JSON that does not fit `message`, with the `field` at fault if that is known.
fn invalid_json_fault(
    message: &MessageDescriptor,
    field: Option<String>,
    error: &serde_json::Error,
) -> Fault {
    let name = message.full_name();
    let at = field.as_ref().map(|field| format!("field {field}: ")).unwrap_or_default();
    let mut fault =
        Fault::new(Reason::InvalidArgument, format!("the JSON is not a valid {name} message: {at}{error}"));
    fault.metadata = field.map(|field| Box::new(("field", field)));
    fault
}

/// Converts a response to proto3 JSON, including default values. Returns `None` if that takes more than `limit` bytes, since a
/// message of two bytes can have a thousand fields.
pub fn decode_json(message: &MessageDescriptor, bytes: Bytes, limit: usize) -> Result<Option<String>, Fault> {
    let mut decoded = DynamicMessage::decode(message.clone(), bytes).map_err(|error| {
        let name = message.full_name();
        Fault::new(
            Reason::ProviderGarbled,
            format!("the answer is not a {name} message as described by its descriptors: {error}"),
        )
    })?;
    if nests_deeper(&decoded, MAX_DEPTH) {
        let name = message.full_name();
        let text = format!("the {name} message of the answer is nested deeper than {MAX_DEPTH} messages");
        return Err(Fault::new(Reason::ProviderGarbled, text));
    }
    if message.parent_pool().get_message_by_name(any::ANY).is_some() {
        // prost-reflect cannot write an `Any` without a URL. `to_standard` removes the placeholder URL again.
        any::replace_type_url(&mut decoded, "", any::PLACEHOLDER_URL);
    }
    let mut json = BoundedBuffer { text: Vec::new(), limit, is_full: false };
    let options = SerializeOptions::new().skip_default_fields(false).stringify_64_bit_integers(true);
    let written = decoded
        .serialize_with_options(NonFiniteAsText(&mut serde_json::Serializer::new(&mut json)), &options);
    match written {
        Ok(()) => String::from_utf8(json.text).map(any::to_standard).map(Some).map_err(Fault::internal),
        Err(_) if json.is_full => Ok(None),
        Err(error) => {
            let name = message.full_name();
            Err(Fault::new(
                Reason::ProviderGarbled,
                format!("the {name} message of the answer has no JSON form: {error}"),
            ))
        }
    }
}

/// Whether messages are nested deeper than `levels`, including those packed in an `Any`.
fn nests_deeper(message: &DynamicMessage, levels: usize) -> bool {
    let Some(levels) = levels.checked_sub(1) else { return true };
    if message.descriptor().full_name() == any::ANY {
        // The serializer reports messages that cannot be decoded.
        return unpack_any(message).is_some_and(|inside| nests_deeper(&inside, levels));
    }
    message.fields().any(|(_, value)| value_nests_deeper(value, levels))
}

/// Whether `value`, or any element of it, is a message that is nested deeper than `levels`.
fn value_nests_deeper(value: &Value, levels: usize) -> bool {
    if let Some(message) = value.as_message() {
        nests_deeper(message, levels)
    } else if let Some(list) = value.as_list() {
        list.iter().any(|value| value_nests_deeper(value, levels))
    } else if let Some(map) = value.as_map() {
        map.values().any(|value| value_nests_deeper(value, levels))
    } else {
        false
    }
}

/// Decodes the message in an `Any`.
fn unpack_any(message: &DynamicMessage) -> Option<DynamicMessage> {
    any::unpack(&message.transcode_to().ok()?, message.descriptor().parent_pool())
}

/// A buffer for text that fails beyond a limit.
struct BoundedBuffer {
    text: Vec<u8>,
    limit: usize,
    is_full: bool,
}

impl io::Write for BoundedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.text.len().saturating_add(bytes.len()) > self.limit {
            self.is_full = true;
            return Err(io::Error::other("full"));
        }
        self.text.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schema;

    fn message(name: &str) -> MessageDescriptor {
        let schema = Schema::decode(p2p_proto::DESCRIPTORS).expect("our own descriptors");
        schema.pool().get_message_by_name(name).expect("our own message")
    }

    #[test]
    fn json_goes_there_and_back() {
        let echo = message("p2p.v1.EchoRequest");
        let bytes = encode_json(&echo, r#"{"message":"hé"}"#).expect("valid");
        assert_eq!(decode_json(&echo, bytes, 100).expect("valid").as_deref(), Some(r#"{"message":"hé"}"#));
        let empty = decode_json(&echo, Bytes::new(), 100).expect("valid");
        assert_eq!(empty.as_deref(), Some(r#"{"message":""}"#));
    }

    #[test]
    fn every_printed_float_is_accepted() {
        let pool = prost_reflect::DescriptorPool::global();
        let float = pool.get_message_by_name("google.protobuf.FloatValue").unwrap();
        let below_max = f32::MAX.next_down();
        for value in [f32::MAX, f32::MIN, below_max, -below_max, f32::MIN_POSITIVE, 1e-45, 0.1, f32::INFINITY]
        {
            let bytes = Bytes::from(value.encode_to_vec());
            let printed = decode_json(&float, bytes.clone(), 100).unwrap().unwrap();
            assert_eq!(encode_json(&float, &printed).expect(&printed), bytes, "{printed}");
        }
    }

    #[test]
    fn json_that_does_not_fit_names_the_field() {
        for (name, bad, field) in [
            ("p2p.v1.EchoRequest", r#"{"massage":"x"}"#, Some("massage")),
            ("p2p.v1.EchoRequest", r#"{"message":3}"#, Some("message")),
            ("p2p.v1.EchoRequest", r#"[]"#, None),
            ("p2p.v1.EchoRequest", "{", None),
            ("p2p.v1.EchoRequest", "{} x", None),
            ("p2p.v1.ListNodesResponse", r#"{"nodes":[{},{"epoch":-1}]}"#, Some("nodes[1].epoch")),
            ("p2p.v1.ListNodesResponse", r#"{"nodes":[{"epok":1}]}"#, Some("nodes[0].epok")),
            ("p2p.v1.ListNodesResponse", r#"{"nodes":[{"labels":{"a":7}}]}"#, Some("nodes[0].labels.a")),
        ] {
            let fault = encode_json(&message(name), bad).expect_err(bad);
            assert_eq!(fault.reason, Reason::InvalidArgument);
            let named = fault.metadata.as_ref().map(|fact| (fact.0, fact.1.as_str()));
            assert_eq!(named, field.map(|field| ("field", field)), "{bad}: {}", fault.message);
            assert!(field.is_none_or(|field| fault.message.contains(field)), "{}", fault.message);
        }
    }

    #[test]
    fn json_nested_without_end_is_refused() {
        let deep = format!("{{\"nodes\":{}", "[".repeat(1_000_000));
        assert!(encode_json(&message("p2p.v1.ListNodesResponse"), &deep).is_err());
    }

    /// The descriptor of `google.protobuf.Any`.
    fn any() -> MessageDescriptor {
        use prost_types::{
            DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
            field_descriptor_proto::{Label, Type},
        };
        let field = |name: &str, number, kind: Type| FieldDescriptorProto {
            name: Some(name.to_owned()),
            number: Some(number),
            r#type: Some(kind.into()),
            label: Some(Label::Optional.into()),
            ..FieldDescriptorProto::default()
        };
        let file = FileDescriptorProto {
            name: Some("google/protobuf/any.proto".to_owned()),
            package: Some("google.protobuf".to_owned()),
            syntax: Some("proto3".to_owned()),
            message_type: vec![DescriptorProto {
                name: Some("Any".to_owned()),
                field: vec![field("type_url", 1, Type::String), field("value", 2, Type::Bytes)],
                ..DescriptorProto::default()
            }],
            ..FileDescriptorProto::default()
        };
        let set = FileDescriptorSet { file: vec![file] }.encode_to_vec();
        let schema = Schema::decode(set).expect("a schema");
        schema.pool().get_message_by_name("google.protobuf.Any").expect("described")
    }

    fn any_in_any(levels: usize) -> Bytes {
        let mut value = Vec::new();
        for _ in 0..levels {
            let type_url = "x/google.protobuf.Any".to_owned();
            value = prost_types::Any { type_url, value }.encode_to_vec();
        }
        value.into()
    }

    #[test]
    fn messages_packed_in_each_other_do_not_end_the_stack() {
        let any = any();
        let fault = decode_json(&any, any_in_any(20_000), 1 << 20).expect_err("too deep");
        assert!(fault.message.contains("deeper than 100 messages"), "{}", fault.message);
        let json =
            decode_json(&any, any_in_any(MAX_DEPTH - 1), 1 << 20).expect("not too deep").expect("small");
        assert_eq!(json.matches("@type").count(), MAX_DEPTH - 1);
    }

    #[test]
    fn a_response_that_grows_in_json_is_cut_off_at_the_limit() {
        let list = message("p2p.v1.ListNodesResponse");
        // Each node takes 2 bytes, and 190 as JSON.
        let bytes = Bytes::from([0x0a, 0].repeat(10_000));
        assert_eq!(decode_json(&list, bytes, 100_000).expect("decoded"), None);
        let fault = decode_json(&list, Bytes::from_static(b"\x0a\xff"), 100).expect_err("no message");
        assert_eq!(fault.reason, Reason::ProviderGarbled);
    }
}
