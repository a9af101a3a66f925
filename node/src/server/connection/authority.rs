//! Lets stock clients call over the local socket, whatever they send as `:authority`.
//!
//! Many send the socket's path, plain or percent-encoded, for which h2 resets the stream. So each byte of the value is
//! overwritten with `x` before h2 reads it. Elsewhere the value guards against web pages, but browsers speak no HTTP/2 without
//! TLS.
//!
//! [`Authority`] finds the header blocks in the frames, and [`HpackState`] the value in a block. Both work in place and byte by
//! byte, so no frame changes its size. A value that loses its Huffman coding takes less space in the HPACK table than the client
//! assumes. That is harmless: indexes count from the newest entry.

use p2p_transport::{
    frame_head::{
        FrameHead,
        flag::{PADDED, PRIORITY},
        kind::{CONTINUATION, HEADERS},
    },
    tap::ReadHook,
};
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, ReadBuf};

const PREFACE_LEN: usize = 24;
const PRIORITY_LEN: usize = 5;
/// The field's index in the static table, and its name, plain and with Huffman coding (RFC 7541).
const AUTHORITY_INDEX: u8 = 1;
const AUTHORITY_NAMES: [&[u8]; 2] = [b":authority", b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];

/// Parses the frames that a client sends, and rewrites `:authority` in them.
pub(in crate::server) struct Authority {
    /// Whether the connection speaks HTTP/2. HTTP/1 passes unchanged.
    is_http2: bool,
    /// The bytes of the next frame's head that have arrived so far.
    head: Vec<u8>,
    /// The bytes of the current frame that are still to come. The connection preface is treated as the first frame.
    payload_left: usize,
    /// `None` in frames without headers.
    header_frame: Option<HeaderFrame>,
    hpack: HpackState,
}

/// The bytes of a HEADERS or CONTINUATION frame that do not belong to its header block.
#[derive(Clone, Copy)]
struct HeaderFrame {
    /// The bytes of the priority, before the block, that are still to come.
    priority_left: usize,
    /// The length of the padding after the block; `None` until the frame's first byte has given it.
    padding: Option<usize>,
}

/// Whether a string in a header block is the name or the value of its field.
#[derive(Clone, Copy)]
enum StringKind {
    /// For each of the two spellings, whether the bytes so far match it; see [`AUTHORITY_NAMES`].
    Name([bool; 2]),
    Value {
        is_authority: bool,
    },
}

/// What the next byte of a header block is.
#[derive(Clone, Copy)]
enum HpackState {
    /// The first byte of a field, with its type and the start of an index.
    Start,
    /// More of an index that is too large to be that of `:authority`.
    IndexContinued { has_value: bool },
    /// The first byte of a string, with the Huffman flag and the start of its length.
    Length(StringKind),
    /// Seven more bits of that length, which belong at `shift`.
    LengthContinued { kind: StringKind, length: usize, shift: u32 },
    /// The byte at `offset` of a string.
    StringBytes { kind: StringKind, offset: usize, length: usize },
}

impl Authority {
    pub(in crate::server) fn new(is_http2: bool) -> Self {
        Self {
            is_http2,
            head: Vec::new(),
            payload_left: PREFACE_LEN,
            header_frame: None,
            hpack: HpackState::Start,
        }
    }

    /// Follows the frames in the next `bytes` from the client, and overwrites each value of `:authority` in place.
    pub(in crate::server) fn rewrite(&mut self, mut bytes: &mut [u8]) {
        while self.is_http2 && !bytes.is_empty() {
            let wanted =
                if self.payload_left > 0 { self.payload_left } else { FrameHead::LEN - self.head.len() };
            let part;
            (part, bytes) = bytes.split_at_mut(wanted.min(bytes.len()));
            if self.payload_left > 0 {
                self.rewrite_payload(part);
                continue;
            }
            self.head.extend_from_slice(part);
            if let Some(head) = FrameHead::parse(&self.head) {
                self.payload_left = head.length;
                self.header_frame = match head.kind {
                    HEADERS => Some(HeaderFrame {
                        priority_left: if head.has(PRIORITY) { PRIORITY_LEN } else { 0 },
                        padding: if head.has(PADDED) { None } else { Some(0) },
                    }),
                    CONTINUATION => Some(HeaderFrame { priority_left: 0, padding: Some(0) }),
                    _ => None,
                };
                self.head.clear();
            }
        }
    }

    /// Passes the header block in `part` of the current frame to [`HpackState::next`], without the padding and priority around
    /// it.
    fn rewrite_payload(&mut self, part: &mut [u8]) {
        let left = self.payload_left;
        self.payload_left -= part.len();
        let Some(header_frame) = &mut self.header_frame else { return };
        // `left` counts down the bytes of the frame, including the current byte.
        for (byte, left) in part.iter_mut().zip((1..=left).rev()) {
            let Some(padding) = header_frame.padding else {
                header_frame.padding = Some((*byte).into());
                continue;
            };
            if header_frame.priority_left > 0 {
                header_frame.priority_left -= 1;
            } else if left > padding {
                self.hpack = self.hpack.next(byte);
            }
        }
    }
}

impl HpackState {
    /// Consumes a `byte` of a header block (RFC 7541 § 5 and § 6), and overwrites it if it belongs to the value of
    /// `:authority`.
    fn next(self, byte: &mut u8) -> Self {
        // An integer has seven bits in each byte, and the eighth says whether another byte follows.
        let low_bits = usize::from(*byte & 0x7f);
        let has_more = *byte & 0x80 != 0;
        match self {
            Self::Start => {
                // In order: an indexed field, a literal that is added to the table, a new table size, and any other literal.
                let (mask, has_value) = match *byte {
                    0x80.. => (0x7f, false),
                    0x40..0x80 => (0x3f, true),
                    0x20..0x40 => (0x1f, false),
                    ..0x20 => (0x0f, true),
                };
                match *byte & mask {
                    index if index == mask => Self::IndexContinued { has_value },
                    _ if !has_value => Self::Start,
                    // The name follows as a string.
                    0 => Self::Length(StringKind::Name([true; 2])),
                    index => Self::Length(StringKind::Value { is_authority: index == AUTHORITY_INDEX }),
                }
            }
            Self::IndexContinued { .. } if has_more => self,
            Self::IndexContinued { has_value: true } => {
                Self::Length(StringKind::Value { is_authority: false })
            }
            Self::IndexContinued { has_value: false } => Self::Start,
            Self::Length(kind) => {
                if matches!(kind, StringKind::Value { is_authority: true }) {
                    // Clears the Huffman flag, because the new value is plain text.
                    *byte &= 0x7f;
                }
                if low_bits == 0x7f {
                    Self::LengthContinued { kind, length: low_bits, shift: 0 }
                } else {
                    Self::in_string(kind, 0, low_bits)
                }
            }
            Self::LengthContinued { kind, length, shift } => {
                // h2 closes the connection at a longer integer, so the shift may stop growing.
                let length = length.saturating_add(low_bits << shift);
                if has_more {
                    Self::LengthContinued { kind, length, shift: (shift + 7).min(21) }
                } else {
                    Self::in_string(kind, 0, length)
                }
            }
            Self::StringBytes { mut kind, offset, length } => {
                match &mut kind {
                    StringKind::Name(still_matches) => {
                        for (still_matches, name) in still_matches.iter_mut().zip(AUTHORITY_NAMES) {
                            *still_matches &= name.len() == length && name[offset] == *byte;
                        }
                    }
                    StringKind::Value { is_authority: true } => *byte = b'x',
                    StringKind::Value { is_authority: false } => {}
                }
                Self::in_string(kind, offset + 1, length)
            }
        }
    }

    /// The state at the offset `offset` of a string. At its end, a value follows a name, and the next field follows a value.
    fn in_string(kind: StringKind, offset: usize, length: usize) -> Self {
        match kind {
            _ if offset < length => Self::StringBytes { kind, offset, length },
            StringKind::Name(still_matches) => {
                Self::Length(StringKind::Value { is_authority: length > 0 && still_matches.contains(&true) })
            }
            StringKind::Value { .. } => Self::Start,
        }
    }
}

impl ReadHook for Authority {
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(stream.poll_read(context, buffer))?;
        self.rewrite(&mut buffer.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&u32::try_from(payload.len()).unwrap().to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload]
            .concat()
    }

    #[test]
    fn only_the_authority_changes_however_it_is_written_and_the_bytes_arrive() {
        let stream = |letter: u8, huffman: u8| {
            let (short, long) =
                ([&[3 | huffman][..], &[letter; 3]].concat(), [&[0x7f, 1][..], &[letter; 128]].concat());
            let others: &[u8] = b"\x83\x3f\xe1\x1f\xff\x01\x5f\x02A\x01\x0f\x10\x01/@\x01x\x0c@\n:authority";
            let block = [
                b"A",
                &short[..],
                others,
                b"\x01",
                &long,
                b"@\n:authority",
                &short,
                b"\x10\x88",
                AUTHORITY_NAMES[1],
                &short,
            ]
            .concat();
            let (first, rest) = block.split_at(60);
            let padded = [b"\x03A\x01/A\x01", first, b"A\x01/"].concat();
            let frames = [
                frame(HEADERS, PADDED | PRIORITY, &padded),
                frame(CONTINUATION, 4, rest),
                frame(0, 0, b"A\x01/"),
            ];
            [vec![b'%'; PREFACE_LEN], frames.concat(), frame(HEADERS, 4, &block)].concat()
        };
        for size in 1..300 {
            let (mut bytes, mut authority) = (stream(b'/', 0x80), Authority::new(true));
            bytes.chunks_mut(size).for_each(|chunk| authority.rewrite(chunk));
            assert_eq!(bytes, stream(b'x', 0), "in chunks of {size}");
        }
    }
}
