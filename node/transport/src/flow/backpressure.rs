//! Backpressure for HTTP/1, which has no windows.
//!
//! hyper goes on polling a body while its socket is full, until it has buffered 64 KiB more. The `Budget`, which counts all data
//! that the node buffers, cannot see that data. So a body waits for its socket instead.

use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

/// Whether the socket of a connection is full, shared with the connection's bodies.
#[derive(Debug, Default)]
pub struct Backpressure {
    is_full: AtomicBool,
    body_waker: AtomicWaker,
}

impl Backpressure {
    /// Records the outcome of a write to the socket.
    pub fn record<T>(&self, write: &Poll<T>) {
        let is_full = write.is_pending();
        let was_full = self.is_full.swap(is_full, Ordering::AcqRel);
        if was_full && !is_full {
            self.body_waker.wake();
        }
    }

    /// Makes `body` wait whenever the socket is full.
    pub fn pace<B>(self: &Arc<Self>, body: B) -> Paced<B> {
        Paced { body, backpressure: self.clone() }
    }

    fn poll_writable(&self, context: &Context<'_>) -> Poll<()> {
        if self.is_full.load(Ordering::Acquire) {
            self.body_waker.register(context.waker());
        }
        // A write may have succeeded before the waker was registered.
        if self.is_full.load(Ordering::Acquire) { Poll::Pending } else { Poll::Ready(()) }
    }
}

/// A body that yields nothing while its socket is full.
#[derive(Debug)]
pub struct Paced<B> {
    body: B,
    backpressure: Arc<Backpressure>,
}

impl<B> Paced<B> {
    /// The body, to be sent over another connection.
    pub fn into_inner(self) -> B {
        self.body
    }
}

impl<B: Body + Unpin> Body for Paced<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        ready!(self.backpressure.poll_writable(context));
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, Full};
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    #[tokio::test(start_paused = true)]
    async fn a_body_waits_until_a_write_succeeds() {
        let backpressure = Arc::<Backpressure>::default();
        backpressure.record(&Poll::<()>::Pending);
        let reader = tokio::spawn(backpressure.pace(Full::new(&b"data"[..])).collect());
        sleep(Duration::from_secs(1)).await;
        assert!(!reader.is_finished());

        backpressure.record(&Poll::Ready(()));
        let collected = timeout(Duration::from_secs(1), reader).await.expect("it is woken").unwrap().unwrap();
        assert_eq!(collected.to_bytes(), "data");
    }
}
