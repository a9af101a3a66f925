//! Opens a node's port and its local socket, and chooses how their connections are secured.

use super::error::StartError;
use crate::server::{LocalSocket, Security};
use p2p_config::{Config, hardening};
use p2p_identity::IdentityStore;
use p2p_types::{ClusterId, Principal, Role, SpiffeId};
use std::{io, net::SocketAddr, path::Path, sync::Arc};
use tokio::net::{TcpListener, TcpSocket};

/// The connections that may wait to be accepted: the default of the standard library.
const BACKLOG: u16 = 128;

/// The node's port. It refuses connections until it is opened, so that nobody waits for a node that may not start.
pub(super) struct Port {
    socket: TcpSocket,
    pub(super) address: SocketAddr,
}

impl Port {
    pub(super) fn bind(address: SocketAddr) -> Result<Self, StartError> {
        Self::try_bind(address).map_err(|error| port_error(address, error))
    }

    fn try_bind(address: SocketAddr) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { address: socket.local_addr()?, socket })
    }

    /// Lets connections wait in the backlog. It may be called again.
    pub(super) fn open(&self) -> Result<(), StartError> {
        rustix::net::listen(&self.socket, BACKLOG.into())
            .map_err(|error| port_error(self.address, error.into()))
    }

    pub(super) fn into_listener(self) -> Result<TcpListener, StartError> {
        let Self { socket, address } = self;
        socket.listen(BACKLOG.into()).map_err(|error| port_error(address, error))
    }
}

fn port_error(address: SocketAddr, error: io::Error) -> StartError {
    if error.kind() == io::ErrorKind::AddrInUse {
        StartError::PortInUse { address }
    } else {
        StartError::Listen { address, error }
    }
}

pub(super) fn listen_locally(path: &Path) -> Result<LocalSocket, StartError> {
    let bound = create_runtime_directory(path).and_then(|()| LocalSocket::bind(path));
    let socket = bound.map_err(|error| StartError::Socket { path: path.to_owned(), error })?;
    tracing::info!(socket = %path.display(), "the local socket is open");
    Ok(socket)
}

/// Creates the directory of `socket` if systemd normally does that. After a boot it is missing for a node that runs in a
/// terminal.
fn create_runtime_directory(socket: &Path) -> io::Result<()> {
    let Some(directory) = socket.parent().filter(|directory| hardening::is_managed(directory)) else {
        return Ok(());
    };
    p2p_persist::owner::create_directories(directory, 0o750).map_err(|error| {
        let message = format!("{} is missing, and this user cannot create it: {error}", directory.display());
        io::Error::new(error.kind(), message)
    })
}

/// How the node secures its connections: with TLS, or else in plain text, where every caller is an admin.
pub(super) fn security(config: &Config, identity: &Arc<IdentityStore>, cluster: &ClusterId) -> Security {
    if config.https_enabled {
        return Security::Tls(identity.clone());
    }
    tracing::warn!(
        "https_enabled is off: plain HTTP on loopback, no cluster, and every local user counts as an admin of this node; \
         put no proxy in front of it, or so does every visitor"
    );
    let name = config.node_id.clone();
    Security::Plain(Principal::Certificate(SpiffeId::new(cluster.clone(), Role::Admin, name)))
}
