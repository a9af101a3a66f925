//! Prints a schema as `.proto` text, with its comments.

use prost_reflect::{
    Cardinality, EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    OneofDescriptor, ServiceDescriptor, prost_types::method_options::IdempotencyLevel,
};
use std::collections::BTreeSet;

/// The service with only `methods`, and every message and enum that they use, except the well-known types of
/// `google.protobuf`.
pub(super) fn service(service: &ServiceDescriptor, methods: &[MethodDescriptor]) -> String {
    let mut printer = Printer { package: service.package_name().to_owned(), ..Printer::default() };
    if !printer.package.is_empty() {
        printer.line(0, &format!("package {};", printer.package.clone()));
        printer.blank();
    }
    printer.service(service, methods);
    for method in methods {
        printer.enqueue(&Kind::Message(method.input()));
        printer.enqueue(&Kind::Message(method.output()));
    }
    while let Some(kind) = printer.dequeue() {
        printer.blank();
        match kind {
            UsedType::Message(message) => printer.message(&message),
            UsedType::Enum(enumeration) => printer.enumeration(&enumeration),
        }
    }
    printer.text
}

/// The leading comment of the element at `path` in `file`, or else its trailing comment.
pub(crate) fn comment(file: &FileDescriptor, path: &[i32]) -> Option<String> {
    let info = file.file_descriptor_proto().source_code_info.as_ref()?;
    let location = info.location.iter().find(|location| location.path == path)?;
    let text = location.leading_comments.as_deref().or(location.trailing_comments.as_deref())?;
    let lines: Vec<&str> =
        text.trim_end().lines().map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    Some(lines.join("\n"))
}

/// A type that the printed methods use, directly or through a field.
enum UsedType {
    Message(MessageDescriptor),
    Enum(EnumDescriptor),
}

#[derive(Default)]
struct Printer {
    text: String,
    package: String,
    /// The full names of the messages and enums that were queued so far.
    queued_names: BTreeSet<String>,
    /// The messages and enums that are still to be printed.
    queue: std::collections::VecDeque<UsedType>,
}

impl Printer {
    fn line(&mut self, depth: usize, text: &str) {
        self.text.extend(std::iter::repeat_n("  ", depth));
        self.text.push_str(text);
        self.text.push('\n');
    }

    fn blank(&mut self) {
        self.text.push('\n');
    }

    fn comment(&mut self, depth: usize, file: &FileDescriptor, path: &[i32]) {
        for line in comment(file, path).iter().flat_map(|text| text.lines()) {
            self.line(depth, format!("// {line}").trim_end());
        }
    }

    fn service(&mut self, service: &ServiceDescriptor, methods: &[MethodDescriptor]) {
        self.comment(0, &service.parent_file(), service.path());
        self.line(0, &format!("service {} {{", service.name()));
        for method in methods {
            self.method(method);
        }
        self.line(0, "}");
    }

    fn method(&mut self, method: &MethodDescriptor) {
        self.comment(1, &method.parent_file(), method.path());
        let stream = |streams| if streams { "stream " } else { "" };
        let head = format!(
            "rpc {}({}{}) returns ({}{})",
            method.name(),
            stream(method.is_client_streaming()),
            self.short_name(method.input().full_name()),
            stream(method.is_server_streaming()),
            self.short_name(method.output().full_name()),
        );
        let options = method.method_descriptor_proto().options.as_ref();
        let level = options.map(|options| options.idempotency_level());
        match level {
            Some(level) if level != IdempotencyLevel::IdempotencyUnknown => {
                self.line(1, &format!("{head} {{"));
                self.line(2, &format!("option idempotency_level = {};", level.as_str_name()));
                self.line(1, "}");
            }
            Some(_) | None => self.line(1, &format!("{head};")),
        }
    }

    fn message(&mut self, message: &MessageDescriptor) {
        self.comment(0, &message.parent_file(), message.path());
        self.line(0, &format!("message {} {{", self.short_name(message.full_name())));
        let mut printed = BTreeSet::new();
        for field in message.fields() {
            // A oneof is printed whole, at its first field. A synthetic oneof only marks a field as `optional`.
            match field.containing_oneof().filter(|oneof| !oneof.is_synthetic()) {
                None => self.field(1, &field),
                Some(oneof) if printed.insert(oneof.name().to_owned()) => self.oneof(&oneof),
                Some(_) => {}
            }
        }
        self.line(0, "}");
    }

    fn oneof(&mut self, oneof: &OneofDescriptor) {
        self.comment(1, &oneof.parent_file(), oneof.path());
        self.line(1, &format!("oneof {} {{", oneof.name()));
        for field in oneof.fields() {
            self.field(2, &field);
        }
        self.line(1, "}");
    }

    fn field(&mut self, depth: usize, field: &FieldDescriptor) {
        self.comment(depth, &field.parent_file(), field.path());
        let kind = if field.is_map()
            && let Kind::Message(entry) = field.kind()
        {
            let key = entry.map_entry_key_field();
            let value = entry.map_entry_value_field();
            self.enqueue(&value.kind());
            format!("map<{}, {}>", self.kind(&key.kind()), self.kind(&value.kind()))
        } else {
            self.enqueue(&field.kind());
            let optional = field.field_descriptor_proto().proto3_optional();
            let label = match field.cardinality() {
                Cardinality::Repeated => "repeated ",
                Cardinality::Required => "required ",
                Cardinality::Optional if optional => "optional ",
                Cardinality::Optional => "",
            };
            format!("{label}{}", self.kind(&field.kind()))
        };
        self.line(depth, &format!("{kind} {} = {};", field.name(), field.number()));
    }

    fn enumeration(&mut self, enumeration: &EnumDescriptor) {
        self.comment(0, &enumeration.parent_file(), enumeration.path());
        self.line(0, &format!("enum {} {{", self.short_name(enumeration.full_name())));
        for value in enumeration.values() {
            self.comment(1, &enumeration.parent_file(), value.path());
            self.line(1, &format!("{} = {};", value.name(), value.number()));
        }
        self.line(0, "}");
    }

    /// Queues a message or enum for printing when it is first encountered.
    fn enqueue(&mut self, kind: &Kind) {
        let used_type = kind.as_message().cloned().map(UsedType::Message);
        let Some(used_type) = used_type.or_else(|| kind.as_enum().cloned().map(UsedType::Enum)) else {
            return;
        };
        let name = match &used_type {
            UsedType::Message(message) => message.full_name(),
            UsedType::Enum(enumeration) => enumeration.full_name(),
        };
        if !name.starts_with("google.protobuf.") && self.queued_names.insert(name.to_owned()) {
            self.queue.push_back(used_type);
        }
    }

    fn dequeue(&mut self) -> Option<UsedType> {
        self.queue.pop_front()
    }

    fn kind(&self, kind: &Kind) -> String {
        match kind {
            Kind::Message(message) => self.short_name(message.full_name()),
            Kind::Enum(enumeration) => self.short_name(enumeration.full_name()),
            Kind::Double
            | Kind::Float
            | Kind::Int32
            | Kind::Int64
            | Kind::Uint32
            | Kind::Uint64
            | Kind::Sint32
            | Kind::Sint64
            | Kind::Fixed32
            | Kind::Fixed64
            | Kind::Sfixed32
            | Kind::Sfixed64
            | Kind::Bool
            | Kind::String
            | Kind::Bytes => format!("{kind:?}").to_lowercase(),
        }
    }

    /// The name, without its package if that is the package of the service.
    fn short_name(&self, full_name: &str) -> String {
        let inside = full_name.strip_prefix(&self.package).and_then(|rest| rest.strip_prefix('.'));
        inside.unwrap_or(full_name).to_owned()
    }
}
