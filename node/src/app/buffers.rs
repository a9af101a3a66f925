//! The memory budget for data that waits for its reader: its size, and its metrics.
//!
//! The budget (`buffer_max_bytes`) is shared by the whole process. It limits flow-control windows, so that slow readers cannot
//! use up the node's memory.

use p2p_config::Config;
use p2p_telemetry::Metrics;
use p2p_transport::flow::{Budget, connections_on_slow_links};
use prometheus_client::{
    encoding::{EncodeMetric, MetricEncoder},
    metrics::MetricType,
    registry::Unit,
};

/// A gauge that is read at each scrape.
#[derive(Debug)]
struct BudgetGauge {
    read: fn(&Budget) -> usize,
}

impl EncodeMetric for BudgetGauge {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let value = (self.read)(Budget::global());
        encoder.encode_gauge(&i64::try_from(value).unwrap_or(i64::MAX))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

/// Sizes the budget, and registers its gauges.
pub(super) fn start(config: &Config, metrics: &Metrics) {
    resize(config);
    metrics.register_in(
        Unit::Bytes,
        "buffered",
        "Data of calls that waits for its reader",
        BudgetGauge { read: Budget::buffered },
    );
    metrics.register_in(
        Unit::Bytes,
        "buffered_limit",
        "Memory budget for that data (buffer_max_bytes)",
        BudgetGauge { read: Budget::size },
    );
    metrics.register_in(
        Unit::Bytes,
        "stream_window_limit",
        "The largest flow-control window that the budget allows a stream now",
        BudgetGauge { read: |budget| budget.window_limit() as usize },
    );
    metrics.register(
        "stream_window_limited_connections",
        "Connections with other nodes whose flow-control windows are limited to fit a slow link",
        BudgetGauge { read: |_| connections_on_slow_links() },
    );
}

pub(super) fn resize(config: &Config) {
    Budget::global().resize(config.buffer_max_bytes as usize);
}
