//! The operations that change the disk. The whole crate uses them, so that tests can make each operation fail.

#[cfg(any(test, feature = "testing"))]
pub mod faults;

use std::{
    fs::{File, OpenOptions},
    io::{self, Seek as _, SeekFrom, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// Creates a new file that only this user can access.
pub(super) fn create_new(path: &Path) -> io::Result<File> {
    #[cfg(any(test, feature = "testing"))]
    faults::step()?;
    crate::owner::create_new(OpenOptions::new().write(true).mode(0o600), path)
}

/// Opens a file for reading and writing, and creates it if missing.
pub(super) fn open_or_create(path: &Path) -> io::Result<File> {
    #[cfg(any(test, feature = "testing"))]
    faults::step()?;
    crate::owner::open_or_create(OpenOptions::new().read(true).write(true).mode(0o600), path)
}

/// Writes all of `bytes`.
pub(super) fn write(file: &mut File, bytes: &[u8]) -> io::Result<()> {
    #[cfg(any(test, feature = "testing"))]
    faults::write(file, bytes)?;
    file.write_all(bytes)
}

/// Truncates `file` to `len` bytes, and continues writing there.
pub(super) fn truncate(file: &mut File, len: u64) -> io::Result<()> {
    #[cfg(any(test, feature = "testing"))]
    faults::step()?;
    file.set_len(len)?;
    file.seek(SeekFrom::Start(len)).map(drop)
}

/// Waits until the contents and metadata of `file` are on disk.
pub(super) fn sync(file: &File) -> io::Result<()> {
    #[cfg(any(test, feature = "testing"))]
    faults::step()?;
    file.sync_all()
}

/// Waits until the contents of `file` are on disk, without its timestamps.
pub(super) fn sync_data(file: &File) -> io::Result<()> {
    #[cfg(any(test, feature = "testing"))]
    faults::step()?;
    file.sync_data()
}

/// Renames `from` to `to`, replacing it.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(any(test, feature = "testing"))]
    faults::step()?;
    crate::owner::rename(from, to)
}

/// Makes creations and renames in a directory durable.
pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    #[cfg(any(test, feature = "testing"))]
    faults::step()?;
    File::open(path)?.sync_all()
}
