//! Empty files in a state directory that say how its node belongs to the cluster. `p2pctl` creates them, too, without the
//! directory's lock.
//!
//! An *ephemeral* node has joined with a token for a name pattern, and nobody misses it once it has stopped. A *permanent* node
//! is expected back until it *retires*, which `p2pctl leave` requests. A *copy* has found another process with its
//! name, and does not start.
//!
//! One mark lies beside a CA's key instead, and says that the CA was restored from a backup.

use crate::owner;
use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// The marks of a join, each with whether it has made the node ephemeral. A node without such a mark is permanent. A coordinator
/// of an earlier release did not say, which leaves `joined_undeclared`.
const JOINED: [(&str, Option<bool>); 3] =
    [("joined_ephemeral", Some(true)), ("joined_undeclared", None), (PERMANENT, Some(false))];
const PERMANENT: &str = "joined_permanent";
/// The mark that makes the node retire at its next stop.
const RETIRE: &str = "retire";
/// The mark that keeps a copy of a host from starting.
const COPY: &str = "copy_of_another_host";
/// The extension that the mark of a restored CA adds to the name of the key's file.
const RESTORED: &str = "restored";

/// Whether its join has made the node ephemeral. `None` if the coordinator did not say.
pub fn is_ephemeral(directory: &Path) -> Option<bool> {
    for (name, is_ephemeral) in JOINED {
        if directory.join(name).exists() {
            return is_ephemeral;
        }
    }
    Some(false)
}

/// Whether the node is known to have joined without a name pattern. Releases before 0.8.0 have not marked that.
pub fn has_joined_as_permanent(directory: &Path) -> bool {
    directory.join(PERMANENT).exists()
}

/// Durably records a join: sets what [`is_ephemeral`] returns, and removes the mark of a copy, since the host gets a key of its
/// own. Returns the path of the created mark.
///
/// # Errors
///
/// The directory cannot be written.
pub fn set_ephemeral(directory: &Path, is_ephemeral: Option<bool>) -> io::Result<Option<PathBuf>> {
    remove(&copy_mark(directory))?;
    let mut created = None;
    for (name, value) in JOINED {
        let path = directory.join(name);
        remove(&path)?;
        if value == is_ephemeral {
            create(&path)?;
            created = Some(path);
        }
    }
    File::open(directory)?.sync_all()?;
    Ok(created)
}

/// The file that marks the host as a copy of another. An operator may delete it.
pub fn copy_mark(directory: &Path) -> PathBuf {
    directory.join(COPY)
}

/// Durably creates the [`copy_mark`].
///
/// # Errors
///
/// The directory cannot be written, or has the mark already.
pub fn set_copy(directory: &Path) -> io::Result<()> {
    create(&copy_mark(directory))?;
    File::open(directory)?.sync_all()
}

/// Requests that the node retires at its next stop.
///
/// # Errors
///
/// The directory cannot be written.
pub fn request_retirement(directory: &Path) -> io::Result<()> {
    let path = directory.join(RETIRE);
    remove(&path)?;
    create(&path)
}

/// Removes the request to retire. Returns whether the request existed.
///
/// # Errors
///
/// The directory cannot be written.
pub fn take_retirement(directory: &Path) -> io::Result<bool> {
    remove(&directory.join(RETIRE))
}

/// Whether the CA with the key file `ca_key` was restored from a backup. Its cluster may then have revocations that a new state
/// directory lacks.
pub fn is_ca_restored(ca_key: &Path) -> bool {
    ca_key.with_added_extension(RESTORED).exists()
}

/// Durably sets what [`is_ca_restored`] returns.
///
/// # Errors
///
/// The key's directory cannot be written.
pub fn set_ca_restored(ca_key: &Path) -> io::Result<()> {
    let mark = std::path::absolute(ca_key.with_added_extension(RESTORED))?;
    if !mark.exists() {
        create(&mark)?;
    }
    File::open(mark.parent().unwrap_or(Path::new("/")))?.sync_all()
}

fn create(path: &Path) -> io::Result<()> {
    owner::create_new(OpenOptions::new().write(true), path).map(drop)
}

/// Returns whether the file existed.
fn remove(path: &Path) -> io::Result<bool> {
    match owner::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_join_decides() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(is_ephemeral(directory.path()), Some(false));
        for value in [Some(true), Some(true), None, Some(false), None, Some(true), Some(false)] {
            set_ephemeral(directory.path(), value).unwrap();
            assert_eq!(is_ephemeral(directory.path()), value);
        }
    }
}
