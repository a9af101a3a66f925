//! Requests that the HTTP/2 library refuses itself.
//!
//! h2 resets streams that are above the connection's limit or violate the protocol, and responds to a head above its limit with a
//! bare 431. It reports neither, and the node's metrics would miss them. So this wrapper recognizes them by the frames that h2
//! sends (RFC 9113 § 4.1, § 6).

use h2::Reason;
use p2p_transport::frame_head::{
    FrameHead,
    flag::END_STREAM,
    kind::{DATA, HEADERS, RST_STREAM},
};
use std::collections::BTreeSet;
use tokio::io::AsyncWrite;
use tokio_util::io::InspectWriter;

const HEAD_LEN: usize = FrameHead::LEN;
/// Length of the head and the error code of RST_STREAM.
const RESET_LEN: usize = HEAD_LEN + 4;
/// The error code of a stream that was refused before any processing, as RST_STREAM carries it (RFC 9113 § 7).
const REFUSED_STREAM: [u8; 4] = [0, 0, 0, 7];
/// The error codes that blame the client. STREAM_CLOSED is left out, because it also follows frames that merely crossed the end
/// of their stream.
const VIOLATIONS: [Reason; 3] =
    [Reason::PROTOCOL_ERROR, Reason::FLOW_CONTROL_ERROR, Reason::FRAME_SIZE_ERROR];
/// Maximum length of a header block with nothing but a status (RFC 7541 § 6.2.1). The node's own responses always have more.
const STATUS_ONLY_LEN: usize = 5;
/// Maximum number of responses in progress that are remembered per connection. A client that cancels them ends them without a
/// frame; the oldest are forgotten first.
const RESPONDING_MAX: usize = 1024;

/// Why h2 has refused a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum H2Rejection {
    /// The connection has too many streams.
    Stream,
    /// The head is too large.
    Head,
    /// The stream violates the protocol.
    Violation(Reason),
}

/// Follows the frames of a connection.
#[derive(Debug, Default)]
struct FrameScanner {
    /// The beginning of the current frame, of which `start_len` bytes have passed.
    start: [u8; RESET_LEN],
    start_len: usize,
    /// Bytes that follow until the next frame.
    rest: usize,
    /// Streams whose response has begun and not ended.
    responding: BTreeSet<u32>,
    /// The newest stream that was dropped from `responding` at its limit.
    /// Refused streams are newer, so the end of an older stream is never taken for a rejection.
    forgotten: u32,
    /// The last stream whose head was too large. h2 resets it next.
    too_large: u32,
}

impl FrameScanner {
    /// Reads the next `bytes` that h2 has written, and passes each rejection in them to `notify`.
    fn read(&mut self, mut bytes: &[u8], notify: &mut impl FnMut(H2Rejection)) {
        while !bytes.is_empty() {
            if self.rest > 0 {
                let skipped = self.rest.min(bytes.len());
                self.rest -= skipped;
                bytes = &bytes[skipped..];
                continue;
            }
            let wanted = if self.start_len >= HEAD_LEN { RESET_LEN } else { HEAD_LEN };
            let taken = (wanted - self.start_len).min(bytes.len());
            self.start[self.start_len..self.start_len + taken].copy_from_slice(&bytes[..taken]);
            self.start_len += taken;
            bytes = &bytes[taken..];
            // The error code of a reset is needed, too.
            let complete = self.start_len == RESET_LEN
                || self.start_len == HEAD_LEN && FrameHead::kind_of(&self.start) != Some(RST_STREAM);
            if complete && let Some(rejection) = self.interpret_frame() {
                notify(rejection);
            }
        }
    }

    /// Interprets the frame whose start is complete, and prepares for the next frame. Returns the rejection, if the frame is one.
    fn interpret_frame(&mut self) -> Option<H2Rejection> {
        let head @ FrameHead { length, kind, stream, .. } = FrameHead::parse(&self.start)?;
        self.rest = length.saturating_sub(self.start_len - HEAD_LEN);
        self.start_len = 0;
        let ends = head.has(END_STREAM);
        match kind {
            HEADERS if !ends => {
                self.responding.insert(stream);
                // A response that its client cancels ends without a frame, so the set would otherwise grow for ever.
                if self.responding.len() > RESPONDING_MAX
                    && let Some(oldest) = self.responding.pop_first()
                {
                    self.forgotten = self.forgotten.max(oldest);
                }
                None
            }
            // Headers that end the stream. If no response has begun, and they have only a status, h2 has sent them itself: they
            // are its 431 for a head that is too large.
            HEADERS => {
                let lacks_response = self.end_stream(stream);
                if lacks_response && length <= STATUS_ONLY_LEN {
                    self.too_large = stream;
                    return Some(H2Rejection::Head);
                }
                None
            }
            DATA if ends => {
                self.responding.remove(&stream);
                None
            }
            RST_STREAM => {
                // A head that was too large has been reported with its response.
                if std::mem::take(&mut self.too_large) == stream {
                    return None;
                }
                // The error code follows the nine bytes of the frame's head.
                let [_, _, _, _, _, _, _, _, _, code @ ..] = self.start;
                let reason = Reason::from(u32::from_be_bytes(code));
                let lacks_response = self.end_stream(stream);
                if lacks_response && code == REFUSED_STREAM {
                    return Some(H2Rejection::Stream);
                }
                VIOLATIONS.contains(&reason).then_some(H2Rejection::Violation(reason))
            }
            _ => None,
        }
    }

    /// Records that `stream` has ended. Returns whether its response had never begun.
    fn end_stream(&mut self, stream: u32) -> bool {
        !self.responding.remove(&stream) && stream > self.forgotten
    }
}

/// Passes the frames that h2 writes through to `stream`, and calls `notify` with each request that they refuse.
pub(in crate::server) fn watched<S: AsyncWrite>(
    stream: S,
    mut notify: impl FnMut(H2Rejection),
) -> InspectWriter<S, impl FnMut(&[u8])> {
    let mut frames = FrameScanner::default();
    InspectWriter::new(stream, move |bytes| frames.read(bytes, &mut notify))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let length = u8::try_from(payload.len()).expect("a short frame");
        [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    /// What the `frames` refuse if they are written in pieces of these `lengths`, and then the rest.
    fn refused(frames: &[Vec<u8>], lengths: &[usize]) -> Vec<H2Rejection> {
        let (sent, mut rejections, mut state) = (frames.concat(), Vec::new(), FrameScanner::default());
        let mut rest = &sent[..];
        for length in lengths {
            let (piece, next) = rest.split_at(rest.len().min(*length));
            state.read(piece, &mut |rejection| rejections.push(rejection));
            rest = next;
        }
        state.read(rest, &mut |rejection| rejections.push(rejection));
        assert!(state.responding.is_empty(), "{state:?}");
        rejections
    }

    #[test]
    fn responses_that_clients_cancel_do_not_pile_up() {
        let mut state = FrameScanner::default();
        let heads =
            (0..=u8::MAX).map(|stream| frame(HEADERS, 4, stream, &[9; 40])).collect::<Vec<_>>().concat();
        for high in 0..=u8::MAX {
            let mut heads = heads.clone();
            heads.chunks_mut(HEAD_LEN + 40).for_each(|head| head[7] = high);
            state.read(&heads, &mut |rejection| panic!("{rejection:?}"));
        }
        assert_eq!(state.responding.len(), RESPONDING_MAX);
        assert_eq!(state.responding.last(), Some(&0xffff));
        // The end of one that was forgotten is as short as a refusal.
        let end = frame(HEADERS, 4 | END_STREAM, 1, &[0xbe]);
        state.read(&end, &mut |rejection| panic!("{rejection:?}"));
        let (mut newer, mut rejections) = (end, Vec::new());
        newer[6] = 1;
        state.read(&newer, &mut |rejection| rejections.push(rejection));
        assert_eq!(rejections, [H2Rejection::Head]);
    }

    proptest! {
        #[test]
        fn only_streams_without_a_response_are_rejections(lengths in proptest::collection::vec(0..20_usize, 0..20)) {
            let status = [0x48, 0x83, 1, 2, 3];
            let responses = [
                frame(4, 0, 0, &[1; 6]),
                // A response with a body, another with trailers that are as short as a status, and one without a body.
                frame(HEADERS, 4, 1, &[9; 40]),
                frame(HEADERS, 4, 3, &[9; 40]),
                frame(DATA, 0, 1, &[HEADERS; 30]),
                frame(HEADERS, 4 | END_STREAM, 3, &[0xbe]),
                frame(DATA, END_STREAM, 1, &[]),
                frame(HEADERS, 4 | END_STREAM, 5, &[9; 40]),
                // The service's own reset, after the head of its response, and an error of another kind.
                frame(HEADERS, 4, 7, &[9; 40]),
                frame(RST_STREAM, 0, 7, &REFUSED_STREAM),
                frame(RST_STREAM, 0, 9, &[0, 0, 0, 8]),
            ];
            prop_assert_eq!(refused(&responses, &lengths), []);
            let rejection = [
                frame(RST_STREAM, 0, 11, &REFUSED_STREAM),
                frame(HEADERS, 4 | END_STREAM, 13, &status),
                frame(RST_STREAM, 0, 13, &[0, 0, 0, 1]),
                frame(HEADERS, 4 | END_STREAM, 15, &[0xbe]),
                frame(RST_STREAM, 0, 17, &[0, 0, 0, 3]),
            ];
            let all = [&responses[..], &rejection].concat();
            prop_assert_eq!(refused(&all, &lengths), [H2Rejection::Stream, H2Rejection::Head, H2Rejection::Head, H2Rejection::Violation(Reason::FLOW_CONTROL_ERROR)]);
        }
    }
}
