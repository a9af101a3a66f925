//! Encoding and decoding of gossip messages.
//!
//! A `History` holds the last compressed messages of one direction of a stream, as the dictionary for the next message. Both ends
//! keep one, so frames must be read in the order in which they were sealed.

use super::metrics::{FrameSize, kind_label};
use bytes::Bytes;
use p2p_gossip::{
    engine,
    engine::MessageError,
    wire,
    wire::{EnvelopeError, History},
};
use p2p_proto::v1::{GossipFrame, GossipMessage, gossip_message::Kind};
use prost::Message as _;

/// An encoded message that is not framed yet: whether the frame is compressed depends on the peer.
#[derive(Debug)]
pub(super) struct Outgoing {
    /// The message's kind, as a label for metrics.
    pub(super) label: &'static str,
    message: Bytes,
}

impl Outgoing {
    pub(super) fn of(kind: Kind) -> Self {
        let label = kind_label(&kind);
        Self { label, message: GossipMessage { kind: Some(kind) }.encode_to_vec().into() }
    }

    /// Frames the message, compressed if it is larger than `threshold`; `None` for peers without compression. With a
    /// `history`, the frame must be the next frame on that stream.
    pub(super) fn seal(self, threshold: Option<usize>, history: Option<&mut History>) -> GossipFrame {
        match history {
            Some(history) => history.seal(self.message, threshold),
            None => wire::seal(self.message, threshold),
        }
    }
}

/// Why a received frame could not be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum DecodeError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Message(#[from] MessageError),
}

impl DecodeError {
    /// The label for metrics.
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::Envelope(error) => error.reason(),
            Self::Message(error) => error.reason(),
        }
    }
}

/// Decodes a frame into its message and its size. The message is `None` if only newer releases know its kind.
pub(super) fn read(
    frame: GossipFrame,
    history: Option<&mut History>,
) -> Result<(Option<Kind>, FrameSize), DecodeError> {
    let size = FrameSize::of(&frame);
    let message = match history {
        Some(history) => history.open(frame)?,
        None => wire::open(frame)?,
    };
    Ok((engine::decode(&message)?, size))
}
