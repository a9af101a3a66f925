//! The kinds of `google.protobuf.Any` that Protobuf's own libraries convert to JSON, and prost-reflect 0.16 does not.
//!
//! | it holds | its JSON | for prost-reflect |
//! |---|---|---|
//! | a well-known type that the schema does not import | as usual | the type is added to the pool |
//! | `Empty` | only `@type` | with `"value": {}` |
//! | nothing | `{}` | an `Empty` under the URL [`PLACEHOLDER_URL`] |

use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, ReflectMessage as _, Value};
use serde_json::Value as Json;

pub(crate) const ANY: &str = "google.protobuf.Any";
const EMPTY: &str = "google.protobuf.Empty";
/// The made-up type URL under which an `Any` without contents passes through prost-reflect.
pub(crate) const PLACEHOLDER_URL: &str = "nothing.invalid/google.protobuf.Empty";

/// Adds the well-known types that `pool` lacks, if it has an `Any` that could hold them.
pub(crate) fn add_well_known(pool: &mut DescriptorPool) {
    if pool.get_message_by_name(ANY).is_none() {
        return;
    }
    let global = DescriptorPool::global();
    for name in ["duration", "empty", "field_mask", "struct", "timestamp", "wrappers"] {
        let name = format!("google/protobuf/{name}.proto");
        if pool.get_file_by_name(&name).is_none()
            && let Some(file) = global.get_file_by_name(&name)
        {
            // It fails if the schema has these types under another file name.
            pool.add_file_descriptor_proto(file.file_descriptor_proto().clone()).ok();
        }
    }
}

/// The message in an `Any`.
pub(crate) fn unpack(any: &prost_types::Any, pool: &DescriptorPool) -> Option<DynamicMessage> {
    let descriptor = pool.get_message_by_name(any.type_url.rsplit_once('/')?.1)?;
    DynamicMessage::decode(descriptor, any.value.as_slice()).ok()
}

/// Gives every `Any` without contents the URL `to` in place of `from`. The caller has bounded the depth.
///
/// The JSON conversion uses this to swap the empty URL and `PLACEHOLDER_URL`.
pub(crate) fn replace_type_url(message: &mut DynamicMessage, from: &str, to: &str) {
    let descriptor = message.descriptor();
    if descriptor.full_name() != ANY {
        for (_, value) in message.fields_mut() {
            replace_type_url_in(value, from, to);
        }
        return;
    }
    let Ok(any) = message.transcode_to::<prost_types::Any>() else { return };
    // Setting a field fails if a schema has declared another message under this name.
    if any.type_url == from && any.value.is_empty() {
        message.try_set_field_by_name("type_url", Value::String(to.to_owned())).ok();
    } else if let Some(mut contents) = unpack(&any, descriptor.parent_pool()) {
        replace_type_url(&mut contents, from, to);
        message.try_set_field_by_name("value", Value::Bytes(contents.encode_to_vec().into())).ok();
    }
}

fn replace_type_url_in(value: &mut Value, from: &str, to: &str) {
    if let Some(message) = value.as_message_mut() {
        replace_type_url(message, from, to);
    } else if let Some(list) = value.as_list_mut() {
        for value in list {
            replace_type_url_in(value, from, to);
        }
    } else if let Some(map) = value.as_map_mut() {
        for value in map.values_mut() {
            replace_type_url_in(value, from, to);
        }
    }
}

/// Turns prost-reflect's JSON into the standard JSON, by the table above. Replacing text is safe: the patterns cannot occur
/// within a string, where their quotes would be escaped.
pub(crate) fn to_standard(json: String) -> String {
    if !json.contains(EMPTY) {
        return json;
    }
    json.replace(&format!("/{EMPTY}\",\"value\":{{}}}}"), &format!("/{EMPTY}\"}}"))
        .replace(&format!("{{\"@type\":\"{PLACEHOLDER_URL}\"}}"), "{}")
}

/// Turns the standard `json` of a `message` into the form that prost-reflect reads, by the table above.
pub(crate) fn from_standard(json: &mut Json, message: &MessageDescriptor) {
    let Some(object) = json.as_object_mut() else { return };
    let mut message = message.clone();
    if message.full_name() == ANY {
        if object.is_empty() {
            object.insert("@type".to_owned(), PLACEHOLDER_URL.into());
        }
        let name = object.get("@type").and_then(|url| url.as_str()?.rsplit('/').next());
        let Some(contents) = name.and_then(|name| message.parent_pool().get_message_by_name(name)) else {
            return;
        };
        // The contents of these two types belong under `value`, not beside `@type`.
        if [ANY, EMPTY].contains(&contents.full_name()) {
            return from_standard(object.entry("value").or_insert_with(|| serde_json::json!({})), &contents);
        }
        message = contents;
    }
    for (name, value) in object {
        let Some(field) = message.get_field_by_json_name(name).or_else(|| message.get_field_by_name(name))
        else {
            continue;
        };
        let Some(kind) = field.kind().as_message().cloned() else { continue };
        match value {
            Json::Object(map) if field.is_map() => {
                let Some(kind) = kind.map_entry_value_field().kind().as_message().cloned() else { continue };
                map.values_mut().for_each(|value| from_standard(value, &kind));
            }
            Json::Array(list) => list.iter_mut().for_each(|value| from_standard(value, &kind)),
            Json::Object(_) => from_standard(value, &kind),
            Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Schema, decode_json, encode_json};

    #[test]
    fn each_kind_reads_and_writes_as_in_json_format_of_python() {
        let directory = tempfile::tempdir().unwrap();
        let text = "syntax = 'proto3'; import 'google/protobuf/any.proto';
            message M { repeated google.protobuf.Any all = 1; map<string, google.protobuf.Any> named = 2; }";
        std::fs::write(directory.path().join("m.proto"), text).unwrap();
        let set = protox::compile(["m.proto"], [directory.path()]).unwrap();
        let schema = Schema::decode(prost::Message::encode_to_vec(&set)).unwrap();
        let message = schema.pool().get_message_by_name("M").unwrap();
        for any in [
            "{}",
            r#"{"@type":"t/google.protobuf.Duration","value":"1s"}"#,
            r#"{"@type":"t/google.protobuf.Empty"}"#,
            r#"{"@type":"t/google.protobuf.Any","value":{}}"#,
            r#"{"@type":"t/M","all":[{}],"named":{}}"#,
        ] {
            let json = format!(r#"{{"all":[{any}],"named":{{"a":{any}}}}}"#);
            let encoded = encode_json(&message, &json).unwrap();
            assert!(!String::from_utf8_lossy(&encoded).contains("invalid"), "{any}");
            assert_eq!(decode_json(&message, encoded, 999).unwrap().unwrap(), json);
        }
        assert!(
            encode_json(&message, r#"{"all":[{"@type":"t/Unknown"}]}"#)
                .unwrap_err()
                .message
                .contains("Unknown")
        );
    }
}
