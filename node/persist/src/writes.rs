//! Metrics of the state directory.

use super::PersistError;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Metric,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    result: &'static str,
}

/// Writes to a state directory. Clones share the counts.
#[derive(Clone, Debug)]
pub struct WriteMetrics {
    all: Family<Labels, Counter>,
    succeeded: Counter,
    failed: Counter,
}

impl Default for WriteMetrics {
    fn default() -> Self {
        let all = Family::<Labels, Counter>::default();
        let counter = |result| all.get_or_create_owned(&Labels { result });
        Self { succeeded: counter("ok"), failed: counter("failed"), all }
    }
}

impl WriteMetrics {
    /// The counts as a metric.
    pub fn metric(&self) -> impl Metric {
        self.all.clone()
    }

    /// Counts a write by its result.
    pub(super) fn count<T>(&self, result: Result<T, PersistError>) -> Result<T, PersistError> {
        let counter = if result.is_ok() { &self.succeeded } else { &self.failed };
        counter.inc();
        result
    }
}
