//! Metrics of peer streams.
//!
//! A peer stream carries small calls between two nodes as frames. A call that it does not take is *passed through*, as an HTTP/2
//! stream of its own. *Excess* counts the reasons for that at the caller, *refusals* at the provider, and *faults* are failures
//! of a stream or of a response on it.

use super::{calls::CALLS_MAX, link::StreamFault, outbound::Excess};
use p2p_proto::v1::PeerRefusalReason;
use p2p_telemetry::Metrics;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};

/// How a call goes to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallTransport {
    /// As frames of the peer stream.
    Stream,
    /// As a separate HTTP/2 stream.
    Passthrough,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WayLabels {
    way: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Debug)]
pub(super) struct StreamMetrics {
    pub(super) open: Gauge,
    by_stream: Counter,
    passed_through: Counter,
    excess: Family<ReasonLabels, Counter>,
    refused: Family<ReasonLabels, Counter>,
    faults: Family<ReasonLabels, Counter>,
}

impl StreamMetrics {
    pub(super) fn register(metrics: &Metrics) -> Self {
        metrics.constant(
            "peer_stream_calls_limit",
            "Limit on calls in flight on one peer stream in each direction; more are passed through",
            CALLS_MAX,
        );
        let ways: Family<WayLabels, Counter> =
            metrics.create("peer_calls", "Calls sent to other nodes, by way");
        let labels = |reason| ReasonLabels { reason };
        let refusals = REFUSALS.map(refusal_label);
        Self {
            open: metrics.create("peer_streams", "Open peer streams, whichever side opened them"),
            by_stream: ways.get_or_create_owned(&WayLabels { way: "stream" }),
            passed_through: ways.get_or_create_owned(&WayLabels { way: "passthrough" }),
            excess: metrics.counters("peer_stream_excess", "Unary calls passed through because an open peer stream did not take them", EXCESS.into_iter().chain(refusals).map(labels)),
            refused: metrics.counters("peer_stream_refusals", "Calls on peer streams that this node refused without processing them", refusals.map(labels)),
            faults: metrics.counters("peer_stream_faults", "Peer streams that failed to open or ended before their calls, and answers abandoned because nobody read them (no_credit)", StreamFault::LABELS.into_iter().chain([TOO_MANY, NO_CREDIT]).map(labels)),
        }
    }

    pub(super) fn sent(&self, way: CallTransport) {
        match way {
            CallTransport::Stream => self.by_stream.inc(),
            CallTransport::Passthrough => self.passed_through.inc(),
        };
    }

    /// Counts a call that an open stream did not take.
    pub(super) fn excess(&self, excess: Excess) {
        let reason = excess_label(excess);
        self.excess.get_or_create(&ReasonLabels { reason }).inc();
    }

    pub(super) fn refused(&self, reason: PeerRefusalReason) {
        self.refused.get_or_create(&ReasonLabels { reason: refusal_label(reason) }).inc();
    }

    pub(super) fn fault(&self, reason: &'static str) {
        self.faults.get_or_create(&ReasonLabels { reason }).inc();
    }
}

/// All reasons for refusing a call on a stream.
const REFUSALS: [PeerRefusalReason; 3] =
    [PeerRefusalReason::Unspecified, PeerRefusalReason::Busy, PeerRefusalReason::Stopping];
/// The labels of the reasons for excess that arise on this side.
const EXCESS: [&str; 5] = ["body", "headers", "calls", "bytes", "closing"];
/// The reason for refusing a stream of a peer that has too many.
pub(super) const TOO_MANY: &str = "too_many";
/// The reason for abandoning a response whose caller has stopped reading. The stream continues.
pub(super) const NO_CREDIT: &str = "no_credit";

fn excess_label(excess: Excess) -> &'static str {
    match excess {
        Excess::Body => "body",
        Excess::Headers => "headers",
        Excess::Calls => "calls",
        Excess::Bytes => "bytes",
        Excess::Closing => "closing",
        Excess::Refused(reason) => refusal_label(reason),
    }
}

fn refusal_label(reason: PeerRefusalReason) -> &'static str {
    match reason {
        PeerRefusalReason::Unspecified | PeerRefusalReason::NotUnary => "other",
        PeerRefusalReason::Busy => "busy",
        PeerRefusalReason::Stopping => "stopping",
    }
}
