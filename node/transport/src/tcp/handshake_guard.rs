//! Ends a handshake whose other host has vanished, but not a handshake whose other host is merely busy.

use rustix::net::sockopt;
use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    time::Duration,
};
use tokio::net::TcpStream;

/// Before the first keepalive probe, and between probes. A host that has rebooted responds to a probe with a reset.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Lets the kernel probe the other host of a socket, until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct HandshakeGuard {
    /// A duplicate, because the handshake takes the stream.
    socket: OwnedFd,
}

impl HandshakeGuard {
    /// Makes `stream` fail once its other host has acknowledged nothing for `timeout`.
    ///
    /// # Errors
    ///
    /// The socket is broken, or no file can be opened.
    pub fn new(stream: &TcpStream, timeout: Duration) -> io::Result<Self> {
        let guard = Self { socket: stream.as_fd().try_clone_to_owned()? };
        sockopt::set_tcp_keepidle(stream, PROBE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(stream, PROBE_INTERVAL)?;
        sockopt::set_socket_keepalive(stream, true)?;
        guard.set_user_timeout(timeout)?;
        Ok(guard)
    }

    #[cfg(target_os = "linux")]
    fn set_user_timeout(&self, timeout: Duration) -> io::Result<()> {
        let millis = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        Ok(sockopt::set_tcp_user_timeout(&self.socket, millis)?)
    }

    /// Other systems have no such option, and give up after their usual number of probes.
    #[cfg(not(target_os = "linux"))]
    fn set_user_timeout(&self, _timeout: Duration) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for HandshakeGuard {
    /// An open connection has pings of its own, and must outlast a short outage. Errors mean that it has ended.
    fn drop(&mut self) {
        self.set_user_timeout(Duration::ZERO).ok();
        sockopt::set_socket_keepalive(&self.socket, false).ok();
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_connection_keeps_none_of_the_options_of_its_handshake() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let options =
            || (sockopt::socket_keepalive(&stream).unwrap(), sockopt::tcp_user_timeout(&stream).unwrap());
        let before = options();
        let guard = HandshakeGuard::new(&stream, Duration::from_secs(5)).unwrap();
        assert_eq!(options(), (true, 5000));
        drop(guard);
        assert_eq!(options(), before);
    }
}
