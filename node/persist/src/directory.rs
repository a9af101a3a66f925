//! The state directory: private to its user, locked against a second process, with durable writes.

use super::{PersistError, disk, writes::WriteMetrics};
use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
};

/// The name of the lock file.
const LOCK: &str = "lock";
/// The maximum length of our lock file: a process id and a line end.
const MAX_PID_LEN: u64 = 16;
/// Permission bits that let users other than the owner write.
const OTHERS_WRITE: u32 = 0o022;

/// A state directory that this process owns exclusively until the last clone is dropped. Each file opened in it holds a clone.
#[derive(Clone, Debug)]
pub struct StateDirectory(Arc<LockedDirectory>);

#[derive(Debug)]
struct LockedDirectory {
    path: PathBuf,
    writes: WriteMetrics,
    /// The lock is released when the file is closed, even if the process dies.
    _lock: File,
}

impl StateDirectory {
    /// Opens and locks the directory `path`, which is created with mode 0700 if missing.
    ///
    /// # Errors
    ///
    /// [`PersistError::Directory`] if it cannot be created or written, [`PersistError::Locked`] if another process (or
    /// another part of this one) has it open.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, PersistError> {
        let path = path.as_ref();
        let directory_error = |source| PersistError::Directory { directory: path.to_owned(), source };
        let absolute = std::path::absolute(path).map_err(directory_error)?;
        crate::owner::create_directories(&absolute, 0o700).map_err(directory_error)?;
        let mode = fs::metadata(&absolute).map_err(directory_error)?.permissions().mode();
        if mode & OTHERS_WRITE != 0 {
            p2p_types::warn!(
                directory = %absolute.display(),
                mode = %format_args!("{:o}", mode & 0o7777),
                "other users may change this node's state; chmod 700 the directory",
            );
        }
        let mut lock = crate::owner::open_or_create(
            OpenOptions::new().read(true).write(true).mode(0o600),
            &absolute.join(LOCK),
        )
        .map_err(directory_error)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(PersistError::Locked { directory: absolute, pid: read_pid(&lock) });
            }
            Err(TryLockError::Error(source)) => return Err(directory_error(source)),
        }
        lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id())).map_err(directory_error)?;
        Ok(Self(Arc::new(LockedDirectory { path: absolute, writes: WriteMetrics::default(), _lock: lock })))
    }

    /// The absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// The metrics of the directory.
    pub fn writes(&self) -> &WriteMetrics {
        &self.0.writes
    }

    /// Atomically replaces the contents of the file `name` with `bytes`: it has either its old or its new contents.
    pub(super) fn replace(&self, name: &Path, bytes: &[u8]) -> Result<(), PersistError> {
        let path = self.path().join(name);
        let mut temporary = std::ffi::OsString::from(".");
        temporary.push(name);
        temporary.push(".tmp");
        let temporary = self.path().join(temporary);
        let written = write_new(&temporary, bytes)
            .and_then(|()| disk::rename(&temporary, &path))
            .and_then(|()| self.sync())
            .map_err(|source| {
                // A leftover would take up space on a disk that may be full. If this fails, the next save removes it.
                crate::owner::remove_file(&temporary).ok();
                PersistError::Write { path, source }
            });
        self.writes().count(written)
    }

    /// Makes renames durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        disk::sync_directory(self.path())
    }
}

/// Writes a new file, after removing any leftover of a crash at `path`, whatever its mode.
fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    match crate::owner::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file = disk::create_new(path)?;
    disk::write(&mut file, bytes)?;
    disk::sync(&file)
}

/// The process id that the holder of the lock has written into the file.
fn read_pid(lock: &File) -> Option<u32> {
    let mut text = String::new();
    lock.take(MAX_PID_LEN).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}
