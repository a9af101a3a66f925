//! Reading untrusted `FileDescriptorSet`s, from other nodes or users' builds.
//!
//! prost-reflect trusts its input: import cycles overflow its stack (0.16.5 follows `import public` endlessly), public imports of
//! public imports are not followed, and a set of two megabytes can describe half a million elements. So the set is checked
//! first: elements are counted and cycles refused. Public imports are then resolved: each file gets what its imports import
//! publicly as direct imports, after which no import is public.

use super::{Contents, SchemaError, editions};
use bytes::Bytes;
use prost::Message;
use prost_reflect::DescriptorPool;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of files in a set.
pub(crate) const MAX_FILES: usize = 1_024;
/// The maximum number of imports in a set, including those through public imports.
pub(crate) const MAX_IMPORTS: usize = 16_384;
/// The maximum total of messages, fields, enums and their values, services and methods in a set.
pub(crate) const MAX_ELEMENTS: usize = 65_536;

/// A `FileDescriptorSet` whose files remain encoded.
#[derive(Clone, PartialEq, Message)]
struct EncodedSet {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    file: Vec<Bytes>,
}

/// Splits an encoded set into its encoded files.
pub fn split(encoded: &Bytes) -> Result<Vec<Bytes>, SchemaError> {
    Ok(EncodedSet::decode(encoded.clone()).map_err(unreadable)?.file)
}

/// Joins encoded files into an encoded set.
pub fn join(file: Vec<Bytes>) -> Bytes {
    EncodedSet { file }.encode_to_vec().into()
}

pub(super) fn unreadable(error: prost::DecodeError) -> SchemaError {
    SchemaError::Unreadable(error.to_string())
}

/// Whether to keep the comments of the .proto files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comments {
    /// Keep them, to be displayed to people.
    Keep,
    /// Drop them, since they take more memory than everything else.
    Drop,
}

/// Checks an encoded set against the limits, rewrites its editions and public imports, and builds its pool.
pub(super) fn read(encoded: &Bytes, comments: Comments) -> Result<Contents, SchemaError> {
    let files = split(encoded)?;
    if files.len() > MAX_FILES {
        return Err(SchemaError::TooMany { what: "files", limit: MAX_FILES });
    }
    let mut protos = Vec::with_capacity(files.len());
    let mut originals = BTreeMap::new();
    for file in files {
        let mut proto = FileDescriptorProto::decode(file.clone()).map_err(unreadable)?;
        if comments == Comments::Drop {
            proto.source_code_info = None;
        }
        if originals.insert(proto.name().into(), file).is_some() {
            return Err(SchemaError::Twice(proto.name().to_owned()));
        }
        protos.push(proto);
    }
    if protos.iter().map(elements).sum::<usize>() > MAX_ELEMENTS {
        return Err(SchemaError::TooMany { what: "elements", limit: MAX_ELEMENTS });
    }
    for proto in &mut protos {
        let original = &originals[proto.name()];
        editions::lower(proto, original)?;
    }
    resolve_public_imports(&mut protos)?;
    let mut pool = DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file: protos })?;
    crate::any::add_well_known(&mut pool);
    Ok(Contents { pool, files: originals })
}

/// Counts messages, fields, enums and their values, services and methods. In memory, each can take hundreds of times its encoded
/// size.
pub fn elements(file: &FileDescriptorProto) -> usize {
    let services = file.service.iter().map(|service| 1 + service.method.len()).sum::<usize>();
    services + count_elements(&file.message_type, &file.enum_type, &file.extension)
}

/// Counts the elements in messages, enums and extensions. The recursion is bounded, since prost refuses to decode messages
/// nested deeper than 100 levels.
fn count_elements(
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    extensions: &[FieldDescriptorProto],
) -> usize {
    let message = |message: &DescriptorProto| {
        let inside = count_elements(&message.nested_type, &message.enum_type, &message.extension);
        1 + message.field.len() + message.oneof_decl.len() + inside
    };
    let messages = messages.iter().map(message).sum::<usize>();
    messages + enums.iter().map(|enumeration| 1 + enumeration.value.len()).sum::<usize>() + extensions.len()
}

/// Refuses import cycles, and replaces public imports by direct imports.
fn resolve_public_imports(files: &mut [FileDescriptorProto]) -> Result<(), SchemaError> {
    let imports = imports_of(files);
    let order = sort_by_imports(&imports, files)?;
    // What an import of each file makes available: the file itself, and what it imports publicly.
    let mut exports: Vec<BTreeSet<usize>> = vec![BTreeSet::new(); files.len()];
    let mut count = 0;
    for at in order {
        let mut visible = BTreeSet::<usize>::new();
        let mut exported = BTreeSet::from([at]);
        for import in &imports[at] {
            visible.extend(&exports[import.file]);
            if import.is_public {
                exported.extend(&exports[import.file]);
            }
        }
        count += visible.len() + exported.len();
        if count > MAX_IMPORTS {
            return Err(SchemaError::TooMany { what: "imports", limit: MAX_IMPORTS });
        }
        exports[at] = exported;
        let known: BTreeSet<String> = files[at].dependency.iter().cloned().collect();
        let names: Vec<String> = visible.iter().map(|to| files[*to].name().to_owned()).collect();
        files[at].dependency.extend(names.into_iter().filter(|name| !known.contains(name)));
        files[at].public_dependency.clear();
    }
    Ok(())
}

/// An import of one file of a set by another.
struct Import {
    /// The index of the imported file.
    file: usize,
    is_public: bool,
}

/// The imports of each file. Missing files are left out.
fn imports_of(files: &[FileDescriptorProto]) -> Vec<Vec<Import>> {
    let index: BTreeMap<&str, usize> = files.iter().enumerate().map(|(at, file)| (file.name(), at)).collect();
    let mut all = Vec::with_capacity(files.len());
    for file in files {
        let mut imports = Vec::new();
        for (at, name) in file.dependency.iter().enumerate() {
            let Some(&imported) = index.get(name.as_str()) else { continue };
            let is_public = i32::try_from(at).is_ok_and(|at| file.public_dependency.contains(&at));
            imports.push(Import { file: imported, is_public });
        }
        all.push(imports);
    }
    all
}

/// The indices of `files`, ordered so that each file follows its imports, and otherwise as given. A cycle is an error.
pub fn imports_first(files: &[FileDescriptorProto]) -> Result<Vec<usize>, SchemaError> {
    sort_by_imports(&imports_of(files), files)
}

fn sort_by_imports(
    imports: &[Vec<Import>],
    files: &[FileDescriptorProto],
) -> Result<Vec<usize>, SchemaError> {
    topological_order(imports).map_err(|at| SchemaError::ImportCycle(files[at].name().to_owned()))
}

/// The indices of the files, ordered so that each file follows its imports. The error is a file in a cycle.
fn topological_order(imports: &[Vec<Import>]) -> Result<Vec<usize>, usize> {
    #[derive(Clone, Copy, PartialEq)]
    enum Visit {
        Unvisited,
        OnPath,
        Done,
    }
    let mut visits = vec![Visit::Unvisited; imports.len()];
    let mut order = Vec::with_capacity(imports.len());
    for start in 0..imports.len() {
        // This depth-first search has an explicit stack, since a chain of imports may be as long as there are files. Each step
        // has a file, and the number of its next import.
        let mut path = vec![(start, 0)];
        while let Some((at, next)) = path.pop() {
            if next == 0 {
                if visits[at] == Visit::Done {
                    continue;
                }
                visits[at] = Visit::OnPath;
            }
            match imports[at].get(next) {
                None => {
                    visits[at] = Visit::Done;
                    order.push(at);
                }
                Some(Import { file: to, .. }) => {
                    path.push((at, next + 1));
                    match visits[*to] {
                        Visit::OnPath => return Err(*to),
                        Visit::Unvisited => path.push((*to, 0)),
                        Visit::Done => {}
                    }
                }
            }
        }
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::{MethodDescriptorProto, ServiceDescriptorProto};

    fn file(name: &str, imports: &[&str], public: &[i32]) -> FileDescriptorProto {
        let named =
            |name: &str| DescriptorProto { name: Some(name.to_owned()), ..DescriptorProto::default() };
        FileDescriptorProto {
            name: Some(format!("{name}.proto")),
            package: Some(name.to_owned()),
            syntax: Some("proto3".to_owned()),
            dependency: imports.iter().map(|import| format!("{import}.proto")).collect(),
            public_dependency: public.to_vec(),
            message_type: vec![named("M")],
            ..FileDescriptorProto::default()
        }
    }

    fn read_files(file: Vec<FileDescriptorProto>) -> Result<DescriptorPool, SchemaError> {
        let encoded = FileDescriptorSet { file }.encode_to_vec().into();
        read(&encoded, Comments::Drop).map(|contents| contents.pool)
    }

    #[test]
    fn imports_in_a_circle_are_refused_before_the_library_follows_them() {
        for circle in [
            vec![file("a", &["b"], &[]), file("b", &["b"], &[0])],
            vec![file("a", &["b"], &[0]), file("b", &["c"], &[0]), file("c", &["a"], &[0])],
            vec![file("a", &["a"], &[])],
        ] {
            let error = read_files(circle).expect_err("a circle");
            assert!(error.to_string().contains("imports itself"), "{error}");
        }
    }

    #[test]
    fn public_imports_are_followed_however_deep_and_often_they_are() {
        let mut user = file("user", &["p0"], &[]);
        let method = MethodDescriptorProto {
            name: Some("Get".to_owned()),
            input_type: Some(".p40.M".to_owned()),
            output_type: Some(".p1.M".to_owned()),
            ..MethodDescriptorProto::default()
        };
        user.service = vec![ServiceDescriptorProto {
            name: Some("S".to_owned()),
            method: vec![method],
            ..ServiceDescriptorProto::default()
        }];
        let mut files = vec![user, file("p40", &[], &[])];
        for at in 0..40 {
            let next = format!("p{}", at + 1);
            // Twice, so that 2^40 paths lead to the last file.
            files.push(file(&format!("p{at}"), &[&next, &next], &[0, 1]));
        }
        let pool = read_files(files).expect("valid");
        let service = pool.get_service_by_name("user.S").expect("described");
        assert_eq!(service.methods().next().expect("one").input().full_name(), "p40.M");
    }

    #[test]
    fn a_set_that_would_not_fit_into_memory_is_refused_by_its_counts() {
        let many = (0..=MAX_FILES).map(|at| file(&format!("f{at}"), &[], &[])).collect();
        assert!(read_files(many).expect_err("files").to_string().contains("more than 1024 files"));
        let mut large = file("large", &[], &[]);
        large.message_type[0].field = vec![FieldDescriptorProto::default(); MAX_ELEMENTS];
        assert!(read_files(vec![large]).expect_err("fields").to_string().contains("65536 elements"));
        // Each file publicly imports all files before it: half a million imports.
        let names: Vec<String> = (0..1_000).map(|at| format!("f{at}")).collect();
        let chain = (0..1_000).map(|at| {
            let before: Vec<&str> = names[..at].iter().map(String::as_str).collect();
            file(&names[at], &before, &(0..i32::try_from(at).expect("fits")).collect::<Vec<_>>())
        });
        assert!(read_files(chain.collect()).expect_err("imports").to_string().contains("16384 imports"));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_largest_set_that_is_taken_fits_into_memory() {
        let resident = || {
            let status = std::fs::read_to_string("/proc/self/statm").expect("Linux");
            let pages = status.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
            pages.expect("a number") * 4_096
        };
        let fields = (1..MAX_ELEMENTS - 10).map(|number| prost_types::FieldDescriptorProto {
            name: Some(format!("f{number}")),
            number: Some(i32::try_from(number).expect("fits") + 20_000),
            r#type: Some(prost_types::field_descriptor_proto::Type::Bool.into()),
            label: Some(prost_types::field_descriptor_proto::Label::Optional.into()),
            ..prost_types::FieldDescriptorProto::default()
        });
        let mut large = file("large", &[], &[]);
        large.message_type[0].field = fields.collect();
        let before = resident();
        let pool = read_files(vec![large]).expect("just small enough");
        let grown = resident().saturating_sub(before);
        println!("{MAX_ELEMENTS} elements take {} MiB", grown >> 20);
        assert!(grown < 256 << 20, "{grown}");
        drop(pool);
    }

    #[test]
    fn what_is_no_set_of_files_is_an_error() {
        let twice = vec![file("a", &[], &[]), file("a", &[], &[])];
        assert!(read_files(twice).expect_err("twice").to_string().contains("twice"));
        assert!(
            read_files(vec![file("a", &["gone"], &[])]).expect_err("gone").to_string().contains("gone.proto")
        );
        assert!(read(&Bytes::from_static(b"\x0a\xff"), Comments::Keep).is_err());
    }
}
