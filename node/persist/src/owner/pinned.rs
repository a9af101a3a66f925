//! Paths that no other user can redirect while root's node uses them.
//!
//! "Root's node" is a node that runs as root, possibly in the directories of other users. Such a user could replace a directory
//! with a link between a check and the use of a path, and so make root write anywhere. Therefore each directory is opened once,
//! and then reached through its descriptor in `/proc/self/fd`.

use rustix::fs::{Mode, OFlags, open, readlinkat};
use std::{
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::{
        fd::AsRawFd as _,
        unix::{ffi::OsStringExt as _, fs::MetadataExt as _},
    },
    path::{Path, PathBuf},
};

/// The most symbolic links in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// Opens a file, or a link itself, without reading or writing it.
#[cfg(target_os = "linux")]
const HANDLE_ONLY: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const HANDLE_ONLY: OFlags = OFlags::RDONLY;

/// The path of a file whose directory was looked up once, and is held open. Unless this is root's node, it is the path as given.
#[derive(Debug)]
pub struct Pinned {
    path: PathBuf,
    directory: Option<Handle>,
}

impl AsRef<Path> for Pinned {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

impl Pinned {
    /// Looks up the directory of `path`.
    ///
    /// # Errors
    ///
    /// The directory is missing, or a user's link on the way leads to a directory that is not that user's.
    pub fn new(path: &Path) -> io::Result<Self> {
        if !super::is_roots_node() {
            return Ok(Self { path: path.to_owned(), directory: None });
        }
        Self::below(Handle::root()?, &std::path::absolute(path)?)
    }

    /// Looks up the directory of `path`, beginning at the directory `start`.
    fn below(start: Handle, path: &Path) -> io::Result<Self> {
        let mut components = path.components();
        let name = components.next_back().ok_or(io::ErrorKind::InvalidInput)?;
        let directory = start.walk(components.as_path(), &mut 0)?;
        Ok(Self { path: directory.path().join(name), directory: Some(directory) })
    }

    /// The directory, if this is root's node and another user owns it.
    pub fn foreign_directory(&self) -> Option<&Metadata> {
        self.directory.as_ref().map(|directory| &directory.metadata).filter(|metadata| metadata.uid() != 0)
    }

    /// The file itself, which may be a link.
    fn handle(&self) -> io::Result<Handle> {
        let name = self.path.file_name().ok_or(io::ErrorKind::IsADirectory)?;
        self.directory.as_ref().ok_or(io::ErrorKind::Unsupported)?.child(name.as_ref())
    }

    /// The target, if this is a link that root has made in a directory of its own, such as /dev/stdout.
    pub(super) fn follow_roots_links(mut self) -> io::Result<Self> {
        for _ in 0..LINKS_MAX {
            let Ok(link) = self.handle() else { return Ok(self) };
            let is_roots_link = link.metadata.is_symlink() && link.metadata.uid() == 0 && !link.is_in_proc();
            if !is_roots_link || self.foreign_directory().is_some() {
                return Ok(self);
            }
            let directory = self.directory.ok_or(io::ErrorKind::Unsupported)?;
            self = Self::below(directory, &link.target()?)?;
        }
        Err(rustix::io::Errno::LOOP.into())
    }

    /// Opens the file, unless it is a link that another user may have made.
    pub(super) fn open_existing(&self, options: &OpenOptions) -> io::Result<File> {
        let file = self.handle_unless_linked()?;
        options.open(file.path())
    }

    /// The file's handle. Fails if the file is a symbolic or hard link that another user may have made.
    pub(super) fn handle_unless_linked(&self) -> io::Result<Handle> {
        let file = self.handle()?;
        if file.metadata.is_symlink() && !file.is_in_proc() {
            return Err(file.refusal("a symbolic link that another user may have made"));
        }
        // The link count is read by name: if the name was removed meanwhile, the handle's count would no longer include it.
        let named = fs::symlink_metadata(self)?;
        let is_only_name = named.ino() == file.metadata.ino() && (named.nlink() == 1 || named.is_dir());
        if self.foreign_directory().is_some() && !is_only_name {
            return Err(file.refusal("a hard link in another user's directory"));
        }
        Ok(file)
    }

    /// Opens a directory that is no link.
    pub(super) fn open_directory(&self) -> io::Result<File> {
        Ok(open(&self.path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
    }
}

/// An open file, directory or link.
#[derive(Debug)]
pub(super) struct Handle {
    file: File,
    metadata: Metadata,
    /// Its path without links.
    name: PathBuf,
    /// Whether only root can change where that path leads.
    is_fixed: bool,
}

impl Handle {
    fn root() -> io::Result<Self> {
        Self::open(Path::new("/"), "/".into(), true)
    }

    fn open(path: &Path, name: PathBuf, is_fixed: bool) -> io::Result<Self> {
        let file = File::from(open(path, HANDLE_ONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
        Ok(Self { metadata: file.metadata()?, file, name, is_fixed })
    }

    /// A path that leads to this file, whatever other users do. The path goes through /proc only below their directories.
    fn path(&self) -> PathBuf {
        if self.is_fixed {
            self.name.clone()
        } else {
            format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
        }
    }

    /// Opens the entry `name` of this directory, without following a link.
    fn child(&self, name: &Path) -> io::Result<Self> {
        let is_writable_only_by_root = self.metadata.uid() == 0 && self.metadata.mode() & 0o022 == 0;
        Self::open(&self.path().join(name), self.name.join(name), self.is_fixed && is_writable_only_by_root)
    }

    /// Follows `path` from this directory. Like systemd-tmpfiles, it follows a user's link only to that user's directory. `links`
    /// counts the links that were followed.
    fn walk(mut self, path: &Path, links: &mut usize) -> io::Result<Self> {
        for component in path.components() {
            let next = self.child(component.as_ref())?;
            if !next.metadata.is_symlink() {
                self = next;
                continue;
            }
            *links += 1;
            if *links > LINKS_MAX {
                return Err(rustix::io::Errno::LOOP.into());
            }
            self = self.walk(&next.target()?, links)?;
            let link_owner = next.metadata.uid();
            if link_owner != 0 && link_owner != self.metadata.uid() {
                return Err(next.refusal("a user's symbolic link to a directory of another owner"));
            }
        }
        Ok(self)
    }

    /// The target of this symbolic link.
    fn target(&self) -> io::Result<PathBuf> {
        Ok(std::ffi::OsString::from_vec(readlinkat(&self.file, "", Vec::new())?.into_bytes()).into())
    }

    /// Whether this file is in /proc. Links there are the kernel's, and may lead to a pipe, which has no path.
    fn is_in_proc(&self) -> bool {
        self.is_fixed && self.name.starts_with("/proc") && !self.name.iter().any(|part| part == "..")
    }

    fn refusal(&self, description: &str) -> io::Error {
        let name = self.name.display();
        io::Error::other(format!(
            "{name} is {description}, and root writes nothing through it; run the node as that user, or replace the link with a copy"
        ))
    }
}
