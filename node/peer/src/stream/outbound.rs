//! The calls in flight of one end of a stream, and the handling of frames about them.
//!
//! A response may come in several parts. The caller sends *credit frames* (grants) as it reads them, which allow the peer to send
//! more. A call's `Waiter` is the channel to its caller: `Head` until the first part has arrived, and `Rest` for later parts.

use super::{
    caller::{QueuedPart, Reply, StreamLost, Waiter},
    calls::{Arrival, CALLS_MAX, OutboundCalls, Part, Violation},
    queue::Queue,
    tokens::{SentTokens, TOKEN_SLOTS},
};
use bytes::Bytes;
use p2p_proto::v1::{PeerAnswer, PeerClosing, PeerHello, PeerRefusalReason, peer_frame::Kind};
use p2p_types::lock;
use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::{
    sync::{Semaphore, mpsc},
    time::Instant,
};

/// Maximum number of bytes of calls and responses in a stream's queue. Further calls are sent as requests of their own, further
/// responses wait.
const QUEUE_CAPACITY: usize = 1024 * 1024;
/// Maximum number of credit frames in the queue. An honest peer reads its credit before it sends more of a response.
const GRANTS_MAX: usize = 4 * CALLS_MAX as usize;
/// How long the calls of a method are sent as requests of their own after it had a large response.
const LARGE_FOR: Duration = Duration::from_secs(300);
/// Maximum number of such methods that are remembered.
const LARGE_MAX: usize = 256;

/// Why a stream does not carry a call, which is then sent as a request of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Excess {
    /// The call's body is too large, or a recent response of its method was.
    Body,
    /// The call's headers are too large.
    Headers,
    /// The peer's limit of calls in flight is reached.
    Calls,
    /// The queue is full.
    Bytes,
    /// The stream is closing.
    Closing,
    /// The peer refused the call, for this reason.
    Refused(PeerRefusalReason),
}

/// What is known about the calls of this end, under one lock.
#[derive(Debug, Default)]
pub(super) struct OutboundState {
    pub(super) calls: OutboundCalls<Waiter>,
    /// No more calls are made, and the peer was notified.
    pub(super) closed: bool,
    pub(super) tokens: SentTokens,
    /// When methods last had a large response, by their path.
    large_response_times: HashMap<Bytes, Instant>,
}

impl OutboundState {
    /// Keeps the calls of the method at `path` off the stream for [`LARGE_FOR`]. Large responses are better off on HTTP/2 streams
    /// of their own, whose windows follow the link. Here they would also delay the small responses that queue behind them.
    pub(super) fn record_large_response(&mut self, path: &[u8]) {
        // A full table is cleared. A forgotten method is recorded again with its next large response.
        if self.large_response_times.len() >= LARGE_MAX {
            self.large_response_times.clear();
        }
        self.large_response_times.insert(Bytes::copy_from_slice(path), Instant::now());
    }

    /// Whether the method at `path` has had a large response within [`LARGE_FOR`].
    pub(super) fn has_large_responses(&self, path: &[u8]) -> bool {
        self.large_response_times.get(path).is_some_and(|at| at.elapsed() < LARGE_FOR)
    }
}

/// The calls that one end of a stream makes.
#[derive(Debug)]
pub(super) struct OutboundHalf {
    pub(super) peer: Arc<str>,
    /// Whether the peer remembers access tokens in numbered slots, so that each token travels only once.
    pub(super) has_token_slots: bool,
    state: Mutex<OutboundState>,
    pub(super) queue: Queue,
    /// One permit per call that may be in flight.
    pub(super) call_slots: Arc<Semaphore>,
    queue_capacity: Arc<Semaphore>,
    /// One permit per credit frame that may wait in the queue.
    pub(super) grants: Arc<Semaphore>,
}

impl OutboundHalf {
    /// A half without calls. `peer` names the other node in errors, `hello` is what that node has announced, and `queue` leads to
    /// it.
    pub(super) fn new(peer: &str, hello: &PeerHello, queue: Queue) -> Self {
        Self {
            peer: peer.into(),
            has_token_slots: hello.features.iter().any(|feature| feature == TOKEN_SLOTS),
            state: Mutex::default(),
            queue,
            call_slots: Arc::new(Semaphore::new(hello.calls_max.min(CALLS_MAX) as usize)),
            queue_capacity: Arc::new(Semaphore::new(QUEUE_CAPACITY)),
            grants: Arc::new(Semaphore::new(GRANTS_MAX)),
        }
    }

    /// The name of the peer.
    pub(super) fn peer(&self) -> &str {
        &self.peer
    }

    /// The queue towards the peer.
    pub(super) fn queue(&self) -> &Queue {
        &self.queue
    }

    /// One permit per byte that may wait in the queue, up to [`QUEUE_CAPACITY`].
    pub(super) fn queue_capacity(&self) -> &Arc<Semaphore> {
        &self.queue_capacity
    }

    pub(super) fn lock_state(&self) -> MutexGuard<'_, OutboundState> {
        lock(&self.state)
    }

    /// Handles a part of the response to the call `number`. Never waits.
    ///
    /// # Errors
    ///
    /// The peer violated the protocol.
    pub(super) fn handle_response(&self, number: u64, response: PeerAnswer) -> Result<(), Violation> {
        let has_late_headers = !response.head && !response.headers.is_empty();
        let has_early_trailers = !response.end && !response.trailers.is_empty();
        if has_late_headers || has_early_trailers {
            return Err(Violation::Misplaced);
        }
        let part = Part { head: response.head, body: response.body.len(), end: response.end };
        let mut state = self.lock_state();
        // A send fails if the caller has just gone away; it then cancels the call itself.
        match state.calls.record_part(number, part)? {
            Arrival::Nobody => {}
            Arrival::More(Waiter::Rest(waiter)) => drop(waiter.send(Ok(QueuedPart::new(response)))),
            // The first of several parts: the caller gets it together with a channel for the rest.
            Arrival::More(waiter) => {
                let (rest, more) = mpsc::unbounded_channel();
                if let Waiter::Head(head) = std::mem::replace(waiter, Waiter::Rest(rest)) {
                    head.send(Reply::Response(response, Some(more))).ok();
                }
            }
            Arrival::Last(Waiter::Rest(waiter)) => drop(waiter.send(Ok(QueuedPart::new(response)))),
            Arrival::Last(Waiter::Head(waiter)) => drop(waiter.send(Reply::Response(response, None))),
        }
        Ok(())
    }

    /// Handles the peer's refusal of the call `number`.
    ///
    /// # Errors
    ///
    /// The peer violated the protocol.
    pub(super) fn handle_refusal(&self, number: u64, reason: PeerRefusalReason) -> Result<(), Violation> {
        if let Some(Waiter::Head(waiter)) = self.lock_state().calls.refused(number)? {
            // Fails if the caller has gone away.
            waiter.send(Reply::Refused(reason)).ok();
        }
        Ok(())
    }

    /// Stops making calls, and notifies the peer.
    pub(super) fn close(&self) {
        let mut state = self.lock_state();
        if !std::mem::replace(&mut state.closed, true) {
            // Calls are numbered from 1, so 0 marks a frame about the stream itself.
            self.queue.send(0, Kind::Closing(PeerClosing {}), None);
        }
    }

    /// Whether no call is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.lock_state().calls.is_empty()
    }

    /// How many more calls may be in flight.
    pub(super) fn free_slots(&self) -> usize {
        self.call_slots.available_permits()
    }

    /// Fails all calls with `reason`, as the stream has ended.
    pub(super) fn fail(&self, reason: &str) {
        let lost = StreamLost::new(&self.peer, reason);
        let mut state = self.lock_state();
        state.closed = true;
        for waiter in state.calls.drain() {
            // The sends fail if the caller has gone away.
            match waiter {
                Waiter::Head(waiter) => drop(waiter.send(Reply::Lost(lost.clone()))),
                Waiter::Rest(waiter) => drop(waiter.send(Err(lost.clone()))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_large_response_is_forgotten() {
        let mut state = OutboundState::default();
        state.record_large_response(b"/shop.Stock/Get");
        for is_remembered in [true, false] {
            tokio::time::advance(LARGE_FOR / 2).await;
            assert_eq!(state.has_large_responses(b"/shop.Stock/Get"), is_remembered);
        }
    }
}
