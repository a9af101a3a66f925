//! The send queue of one peer, bounded by number and size of frames.

use p2p_proto::v1::GossipFrame;
use prost::Message as _;
use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};
use tokio::sync::mpsc;
use tokio_stream::Stream;

/// Frames that may wait for one peer. More are dropped; anti-entropy makes up for them.
const QUEUE_FRAMES: usize = 512;
/// Bytes that may wait for one peer. A single frame is always accepted.
const QUEUE_BYTES: usize = 16 * 1024 * 1024;
/// A peer that takes nothing for this long while its queue is full has stopped reading, or stopped altogether.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a queue.
pub(super) fn outbox() -> (Outbox, Outflow) {
    let (sender, frames) = mpsc::channel(QUEUE_FRAMES);
    let queued_bytes = Arc::new(AtomicUsize::new(0));
    (
        Outbox { frames: sender, queued_bytes: queued_bytes.clone(), full_since: None },
        Outflow { frames, queued_bytes },
    )
}

/// The sending end of the queue.
#[derive(Debug)]
pub(super) struct Outbox {
    frames: mpsc::Sender<GossipFrame>,
    queued_bytes: Arc<AtomicUsize>,
    full_since: Option<FullSince>,
}

/// When the queue was found full, or the peer last read from the full queue.
#[derive(Clone, Copy, Debug)]
struct FullSince {
    time: Instant,
    /// The bytes in the queue at that time.
    queued_bytes: usize,
}

/// Whether the queue accepts a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Capacity {
    /// The queue accepts a frame.
    Free,
    /// The queue is full at the moment.
    Full,
    /// The queue has been full for so long that the peer must have stopped reading.
    Stalled,
}

impl Outbox {
    /// Whether the stream has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.frames.is_closed()
    }

    /// Checks whether a frame may be sent now, and tracks how long the queue has been full.
    pub(super) fn check_capacity(&mut self, now: Instant) -> Capacity {
        let queued_bytes = self.queued_bytes.load(Ordering::Acquire);
        if self.frames.capacity() > 0 && queued_bytes < QUEUE_BYTES {
            self.full_since = None;
            return Capacity::Free;
        }
        // A peer that has taken anything in the meantime is slow, not stalled.
        let full_since = *self.full_since.get_or_insert(FullSince { time: now, queued_bytes });
        if queued_bytes < full_since.queued_bytes {
            self.full_since = Some(FullSince { time: now, queued_bytes });
        } else if now.duration_since(full_since.time) > STALL_TIMEOUT {
            return Capacity::Stalled;
        }
        Capacity::Full
    }

    /// Sends a frame; call it only after [`Capacity::Free`]. Returns false if the stream has ended in the meantime.
    pub(super) fn send(&self, frame: GossipFrame) -> bool {
        let bytes = frame.encoded_len();
        self.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
        let sent = self.frames.try_send(frame).is_ok();
        if !sent {
            self.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        }
        sent
    }
}

/// The receiving end of the queue, which feeds the stream.
#[derive(Debug)]
pub struct Outflow {
    frames: mpsc::Receiver<GossipFrame>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Stream for Outflow {
    type Item = GossipFrame;
    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<GossipFrame>> {
        let frame = ready!(self.frames.poll_recv(context));
        if let Some(frame) = &frame {
            self.queued_bytes.fetch_sub(frame.encoded_len(), Ordering::AcqRel);
        }
        Poll::Ready(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_stream::StreamExt as _;

    fn frame(bytes: usize) -> GossipFrame {
        GossipFrame { payload: vec![0; bytes].into(), ..GossipFrame::default() }
    }

    /// Fills a queue with frames of `bytes` bytes. Returns how many it took.
    fn fill(outbox: &mut Outbox, now: Instant, bytes: usize) -> usize {
        (0..10_000)
            .take_while(|_| outbox.check_capacity(now) == Capacity::Free && outbox.send(frame(bytes)))
            .count()
    }

    #[tokio::test]
    async fn the_queue_is_bounded_by_number_and_by_size() {
        let now = Instant::now();
        let (mut small, _flow) = outbox();
        assert_eq!(fill(&mut small, now, 10), QUEUE_FRAMES);
        let (mut large, mut flow) = outbox();
        assert_eq!(fill(&mut large, now, 1024 * 1024), 16);
        flow.next().await.expect("a frame");
        assert_eq!(large.check_capacity(now), Capacity::Free);
        drop(flow);
        assert!(large.is_closed() && !large.send(frame(1)));
    }

    #[tokio::test]
    async fn only_a_peer_that_reads_nothing_has_stalled() {
        let now = Instant::now();
        let after = |seconds| now + Duration::from_secs(seconds);
        let (mut outbox, mut flow) = outbox();
        fill(&mut outbox, now, 1024 * 1024);
        outbox.send(frame(10));
        assert_eq!(outbox.check_capacity(after(9)), Capacity::Full);
        flow.next().await.expect("a frame");
        fill(&mut outbox, after(9), 1024 * 1024);
        assert_eq!(outbox.check_capacity(after(18)), Capacity::Full, "it has taken one");
        assert_eq!(outbox.check_capacity(after(20)), Capacity::Stalled);
    }
}
