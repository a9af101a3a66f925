//! Renames an encoded `FileDescriptorProto` and its imports. Decoding it with prost would lose its custom options.
//!
//! Clients of reflection keep files by name, so unrelated files with the same name must be served under different names.

use bytes::Bytes;
use prost::Message;

/// The fields of `google.protobuf.FileDescriptorProto`, with all messages left encoded.
#[derive(Clone, PartialEq, Message)]
struct File {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, optional, tag = "2")]
    package: Option<String>,
    #[prost(string, repeated, tag = "3")]
    dependency: Vec<String>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    message_type: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    enum_type: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "6")]
    service: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "7")]
    extension: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "8")]
    options: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "9")]
    source_code_info: Vec<Bytes>,
    #[prost(int32, repeated, packed = "false", tag = "10")]
    public_dependency: Vec<i32>,
    #[prost(int32, repeated, packed = "false", tag = "11")]
    weak_dependency: Vec<i32>,
    #[prost(string, optional, tag = "12")]
    syntax: Option<String>,
    #[prost(int32, optional, tag = "14")]
    edition: Option<i32>,
    #[prost(string, repeated, tag = "15")]
    option_dependency: Vec<String>,
}

/// Replaces the name of `file` and of each import, wherever `alias` returns a new name. Returns the same bytes if nothing
/// changes.
pub fn rename(file: &Bytes, alias: impl Fn(&str) -> Option<String>) -> Bytes {
    let Ok(mut decoded) = File::decode(file.clone()) else { return file.clone() };
    let names =
        [&mut decoded.name].into_iter().chain(&mut decoded.dependency).chain(&mut decoded.option_dependency);
    let mut has_changed = false;
    for name in names {
        if let Some(alias) = alias(name) {
            *name = alias;
            has_changed = true;
        }
    }
    if has_changed { decoded.encode_to_vec().into() } else { file.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::descriptors::split;

    #[test]
    fn nothing_but_the_names_changes() {
        for file in split(&Bytes::from_static(p2p_proto::DESCRIPTORS)).unwrap() {
            let moved = rename(&file, |name| Some(format!("x/{name}")));
            assert!(
                File::decode(moved.clone()).unwrap().dependency.iter().all(|name| name.starts_with("x/"))
            );
            assert_ne!(moved, file);
            assert_eq!(rename(&moved, |name| name.strip_prefix("x/").map(str::to_owned)), file);
        }
    }
}
