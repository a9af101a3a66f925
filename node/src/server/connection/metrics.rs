//! Connection metrics.

use super::ends::ClientError;
use crate::server::ServerLimits;
use p2p_proxy::limit::DELAYED_PER_SECOND;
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

/// All reasons to refuse a connection, so that each series exists from the start.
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
    /// Counts the delays in reading from clients that are refused again and again.
    pub(super) rests: Counter,
    ended: Family<Labels, Counter>,
    refused: Family<Labels, Counter>,
    malformed: Family<Labels, Counter>,
    connections_max: Gauge,
    per_address_max: Gauge,
    opening_max: Gauge,
    streams_max: Gauge,
    handshake_timeout: Gauge<f64, AtomicU64>,
    preface_timeout: Gauge<f64, AtomicU64>,
    idle_timeout: Gauge<f64, AtomicU64>,
}

impl ConnectionMetrics {
    pub(in crate::server) fn register(metrics: &Metrics) -> Self {
        metrics.constant(
            "connection_rests_limit",
            "Late refusals per second that a client may cause before its connections are read more slowly",
            DELAYED_PER_SECOND,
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
            connections_max: metrics.create("connections_limit", "Maximum number of open connections (connections_max)"),
            per_address_max: metrics.create("connections_per_address_limit", "Maximum number of open connections per address (connections_per_address_max)"),
            opening_max: metrics.create("connections_opening_limit", "Maximum number of open connections that have not reached HTTP yet (handshakes_max)"),
            streams_max: streams,
            handshake_timeout: metrics.create_in(Unit::Seconds, "connection_handshake_limit", "Timeout of the TLS handshake (tls_handshake_timeout)"),
            preface_timeout: metrics.create_in(Unit::Seconds, "connection_preface_limit", "Timeout for the head of a request (http_preface_timeout)"),
            idle_timeout: metrics.create_in(Unit::Seconds, "connection_idle_limit", "Idle timeout of a client's connection (connection_idle_timeout); 0 disables it"),
        }
    }

    /// Sets the gauges of the limits and timeouts.
    pub(super) fn publish_limits(&self, limits: &ServerLimits) {
        let gauge_value = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        self.connections_max.set(gauge_value(limits.connections));
        self.per_address_max.set(gauge_value(limits.per_address));
        self.opening_max.set(gauge_value(limits.opening));
        self.streams_max.set(i64::from(limits.streams));
        self.handshake_timeout.set(limits.handshake.as_secs_f64());
        self.preface_timeout.set(limits.preface.as_secs_f64());
        self.idle_timeout.set(limits.idle.as_secs_f64());
    }

    /// Counts an open connection that this node has closed.
    pub(in crate::server) fn ended(&self, reason: &'static str) {
        self.ended.get_or_create(&Labels { reason }).inc();
    }

    /// Counts a connection that ended because of what its client sent.
    pub(super) fn record_client_error(&self, client_error: ClientError) {
        let reason = match client_error {
            ClientError::Resets => return self.ended("resets"),
            ClientError::Head => "head",
            ClientError::HeadLate => "head_late",
            ClientError::HeadTooLarge => "head_too_large",
            ClientError::Frames => "http2",
        };
        self.malformed.get_or_create(&Labels { reason }).inc();
    }

    /// Counts a connection that was refused before its first request.
    pub(in crate::server) fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&Labels { reason }).inc();
    }
}
