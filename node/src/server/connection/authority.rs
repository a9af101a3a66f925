//! Lets stock clients call over the local socket, whatever they send as `:authority`.
//!
//! Many send the socket's path, plain or percent-encoded, for which h2 resets the stream. The field means nothing here, and
//! browsers speak no HTTP/2 without TLS, so its value is overwritten before h2 reads it. That keeps the sizes of frames. An entry
//! of the HPACK table may shrink, which is harmless: indexes count from the newest entry.

use p2p_transport::{
    frame_head::{
        FrameHead,
        flag::{PADDED, PRIORITY},
        kind::{CONTINUATION, HEADERS},
    },
    tap::Reading,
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
const INDEX: u8 = 1;
const NAMES: [&[u8]; 2] = [b":authority", b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];

/// Follows the frames that a client sends.
pub(in crate::server) struct Authority {
    /// Whether the connection speaks HTTP/2. HTTP/1 passes unchanged.
    http2: bool,
    /// What has arrived of the next frame's head.
    head: Vec<u8>,
    /// Bytes left of the current frame.
    payload: usize,
    /// `None` in frames without headers.
    fragment: Option<Fragment>,
    field: Field,
}

/// What surrounds the header block in a frame.
#[derive(Clone, Copy)]
struct Fragment {
    /// Bytes before it that are still to come.
    before: usize,
    /// Bytes after it; `None` until the frame's first byte says how many.
    padding: Option<usize>,
}

/// What a string of a field is.
#[derive(Clone, Copy)]
enum Text {
    /// With whether it can still be each of [`NAMES`].
    Name([bool; 2]),
    Value {
        is_authority: bool,
    },
}

/// What the next byte of a header block is.
#[derive(Clone, Copy)]
enum Field {
    Start,
    /// More of an index.
    Index {
        has_value: bool,
    },
    Length(Text),
    MoreLength {
        of: Text,
        length: usize,
        shift: u32,
    },
    Bytes {
        of: Text,
        at: usize,
        length: usize,
    },
}

impl Authority {
    pub(in crate::server) fn new(http2: bool) -> Self {
        Self { http2, head: Vec::new(), payload: PREFACE_LEN, fragment: None, field: Field::Start }
    }

    /// Follows the frames in the next `bytes` from the client, and overwrites each value of `:authority` in place.
    pub(in crate::server) fn mend(&mut self, mut bytes: &mut [u8]) {
        while self.http2 && !bytes.is_empty() {
            let wanted = if self.payload > 0 { self.payload } else { FrameHead::LEN - self.head.len() };
            let part;
            (part, bytes) = bytes.split_at_mut(wanted.min(bytes.len()));
            if self.payload > 0 {
                self.mend_payload(part);
                continue;
            }
            self.head.extend_from_slice(part);
            if let Some(head) = FrameHead::parse(&self.head) {
                self.payload = head.length;
                let has = |flag| head.kind == HEADERS && head.has(flag);
                let before = if has(PRIORITY) { PRIORITY_LEN } else { 0 };
                let fragment = Fragment { before, padding: (!has(PADDED)).then_some(0) };
                self.fragment = [HEADERS, CONTINUATION].contains(&head.kind).then_some(fragment);
                self.head.clear();
            }
        }
    }

    /// Passes the header block in `part` of the current frame to [`Field::next`], without the padding and priority around it.
    fn mend_payload(&mut self, part: &mut [u8]) {
        let left = self.payload;
        self.payload -= part.len();
        let Some(fragment) = &mut self.fragment else { return };
        for (byte, left) in part.iter_mut().zip((1..=left).rev()) {
            match fragment.padding {
                None => fragment.padding = Some((*byte).into()),
                Some(_) if fragment.before > 0 => fragment.before -= 1,
                Some(padding) if left > padding => self.field = self.field.next(byte),
                Some(_) => {}
            }
        }
    }
}

impl Field {
    /// Consumes a `byte` of a header block (RFC 7541 § 5 and § 6), and overwrites it if it belongs to the value of
    /// `:authority`.
    fn next(self, byte: &mut u8) -> Self {
        let (low, goes_on) = (usize::from(*byte & 0x7f), *byte & 0x80 != 0);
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
                    index if index == mask => Self::Index { has_value },
                    _ if !has_value => Self::Start,
                    0 => Self::Length(Text::Name([true; 2])),
                    index => Self::Length(Text::Value { is_authority: index == INDEX }),
                }
            }
            Self::Index { .. } if goes_on => self,
            Self::Index { has_value: true } => Self::Length(Text::Value { is_authority: false }),
            Self::Index { has_value: false } => Self::Start,
            Self::Length(of) => {
                if matches!(of, Text::Value { is_authority: true }) {
                    // No longer with Huffman coding.
                    *byte &= 0x7f;
                }
                if low == 0x7f {
                    Self::MoreLength { of, length: low, shift: 0 }
                } else {
                    Self::within(of, 0, low)
                }
            }
            Self::MoreLength { of, length, shift } => {
                // h2 ends a connection with longer numbers.
                let length = length.saturating_add(low << shift);
                if goes_on {
                    Self::MoreLength { of, length, shift: (shift + 7).min(21) }
                } else {
                    Self::within(of, 0, length)
                }
            }
            Self::Bytes { mut of, at, length } => {
                match &mut of {
                    Text::Name(may_be) => {
                        for (may_be, name) in may_be.iter_mut().zip(NAMES) {
                            *may_be &= name.len() == length && name[at] == *byte;
                        }
                    }
                    Text::Value { is_authority: true } => *byte = b'x',
                    Text::Value { is_authority: false } => {}
                }
                Self::within(of, at + 1, length)
            }
        }
    }

    /// The state at the offset `at` of a string. At its end, a value follows a name, and the next field follows a value.
    fn within(of: Text, at: usize, length: usize) -> Self {
        match of {
            _ if at < length => Self::Bytes { of, at, length },
            Text::Name(may_be) => {
                Self::Length(Text::Value { is_authority: length > 0 && may_be.contains(&true) })
            }
            Text::Value { .. } => Self::Start,
        }
    }
}

impl Reading for Authority {
    fn poll_read<S: AsyncRead>(
        &mut self,
        stream: Pin<&mut S>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(stream.poll_read(context, buffer))?;
        self.mend(&mut buffer.filled_mut()[before..]);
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
                NAMES[1],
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
            bytes.chunks_mut(size).for_each(|chunk| authority.mend(chunk));
            assert_eq!(bytes, stream(b'x', 0), "in chunks of {size}");
        }
    }
}
