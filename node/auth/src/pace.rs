//! How a connection is read: at once, or a few calls at a time while its client is refused again and again.
//!
//! Refusing a call costs a node as much as serving a small one. So the node reads no more from such a client than it is willing
//! to refuse. The other calls wait on the client's host, as with any receiver that reads slowly.

use p2p_transport::tap::ReadHook;
use prometheus_client::metrics::counter::Counter;
use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, ReadBuf},
    task::JoinHandle,
    time::{Instant, Sleep},
};

/// Maximum number of bytes that are read at a time: several small calls.
const CHUNK_BYTES: usize = 2048;
/// How long a connection is read in small chunks after a pause.
const CHUNKED_PERIOD: Duration = Duration::from_secs(1);

/// When a connection may be read.
#[derive(Debug)]
pub struct Pace {
    created_at: Instant,
    /// The end of the latest pause in reading, in nanoseconds since `created_at`; 0 if there was none.
    paused_until_nanos: AtomicU64,
}

impl Default for Pace {
    fn default() -> Self {
        Self { created_at: Instant::now(), paused_until_nanos: AtomicU64::new(0) }
    }
}

impl Pace {
    /// Pauses the reading of the connection for `delay`.
    pub fn pause_reading(&self, delay: Duration) {
        let until = (self.created_at.elapsed() + delay).as_nanos();
        self.paused_until_nanos.fetch_max(u64::try_from(until).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// How much of the pause is left. Zero while the connection is read in chunks after the pause, and `None` if it is read as
    /// usual.
    fn remaining_pause(&self) -> Option<Duration> {
        let until = match self.paused_until_nanos.load(Ordering::Relaxed) {
            0 => return None,
            until => Duration::from_nanos(until),
        };
        let now = self.created_at.elapsed();
        if now >= until + CHUNKED_PERIOD {
            return None;
        }
        Some(until.saturating_sub(now))
    }
}

/// Reads a connection at its pace.
#[derive(Debug)]
pub struct Paced {
    pace: Arc<Pace>,
    /// Counts the pauses.
    pause_count: Counter,
    pause_timer: Option<Pin<Box<Sleep>>>,
    /// An empty task that was started after a chunk was read. When the task has run, so have the calls of that chunk, up to the
    /// point where they may be refused.
    chunk_barrier: Option<JoinHandle<()>>,
}

impl Paced {
    /// Reads at `pace`, and counts each pause in `pause_count`.
    pub fn new(pace: Arc<Pace>, pause_count: Counter) -> Self {
        Self { pace, pause_count, pause_timer: None, chunk_barrier: None }
    }
}

impl ReadHook for Paced {
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Let the calls of the last chunk run first: their refusals may start another pause.
        if let Some(chunk_barrier) = &mut self.chunk_barrier {
            let _ended = ready!(Pin::new(chunk_barrier).poll(context));
            self.chunk_barrier = None;
        }
        loop {
            if let Some(timer) = &mut self.pause_timer {
                ready!(timer.as_mut().poll(context));
                self.pause_timer = None;
            }
            match self.pace.remaining_pause() {
                None => return stream.poll_read(context, buffer),
                Some(Duration::ZERO) => break,
                Some(remaining) => {
                    self.pause_count.inc();
                    self.pause_timer = Some(Box::pin(tokio::time::sleep(remaining)));
                }
            }
        }
        // The pause has just ended, so read only one chunk.
        let mut bytes = [0; CHUNK_BYTES];
        let mut chunk = ReadBuf::new(&mut bytes[..CHUNK_BYTES.min(buffer.remaining())]);
        ready!(stream.poll_read(context, &mut chunk))?;
        buffer.put_slice(chunk.filled());
        self.chunk_barrier = Some(tokio::spawn(async {}));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_transport::tap::Tap;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    const REST: Duration = Duration::from_millis(20);

    #[tokio::test(start_paused = true)]
    async fn a_refused_client_is_read_after_a_pause_then_in_chunks_and_then_as_usual() {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let (pace, pause_count) = (Arc::new(Pace::default()), Counter::default());
        let created_at = Instant::now();
        let mut stream = Tap::through(server, Paced::new(pace.clone(), pause_count.clone()));
        let mut read = async || {
            let length = stream.read(&mut [0; 4 * CHUNK_BYTES]).await.expect("the bytes");
            (length, created_at.elapsed())
        };
        client.write_all(&[7; 2 * CHUNK_BYTES]).await.expect("written");
        assert_eq!(read().await, (2 * CHUNK_BYTES, Duration::ZERO));
        pace.pause_reading(REST);
        client.write_all(&[7; 102 * CHUNK_BYTES]).await.expect("written");
        // Calls that are not refused again are read without further pauses: the client gets its share.
        for _ in 0..100 {
            assert_eq!(read().await, (CHUNK_BYTES, REST));
        }
        assert_eq!(pause_count.get(), 1);
        tokio::time::advance(CHUNKED_PERIOD).await;
        assert_eq!(read().await.0, 2 * CHUNK_BYTES);
    }
}
