//! An open gossip stream as the gossip task holds it, and the errors of opening a stream.

use super::outbox::Outbox;
use p2p_gossip::{
    engine::{HelloMismatch, Peer},
    wire::History,
};
use p2p_peer::DialError;
use p2p_types::NodeId;
use std::{sync::Arc, time::Duration};
use tokio::sync::oneshot;
use tonic::Status;

/// Longest wait for the other side's hello.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a gossip stream could not be established.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The hello of the other side does not match.
    #[error(transparent)]
    Mismatch(#[from] HelloMismatch),
    /// The peer sent no hello in time.
    #[error("{peer} sent no hello within {}s", HELLO_TIMEOUT.as_secs())]
    NoHello {
        /// The peer.
        peer: NodeId,
    },
    /// The stream failed.
    #[error("gossip stream to {peer} failed: {status}")]
    Stream {
        /// The peer.
        peer: NodeId,
        /// The status that ended the stream.
        status: Status,
    },
    /// The connection broke.
    #[error("the connection to {peer} broke: {reason}")]
    Broken {
        /// The peer.
        peer: NodeId,
        /// The cause.
        reason: String,
    },
    /// This node's gossip has ended.
    #[error("this node is shutting down")]
    Stopped,
}

impl LinkError {
    /// The status that ends an accepted stream.
    pub fn to_status(&self) -> Status {
        match self {
            Self::Mismatch(mismatch) => Status::failed_precondition(mismatch.to_string()),
            Self::NoHello { .. } => Status::deadline_exceeded(self.to_string()),
            Self::Stream { status, .. } => status.clone(),
            Self::Broken { .. } => Status::unavailable(self.to_string()),
            Self::Stopped => Status::unavailable(self.to_string()),
        }
    }
}

/// The sending half of a stream, and the peer at its other end.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: u64,
    pub(super) peer: Peer,
    pub(super) frames: Outbox,
    /// The compression history of the sent frames, if both ends keep a history.
    pub(super) history: Option<History>,
    /// How far the peer's clock was ahead of this node's, in seconds.
    pub(super) clock_skew: Option<f64>,
    /// Whether this side opened the stream, and therefore closes it when idle.
    pub(super) dialled: bool,
    /// The relay through which this side opened the stream.
    pub(super) via: Option<NodeId>,
    /// Ends the reader when the link is dropped.
    pub(super) _drop_guard: oneshot::Sender<()>,
}

/// How a stream is dialled. Handshakes slow a node down, so gossip runs only a few dials at a time: that is its *budget*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Urgency {
    /// At once: outside the budget of dials, and without waiting for a background dial.
    Urgent,
    /// Within the budget of dials.
    Background,
    /// Like `Background`, but to a peer whose open stream has fallen silent, in order to replace that stream.
    Replacement,
}

/// Why a dial gave no link: the connection failed, or the stream on it.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialFailure {
    #[error(transparent)]
    Dial(Arc<DialError>),
    #[error(transparent)]
    Link(LinkError),
}
