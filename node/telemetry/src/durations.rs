//! A lock-free histogram of durations; the one in prometheus-client takes a lock for each value.

use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder, NoLabelSet},
    metrics::{MetricType, TypedMetric},
};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

/// Maximum number of bounds.
const BOUNDS_MAX: usize = 12;

/// A histogram of durations. Clones share it.
#[derive(Clone, Debug)]
pub struct Durations(Arc<Counts>);

#[derive(Debug)]
struct Counts {
    bounds: &'static [Duration],
    /// The number of values in each bucket. A bucket has the values above the previous bound, up to and including the bound at
    /// its own index. The last bucket has all longer values.
    values: [AtomicU64; BOUNDS_MAX + 1],
    nanoseconds: AtomicU64,
}

impl Durations {
    /// An empty histogram with these upper bounds, in ascending order.
    pub fn new(bounds: &'static [Duration]) -> Self {
        debug_assert!(bounds.len() <= BOUNDS_MAX && bounds.is_sorted());
        let values = std::array::from_fn(|_| AtomicU64::new(0));
        Self(Arc::new(Counts { bounds, values, nanoseconds: AtomicU64::new(0) }))
    }

    /// Counts a value.
    pub fn observe(&self, value: Duration) {
        let Counts { bounds, values, nanoseconds } = &*self.0;
        let bucket = bounds.iter().position(|bound| value <= *bound).unwrap_or(bounds.len());
        values[bucket.min(BOUNDS_MAX)].fetch_add(1, Ordering::Relaxed);
        let value = u64::try_from(value.as_nanos()).unwrap_or(u64::MAX);
        nanoseconds.fetch_add(value, Ordering::Relaxed);
    }
}

impl TypedMetric for Durations {
    const TYPE: MetricType = MetricType::Histogram;
}

impl EncodeMetric for Durations {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let Counts { bounds, values, nanoseconds } = &*self.0;
        let sum = Duration::from_nanos(nanoseconds.load(Ordering::Relaxed)).as_secs_f64();
        let bounds = bounds.iter().map(Duration::as_secs_f64).chain([f64::INFINITY]);
        let buckets: Vec<_> =
            bounds.zip(values).map(|(bound, count)| (bound, count.load(Ordering::Relaxed))).collect();
        // Summed from the same reading, so that it always matches the buckets.
        let count = buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::{encoding::text::encode, registry::Registry};

    #[test]
    fn a_value_counts_up_from_the_first_bound_that_it_does_not_exceed() {
        const BOUNDS: [Duration; 3] =
            [Duration::from_micros(100), Duration::from_millis(300), Duration::from_secs(30)];
        let durations = Durations::new(&BOUNDS);
        for micros in [0, 100, 101, 300_000, 31_000_000] {
            durations.observe(Duration::from_micros(micros));
        }
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register("took", "T", durations.clone());
        encode(&mut text, &registry).expect("text");
        for line in [
            "took_bucket{le=\"0.0001\"} 2",
            "took_bucket{le=\"0.3\"} 4",
            "took_bucket{le=\"30.0\"} 4",
            "took_bucket{le=\"+Inf\"} 5",
            "took_count 5",
            "took_sum 31.300201",
        ] {
            assert!(text.lines().any(|output_line| output_line == line), "{line} in {text}");
        }
    }
}
