//! Counts the calls of one connection, for two purposes.
//!
//! - **Idleness.** A connection without calls can be closed, after a timeout or in favour of a new connection.
//! - **Rapid Reset** (CVE-2023-44487). An HTTP/2 client that cancels each call as soon as it has made it stays below the limit on
//!   concurrent streams, while the node does the work of starting every call. So each cancellation is recorded here, and
//!   [`p2p_transport::resets::ResetLimiter`] decides when a client has made too many. Its connection is then closed.

use super::table::{CloseReason, OpenConnection};
use bytes::Bytes;
use std::sync::{Arc, atomic::Ordering};

/// Counts the calls in flight on one connection.
#[derive(Clone, Debug)]
pub(in crate::server) struct CallCounter(pub(super) Arc<OpenConnection>);

impl CallCounter {
    /// Counts a call until the returned guard is dropped.
    pub(in crate::server) fn begin(&self) -> CallGuard {
        self.0.calls.fetch_add(1, Ordering::Relaxed);
        CallGuard { entry: self.0.clone(), began_ms: self.age_ms(), has_responded: false }
    }

    /// Whether more than one call is in flight.
    pub(in crate::server) fn has_several(&self) -> bool {
        self.0.calls.load(Ordering::Relaxed) > 1
    }

    /// Whether no call is in flight.
    pub(in crate::server) fn is_empty(&self) -> bool {
        self.0.calls.load(Ordering::Relaxed) == 0
    }

    /// Records whether the last HTTP/1.1 response has left the connection open for another request. A stopping node waits for
    /// such clients; see [`super::Admission::expects_requests`].
    pub(in crate::server) fn set_keeps_alive(&self, keeps_alive: bool) {
        self.0.keeps_alive.store(keeps_alive, Ordering::Relaxed);
    }

    /// Milliseconds since the connection was opened. [`Self::record_client_reset`] takes the start of a call in this unit.
    pub(in crate::server) fn age_ms(&self) -> u64 {
        self.0.age_ms()
    }

    /// Records that the client has aborted the request that began at `began_ms`.
    ///
    /// [`CallGuard`] alone would miss such a reset: a handler may respond to the broken request body at once, which looks like a
    /// completed call. If the call is dropped before that response, both record the reset, and the limit allows for that.
    pub(in crate::server) fn record_client_reset(&self, began_ms: u64) {
        self.0.record_client_reset(began_ms);
    }
}

/// A call in flight. Dropping it before [`Self::mark_responded`] is recorded as a reset by the client.
#[derive(Debug)]
pub(in crate::server) struct CallGuard {
    entry: Arc<OpenConnection>,
    /// When the call began, by [`CallCounter::age_ms`].
    pub(in crate::server) began_ms: u64,
    has_responded: bool,
}

impl CallGuard {
    /// Records that the response is being sent, or has no body. The call's end is then no longer taken for a reset.
    pub(in crate::server) fn mark_responded(&mut self) {
        self.has_responded = true;
    }

    /// Returns `part` of a finite response, and closes the connection if an anonymous client does not read it in time. Such a
    /// client could otherwise make the node hold responses in memory for ever (slow read attack).
    pub(in crate::server) fn limit_read_time(&self, part: Bytes) -> Bytes {
        if !self.entry.is_anonymous() {
            return part;
        }
        let entry = self.entry.clone();
        self.entry.read_timers.with_read_timer(part, move || entry.close(CloseReason::Unread))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let entry = &self.entry;
        // While other calls remain, only the count changes. The last call first stores when the connection became idle, so that
        // nobody sees no calls together with an old time. 0 would mean that no call has ended yet.
        let unless_last = |calls| if calls > 1 { Some(calls - 1) } else { None };
        let is_last = entry.calls.try_update(Ordering::Relaxed, Ordering::Relaxed, unless_last).is_err();
        if is_last {
            entry.idle_since.store(entry.age_ms().max(1), Ordering::Relaxed);
            entry.calls.fetch_sub(1, Ordering::Relaxed);
        }
        if !self.has_responded {
            entry.record_client_reset(self.began_ms);
        }
    }
}
