//! A socket that is reset unless it ends cleanly, even if this process is killed.

use rustix::net::{Shutdown, shutdown, sockopt::set_socket_linger};
use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpSocket, TcpStream},
};

/// A connection pool may open all its connections at once.
const BACKLOG: u32 = 4096;

/// Listens at `address`, which on Linux need not exist yet: a container bridge may come up later.
///
/// # Errors
///
/// The port is taken, or not permitted.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    if let Err(error) = socket.bind(address) {
        if error.kind() != io::ErrorKind::AddrNotAvailable || address.ip().is_loopback() {
            return Err(error);
        }
        #[cfg(target_os = "linux")]
        rustix::net::sockopt::set_ip_freebind(&socket, true)?;
        socket.bind(address)?;
        tracing::warn!(target: "p2p_node::transport", %address, "this host does not have the address of a listener yet");
    }
    socket.listen(BACKLOG)
}

/// A TCP connection. Clones share it: one reads, and one writes.
#[derive(Clone, Debug)]
pub struct Socket(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    stream: std::sync::Mutex<TcpStream>,
    /// The system reports a reset once. If the writer gets it, the reader would see a clean end.
    was_reset: AtomicBool,
}

impl Socket {
    /// Takes over `stream`.
    ///
    /// # Errors
    ///
    /// It is broken already.
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        set_socket_linger(&stream, Some(Duration::ZERO))?;
        Ok(Self(Arc::new(Shared { stream: stream.into(), was_reset: AtomicBool::new(false) })))
    }

    /// Lets what was written arrive after it is dropped.
    pub fn end_cleanly(&self) {
        set_socket_linger(&*crate::lock(&self.0.stream), None).ok();
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (mut stream, before) = (crate::lock(&self.0.stream), buffer.filled().len());
        std::task::ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
        let is_reset = buffer.filled().len() == before && self.0.was_reset.load(Ordering::Relaxed);
        Poll::Ready(if is_reset { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut stream = crate::lock(&self.0.stream);
        Pin::new(&mut *stream).poll_write(context, bytes).map_err(|error| {
            self.0.was_reset.fetch_or(error.kind() == io::ErrorKind::ConnectionReset, Ordering::Relaxed);
            error
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Fails only if the other side has closed, which the reader learns.
        shutdown(&*crate::lock(&self.0.stream), Shutdown::Write).ok();
        Poll::Ready(Ok(()))
    }
}
