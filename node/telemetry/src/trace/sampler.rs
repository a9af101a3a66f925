//! The choice of traces to record.

use super::context::{TraceContext, TraceId};

/// `OTEL_TRACES_SAMPLER`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Sampler {
    /// Whether the caller's decision is adopted, if it made one.
    pub(super) parent_based: bool,
    /// The fraction of all other traces that is recorded.
    pub(super) ratio: f64,
}

/// The number of buckets into which the ids of traces fall.
const BUCKETS: u64 = 1 << 63;

/// The known samplers: name, whether the caller decides, and ratio. `None` takes the ratio from the argument.
const NAMES: [(&str, bool, Option<f64>); 6] = [
    ("parentbased_always_on", true, Some(1.0)),
    ("parentbased_always_off", true, Some(0.0)),
    ("parentbased_traceidratio", true, None),
    ("always_on", false, Some(1.0)),
    ("always_off", false, Some(0.0)),
    ("traceidratio", false, None),
];

impl Default for Sampler {
    fn default() -> Self {
        Self { parent_based: true, ratio: 1.0 }
    }
}

impl Sampler {
    /// The sampler with this name and argument.
    pub(super) fn named(name: &str, argument: Option<&str>) -> Result<Self, String> {
        let Some((_, parent_based, ratio)) = NAMES.into_iter().find(|(known, ..)| *known == name) else {
            let known = NAMES.map(|(name, ..)| name).join(", ");
            return Err(format!("OTEL_TRACES_SAMPLER {name:?} is not supported; use one of {known}"));
        };
        let ratio = match ratio {
            Some(fixed) => fixed,
            None => parse_ratio(argument)?,
        };
        Ok(Self { parent_based, ratio })
    }

    /// Whether to record a request of `trace` with the caller's context `parent`.
    pub(super) fn samples(self, trace: TraceId, parent: Option<TraceContext>) -> bool {
        if self.parent_based
            && let Some(parent) = parent
        {
            return parent.sampled;
        }
        self.is_within_ratio(trace)
    }

    /// The id of a new trace that neither this sampler records nor any other with the same ratio.
    pub(super) fn unsampled_trace_id(self) -> TraceId {
        // At a ratio of 1 there is no such id.
        let first_unsampled = self.sampled_buckets().min(BUCKETS - 1);
        let bucket = rand::random_range(first_unsampled..BUCKETS);
        let id = (u128::from(rand::random::<u64>()) << 64) | (u128::from(bucket) << 1);
        TraceId(id.to_be_bytes())
    }

    /// Decides by the last 8 bytes of the id without their lowest bit, as OpenTelemetry's libraries do, so that all processes
    /// with the same ratio choose the same traces.
    fn is_within_ratio(self, TraceId(id): TraceId) -> bool {
        let [.., a, b, c, d, e, f, g, h] = id;
        let bucket = u64::from_be_bytes([a, b, c, d, e, f, g, h]) >> 1;
        bucket < self.sampled_buckets()
    }

    /// How many of the [`BUCKETS`] are recorded: the buckets with the lowest numbers.
    fn sampled_buckets(self) -> u64 {
        (self.ratio * BUCKETS as f64) as u64
    }
}

/// The ratio in `OTEL_TRACES_SAMPLER_ARG`, which is 1 by default.
fn parse_ratio(argument: Option<&str>) -> Result<f64, String> {
    let Some(text) = argument else { return Ok(1.0) };
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        Ok(_) | Err(_) => Err(format!("OTEL_TRACES_SAMPLER_ARG {text:?} is not a number from 0 to 1")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(name: &str, argument: &str, parent: Option<bool>) -> f64 {
        let sampler = Sampler::named(name, Some(argument)).expect("known");
        let sampled = (0..10_000).filter(|_| {
            let context = TraceContext::new(TraceId::random(), true);
            sampler.samples(context.trace, parent.map(|sampled| TraceContext { sampled, ..context }))
        });
        sampled.count() as f64 / 10_000.0
    }

    #[test]
    fn a_caller_decides_only_where_the_sampler_lets_it() {
        assert_eq!(share("parentbased_always_on", "", None), 1.0);
        assert_eq!(share("parentbased_always_on", "", Some(false)), 0.0);
        assert_eq!(share("parentbased_always_off", "", None), 0.0);
        assert_eq!(share("parentbased_always_off", "", Some(true)), 1.0);
        assert_eq!(share("always_on", "", Some(false)), 1.0);
        assert_eq!(share("always_off", "", Some(true)), 0.0);
        assert_eq!(share("parentbased_traceidratio", "0", Some(true)), 1.0);
    }

    #[test]
    fn a_ratio_takes_about_so_many_and_everywhere_the_same() {
        for parent in [None, Some(true), Some(false)] {
            let share = share("traceidratio", "0.1", parent);
            assert!((0.08..0.12).contains(&share), "{share}");
        }
        let half = Sampler::named("traceidratio", Some("0.5")).expect("known");
        assert!(
            half.is_within_ratio(TraceId([255, 255, 255, 255, 255, 255, 255, 255, 127, 0, 0, 0, 0, 0, 0, 0]))
        );
        assert!(!half.is_within_ratio(TraceId([0, 0, 0, 0, 0, 0, 0, 0, 128, 0, 0, 0, 0, 0, 0, 0])));
    }

    #[test]
    fn errors_name_the_valid_values() {
        let error = |name, argument| Sampler::named(name, argument).expect_err("a mistake");
        assert!(error("sometimes", None).contains("parentbased_traceidratio"));
        for bad in ["1 %", "-0.1", "1.1", "NaN"] {
            assert!(error("traceidratio", Some(bad)).contains("from 0 to 1"), "{bad}");
        }
    }
}
