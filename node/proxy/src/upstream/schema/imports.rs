//! Repairs the imports of reflected files.
//!
//! Node.js declares no imports, and sends the well-known types in a file of its own making. Other servers import those types, but
//! cannot provide their files.

use bytes::Bytes;
use prost::Message as _;
use prost_reflect::DescriptorPool;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// A file with its original bytes.
#[derive(Debug)]
pub(crate) struct File {
    pub(crate) descriptor: FileDescriptorProto,
    pub(crate) encoded: Bytes,
}

/// The encoded file `name`, if it is one of Protobuf's own.
pub(crate) fn well_known(name: &str) -> Option<Bytes> {
    DescriptorPool::global().get_file_by_name(name).map(|file| file.encode_to_vec().into())
}

/// Encodes `files` so that each imports what it uses. Imitations of the well-known files are left out; the caller adds the real
/// files.
pub(crate) fn declare<'a>(files: impl Iterator<Item = &'a File>) -> Vec<Bytes> {
    let is_imitation = |file: &FileDescriptorProto| {
        file.package() == "google.protobuf" && !file.name().starts_with("google/protobuf/")
    };
    let files: Vec<_> = files.filter(|file| !is_imitation(&file.descriptor)).collect();
    let global = DescriptorPool::global();
    // The file that defines each type, by the full name of the type.
    let mut file_of_type = BTreeMap::new();
    for file in global.file_descriptor_protos().chain(files.iter().map(|file| &file.descriptor)) {
        file_of_type.extend(Types::of(file).defined.into_iter().map(|name| (name, file.name())));
    }
    let with_imports = |File { descriptor: file, encoded }: &File| {
        let used = Types::of(file).used;
        let needed: BTreeSet<_> =
            used.iter().filter_map(|(scope, name)| resolve(&file_of_type, scope, name)).collect();
        let is_missing = |name: &String| name != file.name() && !file.dependency.contains(name);
        let dependency = needed.into_iter().map(str::to_owned).filter(is_missing).collect();
        // Appended fields merge with the file's other fields, so custom options survive.
        let imports = FileDescriptorProto { dependency, ..FileDescriptorProto::default() };
        Bytes::from([&encoded[..], &imports.encode_to_vec()].concat())
    };
    files.into_iter().map(with_imports).collect()
}

/// The file that defines the type `name`, searched from the innermost `scope` outward.
fn resolve<'a>(file_of_type: &BTreeMap<String, &'a str>, scope: &str, name: &str) -> Option<&'a str> {
    if name.starts_with('.') {
        return file_of_type.get(name).copied();
    }
    let mut scopes = std::iter::successors(Some(scope), |scope| Some(scope.rsplit_once('.')?.0));
    scopes.find_map(|scope| file_of_type.get(&format!("{scope}.{name}")).copied())
}

/// The types in a file. Full names and scopes begin with a dot.
#[derive(Default)]
struct Types<'a> {
    defined: Vec<String>,
    /// Each type that is used: the scope of the use, and the name as it is written there.
    used: Vec<(Rc<str>, &'a str)>,
}

impl<'a> Types<'a> {
    fn of(file: &'a FileDescriptorProto) -> Self {
        let scope: Rc<str> =
            if file.package().is_empty() { "".into() } else { format!(".{}", file.package()).into() };
        let mut types = Self::default();
        types.add(&scope, &file.message_type, &file.enum_type, &file.extension);
        for method in file.service.iter().flat_map(|service| &service.method) {
            types.used.extend([method.input_type(), method.output_type()].map(|name| (scope.clone(), name)));
        }
        types
    }

    /// Adds the types that are defined and used in `scope`, and in the messages nested in it.
    fn add(
        &mut self,
        scope: &Rc<str>,
        messages: &'a [DescriptorProto],
        enums: &[EnumDescriptorProto],
        fields: impl IntoIterator<Item = &'a FieldDescriptorProto>,
    ) {
        self.defined.extend(enums.iter().map(|item| format!("{scope}.{}", item.name())));
        let names = fields.into_iter().flat_map(|field| [field.type_name(), field.extendee()]);
        self.used.extend(names.filter(|name| !name.is_empty()).map(|name| (scope.clone(), name)));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(
                &name.as_str().into(),
                &message.nested_type,
                &message.enum_type,
                message.field.iter().chain(&message.extension),
            );
            self.defined.push(name);
        }
    }
}
