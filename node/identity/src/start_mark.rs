//! An empty file beside a node's certificate, which records that the node has run. The file outlasts the state directory, so the
//! node can distinguish the loss of that directory from its first start.

use p2p_persist::owner;
use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

/// The mark that belongs to the certificate file `cert`.
pub fn path(cert: &Path) -> PathBuf {
    cert.with_added_extension("started")
}

/// Creates the mark durably, unless it exists.
///
/// # Errors
///
/// The certificate's directory cannot be written.
pub fn set(cert: &Path) -> io::Result<()> {
    let mark = std::path::absolute(path(cert))?;
    if mark.exists() {
        return Ok(());
    }
    owner::create_new(OpenOptions::new().write(true), &mark)?;
    File::open(mark.parent().unwrap_or(Path::new("/")))?.sync_all()
}

/// Removes the mark of an earlier cluster's node, so that the first start in a new cluster is not taken for a loss of state.
///
/// # Errors
///
/// The mark exists, and cannot be removed.
pub fn clear(cert: &Path) -> Result<(), crate::WriteError> {
    let mark = path(cert);
    match owner::remove_file(&mark) {
        Err(source) if source.kind() != ErrorKind::NotFound => Err(crate::WriteError { path: mark, source }),
        Ok(()) | Err(_) => Ok(()),
    }
}
