//! Connection metrics.

use super::ends::Offence;
use crate::server::ServerLimits;
use p2p_proxy::limit::LATE_PER_SECOND;
use p2p_telemetry::Metrics;
use p2p_transport::{head::HEAD_MAX, resets::RESETS_MAX};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Unit,
};
use std::sync::atomic::AtomicU64;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    reason: &'static str,
}

/// All reasons, so that each series exists from the start.
const REASONS: [&str; 13] = [
    "accept",
    "limit",
    "address_limit",
    "opening_limit",
    "blocked",
    "timeout",
    "preface",
    "plain_http",
    "garbage",
    "handshake",
    "certificate",
    "evicted",
    "io",
];
/// Reasons to close a connection because of malformed HTTP.
const MALFORMED: [&str; 4] = ["head", "head_late", "head_too_large", "http2"];
/// Reasons to close an open connection.
const ENDS: [&str; 4] = ["room", "resets", "unread", "idle"];

#[derive(Clone, Debug, Default)]
pub(in crate::server) struct ConnectionMetrics {
    pub(in crate::server) open: Gauge,
    pub(in crate::server) opening: Gauge,
    /// Pauses in reading from clients that are refused again and again.
    pub(super) rests: Counter,
    ended: Family<Labels, Counter>,
    refused: Family<Labels, Counter>,
    malformed: Family<Labels, Counter>,
    /// The limits on connections, those per address, opening ones, and streams, in this order.
    limits: [Gauge; 4],
    /// The timeouts of the handshake, of a head, and of an idle connection, in this order.
    times: [Gauge<f64, AtomicU64>; 3],
}

impl ConnectionMetrics {
    pub(in crate::server) fn register(metrics: &Metrics) -> Self {
        metrics.constant(
            "connection_rests_limit",
            "Late refusals per second that a client may cause before its connections are read more slowly",
            LATE_PER_SECOND,
        );
        metrics.constant("connection_resets_limit", "Calls that a client may keep cancelling per 10 s, each as soon as it has made it, before its connection is closed", RESETS_MAX);
        metrics.constant("request_headers_limit_bytes", "Maximum size of a request's head", HEAD_MAX);
        let streams: Gauge = metrics.create(
            "connection_streams_limit",
            "Maximum number of concurrent calls on a client's connection (streams_per_connection_max)",
        );
        metrics.register(
            "connection_resets_unseen_limit",
            "Calls that a client may cancel before the node has looked at them (streams_per_connection_max)",
            streams.clone(),
        );
        let labels = |reason| Labels { reason };
        Self {
            open: metrics.create("connections", "Open connections to this node"),
            opening: metrics.create("connections_opening", "Open connections that have not reached HTTP yet"),
            rests: metrics.create("connection_rests", "Pauses in reading from connections whose clients are refused again and again"),
            ended: metrics.counters("connections_ended", "Client connections closed by this node, by reason: idle, to make room, too many cancelled calls, or unread responses", ENDS.map(labels)),
            refused: metrics.counters("connections_refused", "Connections refused before their first request, by reason", REASONS.map(labels)),
            malformed: metrics.counters("requests_malformed", "Malformed HTTP requests that ended their connection, by reason", MALFORMED.map(labels)),
            limits: [metrics.create("connections_limit", "Maximum number of open connections (connections_max)"), metrics.create("connections_per_address_limit", "Maximum number of open connections per address (connections_per_address_max)"), metrics.create("connections_opening_limit", "Maximum number of open connections that have not reached HTTP yet (handshakes_max)"), streams],
            times: [metrics.create_in(Unit::Seconds, "connection_handshake_limit", "Timeout of the TLS handshake (tls_handshake_timeout)"), metrics.create_in(Unit::Seconds, "connection_preface_limit", "Timeout for the head of a request (http_preface_timeout)"), metrics.create_in(Unit::Seconds, "connection_idle_limit", "Idle timeout of a client's connection (connection_idle_timeout); 0 disables it")],
        }
    }

    /// Sets the gauges of the limits and timeouts.
    pub(super) fn show_limits(&self, limits: &ServerLimits) {
        let counts = [limits.connections, limits.per_address, limits.opening];
        let counts = counts.map(|count| i64::try_from(count).unwrap_or(i64::MAX));
        for (gauge, value) in self.limits.iter().zip(counts.into_iter().chain([limits.streams.into()])) {
            gauge.set(value);
        }
        for (gauge, time) in self.times.iter().zip([limits.handshake, limits.preface, limits.idle]) {
            gauge.set(time.as_secs_f64());
        }
    }

    pub(in crate::server) fn ended(&self, reason: &'static str) {
        self.ended.get_or_create(&Labels { reason }).inc();
    }

    /// Counts a connection that ended because of what its client sent.
    pub(super) fn offended(&self, offence: Offence) {
        let reason = match offence {
            Offence::Resets => return self.ended("resets"),
            Offence::Head => "head",
            Offence::HeadLate => "head_late",
            Offence::HeadTooLarge => "head_too_large",
            Offence::Frames => "http2",
        };
        self.malformed.get_or_create(&Labels { reason }).inc();
    }

    pub(in crate::server) fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&Labels { reason }).inc();
    }
}
