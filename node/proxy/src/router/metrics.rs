//! Metrics of the router.

use crate::registry::Registry;
use p2p_balancer::{CircuitState, Condition, Ejection, RetryReason};
use p2p_telemetry::Durations;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric as _},
    metrics::{
        counter::Counter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Unit,
};
use std::{
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

/// Upper bounds of the histogram's buckets.
const OVERHEAD_BUCKETS: [Duration; 10] = [
    Duration::from_micros(30),
    Duration::from_micros(100),
    Duration::from_micros(300),
    Duration::from_millis(1),
    Duration::from_millis(3),
    Duration::from_millis(10),
    Duration::from_millis(30),
    Duration::from_millis(100),
    Duration::from_millis(300),
    Duration::from_secs(1),
];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteLabels {
    route: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RetryLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CircuitLabels {
    state: &'static str,
}

/// The router's counters, looked up once instead of for each call.
#[derive(Debug)]
pub(super) struct RouterMetrics {
    pub(super) served_here: Counter,
    forwarded: Counter,
    overhead: Durations,
    retries: [Counter; RetryReason::ALL.len()],
    /// Calls that were not retried because the budget was exhausted.
    pub(super) denied: Counter,
    pub(super) time_limit: Gauge<f64, AtomicU64>,
}

impl RouterMetrics {
    /// Registers the metrics. `message_max` is the limit of a unary call.
    pub(super) fn new(
        registry: &Arc<Registry>,
        message_max: usize,
        metrics: &p2p_telemetry::Metrics,
    ) -> Self {
        let routed: Family<RouteLabels, Counter> =
            metrics.create("routed_calls", "Calls by where they were served");
        let retries: Family<RetryLabels, Counter> =
            metrics.create("retries", "Retries of calls by why the previous attempt failed");
        let overhead = Durations::new(&OVERHEAD_BUCKETS);
        metrics.register_in(
            Unit::Seconds,
            "hop_overhead",
            "Time that forwarded calls spent at this node, not at their caller, another node or a server",
            overhead.clone(),
        );
        metrics.register_in(
            Unit::Bytes,
            "request_message_limit",
            "Size limit for messages through RpcService and for HTTP request bodies (rpc_max_message_bytes)",
            ConstGauge::new(i64::try_from(message_max).unwrap_or(i64::MAX)),
        );
        metrics.register_collector(CircuitCollector(registry.clone()));
        let counter_for = |route| routed.get_or_create_owned(&RouteLabels { route });
        Self {
            served_here: counter_for("local"),
            forwarded: counter_for("forwarded"),
            overhead,
            retries: RetryReason::ALL
                .map(|reason| retries.get_or_create_owned(&RetryLabels { reason: reason.as_str() })),
            denied: metrics.create(
                "retries_denied",
                "Calls that were not retried, because retries are limited to 20 % of the calls within 10 s",
            ),
            time_limit: metrics.create_in(
                Unit::Seconds,
                "request_time_limit",
                "Time limit for unary requests without a deadline (rpc_default_timeout); 0 for none",
            ),
        }
    }

    /// Counts a call that another node has served, and its overhead at this node, if the overhead was measured.
    pub(super) fn count_forwarded(&self, overhead: Option<Duration>) {
        self.forwarded.inc();
        if let Some(overhead) = overhead {
            self.overhead.observe(overhead);
        }
    }

    pub(super) fn count_retry(&self, reason: RetryReason) {
        // Compared by label, because `Pushback` carries a delay that varies.
        if let Some(index) = RetryReason::ALL.iter().position(|known| known.as_str() == reason.as_str()) {
            self.retries[index].inc();
        }
    }
}

/// Providers by the state of their circuits, counted when metrics are read, because time alone changes circuits.
#[derive(Debug)]
struct CircuitCollector(Arc<Registry>);

impl Collector for CircuitCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let (mut closed, mut open, mut half_open) = (0, 0, 0);
        let mut conditions = [0; Condition::ALL.len()];
        let mut ejected_as_broken = 0;
        let mut ejected_for_errors = 0;
        for provider in self.0.table().endpoints() {
            if let Some(ejection) = provider.ejection() {
                if matches!(ejection, Ejection::Errors(_)) {
                    ejected_for_errors += 1;
                } else {
                    ejected_as_broken += 1;
                }
            }
            conditions[provider.condition() as usize] += 1;
            match provider.snapshot().circuit {
                CircuitState::Closed => closed += 1,
                CircuitState::Open { .. } => open += 1,
                CircuitState::HalfOpen => half_open += 1,
            }
        }
        let help = "Endpoints (other nodes that provide a service, and this node's own instances) by the state of their circuit.";
        let kind = prometheus_client::metrics::MetricType::Gauge;
        let mut family = encoder.encode_descriptor("circuits", help, None, kind)?;
        for (state, count) in [("closed", closed), ("open", open), ("half_open", half_open)] {
            let labels = CircuitLabels { state };
            ConstGauge::<i64>::new(count).encode(family.encode_family(&labels)?)?;
        }
        let help = "Endpoints by whether they respond; those that do not get calls only as a last resort.";
        let mut family = encoder.encode_descriptor("endpoints", help, None, kind)?;
        for (condition, count) in Condition::ALL.into_iter().zip(conditions) {
            ConstGauge::<i64>::new(count)
                .encode(family.encode_family(&[("condition", condition.as_str())])?)?;
        }
        let help =
            "Endpoints that are ejected: calls do not reach them, or fail while those of others succeed.";
        let mut family = encoder.encode_descriptor("endpoints_ejected", help, None, kind)?;
        for (reason, count) in [("broken", ejected_as_broken), ("errors", ejected_for_errors)] {
            ConstGauge::<i64>::new(count).encode(family.encode_family(&[("reason", reason)])?)?;
        }
        Ok(())
    }
}
