//! A byte stream that can be cut. hyper drives a client's HTTP/2 connection in a separate task that only ends with its byte
//! stream.

use p2p_identity::explain;
use std::{
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pin_project_lite::pin_project! {
    /// Passes through `stream` until `cut` completes. Then every read fails, which ends the connection on top.
    pub(super) struct Severable<S> {
        #[pin]
        stream: S,
        cut: Pin<Box<dyn Future<Output = &'static str> + Send>>,
        broken: Broken,
    }
}

/// The first read error, for callers that otherwise only see that a call was cancelled.
pub(super) type Broken = Arc<OnceLock<String>>;

impl<S> Severable<S> {
    pub(super) fn new(
        stream: S,
        cut: impl Future<Output = &'static str> + Send + 'static,
        broken: Broken,
    ) -> Self {
        Self { stream, cut: Box::pin(cut), broken }
    }
}

impl<S: AsyncRead> AsyncRead for Severable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.project();
        if let Poll::Ready(why) = this.cut.as_mut().poll(context) {
            // A completed future must not be polled again.
            *this.cut = Box::pin(std::future::ready(why));
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, why)));
        }
        let read = this.stream.poll_read(context, buffer);
        if let Poll::Ready(Err(error)) = &read {
            this.broken.get_or_init(|| explain::handshake(error));
        }
        read
    }
}

impl<S: AsyncWrite> AsyncWrite for Severable<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.project().stream.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.project().stream.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.project().stream.poll_shutdown(context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.project().stream.poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
