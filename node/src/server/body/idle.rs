//! Idle streams.

use p2p_auth::auth::Withdrawn;
use p2p_runtime::error::Fault;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

/// How many times a stream is checked within its timeout. It ends late by up to one such interval.
const LOOKS: u32 = 4;

/// Counts the messages of a stream, in both directions. Counting needs no clock, which keeps messages cheap.
#[derive(Clone, Debug, Default)]
pub(in crate::server) struct Activity(Arc<Messages>);

#[derive(Debug, Default)]
struct Messages {
    count: AtomicU32,
    /// `count` after the last message of the response.
    responded_at: AtomicU32,
    /// Whether it is an HTTP request, other than one whose response has turned out to be endless.
    is_finite: AtomicBool,
    is_long_poll: bool,
}

impl Activity {
    pub(in crate::server) fn new(is_long_poll: bool) -> Self {
        Self(Arc::new(Messages { is_long_poll, ..Messages::default() }))
    }

    /// Counts a message of the response.
    pub(in crate::server) fn note(&self) {
        let count = self.0.count.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        self.0.responded_at.store(count, Ordering::Relaxed);
    }

    /// Counts a message of the request.
    pub(in crate::server) fn note_request(&self) {
        self.0.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(in crate::server) fn set_finite(&self, is_finite: bool) {
        self.0.is_finite.store(is_finite, Ordering::Relaxed);
    }

    pub(in crate::server) fn is_finite(&self) -> bool {
        self.0.is_finite.load(Ordering::Relaxed)
    }

    pub(in crate::server) fn has_responded(&self) -> bool {
        self.0.responded_at.load(Ordering::Relaxed) > 0
    }

    /// Whether the call is no stream, as far as is known. Before its first response, a gRPC call without a schema
    /// `may_be_unary`, and a long poll counts as a stream.
    pub(in crate::server) fn ends_by_itself(&self, may_be_unary: bool) -> bool {
        if self.has_responded() {
            return self.is_finite();
        }
        !self.0.is_long_poll && (self.is_finite() || may_be_unary)
    }

    /// Waits until no message has passed for `pause`, and the last one was not the client's.
    pub(in crate::server) async fn pauses(&self, pause: Duration) {
        loop {
            let responded_at = self.0.responded_at.load(Ordering::Relaxed);
            tokio::time::sleep(pause).await;
            if self.0.count.load(Ordering::Relaxed) == responded_at {
                return;
            }
        }
    }

    /// Waits until no message has passed for `timeout`, the value of `setting`.
    pub(in crate::server) fn ceases(&self, timeout: Duration, setting: &'static str) -> Withdrawn {
        let passed = self.0.clone();
        Box::pin(async move {
            let (mut known, mut quiet) = (passed.count.load(Ordering::Relaxed), 0);
            while quiet < LOOKS {
                tokio::time::sleep(timeout / LOOKS).await;
                let now = passed.count.load(Ordering::Relaxed);
                quiet = if now == known { quiet + 1 } else { 0 };
                known = now;
            }
            Fault::idle(timeout, setting)
        })
    }
}

/// Resolves with whichever resolves first.
pub(in crate::server) fn first(one: Option<Withdrawn>, other: Option<Withdrawn>) -> Option<Withdrawn> {
    match (one, other) {
        (Some(mut one), Some(mut other)) => Some(Box::pin(async move {
            tokio::select! {
                biased;
                fault = &mut one => fault,
                fault = &mut other => fault,
            }
        })),
        (one, other) => one.or(other),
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
        let end = tokio::spawn(activity.ceases(TIMEOUT, "a setting"));
        for _ in 0..10 {
            sleep(TIMEOUT / 2).await;
            activity.note();
        }
        let last = began.elapsed();
        let fault = end.await.expect("no panic");
        let quiet = began.elapsed() - last;
        assert!(quiet >= TIMEOUT && quiet <= TIMEOUT + TIMEOUT / LOOKS, "{quiet:?}");
        assert_eq!(fault.to_status().code(), tonic::Code::Unavailable);
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_end_counts() {
        let after = |seconds| Some(Activity::default().ceases(Duration::from_secs(seconds), "a setting"));
        for (one, other) in [(after(1), after(9)), (after(9), after(1)), (None, after(1)), (after(1), None)] {
            let since = Instant::now();
            first(one, other).expect("an end").await;
            assert_eq!(since.elapsed(), Duration::from_secs(1));
        }
        assert!(first(None, None).is_none());
    }
}
