//! Logs, metrics and traces.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! Metrics are typed structs of the components that own them, created through [`Metrics`] at start. This crate owns only the
//! registry, its text formats, and the metrics of the process itself. All names start with `p2p_`, except those of the
//! process. A test compares docs/metrics.md with them.

mod code;
mod durations;
pub mod lines;
mod log;
mod panics;
mod process;
mod text;
pub mod trace;

pub use code::code_label;
pub use durations::Durations;
pub use log::{LogFilter, start_logging, stderr_is_journal};
pub use panics::count_panics;
pub use process::resident_bytes;
pub use text::Format;

use p2p_types::lock;
use prometheus_client::{
    collector::Collector,
    encoding::{EncodeLabelSet, text as open_metrics},
    metrics::{counter::Counter, family::Family, gauge::ConstGauge, info::Info},
    registry::{Metric, Registry, Unit},
};
use std::{
    fmt::Debug,
    hash::Hash,
    sync::{Arc, Mutex, OnceLock},
};
use tokio::runtime::RuntimeMetrics;

/// All metrics of a node.
#[derive(Debug)]
pub struct Metrics {
    components: Mutex<Registry>,
    process: Registry,
    runtimes: Arc<OnceLock<Vec<RuntimeMetrics>>>,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut process = Registry::default();
        let runtimes = Arc::<OnceLock<_>>::default();
        process.register_collector(Box::new(process::ProcessCollector { runtimes: runtimes.clone() }));
        let metrics = Self { components: Mutex::new(Registry::with_prefix("p2p")), process, runtimes };
        let build = Info::new(vec![("version", env!("CARGO_PKG_VERSION")), ("protocol", "1")]);
        metrics.register("build", "Version of this node and of its protocol", build);
        panics::register(&metrics);
        log::LINES.register(&metrics, "log_lines", "the log");
        metrics
    }
}

impl Metrics {
    /// Creates a metric at zero.
    pub fn create<M: Metric + Clone + Default>(&self, name: &str, help: &str) -> M {
        let metric = M::default();
        self.register(name, help, metric.clone());
        metric
    }

    /// Creates a metric at zero, whose name gets `unit` as its suffix.
    pub fn create_in<M: Metric + Clone + Default>(&self, unit: Unit, name: &str, help: &str) -> M {
        let metric = M::default();
        self.register_in(unit, name, help, metric.clone());
        metric
    }

    /// Creates a counter with labels. Its `series` exist from the start, so that a rate includes their first increase.
    pub fn counters<L>(
        &self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = L>,
    ) -> Family<L, Counter>
    where
        L: EncodeLabelSet + Clone + Debug + Eq + Hash + Send + Sync + 'static,
    {
        let family: Family<L, Counter> = self.create(name, help);
        for labels in series {
            // Looking a series up creates it.
            drop(family.get_or_create(&labels));
        }
        family
    }

    /// Publishes a limit that never changes.
    pub fn constant(&self, name: &str, help: &str, value: impl TryInto<i64>) {
        self.register(name, help, ConstGauge::new(value.try_into().unwrap_or(i64::MAX)));
    }

    /// Publishes a metric that exists already.
    pub fn register(&self, name: &str, help: &str, metric: impl Metric) {
        lock(&self.components).register(name, help, metric);
    }

    /// Publishes a metric that exists already, whose name gets `unit` as its suffix.
    pub fn register_in(&self, unit: Unit, name: &str, help: &str, metric: impl Metric) {
        lock(&self.components).register_with_unit(name, help, unit, metric);
    }

    /// Publishes metrics that are computed at each scrape.
    pub fn register_collector(&self, collector: impl Collector) {
        lock(&self.components).register_collector(Box::new(collector));
    }

    /// Reports the sum over `runtimes`, instead of only the runtime that serves the scrape. Only the first call has an effect.
    pub fn observe_runtimes(&self, runtimes: Vec<RuntimeMetrics>) {
        self.runtimes.get_or_init(|| runtimes);
    }

    /// All metrics as text.
    pub fn encode(&self, format: Format) -> Result<String, std::fmt::Error> {
        let registry = lock(&self.components);
        let mut text = String::with_capacity(16 * 1024);
        open_metrics::encode_registry(&mut text, &registry)?;
        drop(registry);
        open_metrics::encode_registry(&mut text, &self.process)?;
        open_metrics::encode_eof(&mut text)?;
        Ok(match format {
            Format::OpenMetrics => text,
            Format::Prometheus => text::to_prometheus(&text),
        })
    }
}
