//! The TCP connections that a restart has reset. A restart concerns the whole process, and so does this count.

use p2p_telemetry::Metrics;
use p2p_types::log::Throttle;
use prometheus_client::metrics::counter::Counter;
use std::sync::LazyLock;

static RESETS: LazyLock<Counter> = LazyLock::new(Counter::default);

pub(super) fn register(metrics: &Metrics) {
    let help = "TCP connections that a restart could not keep, including the restart that began this process";
    metrics.register("tcp_restart_resets", help, RESETS.clone());
}

pub(super) fn total() -> u64 {
    RESETS.get()
}

/// Counts resets whose cause is logged elsewhere.
pub(in crate::server) fn count(resets: u64) {
    RESETS.inc_by(resets);
}

/// Counts and logs resets that happen together.
pub(in crate::server) fn report(resets: usize, reason: &str) {
    count(resets as u64);
    if resets > 0 {
        warn(resets as u64, reason);
    }
}

/// Counts and logs a connection that has more unread data than may be parked.
pub(super) fn report_overflow() {
    static WARNINGS: Throttle = Throttle::new();
    count(1);
    if let Some(resets) = WARNINGS.admit(()) {
        warn(resets, "their unread data does not fit into buffer_max_bytes");
    }
}

fn warn(count: u64, reason: &str) {
    tracing::warn!(count, why = reason, "a restart resets TCP connections");
}
