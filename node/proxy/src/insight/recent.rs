//! Counts of events that the self-diagnosis reports for a while.

use p2p_types::lock;
use std::{sync::Mutex, time::Duration};
use tokio::time::Instant;

/// How long an event is reported, so that an operator who follows the alert still sees it.
const REPORTED_FOR: Duration = Duration::from_secs(15 * 60);

/// A count of events, which is reported only while the last event is recent.
#[derive(Debug, Default)]
pub struct RecentCount(Mutex<Option<Events>>);

#[derive(Clone, Copy, Debug)]
struct Events {
    count: u64,
    last_at: Instant,
}

impl RecentCount {
    /// Counts an event.
    pub fn add(&self) {
        let mut events = lock(&self.0);
        let count = events.map_or(0, |events| events.count);
        *events = Some(Events { count: count + 1, last_at: Instant::now() });
    }

    /// The number of all events so far, if the last event is recent.
    pub fn get(&self) -> Option<u64> {
        let Events { count, last_at } = (*lock(&self.0))?;
        if last_at.elapsed() < REPORTED_FOR { Some(count) } else { None }
    }
}
