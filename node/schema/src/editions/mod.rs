//! Rewriting .proto files in an edition, such as `edition = "2023"`, as proto2 or proto3. prost-reflect 0.16.5 knows no others.
//!
//! In an edition, *features* of a file or of a single field declare how messages are encoded. Proto2 and proto3 can express the
//! same for each field in other ways. prost-types drops features, so they are read from the encoded file. Three features matter
//! here, which protoc allows on files and fields only. The others concern enums, strings and names in JSON, and change nothing
//! that prost-reflect does.

use super::SchemaError;
use prost::Message;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto,
    field_descriptor_proto::{Label, Type},
};
use std::ops::RangeInclusive;

/// The editions 2023, 2024 and 2026, by their numbers in descriptors. Their defaults encode messages alike.
const KNOWN_EDITIONS: RangeInclusive<i32> = 1_000..=1_002;

/// A `FeatureSet.FieldPresence`: zero and absent are the same.
const IMPLICIT: i32 = 2;
/// A `FeatureSet.FieldPresence`: the field must be set.
const LEGACY_REQUIRED: i32 = 3;
/// A `FeatureSet.RepeatedFieldEncoding`: not packed.
const EXPANDED: i32 = 2;
/// A `FeatureSet.MessageEncoding`: as a group, not prefixed with its length.
const DELIMITED: i32 = 2;

/// What prost-types drops of a `FileDescriptorProto`.
#[derive(Clone, PartialEq, Message)]
struct RawFile {
    #[prost(message, repeated, tag = "4")]
    message_type: Vec<RawMessage>,
    #[prost(message, repeated, tag = "7")]
    extension: Vec<RawField>,
    #[prost(message, optional, tag = "8")]
    options: Option<RawFileOptions>,
    #[prost(int32, optional, tag = "14")]
    edition: Option<i32>,
}

/// What prost-types drops of a `DescriptorProto`.
#[derive(Clone, PartialEq, Message)]
struct RawMessage {
    #[prost(message, repeated, tag = "2")]
    field: Vec<RawField>,
    #[prost(message, repeated, tag = "3")]
    nested_type: Vec<RawMessage>,
    #[prost(message, repeated, tag = "6")]
    extension: Vec<RawField>,
}

/// What prost-types drops of a `FieldDescriptorProto`.
#[derive(Clone, Copy, PartialEq, Message)]
struct RawField {
    #[prost(message, optional, tag = "8")]
    options: Option<RawFieldOptions>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct RawFileOptions {
    #[prost(message, optional, tag = "50")]
    features: Option<Features>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct RawFieldOptions {
    #[prost(message, optional, tag = "21")]
    features: Option<Features>,
}

/// The features of a `FeatureSet` that change how messages are encoded.
#[derive(Clone, Copy, PartialEq, Message)]
struct Features {
    #[prost(int32, optional, tag = "1")]
    field_presence: Option<i32>,
    #[prost(int32, optional, tag = "3")]
    repeated_field_encoding: Option<i32>,
    #[prost(int32, optional, tag = "5")]
    message_encoding: Option<i32>,
}

impl Features {
    /// These features, with the features of the `file` in place of any that are unset.
    fn or(self, file: Self) -> Self {
        Self {
            field_presence: self.field_presence.or(file.field_presence),
            repeated_field_encoding: self.repeated_field_encoding.or(file.repeated_field_encoding),
            message_encoding: self.message_encoding.or(file.message_encoding),
        }
    }
}

/// Rewrites `file`, which was decoded from `encoded`, if it is in an edition.
pub(super) fn lower(file: &mut FileDescriptorProto, encoded: &[u8]) -> Result<(), SchemaError> {
    if file.syntax() != "editions" {
        return Ok(());
    }
    let raw = RawFile::decode(encoded).map_err(|error| SchemaError::Unreadable(error.to_string()))?;
    // Older releases of Go's library, which know only 2023, leave the edition out of their reflection responses.
    if raw.edition.is_some_and(|edition| !KNOWN_EDITIONS.contains(&edition)) {
        return Err(SchemaError::Edition(file.name().to_owned()));
    }
    let features = raw.options.and_then(|options| options.features).unwrap_or_default();
    lower_fields(&mut file.extension, &raw.extension, features);
    lower_messages(&mut file.message_type, &raw.message_type, features);
    // Only proto3 has fields without presence, but its enums must begin with zero. In a file with other enums, all fields get
    // presence: a zero is then encoded, which means the same, and the JSON of a response leaves out what is absent.
    let syntax = if enums_start_at_zero(&file.enum_type, &file.message_type) { "proto3" } else { "proto2" };
    file.syntax = Some(syntax.to_owned());
    Ok(())
}

/// Rewrites the fields of `messages` and of those nested in them. `file` holds the features of their file. The recursion is
/// bounded, since prost refuses to decode messages nested deeper than 100 levels.
fn lower_messages(messages: &mut [DescriptorProto], raw: &[RawMessage], file: Features) {
    for (message, raw) in messages.iter_mut().zip(raw) {
        // Neither the entries of a map nor the messages in it are ever groups. prost-reflect already handles the entries.
        let is_entry = message.options.as_ref().is_some_and(|options| options.map_entry());
        let inherited = if is_entry { Features { message_encoding: None, ..file } } else { file };
        lower_fields(&mut message.field, &raw.field, inherited);
        lower_fields(&mut message.extension, &raw.extension, file);
        lower_messages(&mut message.nested_type, &raw.nested_type, file);
    }
}

fn lower_fields(fields: &mut [FieldDescriptorProto], raw: &[RawField], inherited: Features) {
    for (field, raw) in fields.iter_mut().zip(raw) {
        let own = raw.options.and_then(|options| options.features).unwrap_or_default();
        lower_field(field, own.or(inherited));
    }
}

/// Expresses `features` through the types, labels and options that proto2 and proto3 have.
fn lower_field(field: &mut FieldDescriptorProto, features: Features) {
    if field.r#type() == Type::Message && features.message_encoding == Some(DELIMITED) {
        field.r#type = Some(Type::Group.into());
    }
    if field.label() == Label::Repeated {
        let packed = features.repeated_field_encoding != Some(EXPANDED);
        field.options.get_or_insert_default().packed = Some(packed);
    } else if field.oneof_index.is_none() && features.field_presence != Some(IMPLICIT) {
        field.proto3_optional = Some(true);
        if features.field_presence == Some(LEGACY_REQUIRED) {
            field.label = Some(Label::Required.into());
        }
    }
}

/// Whether the first value of each enum is zero, including the enums nested in `messages`.
fn enums_start_at_zero(enums: &[EnumDescriptorProto], messages: &[DescriptorProto]) -> bool {
    enums.iter().all(|enumeration| enumeration.value.first().is_none_or(|value| value.number() == 0))
        && messages.iter().all(|message| enums_start_at_zero(&message.enum_type, &message.nested_type))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Schema, decode_json, descriptors::join, encode_json};
    use bytes::Bytes;
    use p2p_types::method::Idempotency;
    use prost_reflect::MessageDescriptor;

    /// What `protoc -o shop.bin orders.proto stock.proto` makes of the files in this folder.
    const SHOP: &[u8] = include_bytes!("shop.bin");

    fn message(name: &str) -> MessageDescriptor {
        let schema = Schema::decode(SHOP).expect("usable");
        schema.pool().get_message_by_name(name).expect("described")
    }

    #[test]
    fn services_in_an_edition_have_methods_and_keep_their_original_files() {
        let schema = Schema::decode(SHOP).expect("usable");
        let methods = schema.methods(&"shop.Orders".parse().expect("a name")).expect("described");
        assert_eq!((methods.len(), methods[0].idempotency), (1, Idempotency::Idempotent));
        let file = schema.file("orders.proto").expect("there").clone();
        assert_eq!(FileDescriptorProto::decode(file).expect("a file").syntax(), "editions");
    }

    /// Messages, their JSON, and how Google's library for Python encodes it.
    const ENCODED: [(&str, &str, &[u8]); 4] = [
        (
            "shop.Order",
            r#"{"name":"","sizes":[0,300],"state":"STATE_SENT","item":{"amount":0},"post":"","total":0}"#,
            b"\x0a\x00\x12\x03\x00\xac\x02\x18\x01\x22\x02\x08\x00\x2a\x00\x30\x00",
        ),
        (
            "shop.Order",
            r#"{"total":1,"codes":[0,1],"gift":{"amount":2},"level":"LEVEL_LOW"}"#,
            b"\x30\x01\x38\x00\x38\x01\x43\x08\x02\x44\x48\x01",
        ),
        (
            "shop.stock.Shelf",
            r#"{"amount":0,"limit":0,"codes":[0,1],"sizes":[0,1]}"#,
            b"\x10\x00\x18\x00\x18\x01\x22\x02\x00\x01",
        ),
        (
            "shop.stock.Shelf",
            r#"{"next":{"amount":1},"more":[{},{"amount":2}],"last":{"amount":3},"named":{"a":{"amount":4}}}"#,
            b"\x2b\x08\x01\x2c\x33\x34\x33\x08\x02\x34\x3a\x02\x08\x03\x42\x07\x0a\x01\x61\x12\x02\x08\x04",
        ),
    ];

    #[test]
    fn json_is_encoded_as_the_features_of_each_field_say() {
        for (name, json, encoded) in ENCODED {
            let message = message(name);
            assert_eq!(encode_json(&message, json).expect(json), encoded, "{json}");
            let back = decode_json(&message, Bytes::from_static(encoded), 1_000).expect(json).expect("short");
            assert_eq!(encode_json(&message, &back).expect(json), encoded, "{back}");
        }
    }

    #[test]
    fn only_fields_without_presence_are_serialized_when_they_are_absent() {
        for (name, expected) in [
            ("shop.Order", r#"{"sizes":[],"codes":[]}"#),
            ("shop.stock.Shelf", r#"{"amount":0,"codes":[],"sizes":[],"more":[],"named":{}}"#),
        ] {
            let json = decode_json(&message(name), Bytes::new(), 1_000).expect("valid");
            assert_eq!(json.as_deref(), Some(expected));
        }
    }

    #[test]
    fn editions_with_unknown_defaults_are_refused() {
        let file = FileDescriptorProto {
            name: Some("new.proto".to_owned()),
            syntax: Some("editions".to_owned()),
            ..FileDescriptorProto::default()
        };
        let decode = |edition| {
            // Encoded messages that follow each other are one message with the fields of both.
            let edition = RawFile { edition, ..RawFile::default() };
            let encoded = [file.encode_to_vec(), edition.encode_to_vec()].concat();
            Schema::decode(join(vec![encoded.into()]))
        };
        for known in [None, Some(1_000), Some(1_002)] {
            assert!(decode(known).is_ok(), "{known:?}");
        }
        let error = decode(Some(1_003)).expect_err("unknown").to_string();
        assert!(error.contains("new.proto is in an edition of Protobuf other than"), "{error}");
    }
}
