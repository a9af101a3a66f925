//! Streams that a server has reset, and may still count against its limit of streams.
//!
//! ASP.NET Core keeps a stream that it ended before the request for 5 s, and refuses new streams while a connection has twice its
//! limit of concurrent streams. h2 cannot release such a stream sooner, since it sends nothing on a stream that was reset.

use std::time::Duration;
use tokio::time::Instant;

/// The 5 s of ASP.NET Core, its timer resolution, and a margin.
const PERIOD: Duration = Duration::from_secs(7);

/// Counts each reset for at least [`PERIOD`].
#[derive(Debug, Default)]
pub(crate) struct RecentResets {
    /// When the current period began; `None` while nothing is counted.
    period_start: Option<Instant>,
    current: usize,
    previous: usize,
}

impl RecentResets {
    pub(super) fn add(&mut self, resets: usize) {
        self.expire();
        self.period_start.get_or_insert_with(Instant::now);
        self.current += resets;
    }

    pub(crate) fn count(&mut self) -> usize {
        self.expire();
        self.current + self.previous
    }

    /// Starts a new period for each period that has passed. Only the resets of the last two periods are remembered.
    fn expire(&mut self) {
        while let Some(period_start) = self.period_start
            && period_start.elapsed() >= PERIOD
        {
            self.previous = std::mem::take(&mut self.current);
            self.period_start = if self.previous > 0 { Some(period_start + PERIOD) } else { None };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn resets_count_for_one_to_two_periods() {
        let mut resets = RecentResets::default();
        resets.add(3);
        advance(PERIOD).await;
        resets.add(1);
        assert_eq!(resets.count(), 4);
        advance(PERIOD).await;
        assert_eq!(resets.count(), 1);
        advance(PERIOD).await;
        assert_eq!(resets.count(), 0);
    }
}
