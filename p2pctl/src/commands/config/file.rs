//! The configuration file: its option, its text, and its atomic replacement.

use super::patch;
use crate::{error::Failure, files};
use clap::Args;
use p2p_config::Key;
use p2p_types::suggest::nearest;
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    path::PathBuf,
};

/// The most bytes read. This exceeds the node's own limit, so that the node's check can report a file that is too large.
const MAX_LEN: u64 = 2 * 1024 * 1024;

/// The option that selects the file.
#[derive(Clone, Debug, Args)]
pub(crate) struct FileOption {
    /// The node's configuration file
    #[arg(long, env = "P2P_CONFIG", value_name = "FILE", default_value = "/etc/p2p/node.yaml")]
    pub(crate) file: PathBuf,
}

/// A file and its content.
#[derive(Debug)]
pub(crate) struct ConfigFile {
    /// The path as given by the user.
    pub(super) path: PathBuf,
    pub(crate) text: String,
    /// Taken before reading, so that no concurrent edit is lost.
    lock: Option<files::Locked>,
}

impl FileOption {
    /// Reads the file.
    pub(crate) fn read(&self) -> Result<ConfigFile, Failure> {
        let path = self.file.clone();
        let mut bytes = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(MAX_LEN).read_to_end(&mut bytes));
        if let Err(error) = read {
            let message = format!("cannot read {}: {error}", path.display());
            return Err(if error.kind() == io::ErrorKind::NotFound {
                Failure::not_found(message)
                    .hint("Set the file with --file or P2P_CONFIG, or create one with `p2pctl config init`")
            } else {
                with_permission_hint(Failure::other(message), &error)
            });
        }
        let text = String::from_utf8(as_utf8(bytes)).map_err(|error| {
            let byte = error.utf8_error().valid_up_to() + 1;
            Failure::other(format!("{}: byte {byte} is not UTF-8 text", path.display()))
        })?;
        Ok(ConfigFile { path, text, lock: None })
    }

    /// Reads the file for a change, and locks it against other p2pctl processes.
    pub(crate) fn read_to_change(&self) -> Result<ConfigFile, Failure> {
        // A missing file cannot be locked, and `read` reports that it is missing.
        let Ok(target) = fs::canonicalize(&self.file) else { return self.read() };
        let lock = files::lock(&target).map_err(|error| {
            with_permission_hint(
                Failure::other(format!("cannot change {}: {error}", self.file.display())),
                &error,
            )
        })?;
        Ok(ConfigFile { lock: Some(lock), ..self.read()? })
    }
}

/// Converts the content of a file to UTF-8. Valid UTF-8 stays as it is, so that an edit keeps its byte order mark.
fn as_utf8(bytes: Vec<u8>) -> Vec<u8> {
    if str::from_utf8(&bytes).is_ok() { bytes } else { p2p_types::text::decode(&bytes) }
}

/// Adds advice to the failure if permission was denied.
fn with_permission_hint(failure: Failure, error: &io::Error) -> Failure {
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    if is_denied {
        failure.hint("Run this as a user with permission, such as root with sudo")
    } else {
        failure
    }
}

impl ConfigFile {
    /// The file's name, as in errors and messages of `p2p-node`.
    pub(crate) fn name(&self) -> String {
        self.path.display().to_string()
    }

    /// The change to `text`, in the format of `diff -u`.
    pub(super) fn patch(&self, text: &str) -> String {
        patch::unified(&self.name(), &self.text, text)
    }

    /// Replaces the content of the file, keeping its mode, owner and ACL. A symbolic link is followed.
    pub(crate) fn replace(&self, text: &str) -> Result<(), Failure> {
        debug_assert!(self.lock.is_some(), "read_to_change comes before replace");
        let failed = |error: &io::Error| {
            with_permission_hint(Failure::other(format!("cannot write {}: {error}", self.name())), error)
        };
        let target = fs::canonicalize(&self.path).map_err(|error| failed(&error))?;
        let metadata = fs::metadata(&target).map_err(|error| failed(&error))?;
        if metadata.permissions().readonly() {
            let message = format!("{} is read-only", self.name());
            return Err(Failure::other(message).hint("`chmod u+w` makes it writable; nothing was changed"));
        }
        // Write permission for the directory would suffice for the rename, but is no permission for the file.
        OpenOptions::new().write(true).open(&target).map_err(|error| failed(&error))?;
        if as_utf8(fs::read(&target).map_err(|error| failed(&error))?) != self.text.as_bytes() {
            let message = format!("{} was changed by another program at the same time", self.name());
            return Err(Failure::other(message).hint("Nothing was written; try again"));
        }
        files::rewrite(&target, text, &metadata).map_err(|error| failed(&error))
    }
}

/// Looks up a key by name.
pub(super) fn key(name: &str) -> Result<&'static Key, Failure> {
    let keys = p2p_config::keys();
    keys.iter().find(|key| key.name == name).ok_or_else(|| {
        let failure = Failure::not_found(format!("no key named {name:?}"));
        match nearest(name, keys.iter().map(|key| key.name)) {
            Some(nearest) => failure.hint(&format!("Did you mean {nearest}?")),
            None => failure.hint("`p2pctl config show-defaults` lists all keys"),
        }
    })
}
