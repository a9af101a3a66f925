//! A byte stream that intercepts reads and passes writes through.
//!
//! Hooks that meter, watch or buffer the reads of a connection implement only `ReadHook`, and need not each pass the writes on.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Intercepts the reads of a stream.
pub trait ReadHook {
    /// Reads from `stream`, or fails instead.
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>>;

    /// Called with the number of bytes of each successful write.
    fn wrote(&mut self, _length: usize) {}
}

pin_project_lite::pin_project! {
    /// `stream`, read through `reading`.
    #[derive(Debug)]
    pub struct Tap<S, R> {
        #[pin]
        stream: S,
        reading: R,
    }
}

impl<S, R> Tap<S, R> {
    /// Reads `stream` through `reading`.
    pub fn through(stream: S, reading: R) -> Self {
        Self { stream, reading }
    }

    /// The stream below.
    pub fn stream_mut(&mut self) -> &mut S {
        &mut self.stream
    }

    /// The read interceptor.
    pub fn reading(&self) -> &R {
        &self.reading
    }
}

impl<S: AsyncRead, R: ReadHook> AsyncRead for Tap<S, R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.project();
        this.reading.poll_read(this.stream, context, buffer)
    }
}

impl<S: AsyncWrite, R: ReadHook> AsyncWrite for Tap<S, R> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.project();
        this.stream
            .poll_write(context, bytes)
            .map(|result| result.inspect(|length| this.reading.wrote(*length)))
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
        let this = self.project();
        let written = this.stream.poll_write_vectored(context, buffers);
        written.map(|result| result.inspect(|length| this.reading.wrote(*length)))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
