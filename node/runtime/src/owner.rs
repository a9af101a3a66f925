//! Files that root's node creates belong to the owner of their directory, so that the unit's user can open them afterwards.

use rustix::fs::{Mode, OFlags, mkdirat, openat};
use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

static IS_ROOTS_NODE: AtomicBool = AtomicBool::new(false);

/// Applies this to the process. `p2pctl` does not, since an admin's key must stay root's.
pub fn follow_directories() {
    IS_ROOTS_NODE.store(rustix::process::geteuid().is_root(), Ordering::Relaxed);
}

/// Creates a file that must not exist.
///
/// # Errors
///
/// As [`OpenOptions::open`].
pub fn create_new(options: &OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.clone().create_new(true).open(path)?;
    if IS_ROOTS_NODE.load(Ordering::Relaxed)
        && let Ok(directory) = fs::metadata(path.with_file_name("."))
    {
        give(&file, &directory);
    }
    Ok(file)
}

/// Creates a directory and its parents, as far as they are missing.
///
/// # Errors
///
/// As [`DirBuilder::create`].
pub fn create_directories(path: &Path, mode: u32) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    if IS_ROOTS_NODE.load(Ordering::Relaxed)
        && !path.exists()
        && let Some((parent, name)) = path.parent().zip(path.file_name())
    {
        create_directories(parent, mode)?;
        // By descriptor, since the parent's owner could put a link in its place meanwhile.
        let parent = File::open(parent)?;
        if mkdirat(&parent, name, Mode::from_raw_mode(mode)).is_ok() {
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            give(&openat(&parent, name, flags, Mode::empty())?.into(), &parent.metadata()?);
        }
    }
    DirBuilder::new().recursive(true).mode(mode).create(path)
}

fn give(file: &File, directory: &Metadata) {
    if directory.uid() != 0 {
        // Some file systems have no owners.
        fchown(file, Some(directory.uid()), Some(directory.gid())).ok();
    }
}

/// Opens a file, or creates it. One that exists keeps its owner: it may be a link to a file of root's.
///
/// # Errors
///
/// As [`OpenOptions::open`].
pub fn open_or_create(options: &OpenOptions, path: &Path) -> io::Result<File> {
    create_new(options, path).or_else(|_| options.clone().create(true).open(path))
}
