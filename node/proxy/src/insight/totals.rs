//! The metrics by service. Unlike the metrics by method, they count only the calls that enter the cluster at this node, as the
//! statistics of `Insight` do. A service keeps its series while the registry knows its name, even if it has no provider.

use super::Insight;
use crate::registry::Registry;
use p2p_types::lock;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric as _},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
};

/// The limit of services that are counted by name.
const SERVICES_MAX: usize = 512;
/// The label of all further services, and of names that callers have made up.
const OTHERS: &str = crate::stats::OTHERS;

/// The sums of one service.
#[derive(Debug, Default)]
pub(super) struct Total {
    pub(super) successes: u64,
    pub(super) failures: u64,
    /// Calls by the name of their status, unless it is OK.
    pub(super) errors: BTreeMap<&'static str, u64>,
    pub(super) request_bytes: u64,
    pub(super) response_bytes: u64,
}

impl Total {
    fn add(&mut self, addition: Self) {
        self.successes += addition.successes;
        self.failures += addition.failures;
        self.request_bytes += addition.request_bytes;
        self.response_bytes += addition.response_bytes;
        for (status, count) in addition.errors {
            *self.errors.entry(status).or_default() += count;
        }
    }

    /// The calls by the name of their status. Calls without an error are listed as OK.
    fn by_code(&self) -> Vec<(&'static str, u64)> {
        let ok = self.successes + self.failures - self.errors.values().sum::<u64>();
        self.errors.clone().into_iter().chain([("OK", ok)]).collect()
    }
}

/// Sums by service.
#[derive(Debug, Default)]
pub(super) struct Totals(BTreeMap<String, Total>);

impl Totals {
    /// Applies `change` to the sums of `service`, or to the sums of [`OTHERS`] if the limit of services is reached.
    pub(super) fn update(&mut self, service: &str, change: impl FnOnce(&mut Total)) {
        if let Some(total) = self.0.get_mut(service) {
            return change(total);
        }
        // `<=` leaves room for the entry of `OTHERS` beside the named services.
        let name = if self.0.len() <= SERVICES_MAX { service } else { OTHERS };
        change(self.0.entry(name.to_owned()).or_default());
    }

    /// Encodes a counter that has one more `label`, with the `values` of each service.
    fn encode<I: IntoIterator<Item = (&'static str, u64)>>(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        [name, label, help]: [&str; 3],
        values: impl Fn(&Total) -> I,
    ) -> fmt::Result {
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (service, total) in &self.0 {
            for (value, count) in values(total) {
                let labels = [("service", service.as_str()), (label, value)];
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

/// Moves the sums of the threads into the exported sums at each scrape, so that no call has to look up its series.
#[derive(Debug)]
pub(crate) struct ServiceCollector {
    insight: Arc<Insight>,
    registry: Arc<Registry>,
    exported: Mutex<Totals>,
}

impl ServiceCollector {
    pub(crate) fn new(insight: Arc<Insight>, registry: Arc<Registry>) -> Self {
        Self { insight, registry, exported: Mutex::default() }
    }

    /// Drops the series of services that are no longer known, and adds what the shards have counted since the last scrape. A
    /// service is counted under its own name, or else under a pattern that includes it, or else under [`OTHERS`].
    fn refresh(&self, exported: &mut Totals) {
        let known = self.registry.service_names();
        exported.0.retain(|name, _| name == OTHERS || known.contains(name));
        // Series begin at zero, because `rate()` ignores a first value.
        for name in std::iter::once(OTHERS).chain(known.iter().map(String::as_str)) {
            exported.update(name, |_| {});
        }
        for shard in &self.insight.shards {
            let new = std::mem::take(&mut lock(shard).unexported);
            // The shards also count calls of the built-in Echo. These metrics are for users' services, so it is left out.
            for (service, addition) in new.0.into_iter().filter(|(service, _)| !service.starts_with("p2p.")) {
                let name = crate::registry::names(&service).find(|name| known.contains(name));
                exported.update(name.as_deref().unwrap_or(OTHERS), |total| total.add(addition));
            }
        }
    }
}

impl Collector for ServiceCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut totals = lock(&self.exported);
        self.refresh(&mut totals);
        let help =
            "Calls and TCP connections that entered here and have ended, by whether their caller was served.";
        totals.encode(&mut encoder, ["service_requests", "result", help], |totals| {
            [("success", totals.successes), ("failure", totals.failures)]
        })?;
        let help = "The calls of service_requests by gRPC code or HTTP error.";
        totals.encode(&mut encoder, ["service_responses", "code", help], Total::by_code)?;
        let help = "Bytes of the TCP connections that entered here, counted as they pass.";
        totals.encode(&mut encoder, ["service_tcp_bytes", "direction", help], |totals| {
            [("request", totals.request_bytes), ("response", totals.response_bytes)]
        })?;

        let help = "Instances at this node that are healthy, and neither drained nor excluded.";
        let mut family =
            encoder.encode_descriptor("service_healthy_instances", help, None, MetricType::Gauge)?;
        let local = self.registry.local();
        for service in totals.0.keys().map(String::as_str).filter(|name| *name != OTHERS) {
            let healthy = match local.get(service) {
                Some(hosted) if !self.registry.is_excluded(self.registry.node(), service) => {
                    hosted.healthy_instances()
                }
                Some(_) | None => 0,
            };
            ConstGauge::new(healthy as u64).encode(family.encode_family(&[("service", service)])?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_telemetry::Metrics;
    use p2p_types::method::StreamingKind;

    #[test]
    fn names_that_callers_make_up_share_one_series() {
        let metrics = Metrics::default();
        let insight = Arc::new(Insight::new("w1".parse().unwrap(), &metrics));
        for number in 0..3 * SERVICES_MAX {
            drop(insight.track(
                &format!("made.Up{number}/Get").parse().unwrap(),
                StreamingKind::Unary,
                None,
                std::time::Instant::now(),
            ));
        }
        assert!(insight.shards.iter().all(|shard| lock(shard).unexported.0.len() <= SERVICES_MAX + 2));
        let registry = Arc::new(Registry::new(insight.node.clone(), &metrics));
        let mut exported = Totals::default();
        ServiceCollector::new(insight, registry).refresh(&mut exported);
        assert_eq!(Vec::from_iter(exported.0.keys()), [OTHERS]);
        assert_eq!(exported.0[OTHERS].by_code(), [("CANCELLED", 3 * SERVICES_MAX as u64), ("OK", 0)]);
    }
}
