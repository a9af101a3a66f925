//! The LZ4 block format, without the LZ4 frame format: `lz4_flex` with our limits in front of it.

use lz4_flex::block::{self, DecompressError};

/// Why a block was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// Not an LZ4 block: it is truncated, or a match refers to data that does not exist.
    #[error("the bytes are not an LZ4 block")]
    Malformed,
    /// The block holds more than the declared length.
    #[error("the LZ4 block holds more than the declared {declared} bytes")]
    Longer {
        /// The declared length in bytes.
        declared: usize,
    },
    /// The block holds less than the declared length.
    #[error("the LZ4 block holds {actual} bytes, not the declared {declared}")]
    Shorter {
        /// The declared length in bytes.
        declared: usize,
        /// The actual length in bytes.
        actual: usize,
    },
}

/// Compresses `text` as if it followed `dictionary`.
pub(super) fn compress(text: &[u8], dictionary: &[u8]) -> Vec<u8> {
    block::compress_with_dict(text, dictionary)
}

/// Decompresses a block of `declared` bytes. The caller must bound `declared`, since that much memory is allocated.
pub(super) fn decompress(block: &[u8], declared: usize, dictionary: &[u8]) -> Result<Vec<u8>, BlockError> {
    let mut text = vec![0; declared];
    match block::decompress_into_with_dict(block, &mut text, dictionary) {
        Ok(actual) if actual == declared => Ok(text),
        Ok(actual) => Err(BlockError::Shorter { declared, actual }),
        Err(DecompressError::OutputTooSmall { .. }) => Err(BlockError::Longer { declared }),
        Err(_) => Err(BlockError::Malformed),
    }
}

#[cfg(test)]
mod tests;
