//! The encoding of gossip messages for transport, with optional compression.
//!
//! | file | contents |
//! |---|---|
//! | `envelope` | the frame around a message: when to compress, and what a receiver accepts |
//! | `history` | the earlier messages of a stream, with which the next message is compressed |
//! | `lz4` | compression and decompression of LZ4 blocks |
//!
//! This module does not interpret messages; [`crate::engine`] does.

mod envelope;
mod history;
mod lz4;

pub(crate) use envelope::FEATURE_LZ4;
pub use envelope::{EnvelopeError, MAX_FRAME, MAX_RATIO, open, seal};
pub use history::{FEATURE_LZ4_HISTORY, History};
