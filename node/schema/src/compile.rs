//! Compiles .proto files to a descriptor set, without protoc.

use crate::{MAX_SERVICE_BYTES, sources::Sources};
use std::{
    fmt,
    path::{Path, PathBuf, absolute},
};

/// Why .proto files cannot be compiled: the file, the line if there is one, and what to do.
#[derive(thiserror::Error)]
#[error("{0}")]
pub struct CompileError(pub(crate) String);

/// As plain text, since that is the form in which protox passes on an error of ours.
impl fmt::Debug for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<protox::Error> for CompileError {
    fn from(error: protox::Error) -> Self {
        // Only the `Debug` form has the file and the line.
        let message = format!("{error:?}");
        Self(if error.is_file_not_found() {
            format!(
                "{message}; name the directory that has it with --import-path (import_paths in services:)"
            )
        } else if message.contains("'edition'") {
            format!(
                "{message}; for editions, use a descriptor set from protoc --include_imports --descriptor_set_out"
            )
        } else {
            message
        })
    }
}

/// The encoded `FileDescriptorSet` of `files` with all imports, and with comments if they fit. Blocks on the disk.
///
/// A file is found below one of `import_paths`, as with protoc, or else in its own directory. Imports are searched in the same
/// directories, then in the working directory; the well-known types are built in.
///
/// # Errors
///
/// The first error in the files, or the first limit that the files exceed.
pub fn compile(files: &[PathBuf], import_paths: &[PathBuf]) -> Result<Vec<u8>, CompileError> {
    let mut roots =
        import_paths.iter().map(|path| existing_absolute_path(path)).collect::<Result<Vec<_>, _>>()?;
    let mut paths = Vec::new();
    for file in files {
        let path = locate(file, &roots)?;
        if !roots.iter().any(|root| is_below(&path, root))
            && let Some(directory) = path.parent()
        {
            roots.push(directory.to_owned());
        }
        paths.push(path);
    }
    roots.push(PathBuf::from("."));
    let mut compiler = protox::Compiler::with_file_resolver(Sources::new(roots));
    compiler.include_imports(true).include_source_info(true).open_files(paths)?;
    let with_comments = compiler.encode_file_descriptor_set();
    if with_comments.len() <= MAX_SERVICE_BYTES {
        return Ok(with_comments);
    }
    // Comments come with the position of every element, which triples the set.
    let bare = compiler.include_source_info(false).encode_file_descriptor_set();
    if bare.len() > MAX_SERVICE_BYTES {
        return Err(CompileError(format!(
            "the compiled schema has {} bytes, and the limit is {MAX_SERVICE_BYTES}; name only the .proto files that this \
             service needs",
            bare.len()
        )));
    }
    Ok(bare)
}

/// The absolute form of `path`, which must exist.
fn existing_absolute_path(path: &Path) -> Result<PathBuf, CompileError> {
    let resolved = path.metadata().and_then(|_| absolute(path));
    resolved.map_err(|error| CompileError(format!("cannot read {}: {error}", path.display())))
}

/// The path of `file`: as it is given, or else below the first of `roots` that has it.
fn locate(file: &Path, roots: &[PathBuf]) -> Result<PathBuf, CompileError> {
    match existing_absolute_path(file) {
        Ok(path) => Ok(path),
        Err(error) => roots.iter().map(|root| root.join(file)).find(|path| path.exists()).ok_or(error),
    }
}

fn is_below(path: &Path, root: &Path) -> bool {
    path.strip_prefix(root).is_ok_and(|rest| !rest.starts_with(".."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schema;
    use std::fs;

    const ORDERS: &str = r#"syntax = "proto3"; package shop;
        import "shop/item.proto"; import "google/protobuf/empty.proto";
        service Orders { rpc Get(google.protobuf.Empty) returns (Item) { option idempotency_level = NO_SIDE_EFFECTS; } }"#;

    #[test]
    fn files_compile_with_their_imports_and_errors_name_their_location() {
        let home = tempfile::tempdir().unwrap();
        let root = [home.path().to_owned()];
        let write = |name: &str, text: &str| {
            let path = home.path().join("shop").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            [path]
        };
        let item = write("item.proto", r#"syntax = "proto3"; package shop; message Item {}"#);
        let orders = write("orders.proto", ORDERS);
        for files in [&orders, &[PathBuf::from("shop/orders.proto")]] {
            let schema = Schema::decode(compile(files, &root).unwrap()).unwrap();
            let methods = schema.methods(&"shop.Orders".parse().unwrap()).unwrap();
            assert_eq!(methods[0].idempotency.as_str(), "no_side_effects");
            assert!(schema.file("shop/orders.proto").is_some());
        }
        assert!(Schema::decode(compile(&item, &[]).unwrap()).unwrap().file("item.proto").is_some());
        for (files, expected) in [
            (orders, "--import-path"),
            (write("typo.proto", "syntax = \"proto3\";\nmesage A {}"), "typo.proto:2:1"),
            (write("new.proto", "edition = \"2023\";"), "for editions"),
            ([home.path().join("none.proto")], "cannot read"),
        ] {
            let error = compile(&files, &[]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    /// Compiles the first of `files`, which are given without their line of syntax.
    fn compile_first(files: impl IntoIterator<Item = String>) -> Result<Vec<u8>, String> {
        let home = tempfile::tempdir().unwrap();
        for (number, text) in files.into_iter().enumerate() {
            fs::write(home.path().join(format!("{number}.proto")), format!("syntax = 'proto3'; {text}"))
                .unwrap();
        }
        compile(&[home.path().join("0.proto")], &[]).map_err(|error| error.to_string())
    }

    fn messages(count: usize, field: &str) -> String {
        let fields: String = (1..=12).map(|number| format!("string {field}{number} = {number};")).collect();
        (0..count).map(|number| format!("// About it.\nmessage M{number} {{ {fields} }}\n")).collect()
    }

    #[test]
    fn comments_stay_if_they_fit() {
        let has_comments = |count| {
            let set = compile_first([messages(count, "some_field_")]).unwrap();
            set.windows(9).any(|window| window == b"About it.")
        };
        assert!(has_comments(10));
        assert!(!has_comments(1650));
    }

    #[test]
    fn files_past_a_limit_are_refused() {
        let chain = |count: usize| {
            let imports = (1..count).map(|next| format!("import '{next}.proto';"));
            compile_first(imports.chain([String::new()]))
        };
        chain(256).unwrap();
        let option = |value: String| {
            compile_first([format!(
                "import 'google/protobuf/descriptor.proto'; message R {{ R r = 1; int32 n = 2; }} \
                 extend google.protobuf.FileOptions {{ R r = 5000; }} option {value};"
            )])
        };
        let braces = |depth: usize| format!("(r) = {{ {} {} }}", "r {".repeat(depth), "}".repeat(depth));
        option(braces(63)).unwrap();
        for (compiled, expected) in [
            (chain(257), "with 256.proto, the .proto files and their imports are more than 256 files"),
            (compile_first([" ".repeat(2 << 20)]), "--descriptors"),
            (compile_first([messages(100, &"f".repeat(500))]), "the compiled schema has"),
            (option(braces(100_000)), "0.proto is nested more than 64 levels"),
            (option(format!("(r){}.n = 1", ".r".repeat(20_000))), "nested"),
            (compile(&["/dev/zero".into()], &[]).map_err(|error| error.to_string()), "not a regular file"),
        ] {
            let error = compiled.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
