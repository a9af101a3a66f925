//! The queue of outgoing frames to one peer.
//!
//! It accepts frames without waiting, so that the reader of a stream never waits for its writer. The queue is bounded by the
//! permits that frames hold until they leave.

use p2p_proto::v1::{PeerFrame, peer_frame::Kind};
use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::Status;

#[derive(Debug)]
enum QueueItem {
    Frame(PeerFrame, Option<OwnedSemaphorePermit>),
    End(Option<Status>),
}

/// How many items have entered and left the queue.
#[derive(Debug, Default)]
struct QueueCounts {
    enqueued: AtomicU64,
    dequeued: AtomicU64,
}

/// The sending end of the queue.
#[derive(Debug)]
pub(super) struct Queue {
    frames: mpsc::UnboundedSender<QueueItem>,
    counts: Arc<QueueCounts>,
}

/// Creates a queue and its receiving end.
pub(super) fn queue() -> (Queue, Outflow) {
    let (sender, frames) = mpsc::unbounded_channel();
    let counts = Arc::new(QueueCounts::default());
    (Queue { frames: sender, counts: counts.clone() }, Outflow { frames, counts })
}

impl Queue {
    /// Queues a frame about the call `call`, and releases `permit` when it leaves. Frames queued after the end are lost.
    pub(super) fn send(&self, call: u64, kind: Kind, permit: Option<OwnedSemaphorePermit>) {
        self.enqueue(QueueItem::Frame(PeerFrame { call, kind: Some(kind) }, permit));
    }

    /// Ends this side of the stream, gracefully or with an error.
    pub(super) fn end(&self, reason: Option<Status>) {
        self.enqueue(QueueItem::End(reason));
    }

    fn enqueue(&self, outgoing: QueueItem) {
        if self.frames.send(outgoing).is_ok() {
            self.counts.enqueued.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of frames that have left so far; `None` if none is waiting. The same number twice means that the queue is
    /// stuck.
    pub(super) fn sent_count_if_backlogged(&self) -> Option<u64> {
        let dequeued = self.counts.dequeued.load(Ordering::Relaxed);
        let is_empty = self.counts.enqueued.load(Ordering::Relaxed) == dequeued;
        if is_empty || self.frames.is_closed() { None } else { Some(dequeued) }
    }
}

/// The receiving end of the queue, read by the gRPC stream. tonic writes all frames that are ready at once.
#[derive(Debug)]
pub struct Outflow {
    frames: mpsc::UnboundedReceiver<QueueItem>,
    counts: Arc<QueueCounts>,
}

impl Stream for Outflow {
    type Item = Result<PeerFrame, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let outgoing = ready!(self.frames.poll_recv(context));
        self.counts.dequeued.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(match outgoing {
            Some(QueueItem::Frame(frame, _permit)) => Some(Ok(frame)),
            Some(QueueItem::End(reason)) => {
                self.frames.close();
                reason.map(Err)
            }
            None => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_proto::v1::PeerClosing;
    use tokio::sync::Semaphore;
    use tokio_stream::StreamExt as _;

    #[tokio::test]
    async fn a_permit_comes_back_when_its_frame_leaves_and_who_reads_nothing_is_found_out() {
        let (queue, mut flow) = queue();
        let capacity = Arc::new(Semaphore::new(2));
        assert_eq!(queue.sent_count_if_backlogged(), None, "nothing waits");
        for call in 1..=2 {
            let permit = capacity.clone().try_acquire_owned().expect("room");
            queue.send(call, Kind::Closing(PeerClosing {}), Some(permit));
        }
        assert_eq!((capacity.available_permits(), queue.sent_count_if_backlogged()), (0, Some(0)));
        assert_eq!(queue.sent_count_if_backlogged(), Some(0), "it stands still");
        assert_eq!(flow.next().await.expect("more").expect("a frame").call, 1);
        assert_eq!((capacity.available_permits(), queue.sent_count_if_backlogged()), (1, Some(1)));
        queue.end(Some(Status::aborted("over")));
        assert!(flow.next().await.expect("more").is_ok());
        assert_eq!(flow.next().await.expect("the reason").expect_err("the end").message(), "over");
        queue.send(3, Kind::Closing(PeerClosing {}), None);
        assert!(flow.next().await.is_none(), "what is sent after the end is lost");
        assert_eq!(queue.sent_count_if_backlogged(), None);
    }
}
