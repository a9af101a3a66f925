//! A socket that is reset unless it ends cleanly, even if this process is killed.
//!
//! The socket carries one end of a forwarded connection. If that breaks elsewhere, a normal close would make the program take a
//! part of the data for the whole.

use super::{keepalive, quick_ack::TimedAck, unused::Unused};
use rustix::net::{
    Shutdown, shutdown,
    sockopt::{set_socket_linger, set_socket_reuseport},
};
use std::{
    io,
    net::SocketAddr,
    os::fd::{AsFd as _, OwnedFd},
    pin::Pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::{
        TcpListener, TcpSocket, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

/// A connection pool may open all its connections at once.
const BACKLOG: u32 = 4096;

/// Listens at `address`, which on Linux need not exist yet: a container bridge may come up later.
///
/// # Errors
///
/// The port is taken, or not permitted.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    listen_sharing(address, false)
}

/// [`listen`] at an address that overlaps those of the sockets that it will replace, which take connections until then.
///
/// # Errors
///
/// As [`listen`].
pub fn listen_beside(address: SocketAddr, replaced: &[&std::net::TcpListener]) -> io::Result<TcpListener> {
    replaced.iter().try_for_each(|socket| set_socket_reuseport(socket, true))?;
    listen_sharing(address, !replaced.is_empty())
}

/// Binds and listens. An address that this host lacks is bound all the same on Linux, unless it is of loopback.
fn listen_sharing(address: SocketAddr, shares_port: bool) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(shares_port)?;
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
    reader: std::sync::Mutex<Reader>,
    /// `None` only while the socket is dropped.
    writer: Option<OwnedWriteHalf>,
    /// Whether a write or a peek has got a reset or a timeout. The kernel reports that only once, so without this flag the reader
    /// would see a clean end.
    was_reset: AtomicBool,
    /// Whether the output is complete, but the connection has not ended cleanly.
    is_half_closed: AtomicBool,
    /// Set by the first read: to its time if it found the end of input while the output was open, and otherwise to `None`.
    hung_up_at: OnceLock<Option<Instant>>,
}

#[derive(Debug)]
struct Reader {
    half: OwnedReadHalf,
    ack: TimedAck,
    /// Set by [`Socket::take_back_if_unused`], until the socket is written to, parked, or closed by the other side.
    unused: Option<Box<Unused>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        let Some(writer) = self.writer.take() else { return };
        // A reset would discard the rest of a complete output, which a slow reader still needs.
        if *self.is_half_closed.get_mut() && !keepalive::is_acknowledged(writer.as_ref()) {
            set_socket_linger(writer.as_ref(), None).ok();
        }
        let unused = p2p_types::lock(&self.reader).unused.take();
        if let Some(unused) = unused
            && let Ok(descriptor) = writer.as_ref().as_fd().try_clone_to_owned()
        {
            set_socket_linger(&descriptor, None).ok();
            unused.give_back(descriptor.into());
        }
        // Dropping the write half would send a FIN before the reset.
        writer.forget();
    }
}

impl Socket {
    /// Takes over `stream`.
    ///
    /// # Errors
    ///
    /// The socket is broken already.
    pub fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true).ok();
        // With a linger time of zero, closing the socket resets the connection.
        set_socket_linger(&stream, Some(Duration::ZERO))?;
        keepalive::enable(&stream).ok();
        let (reader, writer) = stream.into_split();
        Ok(Self(Arc::new(Shared {
            reader: Reader { half: reader, ack: TimedAck::default(), unused: None }.into(),
            writer: Some(writer),
            was_reset: false.into(),
            is_half_closed: false.into(),
            hung_up_at: OnceLock::new(),
        })))
    }

    /// Takes over a parked socket. It is not a new connection, so [`Self::hung_up_at`] stays `None`.
    pub(super) fn resumed(parked: OwnedFd) -> io::Result<Self> {
        let socket = Self::new(TcpStream::from_std(parked.into())?)?;
        socket.0.hung_up_at.get_or_init(|| None);
        Ok(socket)
    }

    /// If this socket is dropped before a byte was written to it, `take_back` gets the open connection, in non-blocking mode, and
    /// the bytes that the other side has sent so far.
    pub fn take_back_if_unused(&self, take_back: impl FnOnce(std::net::TcpStream, Vec<u8>) + Send + 'static) {
        p2p_types::lock(&self.0.reader).unused = Some(Box::new(Unused::new(Box::new(take_back))));
    }

    /// A descriptor that keeps the connection open after this is dropped.
    pub(super) fn duplicate(&self) -> io::Result<OwnedFd> {
        // The client may still use the connection.
        p2p_types::lock(&self.0.reader).unused = None;
        self.stream().as_fd().try_clone_to_owned()
    }

    /// Makes the drop of this socket a graceful close, which still delivers what was written.
    pub(crate) fn end_cleanly(&self) {
        self.0.is_half_closed.store(false, Ordering::Relaxed);
        set_socket_linger(self.stream(), None).ok();
    }

    /// When the other side ended the connection, if it did so first, and without sending a byte. A port forwarder does that while
    /// the server behind it is down.
    pub fn hung_up_at(&self) -> Option<Instant> {
        *self.0.hung_up_at.get()?
    }

    /// Lets a queue notice that this client leaves before its connection has a server.
    pub fn watch_client(&self) -> ClientWatch {
        ClientWatch(Arc::downgrade(&self.0))
    }

    fn stream(&self) -> &TcpStream {
        self.0.writer.as_ref().expect("only taken on drop").as_ref()
    }

    /// Resolves at a reset or a timeout, which reads do not report after the end of input.
    pub(super) async fn failed(&self) {
        self.stream().ready(Interest::ERROR).await.ok();
    }

    /// Fails the socket if the other host stops acknowledging what is written.
    pub(super) async fn watch(&self) -> ! {
        keepalive::timed_out(self.stream()).await;
        // Has the effect of a reset on all who use the socket.
        #[cfg(target_os = "linux")]
        rustix::net::connect_unspec(self.stream()).ok();
        std::future::pending().await
    }
}

/// How a client has ended its connection before it sent a byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilentEnd {
    /// With a FIN. The client has left, or has closed only its sending side.
    Closed,
    /// With a reset, or by vanishing.
    Reset,
}

/// An extension of a call's request: the socket of a client, while nothing has been read from it. Does not keep it open.
#[derive(Clone, Debug)]
pub struct ClientWatch(Weak<Shared>);

impl ClientWatch {
    /// Waits for the first thing that the client sends, and leaves it unread. Returns `None` if that is data.
    pub async fn silent_end(&self) -> Option<SilentEnd> {
        let socket = Socket(self.0.upgrade()?);
        match socket.stream().peek(&mut [0]).await {
            Ok(0) => {}
            Ok(_) => return None,
            Err(_) => socket.0.was_reset.store(true, Ordering::Relaxed),
        }
        let was_reset = socket.0.was_reset.load(Ordering::Relaxed);
        Some(if was_reset { SilentEnd::Reset } else { SilentEnd::Closed })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Reader { half, ack, unused } = &mut *p2p_types::lock(&self.0.reader);
        let before = buffer.filled().len();
        let read = Pin::new(half).poll_read(context, buffer);
        ack.after_read(self.stream(), read.is_pending(), context);
        if read.is_pending()
            && let Some(unused) = unused
        {
            if unused.is_finished() {
                return Poll::Ready(Ok(()));
            }
            unused.wake_at_client_end(context.waker());
        }
        let read = ready!(read);
        let is_empty = buffer.filled().len() == before;
        if is_empty {
            *unused = None;
        } else if let Some(unused) = unused {
            unused.record_read(&buffer.filled()[before..]);
        }
        // Only the first read decides: the other side has hung up if it ended first, and without sending a byte.
        self.0.hung_up_at.get_or_init(|| {
            let has_hung_up = is_empty && !self.0.is_half_closed.load(Ordering::Relaxed);
            if has_hung_up { Some(Instant::now()) } else { None }
        });
        read?;
        if is_empty && self.0.was_reset.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream().poll_write_ready(context))?;
            // The reader's lock keeps any read from coming between a failed write and the setting of `was_reset`.
            let Reader { ack, unused, .. } = &mut *p2p_types::lock(&self.0.reader);
            *unused = None;
            match self.stream().try_write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // A broken pipe follows a clean end of input, or an error that the reader has got.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                    self.0.was_reset.store(true, Ordering::Relaxed);
                    return Poll::Ready(Err(error));
                }
                written => {
                    ack.after_write();
                    return Poll::Ready(written);
                }
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(unused) = &mut p2p_types::lock(&self.0.reader).unused {
            unused.record_client_end();
        } else {
            // Fails only if the other side has closed, which the reader learns.
            shutdown(self.stream(), Shutdown::Write).ok();
        }
        self.0.is_half_closed.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}
