//! Connections of the node to itself, which show whether the host is as `p2p-host` has left it.

use crate::host::{
    PROBE_IP,
    syn_mark::{self, Mark},
};
use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// A new link may drop the first SYN, which is repeated after a second.
const TIMEOUT: Duration = Duration::from_millis(2500);
/// Any port but that of the socket, so that the probe also tests the redirection.
const PROBE_PORT: u16 = 1;

/// Whether a connection on loopback gets the mark of this release's table. The table of 0.11.0 sets no TTL, and so is replaced.
pub(super) async fn is_loopback_marked() -> bool {
    let probe = async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        p2p_heap::set_save_syn(&listener, true)?;
        connect_and_accept(listener.local_addr()?, &listener).await
    };
    let Ok(Ok(accepted)) = timeout(TIMEOUT, probe).await else { return false };
    let mark = p2p_heap::take_saved_syn(&accepted).and_then(|syn| syn_mark::proven_mark(&syn));
    matches!(mark, Some(Mark::User(_)))
}

/// Whether a connection to [`PROBE_IP`] arrives at the node's `socket` there.
pub(super) async fn reaches_virtual_ips(socket: Option<&std::net::TcpListener>) -> bool {
    let Some(socket) = socket else { return false };
    // Any user may connect to that address, and fill the backlog.
    for _ in 0..u16::MAX {
        if socket.accept().is_err() {
            break;
        }
    }
    let probe = async {
        let listener = TcpListener::from_std(socket.try_clone()?)?;
        connect_and_accept((PROBE_IP, PROBE_PORT).into(), &listener).await
    };
    matches!(timeout(TIMEOUT, probe).await, Ok(Ok(_)))
}

/// Connects to `address`, and returns the other end of that connection from `listener`.
async fn connect_and_accept(address: SocketAddr, listener: &TcpListener) -> io::Result<TcpStream> {
    let client = TcpStream::connect(address).await?;
    // A reset leaves no socket in TIME_WAIT.
    rustix::net::sockopt::set_socket_linger(&client, Some(Duration::ZERO))?;
    loop {
        let (accepted, peer) = listener.accept().await?;
        if peer == client.local_addr()? {
            return Ok(accepted);
        }
    }
}
