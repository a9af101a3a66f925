//! Takes the samples for the [`QueueLimit`] of a connection between nodes.
//!
//! On a slow link, a large window lets a download queue up ahead of all other streams, so `QueueLimit` lowers the window. A
//! *sample* is the time that a ping takes, and the data that arrives meanwhile.

use crate::{
    count::{CountGuard, GuardCount},
    window::{QueueLimit, Sample},
};
use p2p_types::MonotonicTime;
use std::sync::LazyLock;

static LIMITED_CONNECTIONS: LazyLock<GuardCount> = LazyLock::new(GuardCount::default);

/// The number of this process's connections whose windows are limited to fit a slow link.
pub fn connections_on_slow_links() -> usize {
    LIMITED_CONNECTIONS.get()
}

/// Pairs each ping with its response, and passes the result to a [`QueueLimit`].
#[derive(Debug)]
pub(super) struct QueueSampler {
    limit: QueueLimit,
    /// The data since the last ping or its response.
    received: u64,
    ping: Option<PendingPing>,
    /// Counts the connection in [`LIMITED_CONNECTIONS`].
    limited_guard: Option<CountGuard>,
}

/// A ping that awaits its response.
#[derive(Debug)]
struct PendingPing {
    sent_at: MonotonicTime,
    /// The window of each stream when the ping was sent.
    window: u32,
}

impl QueueSampler {
    /// For a connection that completes its first round trip `now`.
    pub(super) fn new(now: MonotonicTime) -> Self {
        Self { limit: QueueLimit::new(now.elapsed()), received: 0, ping: None, limited_guard: None }
    }

    /// The largest window that suits the link; `u32::MAX` if there is no limit.
    pub(super) fn limit(&self) -> u32 {
        self.limit.window()
    }

    /// Records that the connection has written `bytes`.
    pub(super) fn sent(&mut self, bytes: usize, now: impl FnOnce() -> MonotonicTime) {
        self.limit.sent(bytes as u64, now);
        self.update_count();
    }

    /// Counts the connection in [`LIMITED_CONNECTIONS`] for as long as it has a limit.
    fn update_count(&mut self) {
        let is_limited = self.limit() < u32::MAX;
        if !is_limited {
            self.limited_guard = None;
        } else if self.limited_guard.is_none() {
            self.limited_guard = Some(LIMITED_CONNECTIONS.guard());
        }
    }

    /// Records that data has arrived, and returns whether a ping is due.
    pub(super) fn received(&mut self, bytes: u64) -> bool {
        self.received += bytes;
        self.limit.needs_sample(self.received)
    }

    /// Starts a sample under `window`. If that is `None`, data of an earlier window may still be on its way, and the ping is no
    /// sample.
    pub(super) fn ping_sent(&mut self, now: MonotonicTime, window: Option<u32>) {
        self.received = 0;
        self.ping = window.map(|window| PendingPing { sent_at: now, window });
    }

    /// Completes the sample, if the ping has started a sample. `wanted` is the window that the connection would have without the
    /// limit.
    pub(super) fn pong_received(&mut self, now: MonotonicTime, wanted: u32) {
        let received = std::mem::take(&mut self.received);
        if let Some(PendingPing { sent_at, window }) = self.ping.take() {
            self.limit.record(now, Sample { window, received, took: now.since(sent_at) }, wanted);
            self.update_count();
        }
    }
}
