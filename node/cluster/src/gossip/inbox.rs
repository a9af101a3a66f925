//! Limits on received gossip. Frames that exceed the limits wait at the peer, not here.
//!
//! Each peer has a *time budget*, which limits both its frames and its bytes per second. A frame costs the time that its bytes
//! take at `BYTES_PER_SECOND`, but at least `FRAME_TIME`, and the time that passes pays the costs off. A peer that owes more than
//! `BURST` is read more slowly.

use super::metrics::GossipMetrics;
use p2p_gossip::wire::MAX_FRAME;
use p2p_proto::v1::GossipFrame;
use p2p_types::{MonotonicTime, NodeId, bucket::LeakyBucket, lock};
use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes of messages, decompressed, that may be decoding or waiting for the task, over all peers.
const CAPACITY_BYTES: usize = 64 * 1024 * 1024;
/// The minimum cost of a frame in its peer's time budget: 250 frames a second.
const FRAME_TIME: Duration = Duration::from_millis(4);
/// Bytes of messages, decompressed, that a peer may send per second.
const BYTES_PER_SECOND: u32 = 4 * 1024 * 1024;
/// How far a peer may overdraw its time budget: 2,000 frames or 32 MiB at once, more than the records of 10,000 nodes.
const BURST: Duration = Duration::from_secs(8);

/// Admits the frames of all streams. Clones share their state.
#[derive(Clone, Debug)]
pub(super) struct Inbox {
    pub(super) metrics: GossipMetrics,
    capacity: Arc<Semaphore>,
    allowances: Arc<Mutex<HashMap<NodeId, Arc<Allowance>>>>,
    start: Instant,
}

/// The inbox's capacity that one message takes, released on drop.
pub(super) type InboxPermit = OwnedSemaphorePermit;

impl Inbox {
    pub(super) fn new(metrics: GossipMetrics) -> Self {
        let capacity = Arc::new(Semaphore::new(CAPACITY_BYTES));
        Self { metrics, capacity, allowances: Arc::default(), start: Instant::now() }
    }

    fn now(&self) -> MonotonicTime {
        MonotonicTime::at(self.start.elapsed())
    }

    /// The budget of `peer`, shared by all its streams and calls.
    pub(super) fn allowance(&self, peer: &NodeId) -> Arc<Allowance> {
        let now = self.now();
        let mut allowances = lock(&self.allowances);
        // Keeps the budgets of peers with a stream, and the budgets that are not refilled yet: reopening a stream must not reset
        // the budget.
        allowances.retain(|_, allowance| {
            Arc::strong_count(allowance) > 1 || !lock(&allowance.0).level(now).is_zero()
        });
        allowances.entry(peer.clone()).or_default().clone()
    }

    /// Waits until `frame` may be decoded: until the peer's budget allows it and the inbox has capacity.
    pub(super) async fn reserve(
        &self,
        peer: &NodeId,
        allowance: &Allowance,
        frame: &GossipFrame,
    ) -> Option<InboxPermit> {
        let declared = usize::try_from(frame.uncompressed_length).unwrap_or(MAX_FRAME);
        let bytes = frame.payload.len().max(declared).min(MAX_FRAME);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let wait = allowance.charge(self.now(), bytes);
        if !wait.is_zero() {
            p2p_types::debug!(peer.id = %peer, ?wait, "the peer sends more than its share; reading it more slowly");
            self.metrics.slowed.inc();
            tokio::time::sleep(wait).await;
        }
        // The semaphore is never closed.
        self.capacity.clone().acquire_many_owned(bytes).await.ok()
    }
}

/// What a peer has used of its time budget.
#[derive(Debug, Default)]
pub(super) struct Allowance(Mutex<LeakyBucket>);

impl Allowance {
    /// Charges a frame of `bytes` bytes. Returns how long to wait before decoding it.
    fn charge(&self, now: MonotonicTime, bytes: u32) -> Duration {
        let cost = FRAME_TIME.max(Duration::from_secs(1) * bytes / BYTES_PER_SECOND);
        lock(&self.0).add(now, cost).saturating_sub(BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_may_send_much_at_once_and_little_for_ever() {
        let now = MonotonicTime::default();
        let frames = Allowance::default();
        let at_once = (0..10_000).take_while(|_| frames.charge(now, 100).is_zero()).count();
        assert_eq!(at_once, 2_000);
        let later = now + Duration::from_secs(10);
        let after = (0..10_000).take_while(|_| frames.charge(later, 100).is_zero()).count();
        assert!((1_990..=2_000).contains(&after), "{after}");

        let bytes = Allowance::default();
        let at_once = (0..100).take_while(|_| bytes.charge(now, BYTES_PER_SECOND).is_zero()).count();
        assert_eq!(at_once, 8);
        let frame = u32::try_from(MAX_FRAME).expect("small");
        assert!(bytes.charge(now, frame) <= Duration::from_secs(2), "a wait ends");
    }

    #[tokio::test]
    async fn the_streams_of_a_peer_share_what_it_may_send() {
        let inbox = Inbox::new(GossipMetrics::register(&p2p_telemetry::Metrics::default(), 1));
        let (w1, w2) = ("w1".parse().expect("an id"), "w2".parse().expect("an id"));
        let one = inbox.allowance(&w1);
        assert!(Arc::ptr_eq(&one, &inbox.allowance(&w1)));
        assert!(!Arc::ptr_eq(&one, &inbox.allowance(&w2)));
        drop(one);
        let two = inbox.allowance(&w2);
        assert_eq!(lock(&inbox.allowances).len(), 1, "forgotten with the last stream");
        assert!(two.charge(inbox.now(), BYTES_PER_SECOND).is_zero());
        drop(two);
        drop(inbox.allowance(&w1));
        assert_eq!(lock(&inbox.allowances).len(), 2, "unless some of it was just used up");
    }
}
