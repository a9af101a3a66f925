//! One attempt at one address.
//!
//! The kernel may give an attempt at a closed port of this host that same port as its source. TCP then connects the socket to
//! itself (RFC 9293 § 3.5, simultaneous open): it reads its own bytes, and keeps the server from its port.

use std::{io, net::SocketAddr, time::Duration};
use tokio::net::TcpStream;

/// What the errors of [`may_be_rejection`] mean. The system's "No route to host" would mislead people into checking their routes.
pub const REJECTED: &str = "a firewall rejects the connection, or the host is down";

/// Whether a firewall may have caused this failure to connect. firewalld responds with "administratively prohibited", which
/// Linux reports like a silent host over IPv4, and as a lack of permission over IPv6.
pub fn may_be_rejection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::HostUnreachable | io::ErrorKind::PermissionDenied)
}

/// Connects to `address`.
///
/// # Errors
///
/// As [`TcpStream::connect`] and [`refuse_self`].
pub async fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    check_dial_result(TcpStream::connect(address).await)
}

/// Treats the `result` of a connection attempt as [`dial`] does.
///
/// # Errors
///
/// As [`dial`].
pub fn check_dial_result(result: io::Result<TcpStream>) -> io::Result<TcpStream> {
    match result {
        Ok(stream) => refuse_self(stream),
        Err(error) if may_be_rejection(&error) => Err(io::Error::new(error.kind(), REJECTED)),
        Err(error) => Err(error),
    }
}

/// Resets a `stream` that is connected to itself, so that no TIME_WAIT holds its port.
///
/// # Errors
///
/// `ConnectionRefused` for such a stream, since nothing listens at its address.
pub fn refuse_self(stream: TcpStream) -> io::Result<TcpStream> {
    // A server may have reset the connection already, which leaves it without a peer.
    if stream.peer_addr().ok() != Some(stream.local_addr()?) {
        return Ok(stream);
    }
    rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
    Err(rustix::io::Errno::CONNREFUSED.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn a_connection_to_itself_is_refused_without_holding_its_port() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        let refused = refuse_self(socket.connect(address).await.unwrap()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        TcpSocket::new_v4().unwrap().bind(address).unwrap();
    }
}
