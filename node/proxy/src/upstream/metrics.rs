//! Metrics of upstreams. Labels are bounded: services are those of this node, reasons a closed set.

use super::{UpstreamId, connection::dial::DialError, problem::Problem};
use p2p_config::service::MAX_SERVICES;
use p2p_telemetry::{Metrics, code_label};
use p2p_types::outcome::CallOutcome;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};
use std::collections::BTreeMap;
use tonic::Code;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct ServiceLabels {
    service: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct FailureLabels {
    service: String,
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct ReasonLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CodeLabels {
    service: String,
    code: &'static str,
}

/// The status codes that have a series of their own. The other codes blame the caller, and share the series `other`.
fn named_codes() -> impl Iterator<Item = &'static str> {
    let is_named = |outcome: CallOutcome| outcome == CallOutcome::Success || outcome.class().failed;
    CallOutcome::statuses().filter_map(move |(name, outcome)| is_named(outcome).then_some(name))
}

fn code_labels(service: &UpstreamId) -> impl Iterator<Item = CodeLabels> {
    named_codes().chain(["other"]).map(|code| CodeLabels { service: service.to_string(), code })
}

/// The reasons for failed calls, in addition to the labels of [`DialError`].
const CALL_FAILURES: [&str; 6] = ["busy", "closed", "lost", "not_grpc", "no_status", "protocol"];

/// Metrics of all upstreams of a node.
#[derive(Clone, Debug, Default)]
pub(super) struct UpstreamMetrics {
    requests: Family<CodeLabels, Counter>,
    calls: Family<FailureLabels, Counter>,
    checks: Family<FailureLabels, Counter>,
    refused: Family<ReasonLabels, Counter>,
    in_flight: Family<ServiceLabels, Gauge>,
    healthy: Family<ServiceLabels, Gauge>,
    drained: Family<ServiceLabels, Gauge>,
}

impl UpstreamMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        metrics.constant(
            "upstream_services_limit",
            "Limit on services with an upstream, each of which has a series of upstream_healthy",
            MAX_SERVICES,
        );
        Self {
            requests: metrics.create("upstream_requests", "Requests to each instance of a service behind this node, by gRPC code; codes that blame the caller are \"other\""),
            calls: metrics.create("upstream_call_failures", "Calls without a valid gRPC answer from an upstream, by service and reason"),
            checks: metrics.create("upstream_check_failures", "Failed checks of an upstream's methods or health, by service and reason"),
            refused: metrics.counters("upstream_registrations_refused", "Registrations of services that failed because of the process, by reason", problems().map(|reason| ReasonLabels { reason })),
            in_flight: metrics.create("upstream_calls_in_flight", "Calls that an upstream has not answered completely"),
            healthy: metrics.create("upstream_healthy", "Whether an upstream passes its health check and its methods are known"),
            drained: metrics.create("upstream_drained", "Whether an upstream is drained or disabled"),
        }
    }

    /// Creates all series of a service. If the service replaces an earlier definition, the existing series continue.
    pub(super) fn of(&self, service: &UpstreamId) -> ServiceMetrics {
        let labels = service_labels(service);
        ServiceMetrics {
            requests: code_labels(service).map(|labels| self.requests.get_or_create_owned(&labels)).collect(),
            calls: counters(&self.calls, service, call_failures()),
            checks: counters(&self.checks, service, problems()),
            in_flight: self.in_flight.get_or_create_owned(&labels),
            healthy: self.healthy.get_or_create_owned(&labels),
            drained: self.drained.get_or_create_owned(&labels),
        }
    }

    /// Counts a failed registration, without the service's name, which may be misspelt.
    pub(super) fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&ReasonLabels { reason }).inc();
    }

    /// Removes the series of a service that is gone, so that registering ever new names does not accumulate series.
    pub(super) fn forget(&self, service: &UpstreamId) {
        let labels = |reason| FailureLabels { service: service.to_string(), reason };
        for reason in call_failures() {
            self.calls.remove(&labels(reason));
        }
        for reason in problems() {
            self.checks.remove(&labels(reason));
        }
        for labels in code_labels(service) {
            self.requests.remove(&labels);
        }
        self.healthy.remove(&service_labels(service));
        self.drained.remove(&service_labels(service));
        self.in_flight.remove(&service_labels(service));
    }
}

/// Metrics of a single service. It holds its series instead of looking them up, so that a call that ends after
/// [`UpstreamMetrics::forget`] does not recreate them.
#[derive(Clone, Debug)]
pub(super) struct ServiceMetrics {
    requests: Vec<Counter>,
    calls: BTreeMap<&'static str, Counter>,
    checks: BTreeMap<&'static str, Counter>,
    /// Calls whose response is not complete yet.
    pub(super) in_flight: Gauge,
    healthy: Gauge,
    pub(super) drained: Gauge,
}

impl ServiceMetrics {
    /// Counts a request that has ended.
    pub(super) fn ended(&self, code: Code) {
        // The counters are in the order of `named_codes`, followed by the counter for all other codes.
        let index = named_codes().take_while(|name| *name != code_label(code)).count();
        self.requests[index].inc();
    }

    /// Counts a failed call.
    pub(super) fn call_failed(&self, reason: &'static str) {
        count(&self.calls, reason);
    }

    /// Counts a failed check.
    pub(super) fn check_failed(&self, reason: &'static str) {
        count(&self.checks, reason);
    }

    /// Sets whether the upstream is healthy.
    pub(super) fn set_healthy(&self, healthy: bool) {
        self.healthy.set(healthy.into());
    }
}

fn count(counters: &BTreeMap<&'static str, Counter>, reason: &'static str) {
    let counter = counters.get(reason);
    debug_assert!(counter.is_some(), "{reason} is in no list of reasons");
    if let Some(counter) = counter {
        counter.inc();
    }
}

fn counters(
    family: &Family<FailureLabels, Counter>,
    service: &UpstreamId,
    reasons: impl Iterator<Item = &'static str>,
) -> BTreeMap<&'static str, Counter> {
    let labels = |reason| FailureLabels { service: service.to_string(), reason };
    reasons.map(|reason| (reason, family.get_or_create_owned(&labels(reason)))).collect()
}

/// All reasons for failed calls.
fn call_failures() -> impl Iterator<Item = &'static str> {
    CALL_FAILURES.into_iter().chain(DialError::LABELS)
}

/// All reasons for failed checks and registrations.
fn problems() -> impl Iterator<Item = &'static str> {
    // "timeout" is in both lists.
    Problem::LABELS.into_iter().chain(DialError::LABELS)
}

fn service_labels(service: &UpstreamId) -> ServiceLabels {
    ServiceLabels { service: service.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_telemetry::Format;

    #[test]
    fn a_service_that_is_gone_leaves_no_series_and_what_ends_late_brings_none_back() {
        let all = Metrics::default();
        let metrics = UpstreamMetrics::register(&all);
        let series_count =
            || all.encode(Format::OpenMetrics).expect("text").matches("service=\"ci.Run1\"").count();
        let service = UpstreamId::parse("ci.Run1").expect("a name");
        let of_service = metrics.of(&service);
        let reasons = of_service.calls.len() + of_service.checks.len() + of_service.requests.len();
        assert_eq!(series_count(), reasons + 3, "each from the start, and three gauges");
        metrics.forget(&service);
        assert_eq!(series_count(), 0);
        of_service.call_failed("lost");
        of_service.check_failed("timeout");
        of_service.set_healthy(false);
        of_service.in_flight.dec();
        assert_eq!(series_count(), 0);
    }
}
