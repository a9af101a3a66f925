//! Tests whether ports and files could be opened. A probe leaves nothing behind, and does not disturb a running node.

use p2p_persist::owner;
use rustix::fs::{Access, access};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read as _},
    net::SocketAddr,
    os::unix::{fs::FileTypeExt as _, net::SocketAddr as UnixAddress},
    path::{Path, PathBuf},
};
use tokio::net::TcpSocket;

/// Whether `address` can be bound. The probe does not listen, so it keeps no other process from the port.
pub(super) fn port(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}

/// The directory in /proc of the process that has locked `state_directory`, if it still runs.
pub(super) fn running_node(state_directory: &Path) -> Option<PathBuf> {
    let pid: u32 = fs::read_to_string(state_directory.join("lock")).ok()?.trim().parse().ok()?;
    Some(PathBuf::from(format!("/proc/{pid}"))).filter(|process| process.exists())
}

/// Whether `process` has `CAP_NET_BIND_SERVICE`.
pub(super) fn may_bind_low_ports(process: &Path) -> bool {
    const NET_BIND_SERVICE: u64 = 1 << 10;
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap_or_default();
    u64::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & NET_BIND_SERVICE != 0)
}

/// Whether `process` has a TCP socket on `port`; `None` if this user may not look.
pub(super) fn holds_port(process: &Path, port: u16) -> Option<bool> {
    let descriptors = fs::read_dir(process.join("fd")).ok()?.flatten();
    let files: BTreeSet<_> = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();
    let tables =
        ["net/tcp", "net/tcp6"].map(|name| fs::read_to_string(process.join(name)).unwrap_or_default());
    let suffix = format!(":{port:04X}");
    let has_socket = tables.iter().flat_map(|table| table.lines()).any(|line| {
        let column = |index| line.split_whitespace().nth(index).unwrap_or_default();
        let local_address = column(1);
        let inode = column(9);
        local_address.ends_with(&suffix) && files.contains(Path::new(&format!("socket:[{inode}]")))
    });
    // A running process has open files, so an empty set means that their links could not be read.
    if files.is_empty() { None } else { Some(has_socket) }
}

pub(super) fn readable(path: &Path) -> io::Result<()> {
    Ok(access(path, Access::READ_OK)?)
}

/// Whether a log at `path` could be appended to, or created if it is missing.
pub(super) fn log(path: &Path) -> io::Result<()> {
    owner::check_links(path)?;
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        Ok(_) => Ok(access(path, Access::WRITE_OK)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !path.to_string_lossy().ends_with('/') => {
            writable_directory(parent(path))
        }
        Err(error) => Err(error),
    }
}

/// Whether a Unix socket could be bound at `path`.
pub(super) fn socket(path: &Path) -> io::Result<()> {
    // The node first binds the socket as `s` in a private directory with a random name of this length, so that path must fit into
    // an address.
    UnixAddress::from_pathname(path.with_file_name(".01234567/s"))?;
    if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.file_type().is_socket()) {
        return Err(io::Error::other("there is a file that is not a socket"));
    }
    // Fails if a link on the way to the directory is one that the node would refuse to follow.
    owner::Pinned::new(path)?;
    writable_directory(parent(path))
}

/// Whether the state directory at `path` could be written, or created with its parents if it is missing.
pub(super) fn directory(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    owner::check_links(&path.join("lock"))?;
    // Journals are written in place, too. A start moves a journal aside if it is a symbolic link. It replaces the
    // records of tokens if it cannot write them.
    let files = fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut journals = files.filter(|path| {
        path.extension().is_some_and(|extension| extension == "journal")
            && !path.is_symlink()
            && !path.ends_with(p2p_auth::records::FILE)
    });
    journals.try_for_each(|journal| owner::check_links(&journal))?;
    writable_directory(path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(&path))
}

/// Whether the disk of `directory` takes a new file of `length` bytes. Only a write also meets quotas and reserved blocks.
pub(super) fn free_space(directory: &Path, length: u64) -> io::Result<()> {
    let directory = std::path::absolute(directory)?;
    let mut file = tempfile::tempfile_in(
        directory.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(&directory),
    )?;
    io::copy(&mut io::repeat(b'-').take(length), &mut file)?;
    file.sync_data()
}

fn writable_directory(path: &Path) -> io::Result<()> {
    if !fs::metadata(path)?.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    // Root passes the permission check there, but can create nothing.
    if path.starts_with("/proc") || path.starts_with("/sys") {
        return Err(io::ErrorKind::ReadOnlyFilesystem.into());
    }
    Ok(access(path, Access::WRITE_OK | Access::EXEC_OK)?)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
