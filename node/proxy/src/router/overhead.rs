//! The overhead of a hop: the time that a forwarded call spends at this node rather than at its provider.

use std::time::{Duration, Instant};

/// Upper bounds of the histogram's buckets.
pub(super) const BOUNDS: [Duration; 10] = [
    Duration::from_micros(30),
    Duration::from_micros(100),
    Duration::from_micros(300),
    Duration::from_millis(1),
    Duration::from_millis(3),
    Duration::from_millis(10),
    Duration::from_millis(30),
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_secs(1),
];

/// A stopwatch that runs while this node works on a call, and pauses while others do.
#[derive(Debug)]
pub(super) struct Overhead {
    spent: Duration,
    since: Option<Instant>,
}

impl Overhead {
    /// A stopwatch running since the call arrived.
    pub(super) fn since(arrived: Instant) -> Self {
        Self { spent: Duration::ZERO, since: Some(arrived) }
    }

    /// Pauses while the caller or a provider works.
    pub(super) fn stop(&mut self) {
        self.spent += self.since.take().map(|since| since.elapsed()).unwrap_or_default();
    }

    /// Resumes.
    pub(super) fn go_on(&mut self) {
        self.since = Some(Instant::now());
    }

    /// The measured time; call it only while paused.
    pub(super) fn spent(&self) -> Duration {
        self.spent
    }
}
