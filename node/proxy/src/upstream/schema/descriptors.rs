//! Validation of descriptors from a process: checks their limits, then builds a set in a canonical order.
//!
//! The set consists of the files' original bytes, so that custom options survive. It then undergoes the same checks as
//! descriptors from other nodes (in the crate `p2p_schema`). The limits here are lower, because every node must accept what this
//! node publishes.

use super::imports::{self, File};
use crate::upstream::problem::Problem;
use bytes::Bytes;
use p2p_gossip::record::{MAX_METHODS, MAX_RECORD_BYTES};
use p2p_schema::{
    Schema,
    descriptors::{elements, imports_first, join, split},
};
use p2p_types::{ServiceName, method::MethodInfo};
use prost::Message as _;
use prost_types::FileDescriptorProto;
use std::collections::BTreeMap;

/// The maximum size of all descriptors of a service, in bytes.
pub(crate) const MAX_BYTES: usize = p2p_schema::MAX_SERVICE_BYTES;
/// The maximum number of files.
pub(crate) const MAX_FILES: usize = p2p_schema::MAX_SERVICE_FILES;
/// The maximum total of messages, fields, enum values and methods.
const MAX_ELEMENTS: usize = 32_768;
/// Bytes in a record besides its methods: name, state, digest.
const RECORD_BYTES: usize = 1024;
/// Bytes per method in a record besides its name.
pub(crate) const METHOD_BYTES: usize = 16;

/// Files by name, each with its original bytes, within the limits.
#[derive(Debug, Default)]
pub(crate) struct Files {
    files: BTreeMap<String, File>,
    bytes: usize,
    elements: usize,
}

impl Files {
    /// The files of an encoded `FileDescriptorSet`.
    pub(crate) fn of_set(encoded: &Bytes) -> Result<Self, Problem> {
        if encoded.len() > MAX_BYTES {
            return Err(too_large());
        }
        let mut files = Self::default();
        for file in split(encoded)? {
            files.add(file)?;
        }
        Ok(files)
    }

    /// Adds an encoded file, unless there is already a file of that name.
    pub(crate) fn add(&mut self, encoded: Bytes) -> Result<(), Problem> {
        self.bytes = self.bytes.saturating_add(encoded.len());
        if self.bytes > MAX_BYTES {
            return Err(too_large());
        }
        let file = FileDescriptorProto::decode(&*encoded)
            .map_err(|_| Problem::Descriptors("a file is not an encoded FileDescriptorProto".to_owned()))?;
        self.elements = self.elements.saturating_add(elements(&file));
        if self.elements > MAX_ELEMENTS {
            return Err(Problem::Bounds(format!(
                "more than {MAX_ELEMENTS} messages, fields, enum values and methods"
            )));
        }
        if self.files.len() == MAX_FILES && !self.contains(file.name()) {
            return Err(Problem::Bounds(format!("more than {MAX_FILES} files")));
        }
        self.files.entry(file.name().to_owned()).or_insert(File { descriptor: file, encoded });
        Ok(())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    /// The files as one encoded set, ordered by name.
    pub(crate) fn joined(&self) -> Bytes {
        join(self.files.values().map(|file| file.encoded.clone()).collect())
    }

    /// An import that is still missing.
    pub(crate) fn missing(&self) -> Option<&str> {
        let imports = self.files.values().flat_map(|file| &file.descriptor.dependency);
        imports.map(String::as_str).find(|name| !self.files.contains_key(*name))
    }

    /// The schema of files from reflection, whose imports may need repair. If the repair does not help, the error is that of the
    /// original files.
    pub(crate) fn reflected_schema(&self) -> Result<Schema, Problem> {
        let original_problem = match self.schema() {
            Ok(schema) => return Ok(schema),
            Err(problem) => problem,
        };
        let repaired = self.with_imports().and_then(|files| files.schema());
        repaired.map_err(|_| original_problem)
    }

    /// A copy in which each file imports what it uses, with the well-known files that are then missing.
    fn with_imports(&self) -> Result<Self, Problem> {
        let mut files = Self::default();
        for file in imports::declare(self.files.values()) {
            files.add(file)?;
        }
        while let Some(file) = files.missing().and_then(imports::well_known) {
            files.add(file)?;
        }
        Ok(files)
    }

    /// The schema of these files, which must include all their imports.
    pub(crate) fn schema(&self) -> Result<Schema, Problem> {
        if let Some(missing) = self.missing() {
            let name: String = missing.chars().take(256).collect();
            return Err(Problem::Descriptors(format!(
                "{name:?} is imported but missing; create the set with all imports (protoc --include_imports)"
            )));
        }
        // Imports first, otherwise by name, so that the same files give the same set in whatever order they arrive.
        let (files, encoded): (Vec<_>, Vec<_>) =
            self.files.values().map(|file| (file.descriptor.clone(), file.encoded.clone())).unzip();
        let set = join(imports_first(&files)?.into_iter().map(|index| encoded[index].clone()).collect());
        Ok(Schema::decode(set)?)
    }
}

/// The methods of `service`, if they fit into a record.
pub(crate) fn methods(schema: &Schema, service: &ServiceName) -> Result<Vec<MethodInfo>, Problem> {
    let methods = schema.methods(service)?;
    if methods.len() > MAX_METHODS {
        return Err(Problem::Bounds(format!("more than {MAX_METHODS} methods in one service")));
    }
    let record: usize = methods.iter().map(|method| method.path.method().len() + METHOD_BYTES).sum();
    if record + RECORD_BYTES > MAX_RECORD_BYTES {
        return Err(Problem::Bounds("the names of its methods are too long for a gossip record".to_owned()));
    }
    Ok(methods)
}

fn too_large() -> Problem {
    Problem::Bounds(format!("more than {MAX_BYTES} bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::{DescriptorProto, MethodDescriptorProto, ServiceDescriptorProto};

    fn file(name: &str, imports: &[&str], public: &[i32]) -> FileDescriptorProto {
        FileDescriptorProto {
            name: Some(name.to_owned()),
            package: Some("t".to_owned()),
            syntax: Some("proto3".to_owned()),
            dependency: imports.iter().map(|&import| import.to_owned()).collect(),
            public_dependency: public.to_vec(),
            ..FileDescriptorProto::default()
        }
    }

    fn service(methods: usize) -> FileDescriptorProto {
        let message = DescriptorProto { name: Some("M".to_owned()), ..DescriptorProto::default() };
        let method = |number| MethodDescriptorProto {
            name: Some(format!("Do{number}")),
            input_type: Some(".t.M".to_owned()),
            output_type: Some(".t.M".to_owned()),
            ..MethodDescriptorProto::default()
        };
        let service = ServiceDescriptorProto {
            name: Some("S".to_owned()),
            method: (0..methods).map(method).collect(),
            ..ServiceDescriptorProto::default()
        };
        FileDescriptorProto {
            message_type: vec![message],
            service: vec![service],
            ..file("s.proto", &[], &[])
        }
    }

    fn files(all: &[FileDescriptorProto]) -> Files {
        let mut files = Files::default();
        for file in all {
            files.add(file.encode_to_vec().into()).expect("within the bounds");
        }
        files
    }

    fn schema(all: &[FileDescriptorProto]) -> Result<(Schema, Vec<MethodInfo>), Problem> {
        let schema = files(all).schema()?;
        let methods = methods(&schema, &"t.S".parse().expect("a name"))?;
        Ok((schema, methods))
    }

    #[test]
    fn the_same_files_make_the_same_set_in_whatever_order_they_come() {
        let (a, b) = (file("a.proto", &["b.proto"], &[]), file("b.proto", &[], &[]));
        let (first, methods) = schema(&[service(2), a.clone(), b.clone()]).expect("fine");
        let (second, _) = schema(&[b, service(2), a]).expect("fine");
        assert_eq!((first.digest(), methods.len()), (second.digest(), 2));
        // The encoded set can be read back as a descriptor file.
        let again = Files::of_set(first.encoded()).expect("reads").schema();
        assert_eq!(again.expect("fine").digest(), first.digest());
    }

    #[test]
    fn reflected_files_get_the_imports_that_they_use_but_do_not_declare() {
        let message = |name: &str, types: &[&str]| DescriptorProto {
            name: Some(name.to_owned()),
            field: Vec::from_iter(types.iter().zip(1..).map(|(name, number)| {
                prost_types::FieldDescriptorProto {
                    name: Some(format!("f{number}")),
                    number: Some(number),
                    type_name: Some((*name).to_owned()),
                    ..Default::default()
                }
            })),
            ..DescriptorProto::default()
        };
        let package = |name: &str, message| FileDescriptorProto {
            package: Some(name.to_owned()),
            message_type: vec![message],
            ..file(&format!("{name}.proto"), &[], &[])
        };
        let all = files(&[
            FileDescriptorProto { message_type: vec![message("M", &["common.Money"])], ..service(1) },
            package("t.common", message("Money", &["google.protobuf.Timestamp"])),
            package("google.protobuf", message("Timestamp", &[])),
        ]);
        assert!(all.schema().is_err());
        let schema = all.reflected_schema().unwrap();
        let timestamp = schema.pool().get_message_by_name("google.protobuf.Timestamp").unwrap();
        assert_eq!(timestamp.parent_file().name(), "google/protobuf/timestamp.proto");
    }

    #[test]
    fn circles_and_bombs_are_refused_before_a_pool_sees_them() {
        let circle = [service(1), file("a.proto", &["b.proto"], &[0]), file("b.proto", &["a.proto"], &[0])];
        let problem = schema(&circle).expect_err("refused");
        assert_eq!(
            (problem.as_str(), problem.to_string().contains("imports itself")),
            ("descriptor_bounds", true)
        );

        assert!(schema(&[service(MAX_METHODS)]).is_ok());
        assert_eq!(schema(&[service(MAX_METHODS + 1)]).expect_err("refused").as_str(), "descriptor_bounds");

        let mut many = Files::default();
        let added: Result<Vec<()>, Problem> = (0..=MAX_FILES)
            .map(|number| many.add(file(&format!("{number}"), &[], &[]).encode_to_vec().into()))
            .collect();
        assert_eq!(added.expect_err("refused").as_str(), "descriptor_bounds");
        let field = prost_types::FieldDescriptorProto::default();
        let message = DescriptorProto { field: vec![field; MAX_ELEMENTS], ..DescriptorProto::default() };
        let bomb = FileDescriptorProto { message_type: vec![message], ..file("bomb", &[], &[]) };
        let problem = Files::default().add(bomb.encode_to_vec().into()).expect_err("refused");
        assert!(problem.to_string().contains("fields"), "{problem}");
        let huge = Bytes::from(vec![0_u8; MAX_BYTES + 1]);
        assert_eq!(Files::of_set(&huge).expect_err("refused").as_str(), "descriptor_bounds");
    }

    #[test]
    fn a_set_without_its_imports_says_how_to_make_one() {
        let problem = schema(&[service(1), file("a.proto", &["google/protobuf/any.proto"], &[])]);
        assert!(problem.expect_err("refused").to_string().contains("--include_imports"));
        for garbage in [&b"\xff\xff"[..], b"\x0a\x02\xff\xff"] {
            let bytes = Bytes::from_static(garbage);
            assert_eq!(Files::of_set(&bytes).expect_err("refused").as_str(), "descriptors");
        }
        let problem = schema(&[file("a.proto", &[], &[])]).expect_err("refused");
        assert!(problem.to_string().contains("no service t.S"), "{problem}");
    }
}
