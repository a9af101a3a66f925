//! The frame around an encoded message.

use super::lz4::{self, BlockError};
use bytes::Bytes;
use p2p_proto::v1::GossipFrame;
use prost::Message as _;

/// The feature by which a node announces in its hello that it reads compressed frames.
pub(crate) const FEATURE_LZ4: &str = "lz4";
/// The maximum size in bytes of a frame on the wire, and of the uncompressed message in it.
pub const MAX_FRAME: usize = 4 * 1024 * 1024;
/// The maximum expansion of an LZ4 block. A declared length beyond it must be false.
pub const MAX_RATIO: usize = 255;

/// Why a frame was refused. Refusing it allocates no more than its own bytes can hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// Plain and compressed content at once, or a length without compressed content.
    #[error("the frame holds {plain} plain and {lz4} compressed bytes, with a declared length of {declared}")]
    Ambiguous {
        /// The size of the plain content in bytes.
        plain: usize,
        /// The size of the compressed content in bytes.
        lz4: usize,
        /// The declared length of the uncompressed message.
        declared: u32,
    },
    /// The declared length exceeds [`MAX_FRAME`].
    #[error("the frame declares a message of {declared} bytes, at most {MAX_FRAME} are allowed")]
    TooLarge {
        /// The declared length in bytes.
        declared: u32,
    },
    /// The compressed content cannot expand to the declared length.
    #[error(
        "the frame declares that {lz4} compressed bytes hold {declared}, more than {MAX_RATIO} times as many"
    )]
    Ratio {
        /// The size of the compressed content in bytes.
        lz4: usize,
        /// The declared length in bytes.
        declared: u32,
    },
    /// The compressed content is invalid or has another length.
    #[error(transparent)]
    Block(#[from] BlockError),
}

impl EnvelopeError {
    /// The reason as a label for metrics.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Ambiguous { .. } => "envelope",
            Self::TooLarge { .. } | Self::Ratio { .. } => "bomb",
            Self::Block(BlockError::Longer { .. } | BlockError::Shorter { .. }) => "length",
            Self::Block(BlockError::Malformed) => "lz4",
        }
    }
}

/// Wraps an encoded message in a frame. A message larger than `threshold` bytes is compressed if that makes the frame smaller;
/// without a threshold, no message is compressed.
pub fn seal(message: Bytes, threshold: Option<usize>) -> GossipFrame {
    seal_after(&[], message, threshold)
}

/// [`seal`] for a receiver that has `dictionary`.
pub(super) fn seal_after(dictionary: &[u8], message: Bytes, threshold: Option<usize>) -> GossipFrame {
    let compresses = threshold.is_some_and(|threshold| message.len() > threshold);
    let length = message.len();
    let plain = GossipFrame { payload: message, ..GossipFrame::default() };
    if !compresses || length > MAX_FRAME {
        return plain;
    }
    let uncompressed_length = u32::try_from(length).expect("MAX_FRAME fits into 32 bits");
    let lz4 = lz4::compress(&plain.payload, dictionary).into();
    let compressed = GossipFrame { payload: Bytes::new(), lz4, uncompressed_length };
    if compressed.encoded_len() < plain.encoded_len() { compressed } else { plain }
}

/// Returns the encoded message in a frame.
///
/// # Errors
///
/// If no release's [`seal`] could have made the frame. Its sender is broken or hostile.
pub fn open(frame: GossipFrame) -> Result<Bytes, EnvelopeError> {
    open_after(&[], frame)
}

/// [`open`] for a frame that may refer to `dictionary`.
pub(super) fn open_after(dictionary: &[u8], frame: GossipFrame) -> Result<Bytes, EnvelopeError> {
    let GossipFrame { payload, lz4, uncompressed_length: declared } = frame;
    if lz4.is_empty() && declared == 0 {
        return Ok(payload);
    }
    if lz4.is_empty() || !payload.is_empty() {
        return Err(EnvelopeError::Ambiguous { plain: payload.len(), lz4: lz4.len(), declared });
    }
    let length = usize::try_from(declared).ok().filter(|length| *length <= MAX_FRAME);
    let length = length.ok_or(EnvelopeError::TooLarge { declared })?;
    if length > lz4.len().saturating_mul(MAX_RATIO) {
        return Err(EnvelopeError::Ratio { lz4: lz4.len(), declared });
    }
    Ok(lz4::decompress(&lz4, length, dictionary)?.into())
}

#[cfg(test)]
mod tests;
