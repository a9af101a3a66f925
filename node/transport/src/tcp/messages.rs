//! The bytes of a connection as gRPC messages. Neither side waits for a whole message, or keeps a buffer while it is idle.

use crate::{
    flow::Budget,
    pump::{Ending, Signal},
    settings::{BULK, SEND_BUFFER},
    skew::{self, SKEW},
};
use bytes::{Buf as _, Bytes, BytesMut};
use std::{
    cell::Cell,
    io,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::io::AsyncRead;
use tokio_util::io::poll_read_buf;
use tonic::Status;

/// The length of a message's prefix: one byte of flags for compression, and four of length.
pub(crate) const PREFIX: usize = 5;
/// The largest message with its prefix.
pub(crate) const MESSAGE_MAX: usize = BULK;

/// The empty message, which ends one direction.
pub(crate) const EMPTY: &[u8] = &[0; PREFIX];

/// The message with which an end *detaches*: it has stopped reading its socket, so that the connection can go on in another call.
/// No message of gRPC has its flag.
const MARKER: &[u8] = &[0x80, 0, 0, 0, 0];

thread_local! {
    /// The thread's read buffer, unless a large message has taken it. Most reads find little or nothing.
    static SPARE: Cell<Option<BytesMut>> = const { Cell::new(None) };
}

/// What has arrived at `reader`, as one message. An empty message means the end of input.
pub(super) fn poll_read_message(
    reader: &mut (impl AsyncRead + Unpin),
    context: &mut Context<'_>,
) -> Poll<io::Result<Bytes>> {
    // A message may have to wait for a stalled reader, so it shrinks with the windows.
    let size_limit = (Budget::global().window_limit() as usize / 2).clamp(SEND_BUFFER, MESSAGE_MAX);
    // The buffer begins `SKEW` bytes into its allocation, because copies from the start of a page are slow on some processors. A
    // spare buffer from before a change of the limit is dropped.
    let spare = SPARE.take().filter(|spare| spare.capacity() == size_limit - SKEW);
    let mut message = spare.unwrap_or_else(|| skew::buffer(size_limit - SKEW));
    message.clear();
    // A placeholder for the prefix, whose length is filled in after the read.
    message.extend_from_slice(EMPTY);
    let Poll::Ready(read) = poll_read_buf(Pin::new(reader), context, &mut message)? else {
        SPARE.set(Some(message));
        return Poll::Pending;
    };
    let length = u32::try_from(read).map_err(io::Error::other)?;
    message[1..PREFIX].copy_from_slice(&length.to_be_bytes());
    if message.len() >= size_limit / 4 {
        return Poll::Ready(Ok(message.freeze()));
    }
    // A small message must not keep the whole buffer alive while it waits.
    let copy = Bytes::copy_from_slice(&message);
    SPARE.set(Some(message));
    Poll::Ready(Ok(copy))
}

/// The message for `signal`. A close has no message, so its [`Ending`] is returned as the error.
pub(super) fn encode(signal: Signal) -> Result<Bytes, Ending> {
    match signal {
        Signal::End => Ok(Bytes::from_static(EMPTY)),
        Signal::Marker => Ok(Bytes::from_static(MARKER)),
        Signal::Close(ending) => Err(ending),
    }
}

/// A message, or a part of one.
#[derive(Debug)]
pub(super) enum Piece {
    Data(Bytes),
    Signal(Signal),
}

fn compression_error() -> Status {
    Status::unimplemented("the messages of a TCP service are not compressed")
}

/// Splits the bytes of a call's body into the payload of its messages, and signals.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    /// The prefix of the next message, of which `prefix_filled` bytes have arrived.
    prefix: [u8; PREFIX],
    prefix_filled: usize,
    /// The bytes that are left of the current message.
    rest: usize,
    ended: bool,
}

impl Decoder {
    /// Whether the empty message has come.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended
    }

    /// Takes the next payload from `data`, if it has any. For bodies whose only signal is the end: a marker is an error, and so
    /// is anything after the end.
    pub(crate) fn next(&mut self, data: &mut Bytes) -> Result<Option<Bytes>, Status> {
        loop {
            if self.ended && !data.is_empty() {
                return Err(Status::invalid_argument("a message follows the end of the connection"));
            }
            match self.next_piece(data)? {
                None => return Ok(None),
                Some(Piece::Data(bytes)) => return Ok(Some(bytes)),
                Some(Piece::Signal(Signal::End)) => self.ended = true,
                Some(Piece::Signal(_)) => return Err(compression_error()),
            }
        }
    }

    /// Takes the next piece from `data`, if it has one.
    pub(super) fn next_piece(&mut self, data: &mut Bytes) -> Result<Option<Piece>, Status> {
        while self.rest == 0 && !data.is_empty() {
            self.prefix[self.prefix_filled] = data.get_u8();
            self.prefix_filled = (self.prefix_filled + 1) % PREFIX;
            match self.prefix {
                _ if self.prefix_filled > 0 => {}
                prefix if prefix == EMPTY => return Ok(Some(Piece::Signal(Signal::End))),
                prefix if prefix == MARKER => return Ok(Some(Piece::Signal(Signal::Marker))),
                [0, length @ ..] => self.rest = u32::from_be_bytes(length) as usize,
                _ => return Err(compression_error()),
            }
        }
        let bytes = data.split_to(self.rest.min(data.len()));
        self.rest -= bytes.len();
        Ok((!bytes.is_empty()).then_some(Piece::Data(bytes)))
    }
}

/// The bytes in `pieces`, and whether they end; `None` for an error.
fn decode<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Option<(Vec<u8>, bool)> {
    let mut decoder = Decoder::default();
    let mut all = Vec::new();
    for mut piece in pieces.into_iter().map(Bytes::copy_from_slice) {
        while let Some(bytes) = decoder.next(&mut piece).ok()? {
            all.extend(bytes);
        }
    }
    Some((all, decoder.ended))
}

/// Reads `bytes` in one piece and in many, which must give the same result. For the fuzz targets.
pub fn fuzz_decoder(bytes: &[u8]) {
    assert_eq!(decode([bytes]), decode(bytes.chunks(3)));
    super::parked::fuzz_header(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    proptest::proptest! {
        #[test]
        fn bytes_and_their_end_survive_however_the_messages_are_cut(length in 0..200_000_usize, piece in 1..70_000_usize) {
            let sent: Vec<u8> = (0..=250).cycle().take(length).collect();
            let mut reader = &sent[..];
            let mut encoded = Vec::new();
            while let Poll::Ready(Ok(message)) = poll_read_message(&mut reader, &mut Context::from_waker(Waker::noop())) {
                encoded.extend(&message);
                if message == EMPTY {
                    break;
                }
            }
            assert_eq!(decode(encoded.chunks(piece)), Some((sent.clone(), true)));
            assert_eq!(decode([&encoded[..encoded.len() - 1]]), Some((sent, false)));
        }
    }
}
