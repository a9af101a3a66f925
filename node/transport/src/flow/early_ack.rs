//! Lets a peer use a larger window as soon as it is announced (RFC 9113 § 6.9.2).
//!
//! h2 applies a window only when the peer acknowledges it, and resets a stream whose data overtakes that ACK, as the data of .NET
//! does. So h2 gets an ACK of our own before the next frame, and does not see the real one.

use super::meter::{HEAD, Meter, SETTINGS_ACK, is_settings_ack};
use bytes::{Buf as _, BytesMut};
use tokio::io::ReadBuf;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum AckState {
    /// Bytes pass unchanged.
    #[default]
    Off,
    /// h2 has yet to get our ACK.
    OwnAckDue,
    /// The peer's ACK has yet to arrive.
    AwaitingPeerAck,
}

/// Stands between the socket and h2 from the announcement of a window to its acknowledgement.
#[derive(Debug, Default)]
pub(super) struct EarlyAck {
    state: AckState,
    /// The start of a frame's head, which cannot be distinguished from an ACK yet.
    input: BytesMut,
    /// What h2 reads next.
    output: BytesMut,
}

impl EarlyAck {
    /// Starts to insert an ACK. Call this right after h2 was given a larger window to announce.
    pub(super) fn begin(&mut self) {
        self.state = AckState::OwnAckDue;
    }

    pub(super) fn is_active(&self) -> bool {
        self.state != AckState::Off
    }

    /// Passes `bytes` from the socket on to the output, with our ACK inserted and the peer's removed. `meter` sees what the peer
    /// has really sent.
    pub(super) fn receive(&mut self, bytes: &[u8], meter: &mut Meter) {
        self.input.extend_from_slice(bytes);
        while self.is_active() {
            // Our ACK may go only between two frames, and not within a block of headers (RFC 9113 § 4.3).
            if self.state == AckState::OwnAckDue && meter.admits_any_frame() {
                self.output.extend_from_slice(&SETTINGS_ACK);
                self.state = AckState::AwaitingPeerAck;
            }
            let is_head = meter.is_between_frames();
            let length = meter.rest_of_part().min(self.input.len());
            // Only a whole head shows whether the frame is the peer's ACK.
            if length == 0 || (is_head && length < HEAD) {
                return;
            }
            let part = &self.input[..length];
            meter.read(part);
            if self.state == AckState::AwaitingPeerAck && is_head && is_settings_ack(part) {
                self.state = AckState::Off;
            } else {
                self.output.extend_from_slice(part);
            }
            self.input.advance(length);
        }
        let rest = std::mem::take(&mut self.input);
        meter.read(&rest);
        self.output.extend_from_slice(&rest);
    }

    /// Fills `buffer` with what h2 reads next. Returns whether there was any.
    pub(super) fn deliver(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        let length = self.output.len().min(buffer.remaining());
        if length > 0 {
            buffer.put_slice(&self.output[..length]);
            self.output.advance(length);
        }
        let has_allocation = length > 0 || self.output.capacity() > 0;
        if self.output.is_empty() && has_allocation {
            // An idle connection keeps no buffer.
            self.output = BytesMut::new();
        }
        length > 0
    }

    /// For tests: what h2 reads if a window is announced after the bytes `before`, and the bytes `after` arrive in pieces of
    /// length `piece`.
    pub(super) fn replay(before: &[u8], after: &[u8], piece: usize) -> Vec<u8> {
        let mut meter = Meter::default();
        let mut early_ack = Self::default();
        meter.read(before);
        early_ack.begin();
        after.chunks(piece).for_each(|piece| early_ack.receive(piece, &mut meter));
        [before, &early_ack.output].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, sample::Index};

    /// A frame, or all frames of a header block. Its payload looks like ACKs.
    fn unit() -> impl Strategy<Value = Vec<u8>> {
        let frame = |kind, flags, acks: usize| {
            [vec![0, 0, (acks * HEAD) as u8, kind, flags, 0, 0, 0, 1], SETTINGS_ACK.repeat(acks)].concat()
        };
        (0..4, 0..3_usize).prop_map(move |(shape, acks)| match shape {
            0 => frame(0, 1, acks),
            1 => frame(4, 0, 0),
            2 => frame(1, 4, acks),
            _ => [frame(1, 0, acks), frame(9, 0, acks), frame(9, 4, acks)].concat(),
        })
    }

    proptest! {
        #[test]
        fn the_ack_moves_to_the_first_position_that_allows_any_frame(
            early in vec(unit(), 0..6),
            late in vec(unit(), 0..3),
            announced: Index,
            piece in 1..40_usize,
        ) {
            let sent = [early.concat(), SETTINGS_ACK.into(), late.concat()].concat();
            let announced = announced.index(early.concat().len() + 1);
            let next = (0..=early.len()).find(|at| early[..*at].concat().len() >= announced).unwrap();
            let expected = [early[..next].concat(), SETTINGS_ACK.into(), early[next..].concat(), late.concat()];
            prop_assert_eq!(EarlyAck::replay(&sent[..announced], &sent[announced..], piece), expected.concat());
        }
    }
}
