//! A histogram of durations. Nodes exchange the indexes of its buckets, so the buckets must not change.

use std::{collections::BTreeMap, time::Duration};

/// Buckets per octave of microseconds. A bucket's bound exceeds the durations in it by at most a quarter.
const PARTS: usize = 4;
/// Log2 of the shortest distinguished duration, in microseconds.
const FIRST_OCTAVE: u32 = 4;
/// Log2 of the start of the last octave, in microseconds. Unary calls longer than 71 minutes are recorded as that long.
const LAST_OCTAVE: u32 = 31;
/// The number of buckets.
pub const BUCKETS: usize = 1 + (LAST_OCTAVE - FIRST_OCTAVE + 1) as usize * PARTS;

/// The index of the bucket of `duration`.
pub fn bucket(duration: Duration) -> usize {
    let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    let octave = micros.max(1).ilog2();
    if octave < FIRST_OCTAVE {
        return 0;
    }
    // The two bits below the highest one select the quarter.
    let part = usize::try_from((micros >> (octave - 2)) & 3).expect("two bits");
    let quarter = (octave - FIRST_OCTAVE) as usize * PARTS + part;
    // Bucket 0 holds the durations below the first octave, so the quarters begin at bucket 1.
    (1 + quarter).min(BUCKETS - 1)
}

/// The exclusive upper bound of the bucket, in microseconds.
///
/// This computes the *start* of the quarter with the number `bucket`. Since bucket `n` holds quarter `n - 1`, that start is the
/// end of the bucket, and no 1 has to be subtracted.
pub fn bound(bucket: usize) -> u64 {
    let (octave, part) = (bucket / PARTS, bucket % PARTS);
    ((PARTS + part) as u64) << (octave + FIRST_OCTAVE as usize - 2)
}

/// The duration in seconds that `share` of the calls did not exceed: the middle of its bucket.
pub(super) fn quantile(buckets: &BTreeMap<u32, u64>, share: f64) -> Option<f64> {
    let mut left = buckets.values().map(|count| *count as f64).sum::<f64>() * share;
    for (bucket, count) in buckets {
        left -= *count as f64;
        if left <= 0.0 {
            let bucket = *bucket as usize;
            let start = if bucket == 0 { 0 } else { bound(bucket - 1) };
            return Some((start + bound(bucket)) as f64 / 2e6);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_overstates_a_duration_by_at_most_a_quarter() {
        assert_eq!((bound(0), bound(1), bound(4), bound(5)), (16, 20, 32, 40));
        for micros in [0, 1, 15, 16, 19, 20, 31, 32, 63, 64, 999, 1_000, 123_456_789, (1 << 32) - 1] {
            let bound = bound(bucket(Duration::from_micros(micros)));
            assert!(micros < bound, "{micros} in {bound}");
            assert!(micros < 16 || bound <= micros + micros / 4 + 1, "{micros} in {bound}");
        }
        for micros in [1 << 32, u64::MAX] {
            assert_eq!(bound(bucket(Duration::from_micros(micros))), 1 << 32);
        }
    }
}
