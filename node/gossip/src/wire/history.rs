//! Compression across the frames of a stream. One state has little repetition, but it differs little from the states before it.

use super::envelope::{EnvelopeError, open_after, seal_after};
use bytes::Bytes;
use p2p_proto::v1::GossipFrame;

/// The feature by which a node announces in its hello that it keeps a [`History`] of this stream. The feature is used only if
/// both hellos name it.
pub const FEATURE_LZ4_HISTORY: &str = "lz4-history";

/// The end of the messages that were compressed in one direction of a stream: the dictionary of the next message.
///
/// The sender and the receiver each have a history. The two stay equal as long as every frame that is sealed is opened, in order.
#[derive(Debug, Default)]
pub struct History {
    dictionary: Vec<u8>,
}

impl History {
    /// How many bytes are retained, from the first compressed message on. Both ends must agree, so another size needs another
    /// feature.
    // For states of under 2 KB, a history of 64 KiB would save at most one percentage point more.
    pub const BYTES: usize = 16 * 1024;

    /// As [`seal`](super::seal), but the frame may refer to earlier messages.
    pub fn seal(&mut self, message: Bytes, threshold: Option<usize>) -> GossipFrame {
        let frame = seal_after(&self.dictionary, message.clone(), threshold);
        if !frame.lz4.is_empty() {
            self.append(&message);
        }
        frame
    }

    /// As [`open`](super::open), for the next frame of the stream.
    ///
    /// # Errors
    ///
    /// If the frame is invalid, or refers to more than this history holds. The stream must then end.
    pub fn open(&mut self, frame: GossipFrame) -> Result<Bytes, EnvelopeError> {
        let is_compressed = !frame.lz4.is_empty();
        let message = open_after(&self.dictionary, frame)?;
        if is_compressed {
            self.append(&message);
        }
        Ok(message)
    }

    /// Appends `message`, and keeps only the last [`Self::BYTES`], in a buffer that never grows beyond them.
    fn append(&mut self, message: &[u8]) {
        let end = &message[message.len().saturating_sub(Self::BYTES)..];
        let excess = (self.dictionary.len() + end.len()).saturating_sub(Self::BYTES);
        self.dictionary.drain(..excess);
        self.dictionary.reserve_exact(Self::BYTES - self.dictionary.len());
        self.dictionary.extend_from_slice(end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{lz4::BlockError, open, seal};
    use proptest::prelude::*;
    use prost::Message as _;
    use rand::{SeedableRng as _, rngs::StdRng};

    /// Bytes that do not shrink by themselves, like keys and signatures, and as many that do.
    fn message(seed: u64, length: usize) -> Bytes {
        let mut rng = StdRng::seed_from_u64(seed);
        (0..length).map(|at| if at % 200 < 100 { rng.random() } else { b'a' }).collect()
    }

    /// Few seeds, so that messages repeat; lengths on both sides of the threshold and of the history's size.
    fn messages() -> impl Strategy<Value = Vec<Bytes>> {
        let length = prop_oneof![0..200_usize, 200..3_000_usize, 0..2 * History::BYTES];
        prop::collection::vec((0..4_u64, length).prop_map(|(seed, length)| message(seed, length)), 0..24)
    }

    #[test]
    fn a_message_that_was_sent_before_shrinks_to_a_few_bytes() {
        let mut sender = History::default();
        let first = sender.seal(message(1, 1_650), Some(1_024));
        sender.seal(message(2, 1_650), Some(1_024));
        let again = sender.seal(message(1, 1_650), Some(1_024));
        assert!(first.encoded_len() > 800, "{}", first.encoded_len());
        assert!(again.encoded_len() < 165, "{}", again.encoded_len());
    }

    #[test]
    fn a_frame_that_refers_to_what_was_never_received_is_refused() {
        let mut sender = History::default();
        sender.seal(message(1, 1_650), Some(0));
        let second = sender.seal(message(1, 1_650), Some(0));
        assert_eq!(open(second.clone()), Err(BlockError::Malformed.into()));
        assert_eq!(History::default().open(second), Err(BlockError::Malformed.into()));
    }

    #[test]
    fn a_stream_without_compressed_frames_takes_no_memory() {
        let mut sender = History::default();
        let mut receiver = History::default();
        receiver.open(sender.seal(message(1, 1_024), Some(1_024))).unwrap();
        receiver.open(sender.seal(message(1, 5_000), None)).unwrap();
        assert_eq!([sender.dictionary.capacity(), receiver.dictionary.capacity()], [0, 0]);
    }

    proptest! {
        #[test]
        fn both_ends_keep_the_end_of_what_was_compressed(messages in messages()) {
            let mut sender = History::default();
            let mut receiver = History::default();
            let mut compressed = Vec::new();
            for message in messages {
                let frame = sender.seal(message.clone(), Some(150));
                prop_assert!(message.len() > 150 || frame.lz4.is_empty());
                if !frame.lz4.is_empty() {
                    compressed.extend_from_slice(&message);
                }
                prop_assert_eq!(receiver.open(frame), Ok(message));
                let end = &compressed[compressed.len().saturating_sub(History::BYTES)..];
                prop_assert!(sender.dictionary == end && receiver.dictionary == end);
                prop_assert!(receiver.dictionary.capacity() <= History::BYTES);
            }
        }

        #[test]
        fn frames_that_were_sealed_alone_open_after_any_history(messages in messages()) {
            let mut receiver = History::default();
            for message in messages {
                prop_assert_eq!(receiver.open(seal(message.clone(), Some(0))), Ok(message));
            }
        }
    }
}
