//! The bytes of a connection as gRPC messages. Neither side waits for a whole message, or keeps a buffer while it is idle.

use bytes::{Buf as _, Bytes, BytesMut};
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::AsyncRead;
use tokio_util::io::poll_read_buf;
use tonic::Status;

/// A flag for compression, and the length.
pub(crate) const PREFIX: usize = 5;
/// The largest message with its prefix.
pub(crate) const MESSAGE_MAX: usize = 64 * 1024;

pub(crate) const EMPTY: &[u8] = &[0; PREFIX];

pub(crate) struct Encoder<R> {
    reader: R,
    ended: bool,
}

impl<R: AsyncRead + Unpin> Encoder<R> {
    pub(crate) fn new(reader: R) -> Self {
        Self { reader, ended: false }
    }

    /// What has arrived, as one message. The last is empty, or an error.
    pub(crate) fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let mut message = BytesMut::with_capacity(MESSAGE_MAX);
        message.extend_from_slice(EMPTY);
        let read = ready!(poll_read_buf(Pin::new(&mut self.reader), context, &mut message));
        self.ended = !matches!(read, Ok(1..));
        let length = u32::try_from(read?).map_err(io::Error::other)?;
        message[1..PREFIX].copy_from_slice(&length.to_be_bytes());
        // A small one must not keep the whole buffer alive while it waits.
        let is_small = message.len() < MESSAGE_MAX / 4;
        Poll::Ready(Some(Ok(if is_small { Bytes::copy_from_slice(&message) } else { message.freeze() })))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Decoder {
    prefix: [u8; PREFIX],
    known: usize,
    /// The bytes that are left of the current message.
    rest: usize,
    ended: bool,
}

impl Decoder {
    /// Whether the empty message has come.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended
    }

    /// Takes the next bytes of the connection from `data`, if it has any.
    pub(crate) fn next(&mut self, data: &mut Bytes) -> Result<Option<Bytes>, Status> {
        while self.rest == 0 && !data.is_empty() {
            if self.ended {
                return Err(Status::invalid_argument("a message follows the end of the connection"));
            }
            self.prefix[self.known] = data.get_u8();
            self.known = (self.known + 1) % PREFIX;
            if let (0, [compressed, length @ ..]) = (self.known, self.prefix) {
                if compressed != 0 {
                    return Err(Status::unimplemented("the messages of a TCP service are not compressed"));
                }
                self.rest = u32::from_be_bytes(length) as usize;
                self.ended = self.rest == 0;
            }
        }
        let bytes = data.split_to(self.rest.min(data.len()));
        self.rest -= bytes.len();
        Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
    }
}

/// The bytes in `pieces`, and whether they end; `None` for an error.
fn decode<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Option<(Vec<u8>, bool)> {
    let (mut decoder, mut all) = (Decoder::default(), Vec::new());
    for mut piece in pieces.into_iter().map(Bytes::copy_from_slice) {
        while let Some(bytes) = decoder.next(&mut piece).ok()? {
            all.extend(bytes);
        }
    }
    Some((all, decoder.ended))
}

/// Reads `bytes` in one piece and in many, which must come to the same. For the fuzz targets.
pub fn fuzz_decoder(bytes: &[u8]) {
    assert_eq!(decode([bytes]), decode(bytes.chunks(3)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    proptest::proptest! {
        #[test]
        fn bytes_and_their_end_survive_however_the_messages_are_cut(length in 0..200_000_usize, piece in 1..70_000_usize) {
            let sent: Vec<u8> = (0..=250).cycle().take(length).collect();
            let (mut encoder, mut encoded) = (Encoder::new(&sent[..]), Vec::new());
            while let Poll::Ready(Some(message)) = encoder.poll_message(&mut Context::from_waker(Waker::noop())) {
                encoded.extend(message.unwrap());
            }
            assert_eq!(decode(encoded.chunks(piece)), Some((sent.clone(), true)));
            assert_eq!(decode([&encoded[..encoded.len() - 1]]), Some((sent, false)));
        }
    }
}
