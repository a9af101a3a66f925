//! Metrics of requests that failed at this node.

use p2p_telemetry::Metrics;
use p2p_transport::error::{Fault, Reason};
use p2p_types::log::Throttle;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};
use std::net::IpAddr;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    reason: &'static str,
}

/// The counters of faults, one per reason, resolved in advance.
#[derive(Debug)]
pub(super) struct Faults {
    by_reason: [Counter; Reason::ALL.len()],
    violations: Counter,
    warnings: Throttle,
}

impl Faults {
    pub(super) fn register(metrics: &Metrics) -> Self {
        let faults: Family<Labels, Counter> = metrics.create("request_faults", "Requests that this node refused or could not get served, by reason; errors returned by services do not count");
        let violations = metrics.create(
            "stream_protocol_errors",
            "HTTP/2 streams that this node reset because their client violated the protocol",
        );
        let by_reason =
            Reason::ALL.map(|reason| faults.get_or_create_owned(&Labels { reason: reason.row().label }));
        Self { by_reason, violations, warnings: Throttle::new() }
    }

    /// Counts and logs a stream that h2 has reset with `error`. In all other metrics, its call merely looks cancelled.
    pub(super) fn count_violation(&self, error: h2::Reason, client: IpAddr) {
        self.violations.inc();
        if let Some(count) = self.warnings.admit(u32::from(error)) {
            tracing::warn!(%client, ?error, count, "reset a stream whose client violates HTTP/2");
        }
    }

    /// Counts a fault on its way to the caller.
    pub(super) fn count(&self, fault: Fault) -> Fault {
        self.by_reason[fault.reason as usize].inc();
        fault
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p_telemetry::code_label;
    use p2p_transport::error::{FaultSource, ReasonRow, Retry};

    #[test]
    fn every_reason_has_its_own_counter() {
        assert_eq!(Reason::Internal as usize + 1, Reason::ALL.len(), "the last one");
        for (index, reason) in Reason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, index, "{reason:?}");
            let faults = Faults::register(&Metrics::default());
            faults.count(Fault::new(reason, ""));
            assert_eq!(faults.by_reason[index].get(), 1);
        }
    }

    #[test]
    fn the_documented_table_is_this_one() {
        let page = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/errors.md");
        let page = std::fs::read_to_string(page).unwrap();
        let (_, section) = page.split_once("\n## Reasons\n").unwrap();
        let section = section.split("\n## ").next().unwrap();
        let lines: Vec<&str> = section.lines().filter(|line| line.starts_with("| `")).collect();
        assert_eq!(lines.len(), Reason::ALL.len());
        for (reason, line) in Reason::ALL.into_iter().zip(lines) {
            let ReasonRow { label, code, http, source, retry } = reason.row();
            let source = match source {
                FaultSource::Caller => "caller",
                FaultSource::Us => "node",
                FaultSource::Provider => "service",
            };
            let retry = match retry {
                Retry::No => "no",
                Retry::Later => "later",
                Retry::Elsewhere => "elsewhere",
            };
            let rest = format!(" | {} | {} | {source} | {retry} |", code_label(code), http.as_u16());
            assert!(
                line.starts_with(&format!("| `{label}`")) && line.ends_with(&rest),
                "{label}{rest}\n{line}"
            );
        }
    }
}
