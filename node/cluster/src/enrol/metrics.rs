//! Metrics of enrolments and renewals.

use super::{refusal::EnrolRefusal, renew::RESULT_LABELS, store::MAX_TOKENS};
use p2p_identity::UnixTime;
use p2p_telemetry::Metrics;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    result: &'static str,
}

/// Enrolments by outcome, and the number of stored tokens.
#[derive(Clone, Debug, Default)]
pub(super) struct EnrolMetrics {
    enrolments: Family<Labels, Counter>,
    pub(super) tokens: Gauge,
}

impl EnrolMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        // The successes: a join, a repeated join that got its earlier result, a renewal, a renewal for a host that has lost its
        // newest certificate, and the recovery of an expired certificate.
        let results =
            ["ok", "again", "renewed", "restored", "recovered"].into_iter().chain(EnrolRefusal::LABELS);
        metrics.constant(
            "join_tokens_limit",
            "Maximum number of stored join tokens; expired ones are removed after a day",
            MAX_TOKENS,
        );
        Self {
            enrolments: metrics.counters(
                "enrolments",
                "Requests to join, renew or recover, by result",
                results.map(|result| Labels { result }),
            ),
            tokens: metrics.create("join_tokens", "Stored join tokens, in any state"),
        }
    }

    pub(super) fn count(&self, result: &'static str) {
        self.enrolments.get_or_create(&Labels { result }).inc();
    }
}

/// The expiry of a coordinator's own CA.
#[derive(Clone, Debug, Default)]
pub struct CaMetrics {
    expiry: Gauge,
    renewal: Gauge,
}

impl CaMetrics {
    /// Registers the metric.
    pub fn register(metrics: &Metrics) -> Self {
        Self { expiry: metrics.create("coordinator_ca_certificate_expiry_timestamp_seconds", "Expiry of this coordinator's own CA, as Unix time; 0 on workers and on the first coordinator"), renewal: metrics.create("coordinator_ca_certificate_renewal_timestamp_seconds", "Time at which this coordinator's own CA is due for renewal, as Unix time") }
    }

    pub(super) fn set_expiry(&self, at: Option<UnixTime>) {
        self.expiry.set(timestamp(at));
    }

    pub(super) fn set_renewal_time(&self, at: Option<UnixTime>) {
        self.renewal.set(timestamp(at));
    }
}

fn timestamp(at: Option<UnixTime>) -> i64 {
    at.map_or(0, |at| i64::try_from(at.as_secs()).unwrap_or(i64::MAX))
}

/// Attempts to renew this node's certificate, by outcome.
#[derive(Clone, Debug, Default)]
pub struct RenewalMetrics(Family<Labels, Counter>);

impl RenewalMetrics {
    /// Registers the metrics, with each outcome at zero.
    pub fn register(metrics: &Metrics) -> Self {
        Self(metrics.counters(
            "certificate_renewals",
            "Attempts to renew this node's certificate, by result",
            RESULT_LABELS.map(|result| Labels { result }),
        ))
    }

    /// Counts an attempt. `result` is the label of a `RenewalKind` or a [`RenewError`](super::RenewError).
    pub fn count(&self, result: &'static str) {
        self.0.get_or_create(&Labels { result }).inc();
    }
}
