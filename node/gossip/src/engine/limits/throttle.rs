//! Batches that grow with the rate of changes: a single change is passed on soon, a steady stream a few times a second.

use p2p_types::{MonotonicTime, bucket::LeakyBucket};
use std::time::Duration;

/// How many batches may follow each other without a delay.
const BURST: u32 = 8;

/// When the next batch may go.
#[derive(Debug)]
pub struct Throttle {
    interval: Duration,
    bucket: LeakyBucket,
}

impl Throttle {
    /// A throttle for one batch per `interval` in the long run.
    pub fn new(interval: Duration) -> Self {
        Self { interval, bucket: LeakyBucket::default() }
    }

    /// The earliest time for the next batch.
    pub fn due(&self) -> MonotonicTime {
        self.bucket.falls_to(self.interval * BURST)
    }

    /// Records a batch.
    pub fn count(&mut self, now: MonotonicTime) {
        self.count_as(now, self.interval);
    }

    /// Records a batch that costs `interval` instead of the usual interval. A debt beyond the burst is forgiven first.
    pub(crate) fn count_as(&mut self, now: MonotonicTime, interval: Duration) {
        self.bucket.cap(now, self.interval * BURST);
        self.bucket.add(now, interval);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at_ms;

    #[test]
    fn a_few_batches_go_at_once_and_then_one_per_interval() {
        let mut throttle = Throttle::new(Duration::from_millis(100));
        let mut batches = |times: std::ops::Range<u64>| {
            let mut is_sent =
                |now: &MonotonicTime| (throttle.due() <= *now).then(|| throttle.count(*now)).is_some();
            times.map(at_ms).filter(&mut is_sent).count()
        };
        assert_eq!([batches(0..50), batches(50..1050), batches(5000..5050)], [9, 10, 9]);
    }
}
