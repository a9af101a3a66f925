//! Metrics of authentication and authorization. All labels come from closed sets.

use super::policy::Access;
use crate::token::TokenRefusal;
use p2p_telemetry::Metrics;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailureLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DenialLabels {
    access: &'static str,
    evidence: &'static str,
}

/// The kinds of credentials.
const CREDENTIAL_KINDS: [&str; 3] = ["none", "certificate", "token"];

/// The failure label for an assertion that a node may not make.
pub(super) const ASSERTION: &str = "assertion";
/// The failure label for an ID token that was not exchanged.
pub(super) const ID_TOKEN: &str = "id_token";

#[derive(Clone, Debug)]
pub(super) struct AuthMetrics {
    failures: Family<FailureLabels, Counter>,
    denials: Family<DenialLabels, Counter>,
}

impl AuthMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        let reasons = TokenRefusal::LABELS.into_iter().chain([ASSERTION, ID_TOKEN]);
        let denials_of = |access: Access| {
            CREDENTIAL_KINDS.map(|evidence| DenialLabels { access: access.as_str(), evidence })
        };
        Self {
            failures: metrics.counters(
                "authentication_failures",
                "Requests with invalid credentials, by reason",
                reasons.map(|reason| FailureLabels { reason }),
            ),
            denials: metrics.counters(
                "authorization_denials",
                "Requests denied for lack of permission, by access class and evidence",
                Access::ALL.into_iter().flat_map(denials_of),
            ),
        }
    }

    pub(super) fn failed(&self, reason: &'static str) {
        self.failures.get_or_create(&FailureLabels { reason }).inc();
    }

    pub(super) fn denied(&self, access: Access, evidence: &'static str) {
        self.denials.get_or_create(&DenialLabels { access: access.as_str(), evidence }).inc();
    }
}
