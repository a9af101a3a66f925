//! The deadline for the head of a request.
//!
//! hyper waits for ever for a client that completes the TLS handshake and then stays silent, even during a graceful shutdown
//! (hyperium/hyper#4170), and its own timeout for HTTP/1 heads also runs while a connection is idle. This wrapper fails
//! reads instead: when the first head is late, and in HTTP/1 when any later head is not completed in time.

use super::admission::CallCounter;
use p2p_transport::tap::{ReadHook, Tap};
use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    time::Sleep,
};

/// Length of the HTTP/2 client preface; any HTTP/1.1 request is longer.
const PREFACE_LEN: usize = 24;

/// A stream on which request heads must arrive in time.
pub(super) type PrefaceDeadline<S> = Tap<S, HeadDeadline>;

/// The state of a connection's request heads, shared with the code that has given the stream to hyper or h2.
#[derive(Debug, Default)]
pub(super) struct Heads {
    /// Whether the client has sent [`PREFACE_LEN`] bytes, or a whole head.
    is_established: AtomicBool,
    /// Whether a deadline has passed.
    missed: AtomicBool,
    /// Whether a head has ended since the last read.
    has_new_head: AtomicBool,
    /// Whether any head of HTTP/1 has ended so far.
    has_had_request: AtomicBool,
}

/// Which deadline was missed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissedDeadline {
    /// The deadline of the first request.
    First,
    /// The deadline of a later head.
    Later,
}

impl Heads {
    /// Records that a head of HTTP/1 is complete. Requests of HTTP/1.0 may be shorter than [`PREFACE_LEN`].
    pub(super) fn record_head(&self) {
        self.is_established.store(true, Ordering::Relaxed);
        self.has_new_head.store(true, Ordering::Relaxed);
        self.has_had_request.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_established(&self) -> bool {
        self.is_established.load(Ordering::Relaxed)
    }

    pub(super) fn missed(&self) -> Option<MissedDeadline> {
        let has_had_request = self.has_had_request.load(Ordering::Relaxed);
        if !self.missed.load(Ordering::Relaxed) {
            return None;
        }
        Some(if has_had_request { MissedDeadline::Later } else { MissedDeadline::First })
    }
}

/// Enforces the deadline on reads.
pub(super) struct HeadDeadline {
    /// The bytes that have arrived, counted until they reach [`PREFACE_LEN`].
    read: usize,
    timeout: Duration,
    /// Set while a head is awaited.
    deadline: Option<Pin<Box<Sleep>>>,
    heads: Arc<Heads>,
    /// The calls of an HTTP/1 connection: bytes that arrive while no call is in flight belong to a head. `None` in HTTP/2.
    http1_calls: Option<CallCounter>,
    /// Called once, when the client has sent [`PREFACE_LEN`] bytes or a whole head.
    on_established: Option<Box<dyn FnOnce() + Send>>,
}

impl HeadDeadline {
    /// Puts the deadline on the reads of `stream`. `http1_calls` is given for HTTP/1 only.
    pub(super) fn wrap<S>(
        stream: S,
        timeout: Duration,
        http1_calls: Option<CallCounter>,
        on_established: impl FnOnce() + Send + 'static,
    ) -> PrefaceDeadline<S> {
        let deadline = Self {
            read: 0,
            timeout,
            deadline: Some(Box::pin(tokio::time::sleep(timeout))),
            heads: Arc::default(),
            http1_calls,
            on_established: Some(Box::new(on_established)),
        };
        Tap::through(stream, deadline)
    }

    /// The state of request heads on this stream.
    pub(super) fn heads(&self) -> Arc<Heads> {
        self.heads.clone()
    }

    /// Records that the client speaks HTTP.
    fn mark_established(&mut self) {
        self.heads.is_established.store(true, Ordering::Relaxed);
        if let Some(notify) = self.on_established.take() {
            notify();
        }
    }

    /// Counts `bytes` that have arrived, and clears or sets the deadline if they end a preface or begin a head.
    fn record_read(&mut self, bytes: usize) {
        if self.read < PREFACE_LEN {
            self.read += bytes;
            if self.read >= PREFACE_LEN {
                self.mark_established();
            }
        }
        let Some(calls) = &self.http1_calls else {
            // In HTTP/2, only the preface has a deadline.
            if self.read >= PREFACE_LEN {
                self.deadline = None;
            }
            return;
        };
        let begins_head = bytes > 0 && self.deadline.is_none() && calls.is_empty();
        if begins_head {
            self.deadline = Some(Box::pin(tokio::time::sleep(self.timeout)));
        }
    }
}

impl ReadHook for HeadDeadline {
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A complete head of HTTP/1 clears the deadline, until the next head begins.
        let is_http1 = self.http1_calls.is_some();
        if is_http1 && self.heads.has_new_head.swap(false, Ordering::Relaxed) {
            self.deadline = None;
            self.mark_established();
        }
        let before = buffer.filled().len();
        match stream.poll_read(context, buffer) {
            Poll::Ready(result) => {
                self.record_read(buffer.filled().len() - before);
                Poll::Ready(result)
            }
            Poll::Pending => {
                let Some(deadline) = &mut self.deadline else { return Poll::Pending };
                deadline.as_mut().poll(context).map(|()| {
                    self.heads.missed.store(true, Ordering::Relaxed);
                    Err(io::Error::new(io::ErrorKind::TimedOut, "the client sent no request in time"))
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::connection::admission::{
        Entrance,
        tests::{A, admission},
    };
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    const TIMEOUT: Duration = Duration::from_secs(10);

    async fn is_cut_off(stream: &mut PrefaceDeadline<DuplexStream>) {
        let error = stream.read(&mut [0; 64]).await.expect_err("cut off");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_client_is_cut_off_and_a_speaking_one_is_not() {
        let (mut client, server) = tokio::io::duplex(64);
        let mut guarded = HeadDeadline::wrap(server, TIMEOUT, None, || ());
        client.write_all(b"too short").await.expect("written");
        let mut buf = [0; 64];
        assert_eq!(guarded.read(&mut buf).await.expect("the bytes"), 9);
        is_cut_off(&mut guarded).await;
        assert_eq!(guarded.reading().heads().missed(), Some(MissedDeadline::First));

        let (mut client, server) = tokio::io::duplex(64);
        let mut guarded = HeadDeadline::wrap(server, TIMEOUT, None, || ());
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("written");
        assert_eq!(guarded.read(&mut buf).await.expect("the bytes"), 24);
        tokio::time::advance(Duration::from_secs(60)).await;
        client.write_all(b"later").await.expect("written");
        assert_eq!(guarded.read(&mut buf).await.expect("the bytes"), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn each_head_of_http_1_has_a_deadline_and_the_idle_time_before_it_has_none() {
        let (mut client, server) = tokio::io::duplex(64);
        let permit = admission(1, 1, 1).admit(A, Entrance::Port).expect("room");
        let calls = permit.calls();
        let mut guarded = HeadDeadline::wrap(server, TIMEOUT, Some(calls.clone()), || ());
        let heads = guarded.reading().heads();
        let mut buf = [0; 64];
        client.write_all(b"GET /health HTTP/1.1\r\nhost: x\r\n").await.expect("written");
        assert_eq!(guarded.read(&mut buf).await.expect("the bytes"), 31);
        assert!(heads.is_established());
        tokio::time::advance(TIMEOUT / 2).await;
        client.write_all(b"\r\n").await.expect("written");
        assert_eq!(guarded.read(&mut buf).await.expect("the bytes"), 2);
        heads.record_head();
        let call = calls.begin();
        // The call, and the idle time after it, may take any time.
        let mut waits = tokio::spawn(async move {
            let read = guarded.read(&mut [0; 64]).await;
            (guarded, read.expect("the bytes"))
        });
        for end in [Some(call), None] {
            let early = tokio::time::timeout(TIMEOUT * 3, &mut waits).await;
            assert!(early.is_err(), "cut off");
            drop(end);
        }
        client.write_all(b"GET /hea").await.expect("written");
        let (mut guarded, read) = waits.await.expect("no panic");
        assert_eq!(read, 8);
        is_cut_off(&mut guarded).await;
        assert_eq!(heads.missed(), Some(MissedDeadline::Later));
    }
}
