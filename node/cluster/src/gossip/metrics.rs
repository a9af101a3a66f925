//! Metrics of gossip.

use p2p_gossip::{
    engine::{Event, MemberView},
    membership::{MAX_LIVES, Reason},
};
use p2p_proto::v1::{GossipFrame, MemberState, gossip_message::Kind};
use p2p_telemetry::{Durations, Metrics};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Unit,
};
use prost::Message as _;
use std::{sync::atomic::AtomicU64, time::Duration};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct FrameLabels {
    pub direction: &'static str,
    pub kind: &'static str,
    pub encoding: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct DirectionLabels {
    pub direction: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct StateLabels {
    pub state: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(super) struct ReasonLabels {
    pub reason: &'static str,
}

/// The network cost of gossip on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GossipCost {
    /// The delay between comparisons of records with a peer.
    pub interval: Duration,
    /// Bytes of encoded frames sent since the start.
    pub sent: u64,
    /// Bytes of encoded frames received since the start.
    pub received: u64,
}

#[derive(Clone, Debug)]
pub(super) struct GossipMetrics {
    members: Family<StateLabels, Gauge>,
    transitions: Family<StateLabels, Counter>,
    frames: Family<FrameLabels, Counter>,
    bytes: Family<DirectionLabels, Counter>,
    uncompressed_bytes: Family<DirectionLabels, Counter>,
    interval: Gauge<f64, AtomicU64>,
    load: Gauge<f64, AtomicU64>,
    pub(super) dropped: Counter,
    pub(super) slowed: Counter,
    pub(super) links: Gauge,
    refused: Family<ReasonLabels, Counter>,
    renewals: Counter,
    conflicts: Counter,
    evidence: Family<ReasonLabels, Counter>,
    differs: Gauge<f64, AtomicU64>,
    late: Counter,
    local_health: Gauge,
    /// How far the clocks of other nodes are ahead.
    pub(super) skew: Gauge<f64, AtomicU64>,
    pub(super) revocation_delay: Durations,
}

/// Upper bounds of the histogram's buckets. Timestamps of revocations have a resolution of one second.
const REVOCATION_DELAY_BUCKETS: [Duration; 8] = [
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(30),
    Duration::from_mins(1),
    Duration::from_mins(10),
    Duration::from_hours(1),
];

const STATES: [MemberState; 4] =
    [MemberState::Alive, MemberState::Suspect, MemberState::Down, MemberState::Left];

/// All label values, so that every series exists from the start.
const KINDS: [&str; 13] = [
    "hello",
    "membership",
    "states",
    "versions",
    "digest",
    "states_request",
    "revocations",
    "revocation_positions",
    "trust_bundle",
    "accusation",
    "member_list",
    "policy",
    "unknown",
];
const DIRECTIONS: [&str; 2] = ["sent", "received"];
const ENCODINGS: [&str; 2] = [PLAIN, LZ4];
const PLAIN: &str = "plain";
const LZ4: &str = "lz4";
const REFUSALS: [&str; 22] = [
    "hello",
    "frame",
    "flood",
    "stalled",
    "malformed",
    "envelope",
    "bomb",
    "length",
    "lz4",
    "not_granted",
    "cluster",
    "owner",
    "untrusted",
    "records",
    "too_large",
    "epoch_ahead",
    "role",
    "full",
    "evicted",
    "signer",
    "ahead",
    "trust_bundle",
];

/// The size of a frame, with and without compression.
#[derive(Debug)]
pub(super) struct FrameSize {
    wire: usize,
    plain: usize,
    encoding: &'static str,
}

impl FrameSize {
    /// For a received frame, call it only after decoding: until then the claimed length is unverified.
    pub(super) fn of(frame: &GossipFrame) -> Self {
        let wire = frame.encoded_len();
        if frame.lz4.is_empty() {
            return Self { wire, plain: wire, encoding: PLAIN };
        }
        let message = frame.uncompressed_length as usize;
        // One byte for the field's tag.
        let plain = 1 + prost::length_delimiter_len(message) + message;
        Self { wire, plain, encoding: LZ4 }
    }
}

impl GossipMetrics {
    /// Registers the metrics; `links_max` is the limit of peers with a stream.
    pub(super) fn register(metrics: &Metrics, links_max: usize) -> Self {
        let states = STATES.map(|state| StateLabels { state: state.as_str() });
        let mut frames = Vec::new();
        for direction in DIRECTIONS {
            for kind in KINDS {
                frames.extend(ENCODINGS.map(|encoding| FrameLabels { direction, kind, encoding }));
            }
        }
        metrics.constant("members_limit", "Limit on known members", MAX_LIVES);
        metrics.constant(
            "gossip_links_limit",
            "Limit on peers with a gossip stream (peer_connections_max)",
            links_max,
        );
        let registered = Self {
            members: metrics.create("members", "Members by state as this node sees them"),
            transitions: metrics.counters("member_transitions", "State changes of members by new state", states.clone()),
            frames: metrics.counters("gossip_frames", "Gossip frames by direction, kind and encoding", frames),
            bytes: metrics.create_in(Unit::Bytes, "gossip", "Encoded gossip frames by direction"),
            uncompressed_bytes: metrics.create_in(Unit::Bytes, "gossip_uncompressed", "What gossip_bytes would be without compression"),
            interval: metrics.create_in(Unit::Seconds, "gossip_interval", "Pause between comparisons of records with a peer"),
            load: metrics.create("gossip_load", "Gossip frames received per second over the last minute, excluding failure detection"),
            dropped: metrics.create("gossip_dropped_frames", "Frames not sent because a queue was full"),
            slowed: metrics.create("gossip_slowed_frames", "Frames delayed because their peer sends more than its share"),
            links: metrics.create("gossip_links", "Open gossip streams"),
            refused: metrics.counters("gossip_refused", "Frames and states refused by reason", REFUSALS.map(|reason| ReasonLabels { reason })),
            renewals: metrics.create("gossip_identity_renewals", "Times this node was declared down while it was alive"),
            conflicts: metrics.create("gossip_identity_conflicts", "Times another live process was found using this node's id"),
            evidence: metrics.counters("member_evidence", "Evidence for or against members by reason; many refuted suspicions point to a slow network or busy hosts", Reason::LABELS.map(|reason| ReasonLabels { reason })),
            differs: metrics.create_in(Unit::Seconds, "gossip_difference", "How long every comparison with other nodes has found differences; minutes mean that updates do not arrive here"),
            late: metrics.create("gossip_late_wakeups", "Times this node woke at least 0.1 s late and therefore suspected nobody; many mean that its host is too busy"),
            local_health: metrics.create("gossip_local_health", "Lifeguard's health score of this node: 0 is healthy; near 8, its own host or network is the problem, not its peers"),
            skew: metrics.create_in(Unit::Seconds, "clock_skew", "Median lead of other nodes' clocks over this node's clock; a node that is more than five minutes behind refuses new tokens"),
            revocation_delay: Durations::new(&REVOCATION_DELAY_BUCKETS),
        };
        metrics.register_in(
            Unit::Seconds,
            "revocation_delay",
            "Time from the signing of other nodes' revocations to their enforcement here, in whole seconds",
            registered.revocation_delay.clone(),
        );
        // Creates the series, so that they are exported before their first change.
        for state in &states {
            drop(registered.members.get_or_create(state));
        }
        for direction in DIRECTIONS {
            drop(registered.bytes.get_or_create(&DirectionLabels { direction }));
            drop(registered.uncompressed_bytes.get_or_create(&DirectionLabels { direction }));
        }
        registered
    }

    /// Records for how long comparisons have found differences, how often the node has woken late since its start, and its
    /// local health score.
    pub(super) fn record_health(&self, differs_for: Duration, times_late: u64, local_health: u8) {
        self.differs.set(differs_for.as_secs_f64());
        self.late.inc_by(times_late.saturating_sub(self.late.get()));
        self.local_health.set(local_health.into());
    }

    pub(super) fn count_frame(&self, direction: &'static str, kind: &'static str, size: &FrameSize) {
        self.frames.get_or_create(&FrameLabels { direction, kind, encoding: size.encoding }).inc();
        self.bytes.get_or_create(&DirectionLabels { direction }).inc_by(size.wire as u64);
        self.uncompressed_bytes.get_or_create(&DirectionLabels { direction }).inc_by(size.plain as u64);
    }

    pub(super) fn record_interval(&self, interval: Duration, load: f64) {
        self.interval.set(interval.as_secs_f64());
        self.load.set(load);
    }

    pub(super) fn cost(&self) -> GossipCost {
        let bytes = |direction| self.bytes.get_or_create(&DirectionLabels { direction }).get();
        let interval = Duration::try_from_secs_f64(self.interval.get()).unwrap_or_default();
        GossipCost { interval, sent: bytes("sent"), received: bytes("received") }
    }

    pub(super) fn count_refusal(&self, reason: &'static str) {
        self.refused.get_or_create(&ReasonLabels { reason }).inc();
    }

    /// Moves a member from the gauge of its state `before` to that of its state `now`.
    pub(super) fn record_member_change(&self, before: Option<&MemberView>, now: Option<&MemberView>) {
        if let Some(member) = now {
            self.members.get_or_create(&StateLabels { state: member.state.as_str() }).inc();
        }
        if let Some(member) = before {
            self.members.get_or_create(&StateLabels { state: member.state.as_str() }).dec();
        }
    }

    pub(super) fn count_event(&self, event: &Event) {
        match event {
            Event::Member { to, .. } => {
                self.transitions.get_or_create(&StateLabels { state: to.as_str() }).inc();
            }
            Event::Refused { refusal, .. } => self.count_refusal(refusal.reason()),
            Event::RevocationsRefused { refusal, .. } => self.count_refusal(refusal.reason()),
            Event::NotGranted { .. } => self.count_refusal("not_granted"),
            Event::Evidence(evidence) => {
                self.evidence.get_or_create(&ReasonLabels { reason: evidence.reason.as_str() }).inc();
            }
            // Not counted: the log reports these events, and evictions also show in the gauge of evicted nodes.
            Event::RevocationsReissued | Event::Evicted | Event::Readmitted => {}
            Event::Renewed => {
                self.renewals.inc();
            }
            Event::EpochRaised { .. } | Event::DuplicateNode => {
                self.conflicts.inc();
            }
            Event::Overflow => {
                self.dropped.inc();
            }
        }
    }
}

/// The label for a kind of message.
pub(super) fn kind_label(kind: &Kind) -> &'static str {
    match kind {
        Kind::Hello(_) => "hello",
        Kind::Membership(_) => "membership",
        Kind::States(states) if states.states.is_empty() => "versions",
        Kind::States(_) => "states",
        Kind::Digest(_) => "digest",
        Kind::StatesRequest(_) => "states_request",
        Kind::Revocations(_) => "revocations",
        Kind::RevocationPositions(_) => "revocation_positions",
        Kind::TrustBundle(_) => "trust_bundle",
        Kind::MemberList(_) => "member_list",
        Kind::Policy(_) => "policy",
        Kind::Accusation(_) => "accusation",
    }
}
