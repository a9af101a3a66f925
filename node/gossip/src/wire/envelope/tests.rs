use super::*;
use crate::testing::nearly;
use proptest::prelude::*;

fn compressed(lz4: &'static [u8], uncompressed_length: u32) -> GossipFrame {
    GossipFrame { payload: Bytes::new(), lz4: Bytes::from_static(lz4), uncompressed_length }
}

#[test]
fn only_what_is_larger_than_the_threshold_is_compressed() {
    let forms = |length: usize, threshold| {
        let frame = seal(Bytes::from(vec![b'a'; length]), threshold);
        (!frame.payload.is_empty(), !frame.lz4.is_empty(), frame.uncompressed_length)
    };
    assert_eq!(forms(1024, Some(1024)), (true, false, 0), "equal to the threshold");
    assert_eq!(forms(1025, Some(1024)), (false, true, 1025));
    assert_eq!(forms(100_000, None), (true, false, 0), "without compression");
    assert_eq!(forms(0, Some(0)), (false, false, 0), "nothing");
}

#[test]
fn what_does_not_shrink_is_sent_as_it_is() {
    // Every byte occurs once, so there is nothing to compress.
    let message: Bytes = (0..=255).collect();
    assert_eq!(seal(message.clone(), Some(16)), GossipFrame { payload: message, ..GossipFrame::default() });
}

#[test]
fn a_message_that_no_receiver_takes_is_not_hidden_in_a_small_frame() {
    let largest = seal(Bytes::from(vec![0; MAX_FRAME]), Some(0));
    assert!(largest.encoded_len() < MAX_FRAME / 200);
    assert_eq!(open(largest).map(|message| message.len()), Ok(MAX_FRAME));
    let larger = seal(Bytes::from(vec![0; MAX_FRAME + 1]), Some(0));
    assert_eq!((larger.payload.len(), larger.lz4.len()), (MAX_FRAME + 1, 0));
}

#[test]
fn every_lie_is_named_and_counted() {
    let both = GossipFrame { payload: Bytes::from_static(b"ab"), ..compressed(b"\x50hello", 5) };
    let plain_with_length = GossipFrame { payload: Bytes::from_static(b"ab"), ..compressed(b"", 5) };
    let cases = [
        (both, "envelope", "the frame holds 2 plain and 6 compressed bytes, with a declared length of 5"),
        (
            plain_with_length,
            "envelope",
            "the frame holds 2 plain and 0 compressed bytes, with a declared length of 5",
        ),
        (
            compressed(b"", 5),
            "envelope",
            "the frame holds 0 plain and 0 compressed bytes, with a declared length of 5",
        ),
        (
            compressed(b"\x50hello", 4_194_305),
            "bomb",
            "the frame declares a message of 4194305 bytes, at most 4194304 are allowed",
        ),
        (
            compressed(b"\x50hello", u32::MAX),
            "bomb",
            "the frame declares a message of 4294967295 bytes, at most 4194304 are allowed",
        ),
        (
            compressed(b"\x50hello", 1531),
            "bomb",
            "the frame declares that 6 compressed bytes hold 1531, more than 255 times as many",
        ),
        (compressed(b"\x50hello", 1530), "length", "the LZ4 block holds 5 bytes, not the declared 1530"),
        (compressed(b"\x50hello", 4), "length", "the LZ4 block holds more than the declared 4 bytes"),
        (compressed(b"\x50hello", 0), "length", "the LZ4 block holds more than the declared 0 bytes"),
        (compressed(b"\x50hell", 5), "lz4", "the bytes are not an LZ4 block"),
        (compressed(b"\x10a\x09\x00\x00", 5), "lz4", "the bytes are not an LZ4 block"),
    ];
    for (frame, reason, sentence) in cases {
        let error = open(frame).expect_err("refused");
        assert_eq!((error.reason(), error.to_string().as_str()), (reason, sentence));
    }
}

/// These blocks expand the most: each 255 in them stands for 255 bytes of a single match.
#[test]
fn no_honest_block_reaches_the_ratio_cap() {
    for length in [16, 300, 70_000, MAX_FRAME] {
        let frame = seal(Bytes::from(vec![0; length]), Some(0));
        assert!(frame.lz4.len() * MAX_RATIO > length, "{length} in {}", frame.lz4.len());
        assert_eq!(open(frame).map(|message| message.len()), Ok(length));
    }
}

/// Valid frames, most of them compressed.
fn any_frame() -> impl Strategy<Value = GossipFrame> {
    (prop::collection::vec(any::<u8>(), 0..60), 1_usize..10)
        .prop_map(|(piece, times)| seal(piece.repeat(times).into(), Some(0)))
}

proptest! {
    #[test]
    fn every_message_comes_back(
        piece in prop::collection::vec(any::<u8>(), 0..300),
        times in 1_usize..50,
        threshold in prop::option::of(0_usize..4_096),
    ) {
        let message = Bytes::from(piece.repeat(times));
        let frame = seal(message.clone(), threshold);
        prop_assert!(frame.payload.is_empty() || frame.lz4.is_empty());
        let plain = GossipFrame { payload: message.clone(), ..GossipFrame::default() };
        prop_assert!(frame.encoded_len() <= plain.encoded_len());
        let travelled = GossipFrame::decode(&*frame.encode_to_vec()).expect("a frame");
        prop_assert_eq!(open(travelled), Ok(message));
    }

    #[test]
    fn frames_with_fields_of_noise_do_no_harm(
        valid in any_frame(),
        payload in prop::option::weighted(0.2, prop::collection::vec(any::<u8>(), 0..4)),
        lz4 in prop::option::weighted(0.3, prop::collection::vec(any::<u8>(), 0..300)),
        declared in prop::option::weighted(0.3, prop_oneof![0_u32..3_000, any::<u32>()]),
    ) {
        let frame = GossipFrame {
            payload: payload.map_or(valid.payload, Bytes::from),
            lz4: lz4.map_or(valid.lz4, Bytes::from),
            uncompressed_length: declared.unwrap_or(valid.uncompressed_length),
        };
        let limit = frame.payload.len().max(frame.lz4.len() * MAX_RATIO).min(MAX_FRAME);
        if let Ok(message) = open(frame) {
            prop_assert!(message.len() <= limit);
        }
    }

    #[test]
    fn damaged_frames_do_no_harm(bytes in nearly(any_frame().prop_map(|frame| frame.encode_to_vec()))) {
        if let Ok(frame) = GossipFrame::decode(&*bytes) {
            let limit = bytes.len() * MAX_RATIO;
            prop_assert!(open(frame).map_or(0, |message| message.len()) <= limit);
        }
    }
}
