//! Errors of storing and loading state.

use p2p_types::NodeId;
use std::{io, path::PathBuf};

/// Why state could not be stored or loaded. Unless a variant says otherwise, the data on disk is unchanged, and a retry
/// can succeed once the cause is resolved.
#[derive(Debug, thiserror::Error)]
pub enum PersistError {
    /// The directory could not be created or opened.
    #[error("cannot use the state directory {}: {source}{}", .directory.display(), remedy(source))]
    Directory {
        /// The directory.
        directory: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// Another process holds the directory's lock.
    #[error(
        "the state directory {} is in use by {}; stop that process, or set another state_directory for this node",
        .directory.display(),
        .pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
    )]
    Locked {
        /// The directory.
        directory: PathBuf,
        /// The process that holds it, if its id could be read.
        pid: Option<u32>,
    },
    /// A file exists but could not be read.
    #[error("cannot read {}: {source}; check its owner and permissions, and the disk", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A file could not be written. The previous version is kept; only if the last step failed, the fsync of the
    /// directory, either version may be found after a power failure.
    #[error("cannot write {}: {source}; check the space and permissions of the disk", .path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A damaged file could not be moved out of the way.
    #[error("{} is damaged and cannot be moved aside: {source}; move it away by hand", .path.display())]
    MoveAside {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The state cannot be serialized as a JSON object, or has a field `version` of its own. A retry cannot help.
    #[error("cannot encode the state for {}: {reason}; this is a bug, please report it", .path.display())]
    Encode {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The state exceeds the maximum size. A retry cannot help.
    #[error("the state for {} has {len} bytes, at most {limit} can be kept", .path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The size of the state, in bytes.
        len: u64,
        /// The maximum size, in bytes.
        limit: u64,
    },
    /// The directory holds the state of another node. A retry cannot help.
    #[error(
        "{} belongs to node {found}, and this is {expected}; set another state_directory for this node, or \
         node_id to {found}",
        .path.display()
    )]
    OtherNode {
        /// The file that names the other node.
        path: PathBuf,
        /// The node that the state belongs to.
        found: NodeId,
        /// This node.
        expected: NodeId,
    },
    /// There is no higher epoch to distinguish later starts from this one. A retry cannot help.
    #[error("the epoch in {} is the highest possible; remove the file to start again from the clock", .path.display())]
    EpochExhausted {
        /// The file.
        path: PathBuf,
    },
}

/// What to do about `error` in the state directory. An error of the kind `Other` is this crate's own refusal to follow a link.
/// Its message has a remedy already, so none is added.
fn remedy(error: &io::Error) -> &'static str {
    if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
        "; free some space"
    } else if error.kind() == io::ErrorKind::Other {
        ""
    } else {
        "; make it writable for this user or set state_directory"
    }
}
