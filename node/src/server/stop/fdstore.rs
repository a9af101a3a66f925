//! systemd's file descriptor store. It keeps the listeners and the local socket open between two processes, so that their clients
//! wait instead of being refused. The TLS port is not stored: its refusals make peers and clients fail over at once.

use listenfd::ListenFd;
use p2p_config::{Config, declared::is_open_to_policy};
use p2p_transport::tcp;
use p2p_types::{host_name::is_virtual_ip, lock};
use rustix::net::{Shutdown, getsockname, shutdown};
use sd_notify::NotifyState;
use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    net::{SocketAddr, TcpListener},
    os::{
        fd::{AsFd, OwnedFd},
        unix::fs::MetadataExt as _,
    },
    path::Path,
    sync::{Mutex, OnceLock},
};
use tokio::{net::UnixListener, time::Instant};

/// Distinguishes the node's sockets from the sockets of a program that embeds the node.
const PREFIX: &str = "p2p-node-";

/// The socket that holds the parked connections.
const PARKED: &str = "p2p-node-parked";

/// The stored sockets by name. Unset unless the node is a daemon under a service manager.
static STORED: OnceLock<Mutex<BTreeMap<String, OwnedFd>>> = OnceLock::new();

/// When this process began, if it has taken over sockets. Listeners for TCP services wait from then on for their service to be
/// announced again.
static RESTARTED_AT: OnceLock<Instant> = OnceLock::new();

/// Takes over the sockets of the previous process. It changes the environment, so no other thread may run yet.
pub(crate) fn inherit() {
    if env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let mut stored = lock(STORED.get_or_init(Mutex::default));
    let mut passed = None;
    let names = env::var("LISTEN_FDNAMES").unwrap_or_default();
    for (index, name) in names.split(':').enumerate().filter(|(_, name)| name.starts_with(PREFIX)) {
        RESTARTED_AT.get_or_init(Instant::now);
        let passed = passed.get_or_insert_with(ListenFd::from_env);
        let socket = match passed.take_tcp_listener(index) {
            Ok(socket) => socket.map(OwnedFd::from),
            Err(_not_tcp) => passed.take_unix_listener(index).ok().flatten().map(OwnedFd::from),
        };
        stored.extend(socket.map(|socket| (name.to_owned(), socket)));
    }
}

pub(crate) fn restarted_at() -> Option<Instant> {
    RESTARTED_AT.get().copied()
}

/// Whether a service manager keeps sockets for the next process.
pub(crate) fn is_available() -> bool {
    STORED.get().is_some()
}

/// Stores the end of the socket `pair` in which the parked connections wait.
pub(in crate::server) fn store_parked(pair: impl AsFd) -> io::Result<()> {
    // The pair's other end is closed. If systemd polled the socket, it would notice that and drop it.
    let states = [NotifyState::FdStore, NotifyState::FdName(PARKED), NotifyState::Custom("FDPOLL=0")];
    sd_notify::notify_with_fds(&states, &[pair.as_fd()])
}

/// Takes the pair that holds the parked connections out of the store.
pub(in crate::server) fn take_parked() -> Option<OwnedFd> {
    let pair = lock(STORED.get()?).remove(PARKED)?;
    remove(PARKED);
    Some(pair)
}

fn remove(name: &str) {
    if let Err(error) = sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)]) {
        tracing::warn!(%error, name, "could not remove a socket from the service manager's store");
    }
}

/// Closes the stored sockets that are neither named by `config`, nor `declared` by the policy. Until the policy is known, the
/// sockets that it may declare stay open. The sockets of virtual IPs stay until [`discard_tcp`].
pub(crate) fn retain(config: &Config, declared: Option<&[SocketAddr]>) {
    let Some(stored) = STORED.get() else { return };
    let own = config.listeners.iter().flat_map(|listener| listener.address().sockets());
    let mut wanted: BTreeSet<_> = own.map(tcp_name).collect();
    match declared {
        Some(addresses) => wanted.extend(addresses.iter().copied().map(tcp_name)),
        None => {
            let stored = lock(stored);
            let possible = stored.iter().filter(|(_, socket)| may_be_declared(config, socket));
            wanted.extend(possible.map(|(name, _)| name.clone()));
        }
    }
    wanted.extend(config.listen_socket.as_deref().and_then(unix_name));
    close_if(|name, socket| !wanted.contains(name) && virtual_ip_address(socket).is_none());
}

/// Whether the policy may declare a listener at `socket`: the address is open to the policy, and `config` does not use it.
fn may_be_declared(config: &Config, socket: &OwnedFd) -> bool {
    let Ok(address) = getsockname(socket).and_then(SocketAddr::try_from) else { return false };
    is_open_to_policy(config, address)
        && address.port() != config.port
        && !config.listeners.iter().any(|own| own.overlaps(address))
}

/// The addresses of the stored sockets that are at virtual IPs.
pub(in crate::server) fn virtual_ip_addresses() -> Vec<SocketAddr> {
    let Some(stored) = STORED.get() else { return Vec::new() };
    lock(stored).values().filter_map(virtual_ip_address).collect()
}

fn virtual_ip_address(socket: &OwnedFd) -> Option<SocketAddr> {
    let address = getsockname(socket).and_then(SocketAddr::try_from).ok()?;
    if is_virtual_ip(address.ip()) { Some(address) } else { None }
}

/// Closes the stored socket at `address`, if there is one.
pub(in crate::server) fn discard_tcp(address: SocketAddr) {
    let discarded = tcp_name(address);
    close_if(|name, _| name == discarded);
}

/// Closes all stored sockets.
pub(crate) fn release() {
    close_if(|_, _| true);
}

fn close_if(is_unwanted: impl Fn(&str, &OwnedFd) -> bool) {
    let Some(stored) = STORED.get() else { return };
    for (name, socket) in lock(stored).extract_if(.., |name, socket| is_unwanted(name, socket)) {
        // Frees the port now; systemd closes its copy a moment later.
        shutdown(&socket, Shutdown::Both).ok();
        remove(&name);
    }
}

/// The stored socket for `address`, or else a new socket, whose address may overlap the `replaced` sockets.
pub(in crate::server) fn listen(address: SocketAddr, replaced: &[&TcpListener]) -> io::Result<TcpListener> {
    match find(&tcp_name(address)) {
        Some(socket) => Ok(socket?.into()),
        None => tcp::listen_beside(address, replaced)?.into_std(),
    }
}

/// Whether a socket for `address` is stored.
pub(in crate::server) fn has_tcp(address: SocketAddr) -> bool {
    STORED.get().is_some_and(|stored| lock(stored).contains_key(&tcp_name(address)))
}

/// The stored socket behind the file at `path`.
pub(in crate::server) fn find_unix(path: &Path) -> Option<io::Result<UnixListener>> {
    let duplicate = find(&unix_name(path)?)?;
    Some(duplicate.and_then(|socket| UnixListener::from_std(socket.into())))
}

/// Stores a listener's socket until [`retain`] drops it.
pub(in crate::server) fn store_tcp(address: SocketAddr, socket: &TcpListener) {
    store(tcp_name(address), socket);
}

/// Stores the local socket. Returns whether it is stored, so that its file must stay.
pub(in crate::server) fn store_unix(path: &Path, socket: &UnixListener) -> bool {
    unix_name(path).is_some_and(|name| store(name, socket))
}

/// A non-blocking duplicate of the socket that is stored under `name`, if there is one.
fn find(name: &str) -> Option<io::Result<OwnedFd>> {
    let duplicate = lock(STORED.get()?).get(name)?.try_clone();
    Some(duplicate.and_then(set_nonblocking))
}

/// systemd may pass a socket in blocking mode.
fn set_nonblocking(socket: OwnedFd) -> io::Result<OwnedFd> {
    rustix::io::ioctl_fionbio(&socket, true)?;
    Ok(socket)
}

/// Stores `socket` under `name`, unless that name is taken. Returns whether the store now has a socket of that name.
fn store(name: String, socket: impl AsFd) -> bool {
    let Some(mut stored) = STORED.get().map(lock) else { return false };
    if stored.contains_key(&name) {
        return true;
    }
    let sent = socket.as_fd().try_clone_to_owned().and_then(|socket| {
        // If systemd polled the socket, it would drop that of a virtual IP that is paused.
        let states = [NotifyState::FdStore, NotifyState::FdName(&name), NotifyState::Custom("FDPOLL=0")];
        sd_notify::notify_with_fds(&states, &[socket.as_fd()])?;
        stored.insert(name.clone(), socket);
        Ok(())
    });
    if let Err(error) = sent {
        tracing::warn!(%error, name, "could not store a socket with the service manager");
        return false;
    }
    true
}

/// The name of a listener in the store. It has no colons, which separate the names in `LISTEN_FDNAMES`.
fn tcp_name(address: SocketAddr) -> String {
    format!("{PREFIX}tcp-{address}").replace(':', "_")
}

/// The name of the local socket in the store: its inode, because no client can reach a socket whose file was removed or
/// replaced.
fn unix_name(path: &Path) -> Option<String> {
    fs::symlink_metadata(path).ok().map(|file| format!("{PREFIX}unix-{}-{}", file.dev(), file.ino()))
}
