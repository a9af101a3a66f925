//! Descriptors for registering services.

use prost_reflect::{
    prost::Message as _,
    prost_types::{
        DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto,
        ServiceDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

/// The encoded descriptors of a service `shop.<service>` with the method `Get`.
pub fn descriptors(service: &str) -> Vec<u8> {
    describe(service, "Get").encode_to_vec()
}

/// The descriptors of a service `shop.<service>` with one method, which takes and returns a message with a `prefix`.
pub fn describe(service: &str, method: &str) -> FileDescriptorSet {
    let prefix = FieldDescriptorProto {
        name: Some("prefix".to_owned()),
        number: Some(1),
        label: Some(Label::Optional.into()),
        r#type: Some(Type::String.into()),
        ..FieldDescriptorProto::default()
    };
    let message =
        DescriptorProto { name: Some("Item".to_owned()), field: vec![prefix], ..DescriptorProto::default() };
    let method = MethodDescriptorProto {
        name: Some(method.to_owned()),
        input_type: Some(".shop.Item".to_owned()),
        output_type: Some(".shop.Item".to_owned()),
        ..MethodDescriptorProto::default()
    };
    let file = FileDescriptorProto {
        name: Some(format!("{service}.proto")),
        package: Some("shop".to_owned()),
        syntax: Some("proto3".to_owned()),
        message_type: vec![message],
        service: vec![ServiceDescriptorProto {
            name: Some(service.to_owned()),
            method: vec![method],
            ..ServiceDescriptorProto::default()
        }],
        ..FileDescriptorProto::default()
    };
    FileDescriptorSet { file: vec![file] }
}
