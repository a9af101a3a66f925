//! File operations for a node that runs as root ("root's node") in the directories of other users.
//!
//! Files that such a node creates belong to the owner of their directory, so that the unit's user can open them afterwards. That
//! owner can put links there at any moment, so the node changes nothing through a link. For any other process, these functions
//! are those of `std`.

mod pinned;

pub use pinned::Pinned;

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

static IS_ROOTS_NODE: AtomicBool = AtomicBool::new(false);

/// Enables the rules of this module for the process, if it runs as root on Linux. `p2pctl` does not call this, since an admin's
/// key must stay root's.
pub fn enable_if_root() {
    IS_ROOTS_NODE.store(cfg!(target_os = "linux") && rustix::process::geteuid().is_root(), Ordering::Relaxed);
}

fn is_roots_node() -> bool {
    IS_ROOTS_NODE.load(Ordering::Relaxed)
}

/// Creates a file that must not exist.
///
/// # Errors
///
/// As [`OpenOptions::open`].
pub fn create_new(options: &OpenOptions, path: &Path) -> io::Result<File> {
    create_at(options, &Pinned::new(path)?)
}

fn create_at(options: &OpenOptions, path: &Pinned) -> io::Result<File> {
    let file = options.clone().create_new(true).open(path)?;
    chown_to_directory_owner(&file, path);
    Ok(file)
}

/// Creates a directory and its parents, as far as they are missing.
///
/// # Errors
///
/// As [`DirBuilder::create`].
pub fn create_directories(path: &Path, mode: u32) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    if !is_roots_node() || path.exists() {
        return DirBuilder::new().recursive(true).mode(mode).create(path);
    }
    if let Some(parent) = path.parent() {
        create_directories(parent, mode)?;
    }
    let pinned = Pinned::new(&path)?;
    match DirBuilder::new().mode(mode).create(&pinned) {
        Ok(()) => chown_to_directory_owner(&pinned.open_directory()?, &pinned),
        // Another thread was faster, or the path ends in `..`.
        Err(_) if path.is_dir() => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Gives a new file to the owner of its directory, if this is root's node and another user owns the directory.
fn chown_to_directory_owner(file: &File, path: &Pinned) {
    if let Some(directory) = path.foreign_directory() {
        // Some file systems have no owners.
        fchown(file, Some(directory.uid()), Some(directory.gid())).ok();
    }
}

/// Opens a file, or creates it. An existing file keeps its owner.
///
/// # Errors
///
/// As [`OpenOptions::open`]. Root's node also refuses a link that another user may have made.
pub fn open_or_create(options: &OpenOptions, path: &Path) -> io::Result<File> {
    if !is_roots_node() {
        return options.clone().create(true).open(path);
    }
    let pinned = Pinned::new(path)?.follow_roots_links()?;
    match create_at(options, &pinned) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => pinned.open_existing(options),
        created => created,
    }
}

/// Fails if [`open_or_create`] would refuse a link at or above `path`. Changes nothing.
pub fn check_links(path: &Path) -> io::Result<()> {
    if !is_roots_node() {
        return Ok(());
    }
    let check = || Pinned::new(path)?.follow_roots_links()?.handle_unless_linked();
    let Err(error) = check() else { return Ok(()) };
    let is_missing = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
    if is_missing { Ok(()) } else { Err(error) }
}

/// Renames a file, as [`fs::rename`] does.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(Pinned::new(from)?, Pinned::new(to)?)
}

/// Gives a file a second name, as [`fs::hard_link`] does.
pub fn hard_link(original: &Path, link: &Path) -> io::Result<()> {
    fs::hard_link(Pinned::new(original)?, Pinned::new(link)?)
}

/// Removes a file, as [`fs::remove_file`] does.
pub fn remove_file(path: &Path) -> io::Result<()> {
    fs::remove_file(Pinned::new(path)?)
}
