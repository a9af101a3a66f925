//! Lets gRPC's C core (Python, Ruby, C++) call over the local socket with its default settings.
//!
//! It sends the socket's percent-encoded path as `:authority`. RFC 3986 allows that, but h2 resets the stream. So each `%` of
//! that field becomes a `-` before h2 reads it, which keeps the sizes of frames and of the HPACK table.

use crate::tap::Reading;
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, ReadBuf};

const PREFACE_LEN: usize = 24;
const FRAME_HEAD_LEN: usize = 9;
const HEADERS: u8 = 1;
/// A literal field with a new name, without Huffman coding (RFC 7541 § 6.2.1). The C core writes no other form.
const FIELD: &[u8] = b"\x40\x0a:authority";

/// Follows the frames that a client sends.
pub(super) struct Authority {
    http2: bool,
    head: Vec<u8>,
    /// Bytes left of the current frame.
    payload: usize,
    /// `None` in frames without headers.
    field: Option<Field>,
}

#[derive(Clone, Copy)]
enum Field {
    /// This much of [`FIELD`] has passed.
    Name(usize),
    /// The second byte of the value's length comes next.
    LongValue,
    /// Bytes left of the value.
    Value(usize),
}

impl Authority {
    pub(super) fn new(http2: bool) -> Self {
        Self { http2, head: Vec::new(), payload: PREFACE_LEN, field: None }
    }

    pub(super) fn mend(&mut self, mut bytes: &mut [u8]) {
        while self.http2 && !bytes.is_empty() {
            let wanted = if self.payload > 0 { self.payload } else { FRAME_HEAD_LEN - self.head.len() };
            let part;
            (part, bytes) = bytes.split_at_mut(wanted.min(bytes.len()));
            if self.payload > 0 {
                self.payload -= part.len();
                self.field = self.field.and_then(|field| part.iter_mut().try_fold(field, Field::next));
                continue;
            }
            self.head.extend_from_slice(part);
            if let [a, b, c, kind, _, _, _, _, _] = self.head[..] {
                self.payload = u32::from_be_bytes([0, a, b, c]) as usize;
                self.field = (kind == HEADERS).then_some(Field::Name(0));
                self.head.clear();
            }
        }
    }
}

impl Field {
    fn next(self, byte: &mut u8) -> Option<Self> {
        match (self, *byte) {
            (Self::Name(at), _) if FIELD.get(at) == Some(byte) => Some(Self::Name(at + 1)),
            (Self::Name(at), _) if at < FIELD.len() => Some(Self::Name((*byte == FIELD[0]).into())),
            (Self::Name(_), length @ 0..0x7f) => Some(Self::Value(length.into())),
            (Self::Name(_), 0x7f) => Some(Self::LongValue),
            (Self::LongValue, more @ 0..0x80) => Some(Self::Value(0x7f + usize::from(more))),
            (Self::Name(_) | Self::LongValue | Self::Value(0), _) => None,
            (Self::Value(left), _) => {
                *byte = if *byte == b'%' { b'-' } else { *byte };
                Some(Self::Value(left - 1))
            }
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

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, 4, 0, 0, 0, 1], payload].concat()
    }

    #[test]
    fn only_the_authority_changes_however_the_bytes_arrive() {
        let stream = |escape: &str| {
            let short = format!("@\x05:path\x02/%@\n:authority\x07run{escape}2Fa@\x01x\x01%");
            let long = format!("@\n:authority\x7f\x01{}%", escape.repeat(128));
            let data = frame(0, b"@\n:authority\x01%");
            [vec![b'%'; PREFACE_LEN], frame(1, short.as_bytes()), data, frame(1, long.as_bytes())].concat()
        };
        for size in 1..300 {
            let (mut bytes, mut authority) = (stream("%"), Authority::new(true));
            bytes.chunks_mut(size).for_each(|chunk| authority.mend(chunk));
            assert_eq!(bytes, stream("-"), "in chunks of {size}");
        }
    }
}
