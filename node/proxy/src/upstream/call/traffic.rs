//! The open calls of an instance. All definitions of the instance share this state, so that no call is orphaned when one
//! definition replaces another.
//!
//! Two events end open calls. A *drain* ends streams and long polls, and, at once or later, the other requests that still await a
//! response. A *fence*, which a failed health check raises, ends only streams.

use super::{counts::CallCounter, slots::TicketQueue};
use crate::{
    database::{Logins, Symptoms},
    endpoint::monotonic_time,
    stats::hang::HangState,
    upstream::UpstreamId,
};
use p2p_transport::count::GuardCount;
use p2p_types::{MonotonicTime, lock, outcome::MIN_TIMEOUT};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};
use tokio::{sync::watch, time::Instant};

/// How long a request may wait for its response even if a drain ends streams at once.
const RESPONSE_GRACE: Duration = Duration::from_secs(1);

/// The calls of one instance, and the signals that refuse or end them.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) in_flight: AtomicU32,
    pub(crate) tickets: TicketQueue,
    /// Whether the instance refuses all new calls, even if other nodes still believe that it is healthy.
    pub(crate) refuses_calls: AtomicBool,
    /// The TCP connections on which the server has sent bytes, and which it has not closed.
    pub(crate) responding: GuardCount,
    pub(crate) hang_detector: HangDetector,
    /// Recorded only for a database whose routine check tests just its port.
    pub(super) symptoms: Symptoms,
    /// Recorded like `symptoms`.
    pub(super) logins: Mutex<Logins>,
    pub(crate) calls: CallCounter,
    /// Whether the health check has fenced the instance off, so that no stream may stay open.
    fenced: AtomicBool,
    /// Signals a drain or a fence. Each open stream holds a receiver.
    end_streams: watch::Sender<()>,
    /// Signals a drain. Each long poll that awaits its response holds a receiver.
    end_long_polls: watch::Sender<()>,
    /// Like `end_long_polls`, for all other requests.
    end_requests: watch::Sender<()>,
}

impl Traffic {
    /// Forgets how the previous process has responded.
    pub(crate) fn expect_new_process(&self) {
        self.hang_detector.reset();
        self.calls.reset(now());
    }

    /// Call this once per health check. Returns whether a database's symptoms ask for a check in its protocol.
    pub(crate) fn take_symptoms(&self) -> bool {
        self.symptoms.take(now())
    }

    /// Whether clients have recently tried to log in to a database, and none seems to have got in.
    pub(crate) fn logins_seem_denied(&self) -> bool {
        lock(&self.logins).seem_denied(now())
    }

    /// Ends the open streams and all requests that await a response. Returns how many there are.
    pub(crate) fn end_streams(&self) -> usize {
        self.end_only_streams() + send_end(&self.end_requests)
    }

    /// Ends the open streams and long polls, which would not end by themselves. Returns how many there are.
    pub(crate) fn end_only_streams(&self) -> usize {
        send_end(&self.end_streams) + send_end(&self.end_long_polls)
    }

    /// Sets whether the instance is fenced. A new fence ends the open streams, including streams that are just opening.
    pub(crate) fn set_fenced(&self, fenced: bool) {
        if !self.fenced.swap(fenced, Ordering::SeqCst) && fenced {
            send_end(&self.end_streams);
        }
    }

    /// Resolves when a drain ends a request that is sent now, and has no response by then.
    pub(crate) async fn request_end(&self, now: Instant, is_long_poll: bool) {
        let earliest = now + RESPONSE_GRACE;
        let signal = if is_long_poll { &self.end_long_polls } else { &self.end_requests };
        // This cannot fail: the sender lives as long as `self`.
        signal.subscribe().changed().await.ok();
        // Boxed, so that the future of each call stays small.
        Box::pin(tokio::time::sleep_until(earliest)).await;
    }

    /// Resolves when a stream that opens now must end, with the cause.
    pub(crate) fn stream_end(self: Arc<Self>) -> impl Future<Output = StreamEndCause> {
        let mut signal = self.end_streams.subscribe();
        async move {
            if !self.fenced.load(Ordering::SeqCst) {
                // This cannot fail: the sender lives as long as `self`.
                signal.changed().await.ok();
            }
            if self.fenced.load(Ordering::SeqCst) { StreamEndCause::Fenced } else { StreamEndCause::Drained }
        }
    }
}

/// Sends `signal`, and returns how many calls await it.
fn send_end(signal: &watch::Sender<()>) -> usize {
    let open = signal.receiver_count();
    signal.send_replace(());
    open
}

/// Why the open streams of an instance must end.
pub(crate) enum StreamEndCause {
    Drained,
    Fenced,
}

pub(super) fn now() -> MonotonicTime {
    monotonic_time(std::time::Instant::now())
}

/// Detects an HTTP server that hangs, from the requests that callers abandon.
#[derive(Debug)]
pub(crate) struct HangDetector(Mutex<HangState>);

impl Default for HangDetector {
    fn default() -> Self {
        Self(Mutex::new(HangState::since(now())))
    }
}

impl HangDetector {
    /// Starts the wait for a response. If the returned guard is dropped before [`AwaitedResponse::end`], the request is
    /// abandoned, unless its caller has left before even a healthy server has to respond.
    pub(crate) fn start_wait(&self) -> AwaitedResponse<'_> {
        AwaitedResponse { detector: Some(self), began: now(), is_long_poll: false }
    }

    /// Starts anew, after a response or for a new process.
    pub(crate) fn reset(&self) {
        *lock(&self.0) = HangState::since(now());
    }

    /// Whether the instance hangs: callers keep giving up, and it has not responded for a while.
    pub(crate) fn is_hanging(&self) -> bool {
        lock(&self.0).hangs(now())
    }

    /// If the instance hangs, when the first caller gave up.
    pub(crate) fn hanging_since(&self) -> Option<std::time::SystemTime> {
        let duration = lock(&self.0).hangs_for(now())?;
        std::time::SystemTime::now().checked_sub(duration)
    }
}

/// A wait for a response. Dropping it records an abandoned request.
pub(crate) struct AwaitedResponse<'a> {
    /// `None` if the drop is to record nothing.
    detector: Option<&'a HangDetector>,
    began: MonotonicTime,
    pub(super) is_long_poll: bool,
}

impl AwaitedResponse<'_> {
    /// Exempts a long poll, whose caller may leave before any response is due.
    pub(crate) fn unless_long_poll(mut self, is_long_poll: bool) -> Self {
        self.is_long_poll = is_long_poll;
        if is_long_poll {
            self.detector = None;
        }
        self
    }

    /// The wait has ended while the caller was still there.
    pub(crate) fn end(mut self) {
        self.detector = None;
    }
}

impl Drop for AwaitedResponse<'_> {
    fn drop(&mut self) {
        let Some(detector) = self.detector else { return };
        let left_at = now();
        if left_at.since(self.began) >= MIN_TIMEOUT {
            lock(&detector.0).abandon(left_at);
        }
    }
}

/// The traffic of each instance that is defined or still has calls.
#[derive(Debug, Default)]
pub(crate) struct TrafficById(Mutex<BTreeMap<UpstreamId, Weak<Traffic>>>);

impl TrafficById {
    /// The traffic of the instance `id`: shared with an earlier definition that is still in use, or else new.
    pub(crate) fn of(&self, id: &UpstreamId) -> Arc<Traffic> {
        let mut all = lock(&self.0);
        all.retain(|_, traffic| traffic.strong_count() > 0);
        let traffic = all.get(id).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(id.clone(), Arc::downgrade(&traffic));
        traffic
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use tokio::time::timeout;

    async fn has_ended(end: impl Future) -> bool {
        timeout(2 * RESPONSE_GRACE, end).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_can_end_streams_and_long_polls_before_other_requests() {
        let traffic = Arc::new(Traffic::default());
        let stream = traffic.clone().stream_end();
        let mut long_poll = pin!(traffic.request_end(Instant::now(), true));
        let mut request = pin!(traffic.request_end(Instant::now(), false));
        assert!(!has_ended(&mut long_poll).await && !has_ended(&mut request).await);

        assert_eq!(traffic.end_only_streams(), 2);
        assert!(has_ended(stream).await && has_ended(long_poll).await);
        assert!(!has_ended(&mut request).await);

        assert_eq!(traffic.end_streams(), 1);
        assert!(has_ended(request).await);
    }
}
