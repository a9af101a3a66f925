//! Tracks the messages of a call that may last long, so that the node can tell when the call is idle.
//!
//! An idle stream ends at its idle timeout. A node that stops also uses this to end each stream between two messages, and to wait
//! for the calls that will finish without help.

use p2p_auth::CancellationFuture;
use p2p_transport::error::Fault;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

/// How many times a stream is polled within its idle timeout. The stream ends late by up to one poll interval.
const POLLS_PER_TIMEOUT: u32 = 4;

/// Counts the messages of a call, in both directions. Counting needs no clock, which keeps messages cheap.
#[derive(Clone, Debug, Default)]
pub(in crate::server) struct Activity(Arc<Messages>);

#[derive(Debug, Default)]
struct Messages {
    /// The messages of request and response together.
    count: AtomicU32,
    /// `count` after the last message of the response; 0 before the first.
    count_at_last_response: AtomicU32,
    /// Whether the call is an HTTP request with an ordinary response, unlike server-sent events or a WebSocket. Every HTTP
    /// request is assumed to be finite until the head of its response shows otherwise.
    is_finite_http: AtomicBool,
    /// Whether the call's route has `long_poll`.
    is_long_poll: bool,
}

impl Activity {
    pub(in crate::server) fn new(is_long_poll: bool) -> Self {
        Self(Arc::new(Messages { is_long_poll, ..Messages::default() }))
    }

    pub(in crate::server) fn record_request_message(&self) {
        self.0.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(in crate::server) fn record_response_message(&self) {
        let count = self.0.count.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        self.0.count_at_last_response.store(count, Ordering::Relaxed);
    }

    pub(in crate::server) fn set_finite_http(&self, is_finite_http: bool) {
        self.0.is_finite_http.store(is_finite_http, Ordering::Relaxed);
    }

    pub(in crate::server) fn is_finite_http(&self) -> bool {
        self.0.is_finite_http.load(Ordering::Relaxed)
    }

    pub(in crate::server) fn has_responded(&self) -> bool {
        self.0.count_at_last_response.load(Ordering::Relaxed) > 0
    }

    /// Whether the call may stay open indefinitely, as far as is known now. A stopping node ends such a stream, and waits for any
    /// other call. `may_be_unary` is set for a gRPC call without a schema, which gets the benefit of the doubt until it responds.
    pub(in crate::server) fn is_stream(&self, may_be_unary: bool) -> bool {
        if self.has_responded() {
            // A unary gRPC call would have ended with its first response.
            return !self.is_finite_http();
        }
        if self.0.is_long_poll {
            // The server delays the response until something happens.
            return true;
        }
        !self.is_finite_http() && !may_be_unary
    }

    /// Waits until no message has passed for `period`, and no message of the client is still without a response. The stream can
    /// then be ended without losing a request.
    pub(in crate::server) async fn wait_until_quiet(&self, period: Duration) {
        loop {
            let count_at_last_response = self.0.count_at_last_response.load(Ordering::Relaxed);
            tokio::time::sleep(period).await;
            // The counts differ if any message has passed since that response, before or during the sleep.
            if self.0.count.load(Ordering::Relaxed) == count_at_last_response {
                return;
            }
        }
    }

    /// Cancels the call once no message has passed in either direction for `timeout`. The error names `setting` as its source.
    pub(in crate::server) fn idle_timeout(
        &self,
        timeout: Duration,
        setting: &'static str,
    ) -> CancellationFuture {
        let messages = self.0.clone();
        Box::pin(async move {
            let mut last_count = messages.count.load(Ordering::Relaxed);
            let mut idle_polls = 0;
            while idle_polls < POLLS_PER_TIMEOUT {
                tokio::time::sleep(timeout / POLLS_PER_TIMEOUT).await;
                let count = messages.count.load(Ordering::Relaxed);
                idle_polls = if count == last_count { idle_polls + 1 } else { 0 };
                last_count = count;
            }
            Fault::idle(timeout, setting)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_when_nothing_has_passed_for_so_long_and_not_before() {
        let activity = Activity::default();
        let began = Instant::now();
        let end = tokio::spawn(activity.idle_timeout(TIMEOUT, "a setting"));
        for _ in 0..10 {
            sleep(TIMEOUT / 2).await;
            activity.record_response_message();
        }
        let last = began.elapsed();
        let fault = end.await.expect("no panic");
        let quiet = began.elapsed() - last;
        assert!(quiet >= TIMEOUT && quiet <= TIMEOUT + TIMEOUT / POLLS_PER_TIMEOUT, "{quiet:?}");
        assert_eq!(fault.to_status().code(), tonic::Code::Unavailable);
    }
}
