//! How long this node's records have differed from those of others.
//!
//! The metric `p2p_gossip_difference_seconds` reports that time. A short difference is normal while news spreads, but minutes
//! mean that updates do not arrive here.

use p2p_types::MonotonicTime;
use std::time::Duration;

/// The outcome of comparisons with other nodes.
#[derive(Debug, Default)]
pub(crate) struct Agreement {
    /// When the current series of comparisons that found a difference began.
    since: Option<MonotonicTime>,
}

impl Agreement {
    /// Records a comparison of another node's digest with this node's records.
    pub(crate) fn record_comparison(&mut self, now: MonotonicTime, is_equal: bool) {
        if is_equal {
            self.since = None;
        } else if self.since.is_none() {
            self.since = Some(now);
        }
    }

    /// How long every comparison has found a difference; zero if the last comparison found no difference.
    pub(crate) fn differs_for(&self, now: MonotonicTime) -> Duration {
        self.since.map(|since| now.since(since)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_lasts_until_a_comparison_finds_none() {
        let (mut agreement, at) =
            (Agreement::default(), |seconds| MonotonicTime::at(Duration::from_secs(seconds)));
        assert_eq!(agreement.differs_for(at(9)), Duration::ZERO);
        agreement.record_comparison(at(10), false);
        agreement.record_comparison(at(12), false);
        assert_eq!(agreement.differs_for(at(15)), Duration::from_secs(5));
        agreement.record_comparison(at(16), true);
        assert_eq!(agreement.differs_for(at(20)), Duration::ZERO);
    }
}
