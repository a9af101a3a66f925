//! The local socket: the same stack without TLS, for users of this host, identified by their user ids.
//!
//! | user | is treated as |
//! |---|---|
//! | root, or the user that the node runs as, at a coordinator | an admin at this node: it could read the keys that the node acts with |
//! | the same at a worker | the node itself, which may also register services there: it could read the node's key anyway |
//! | anybody else | anonymous, except for `access` rules that name `uid:N` |
//!
//! Towards user services, a user whom the cluster's policy declares a workload is that workload instead.

use super::stop::fdstore;
use p2p_auth::{Connection, LocalUser, UnixUser};
use p2p_identity::IdentityStore;
use p2p_persist::{owner, owner::Pinned};
use p2p_types::{NodeId, Principal, Role, SpiffeId};
use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr},
    os::unix::{
        fs::{DirBuilderExt as _, FileTypeExt as _, PermissionsExt as _},
        net::UnixStream as StdUnixStream,
    },
    path::{Path, PathBuf},
    pin::Pin,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf},
    net::{UnixListener, UnixStream},
};

/// The owner and group may open the socket. Authorization decides which calls they may make.
const MODE: u32 = 0o660;

/// A node's local socket; dropping it removes its file, unless the service manager keeps the socket for the next process.
#[derive(Debug)]
pub(crate) struct LocalSocket {
    pub(super) listener: UnixListener,
    path: PathBuf,
    is_stored: bool,
}

impl LocalSocket {
    /// Listens at `path`, replacing a socket on which nobody listens any more.
    ///
    /// # Errors
    ///
    /// If another kind of file exists there, a process listens there, or the directory is not writable.
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        if let Some(listener) = fdstore::find_unix(path) {
            return Ok(Self { listener: listener?, path: path.to_owned(), is_stored: true });
        }
        if let Ok(existing) = fs::symlink_metadata(path) {
            if !existing.file_type().is_socket() {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "there is a file that is not a socket",
                ));
            }
            if StdUnixStream::connect(path).is_ok() {
                return Err(io::Error::new(io::ErrorKind::AddrInUse, "another process listens there"));
            }
        }
        let listener = bind_with_mode(path)?;
        let is_stored = fdstore::store_unix(path, &listener);
        Ok(Self { listener, path: path.to_owned(), is_stored })
    }
}

/// Binds in a private directory, and moves the socket to `path` once its permissions are set. A socket accepts connections from
/// the moment it is bound, when only the umask restricts them. `Pinned` keeps other users from redirecting a path while a node
/// that runs as root uses it.
fn bind_with_mode(path: &Path) -> io::Result<UnixListener> {
    let private = path.with_file_name(format!(".{:08x}", rand::random::<u32>()));
    let directory = Pinned::new(&private)?;
    fs::DirBuilder::new().mode(0o700).create(&directory)?;
    let bound = bind_and_move(&private, path);
    let removed = fs::remove_dir(&directory);
    let listener = bound?;
    removed?;
    Ok(listener)
}

/// Binds a socket in the directory `private`, sets its permissions, and moves it to `path`.
fn bind_and_move(private: &Path, path: &Path) -> io::Result<UnixListener> {
    let temporary = Pinned::new(&private.join("s"))?;
    // The owner of the parent may have put a directory of its own there, in which it could swap the socket for a link.
    if temporary.foreign_directory().is_some() {
        return Err(io::Error::other(format!("{} was replaced by another user", private.display())));
    }
    let listener = UnixListener::bind(&temporary)?;
    let moved = fs::set_permissions(&temporary, fs::Permissions::from_mode(MODE))
        .and_then(|()| fs::rename(&temporary, Pinned::new(path)?));
    if let Err(error) = moved {
        drop(listener);
        fs::remove_file(&temporary).ok();
        return Err(error);
    }
    Ok(listener)
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        if !self.is_stored
            && let Err(error) = owner::remove_file(&self.path)
        {
            tracing::debug!(%error, path = %self.path.display(), "the local socket's file could not be removed");
        }
    }
}

/// Callers over the socket have no IP address. Limits and logs use this address for them.
pub(super) const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Identifies the user at the other end of the connection.
pub(super) async fn connection_of(stream: &UnixStream, identity: &IdentityStore) -> io::Result<Connection> {
    Ok(connection_of_user(stream.peer_cred()?.uid(), identity).await)
}

/// A connection of the user `uid` over the socket.
pub(crate) async fn connection_of_user(uid: u32, identity: &IdentityStore) -> Connection {
    let own = identity.current().spiffe().clone();
    let principal = operator_principal(uid, rustix::process::geteuid().as_raw(), &own);
    let operator = principal.is_some();
    let principal = principal.unwrap_or(Principal::Anonymous);
    let name = super::listener::users::name_of(uid).await;
    Connection::at_socket(ADDRESS, principal, UnixUser::new(LocalUser { uid, operator }, name))
}

/// The principal of the user `uid` at the node `own`, which runs as `own_uid`. `None` unless that user operates the node.
fn operator_principal(uid: u32, own_uid: u32, own: &SpiffeId) -> Option<Principal> {
    if uid != 0 && uid != own_uid {
        return None;
    }
    let name: Option<NodeId> = format!("uid-{uid}").parse().ok();
    match (own.role, name) {
        (Role::Coordinator, Some(name)) => {
            Some(Principal::Certificate(SpiffeId::new(own.cluster.clone(), Role::Admin, name)))
        }
        (Role::Coordinator | Role::Worker | Role::Admin | Role::TokenSigner, _) => {
            Some(Principal::Certificate(own.clone()))
        }
    }
}

/// A stream whose first bytes were read ahead, to tell HTTP/2 from HTTP/1.1. Reading returns them again.
#[derive(Debug)]
pub(super) struct Peeked<S> {
    first: Vec<u8>,
    stream: S,
}

impl<S: AsyncRead + Unpin> Peeked<S> {
    /// Reads `length` bytes ahead, or fewer if the stream ends before.
    pub(super) async fn ahead(mut stream: S, length: usize) -> io::Result<Self> {
        let mut first = vec![0; length];
        let mut read = 0;
        while read < length {
            match stream.read(&mut first[read..]).await? {
                0 => break,
                more => read += more,
            }
        }
        first.truncate(read);
        Ok(Self { first, stream })
    }

    pub(super) fn first(&self) -> &[u8] {
        &self.first
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Peeked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.first.is_empty() {
            return Pin::new(&mut this.stream).poll_read(context, buf);
        }
        let length = this.first.len().min(buf.remaining());
        buf.put_slice(&this.first[..length]);
        this.first.drain(..length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Peeked<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, data)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        collections::BTreeSet,
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
    };

    fn who(uid: u32, own: &str) -> (String, bool) {
        let principal = operator_principal(uid, 990, &own.parse().expect("an id"));
        let is_operator = principal.is_some();
        (principal.unwrap_or(Principal::Anonymous).to_string(), is_operator)
    }

    #[test]
    fn root_and_the_nodes_own_user_get_the_identity_whose_keys_they_could_read() {
        let (coordinator, worker) = ("spiffe://shop/coordinator/c1", "spiffe://shop/worker/w1");
        assert_eq!(who(0, coordinator), ("spiffe://shop/admin/uid-0".to_owned(), true));
        assert_eq!(who(990, coordinator), ("spiffe://shop/admin/uid-990".to_owned(), true));
        assert_eq!(who(0, worker), (worker.to_owned(), true));
        assert_eq!(who(1000, coordinator), ("anonymous".to_owned(), false));
        assert_eq!(who(1000, worker), ("anonymous".to_owned(), false));
    }

    #[tokio::test]
    async fn a_socket_of_a_dead_process_is_replaced_and_nothing_else() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("node.sock");
        drop(std::os::unix::net::UnixListener::bind(&path).expect("bound"));
        assert!(path.exists(), "the dead leave their socket behind");
        let socket = LocalSocket::bind(&path).expect("replaced");
        assert_eq!(fs::metadata(&path).expect("a file").permissions().mode() & 0o777, MODE);
        let error = LocalSocket::bind(&path).expect_err("taken").to_string();
        assert!(error.contains("another process listens"), "{error}");
        drop(socket);
        assert!(!path.exists());
        fs::write(&path, "notes").expect("written");
        assert!(LocalSocket::bind(&path).expect_err("refused").to_string().contains("not a socket"));
        assert_eq!(fs::read_to_string(&path).expect("kept"), "notes");
    }

    #[tokio::test]
    async fn at_no_moment_has_the_socket_other_rights() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("node.sock");
        let (watched, done) = (path.clone(), Arc::new(AtomicBool::new(false)));
        let ended = done.clone();
        let watch = std::thread::spawn(move || {
            let mut modes = BTreeSet::new();
            while !ended.load(Ordering::Relaxed) {
                modes.extend(fs::symlink_metadata(&watched).map(|file| file.permissions().mode() & 0o777));
            }
            modes
        });
        for _ in 0..500 {
            drop(LocalSocket::bind(&path).expect("bound"));
        }
        let _last = LocalSocket::bind(&path).expect("bound");
        let left: Vec<_> = fs::read_dir(directory.path()).expect("a list").collect();
        assert_eq!(left.len(), 1, "{left:?}");
        done.store(true, Ordering::Relaxed);
        let modes = watch.join().expect("no panic");
        assert!(modes.iter().all(|mode| *mode == MODE), "{modes:?} is not {MODE}");
    }

    #[tokio::test]
    async fn what_is_read_ahead_is_read_again() {
        let mut stream = Peeked::ahead(&b"PRI * HTTP/2.0"[..], 3).await.expect("read");
        assert_eq!(stream.first(), b"PRI");
        let mut all = String::new();
        stream.read_to_string(&mut all).await.expect("read");
        assert_eq!(all, "PRI * HTTP/2.0");
        assert_eq!(Peeked::ahead(&b"x"[..], 3).await.expect("read").first(), b"x");
    }
}
