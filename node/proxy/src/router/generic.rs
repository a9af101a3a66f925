//! Metrics of generic calls, and the limit on concurrent broadcasts.
//!
//! A *generic call* is a unary call that this node makes for a caller without stubs. A *broadcast* makes one such call to each
//! matching member, so a single request can cause very many calls.

use p2p_telemetry::Metrics;
use p2p_transport::error::{Fault, Reason};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric as _},
    metrics::{MetricType, counter::Counter, family::Family, gauge::ConstGauge},
};
use std::{fmt, sync::Arc, time::Duration};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of concurrent broadcasts by a node.
const BROADCASTS_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FaultLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    result: &'static str,
}

/// The state of a node's generic calls.
#[derive(Debug)]
pub(super) struct GenericCalls {
    broadcasts: Arc<Semaphore>,
    faults: Family<FaultLabels, Counter>,
    succeeded: Counter,
    failed: Counter,
    conflicts: Counter,
}

impl GenericCalls {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let broadcasts = Arc::new(Semaphore::new(BROADCASTS_MAX));
        metrics.register_collector(BroadcastCollector(broadcasts.clone()));
        let results: Family<ResultLabels, Counter> =
            metrics.create("broadcast_results", "Results of broadcasts, one per node");
        let reasons = Reason::ALL.map(|reason| FaultLabels { reason: reason.row().label });
        Self {
            broadcasts,
            faults: metrics.counters(
                "generic_call_faults",
                "Calls through /rpc and RpcService that did not reach their method",
                reasons,
            ),
            succeeded: results.get_or_create_owned(&ResultLabels { result: "ok" }),
            failed: results.get_or_create_owned(&ResultLabels { result: "error" }),
            conflicts: metrics.create(
                "descriptor_conflicts",
                "Files served by reflection of which other providers publish a different version",
            ),
        }
    }

    /// Counts why a generic call did not reach its method.
    pub(super) fn count_fault(&self, fault: &Fault) {
        self.faults.get_or_create(&FaultLabels { reason: fault.reason.row().label }).inc();
    }

    pub(super) fn count_conflict(&self) {
        self.conflicts.inc();
    }

    /// Counts one node's result of a broadcast.
    pub(super) fn count_result(&self, ok: bool) {
        let counter = if ok { &self.succeeded } else { &self.failed };
        counter.inc();
    }

    /// Counts a broadcast against the limit until the permit is dropped.
    pub(super) fn begin_broadcast(&self) -> Result<OwnedSemaphorePermit, Fault> {
        self.broadcasts.clone().try_acquire_owned().map_err(|_| {
            let mut fault = Fault::new(
                Reason::RateLimited,
                format!(
                    "{BROADCASTS_MAX} broadcasts are in progress on this node; retry, or use another node"
                ),
            );
            fault.retry_after = Some(Duration::from_secs(1));
            self.count_fault(&fault);
            fault
        })
    }
}

/// The number of broadcasts in progress, determined when metrics are read.
#[derive(Debug)]
struct BroadcastCollector(Arc<Semaphore>);

impl Collector for BroadcastCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let in_progress = BROADCASTS_MAX.saturating_sub(self.0.available_permits());
        for (name, help, count) in [
            ("broadcasts_under_way", "Broadcasts in progress on this node.", in_progress),
            ("broadcasts_limit", "Limit on concurrent broadcasts; more are refused.", BROADCASTS_MAX),
        ] {
            let count = ConstGauge::new(i64::try_from(count).unwrap_or(i64::MAX));
            count.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broadcasts_beyond_the_limit_are_refused_with_a_delay_until_one_ends() {
        let generic = GenericCalls::new(&Metrics::default());
        let mut permits: Vec<_> =
            (0..BROADCASTS_MAX).map(|_| generic.begin_broadcast().expect("room")).collect();
        let fault = generic.begin_broadcast().expect_err("full");
        assert_eq!((fault.reason, fault.retry_after), (Reason::RateLimited, Some(Duration::from_secs(1))));
        let refused = FaultLabels { reason: "RATE_LIMITED" };
        assert_eq!(generic.faults.get_or_create(&refused).get(), 1);
        permits.pop();
        assert!(generic.begin_broadcast().is_ok());
    }
}
