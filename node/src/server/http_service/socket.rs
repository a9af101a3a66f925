//! Where only the end of the connection ends a response, any end but a shutdown is a reset, even if this process is killed.

use rustix::net::sockopt::set_socket_linger;
use std::{
    io::{self, IoSlice},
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
    net::TcpStream,
};

pub(super) struct ClientSocket {
    stream: TcpStream,
    ends_with_connection: Arc<AtomicBool>,
    resets: bool,
}

impl ClientSocket {
    pub(super) fn new(stream: TcpStream, ends_with_connection: Arc<AtomicBool>) -> Self {
        Self { stream, ends_with_connection, resets: false }
    }

    fn writer(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        if self.ends_with_connection.load(Ordering::Relaxed) && !self.resets {
            set_socket_linger(&self.stream, Some(Duration::ZERO))?;
            self.resets = true;
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.resets {
            set_socket_linger(&self.stream, None)?;
        }
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
