//! Reads .proto files for the compiler, within limits.
//!
//! protox has no effective limits of its own: it follows imports and the values of options by recursion, and takes about 75 times
//! the size of a file in memory.

use crate::{MAX_SERVICE_FILES, compile::CompileError};
use protox::file::{File, FileResolver, GoogleFileResolver, IncludeFileResolver};
use std::{
    cell::Cell,
    fs::Metadata,
    path::{Path, PathBuf},
};

/// The maximum total size of the .proto files of one schema, in bytes.
const MAX_SOURCE_BYTES: u64 = 2 * 1024 * 1024;
/// The maximum of [`depth`].
const MAX_DEPTH: usize = 64;

/// The files below some directories, and the well-known types.
pub(crate) struct Sources {
    roots: Vec<PathBuf>,
    files_read: Cell<usize>,
    bytes_read: Cell<u64>,
}

impl Sources {
    pub(crate) fn new(roots: Vec<PathBuf>) -> Self {
        Self { roots, files_read: Cell::default(), bytes_read: Cell::default() }
    }

    /// Adds the file `name` to the totals, and fails if they exceed a limit.
    fn admit(&self, name: &str, metadata: &Metadata) -> Result<(), protox::Error> {
        // A pipe or a device has no size, and might never end.
        if !metadata.is_file() {
            return Err(limit_error(format!("{name} is not a regular file")));
        }
        self.files_read.set(self.files_read.get() + 1);
        if self.files_read.get() > MAX_SERVICE_FILES {
            return Err(limit_error(format!(
                "with {name}, the .proto files and their imports are more than {MAX_SERVICE_FILES} files"
            )));
        }
        self.bytes_read.set(self.bytes_read.get().saturating_add(metadata.len()));
        if self.bytes_read.get() > MAX_SOURCE_BYTES {
            return Err(limit_error(format!(
                "with {name}, the .proto files and their imports have more than {MAX_SOURCE_BYTES} bytes; if much of that \
                 is comments, pass a set from protoc --include_imports --descriptor_set_out with --descriptors \
                 (descriptors in services:)"
            )));
        }
        Ok(())
    }
}

impl FileResolver for Sources {
    fn resolve_path(&self, path: &Path) -> Option<String> {
        self.roots.iter().find_map(|root| IncludeFileResolver::new(root.clone()).resolve_path(path))
    }

    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        for root in &self.roots {
            let path = root.join(name);
            // Opening the file reports any other error.
            if let Ok(metadata) = path.metadata() {
                self.admit(name, &metadata)?;
            }
            let file = match File::open(name, &path) {
                Err(error) if error.is_file_not_found() => continue,
                opened => opened?,
            };
            if depth(file.source().unwrap_or_default()) > MAX_DEPTH {
                return Err(limit_error(format!("{name} is nested more than {MAX_DEPTH} levels deep")));
            }
            return Ok(file);
        }
        GoogleFileResolver::new().open_file(name)
    }
}

fn limit_error(message: String) -> protox::Error {
    protox::Error::new(CompileError(message))
}

/// The deepest nesting in the `source` of a .proto file. Each open bracket is a level, and so is each dot of a name, since
/// `option (a).b.c = 1` nests like `option (a) = { b { c: 1 } }`.
pub fn depth(source: &str) -> usize {
    let mut brackets = 0_usize;
    let mut dots = 0;
    let mut deepest = 0;
    let mut rest = source.as_bytes();
    while let [byte, after @ ..] = rest {
        rest = after;
        match (byte, after.first()) {
            (b'/', Some(b'*')) => rest = skip_past(&after[1..], b"*/"),
            (b'/', Some(b'/')) | (b'#', _) => rest = skip_past(after, b"\n"),
            (b'"' | b'\'', _) => rest = skip_string(after, *byte),
            (b'{' | b'[' | b'<', _) => {
                brackets += 1;
                dots = 0;
            }
            (b'}' | b']' | b'>', _) => {
                brackets = brackets.saturating_sub(1);
                dots = 0;
            }
            (b'.', _) => dots += 1,
            (b'=' | b':' | b';' | b',', _) => dots = 0,
            _ => {}
        }
        deepest = deepest.max(brackets + dots);
    }
    deepest
}

/// What follows the first `end` in `text`.
fn skip_past<'a>(text: &'a [u8], end: &[u8]) -> &'a [u8] {
    match text.windows(end.len()).position(|window| window == end) {
        Some(at) => &text[at + end.len()..],
        None => &[],
    }
}

/// What follows the closing `quote` of the string that `text` continues.
fn skip_string(mut text: &[u8], quote: u8) -> &[u8] {
    loop {
        match text {
            [] => return text,
            [byte, rest @ ..] if *byte == quote => return rest,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => text = rest,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brackets_and_the_dots_of_a_name_nest_but_not_in_comments_or_strings() {
        for (source, expected) in [
            ("message A { map<string, B> b = 1 [(x) = { y { z: 1.5 } }]; }", 5),
            ("option (a).b.c = 1; option (a).d = 2;", 2),
            ("// {{{\n/* [[[ * / <<< */ message A {} /*/ {{ */", 1),
            (r#"option (a) = { b: "{{\"{{" c: '}}\\' d { } }"#, 2),
            ("option (a) = { # }}}\n b { } }", 2),
        ] {
            assert_eq!(depth(source), expected, "{source}");
        }
    }
}
