//! Whether an HTTP server hangs. Its callers send no deadline, so their timeouts are not recorded as failures.

use p2p_types::MonotonicTime;
use std::time::Duration;

/// How many requests callers must have given up since the last response.
const ABANDONED_MIN: u32 = 10;
/// How old that response must be.
const SILENCE_MIN: Duration = Duration::from_secs(15);
/// How long the verdict outlasts the last abandoned request.
const VERDICT_LASTS: Duration = Duration::from_secs(60);

/// What has become of an instance's requests since it last began a response.
#[derive(Clone, Copy, Debug)]
pub struct HangState {
    since: MonotonicTime,
    abandoned: u32,
    first_abandoned: MonotonicTime,
    last_abandoned: MonotonicTime,
}

impl HangState {
    /// The record of an instance that is new, or has begun a response, `now`.
    pub fn since(now: MonotonicTime) -> Self {
        Self { since: now, abandoned: 0, first_abandoned: now, last_abandoned: now }
    }

    /// Counts a request whose caller has stopped waiting.
    pub fn abandon(&mut self, now: MonotonicTime) {
        if self.abandoned == 0 {
            self.first_abandoned = now;
        }
        self.abandoned = self.abandoned.saturating_add(1);
        self.last_abandoned = now;
    }

    /// If the instance hangs, how long ago the first caller gave up.
    pub fn hangs_for(&self, now: MonotonicTime) -> Option<Duration> {
        if self.hangs(now) { Some(now.since(self.first_abandoned)) } else { None }
    }

    /// Whether the instance hangs.
    pub fn hangs(&self, now: MonotonicTime) -> bool {
        self.abandoned >= ABANDONED_MIN
            && now.since(self.since) >= SILENCE_MIN
            && now.since(self.last_abandoned) < VERDICT_LASTS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_abandoned_requests_after_15_silent_seconds_are_a_hang_for_a_minute() {
        let at = |seconds| MonotonicTime::at(Duration::from_secs(seconds));
        let mut record = HangState::since(at(100));
        (0..9).for_each(|_| record.abandon(at(101)));
        assert!(!record.hangs(at(120)));
        record.abandon(at(102));
        assert_eq!([114, 115, 161, 162].map(|now| record.hangs(at(now))), [false, true, true, false]);
        assert_eq!([114, 120].map(|now| record.hangs_for(at(now))), [None, Some(Duration::from_secs(19))]);
    }
}
