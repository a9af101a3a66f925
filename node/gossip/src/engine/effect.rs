//! The engine's output: effects and events.

use super::Evidence;
use crate::{membership::PacketError, record::RecordRefusal, revocation::SegmentRefusal};
use p2p_proto::v1::{MemberState, Revocation, RevocationSegment, gossip_message::Kind};
use p2p_types::{Epoch, NodeId, id::InvalidId};
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

/// An action that the caller must carry out.
#[derive(Debug)]
pub enum Effect {
    /// Send a message, over the open connection or over a new one.
    Send {
        /// The recipient.
        to: NodeId,
        /// The address to dial if there is no connection.
        address: SocketAddr,
        /// The message.
        message: Kind,
    },
    /// Dial the configured seeds and report each with [`Engine::connected`](super::Engine::connected).
    DialSeeds,
    /// This node's epoch has risen: store it durably.
    PersistEpoch(Epoch),
    /// Revocations have arrived, or were signed again: enforce and store them.
    Revoked {
        /// The segment as signed.
        segment: Arc<RevocationSegment>,
        /// The revocations in it.
        entries: Vec<Revocation>,
        /// The time of signing, in Unix seconds.
        signed_at: u64,
    },
    /// The set of evicted nodes has changed; it replaces the previous set.
    Banned(BTreeSet<NodeId>),
}

/// A notification for logs and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A member changed state.
    Member {
        /// The member.
        node: NodeId,
        /// The previous state; `None` if the member is new.
        from: Option<MemberState>,
        /// The new state.
        to: MemberState,
    },
    /// There is new evidence about a member.
    Evidence(Arc<Evidence>),
    /// An owner's state was refused.
    Refused {
        /// The sender.
        from: NodeId,
        /// The reason.
        refusal: RecordRefusal,
        /// Whether the same state was refused before. That is common, since peers offer their states at each comparison.
        is_repeated: bool,
    },
    /// Revocations were refused.
    RevocationsRefused {
        /// The sender.
        from: NodeId,
        /// The reason.
        refusal: SegmentRefusal,
    },
    /// Peers have revocations that this node has signed but does not know, so its state was rolled back. It has signed all of its
    /// own revocations again.
    RevocationsReissued,
    /// This node itself was evicted.
    Evicted,
    /// This node itself was readmitted.
    Readmitted,
    /// An owner publishes services that its certificate does not grant. The view omits them.
    NotGranted {
        /// The owner.
        owner: NodeId,
        /// The names of these services.
        services: Vec<String>,
    },
    /// Others had declared this node down; it renewed its identity.
    Renewed,
    /// Others know a later life of this node, so it took a higher epoch.
    EpochRaised {
        /// The new epoch.
        to: Epoch,
    },
    /// Two running processes hold this node's id. This node stops competing for a minute and keeps serving.
    DuplicateNode,
    /// Effects or events were dropped because the caller did not take them.
    Overflow,
}

/// Why a frame, or the rest of it, was refused.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// A membership packet was refused.
    #[error(transparent)]
    Packet(#[from] PacketError),
    /// The sender is evicted.
    #[error("{0} is evicted from the cluster")]
    Evicted(NodeId),
    /// An accusation does not contain a valid node id.
    #[error("an accusation without a valid node id: {0}")]
    Accusation(#[from] InvalidId),
    /// The peer sends too much invalid data, or accuses too many members.
    #[error("{peer} sends more {excess} than this node accepts")]
    Flood {
        /// The peer.
        peer: NodeId,
        /// The kind of input that the peer sends too much of.
        excess: &'static str,
    },
    /// The message is not allowed in the middle of a stream.
    #[error("unexpected {0} in the middle of a gossip stream")]
    Unexpected(&'static str),
}

impl FrameError {
    /// The reason as a label for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Packet(_) | Self::Evicted(_) | Self::Accusation(_) | Self::Unexpected(_) => "frame",
            Self::Flood { .. } => "flood",
        }
    }
}
