//! Messages in envelopes: a flag, a length, and the bytes. gRPC, gRPC-Web and Connect streams share them.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use flate2::{
    Compression,
    read::{GzEncoder, MultiGzDecoder, ZlibDecoder},
};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use p2p_transport::error::{Fault, Reason};
use std::io::Read;
use tonic::body::Body;

/// Bytes before each message: a flag and the length (gRPC over HTTP/2, "Length-Prefixed-Message").
pub const PREFIX: usize = 5;
/// The flag of an envelope whose message is compressed.
pub const COMPRESSED: u8 = 1;
/// Smaller messages gain too little from compression.
const COMPRESSED_MIN: usize = 1024;

/// The compression of messages, as `grpc-encoding` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// None.
    Identity,
    /// `gzip`.
    Gzip,
    /// `deflate`.
    Deflate,
}

impl Encoding {
    /// The encoding that a header such as `grpc-encoding` names. No name means no compression.
    pub fn named(name: Option<&[u8]>) -> Result<Self, Fault> {
        match name.map(<[u8]>::to_ascii_lowercase).as_deref() {
            None | Some(b"" | b"identity") => Ok(Self::Identity),
            Some(b"gzip") => Ok(Self::Gzip),
            Some(b"deflate") => Ok(Self::Deflate),
            Some(_) => {
                Err(Fault::new(Reason::Unknown, "unsupported compression; use gzip, deflate or identity"))
            }
        }
    }

    /// Decompresses `message`, and fails if that yields more than `limit` bytes. An empty or uncompressed message is returned as
    /// it is.
    pub fn decompress(self, message: Bytes, limit: usize) -> Result<Bytes, Fault> {
        let decoder: Box<dyn Read> = match self {
            Self::Gzip if !message.is_empty() => Box::new(MultiGzDecoder::new(&message[..])),
            Self::Deflate if !message.is_empty() => Box::new(ZlibDecoder::new(&message[..])),
            Self::Identity | Self::Gzip | Self::Deflate => return Ok(message),
        };
        let mut plain = Vec::new();
        match decoder.take(limit as u64 + 1).read_to_end(&mut plain) {
            Ok(size) if size > limit => Err(too_large(limit)),
            Ok(_) => Ok(plain.into()),
            Err(error) => Err(malformed(&format!("a message cannot be decompressed: {error}"))),
        }
    }
}

fn too_large(limit: usize) -> Fault {
    let source = "rpc_max_message_bytes; less for methods that need no credentials";
    Fault::new(Reason::TooLarge, format!("a message is larger than {limit} bytes ({source})"))
}

fn malformed(text: &str) -> Fault {
    Fault::new(Reason::InvalidArgument, text)
}

/// Puts `message` into an envelope. Callers keep `message` within the size limit, which fits the four bytes of the length.
pub fn envelope(flags: u8, message: &[u8]) -> Bytes {
    let mut envelope = BytesMut::with_capacity(PREFIX + message.len());
    envelope.put_u8(flags);
    envelope.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    envelope.put_slice(message);
    envelope.freeze()
}

/// An envelope whose message is compressed if the receiver `takes_gzip`, and compression makes it smaller.
pub fn compressed_envelope(message: &[u8], takes_gzip: bool) -> Bytes {
    let mut packed = Vec::new();
    let is_smaller = takes_gzip
        && message.len() >= COMPRESSED_MIN
        && GzEncoder::new(message, Compression::fast())
            .read_to_end(&mut packed)
            .is_ok_and(|size| size < message.len());
    if is_smaller { envelope(COMPRESSED, &packed) } else { envelope(0, message) }
}

/// Reads the messages of a body, and buffers at most one.
#[derive(Debug)]
pub struct Messages<B = Body> {
    body: B,
    buffer: BytesMut,
    encoding: Encoding,
    limit: usize,
    /// Known once there are no more messages.
    pub trailers: Option<HeaderMap>,
    /// Whether the body has ended or broken off.
    pub has_ended: bool,
}

impl<B: http_body::Body<Data = Bytes, Error = tonic::Status> + Unpin> Messages<B> {
    /// Reads `body`, whose messages may have `limit` bytes each.
    pub fn new(body: B, encoding: Encoding, limit: usize) -> Self {
        Self { body, buffer: BytesMut::new(), encoding, limit, trailers: None, has_ended: false }
    }

    /// The next message, decompressed.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Fault> {
        loop {
            if let Some(&[flags, length @ ..]) = self.buffer.first_chunk::<PREFIX>() {
                let length = u32::from_be_bytes(length) as usize;
                let encoding = match (flags, self.encoding) {
                    (0, _) => Encoding::Identity,
                    (COMPRESSED, Encoding::Identity) => {
                        return Err(Fault::unnamed_compression());
                    }
                    (COMPRESSED, encoding) => encoding,
                    _ => return Err(malformed("the body is not a sequence of enveloped messages")),
                };
                if length > self.limit {
                    return Err(too_large(self.limit));
                }
                if self.buffer.len() >= PREFIX + length {
                    self.buffer.advance(PREFIX);
                    return encoding.decompress(self.buffer.split_to(length).freeze(), self.limit).map(Some);
                }
            }
            if !self.fill().await? {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(malformed("the body ends within a message"))
                };
            }
        }
    }

    /// The whole body as one message without an envelope, decompressed.
    pub async fn read_unenveloped(mut self) -> Result<Bytes, Fault> {
        while self.fill().await? {
            if self.buffer.len() > self.limit {
                return Err(too_large(self.limit));
            }
        }
        self.encoding.decompress(self.buffer.freeze(), self.limit)
    }

    /// Reads the next frame of the body into the buffer or into `trailers`. Returns whether there may be more.
    async fn fill(&mut self) -> Result<bool, Fault> {
        let frame = self.body.frame().await.transpose();
        self.has_ended = !matches!(&frame, Ok(Some(frame)) if frame.is_data());
        let frame =
            frame.map_err(|status| malformed(&format!("the body broke off: {}", status.message())))?;
        match frame.map(http_body::Frame::into_data) {
            Some(Ok(data)) => {
                self.buffer.extend_from_slice(&data);
                return Ok(true);
            }
            Some(Err(frame)) => self.trailers = frame.into_trailers().ok(),
            None => {}
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use proptest::{collection::vec, prelude::*};

    const LIMIT: usize = 3000;

    fn read(bytes: &[u8], chunk: usize) -> Result<Vec<Bytes>, Reason> {
        let frames = bytes.chunks(chunk).map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk))));
        let mut messages =
            Messages::new(StreamBody::new(futures_util::stream::iter(frames)), Encoding::Gzip, LIMIT);
        std::iter::from_fn(|| {
            messages.next().now_or_never().unwrap().map_err(|fault| fault.reason).transpose()
        })
        .collect()
    }

    proptest! {
        #[test]
        fn messages_arrive_whole_or_as_an_error(sent in vec(vec(0..2u8, 0..LIMIT), 1..4), gzip: bool, chunk in 1..5000usize) {
            let bytes: Vec<u8> = sent.iter().flat_map(|message| compressed_envelope(message, gzip)).collect();
            prop_assert_eq!(read(&bytes, chunk).unwrap(), sent);
            prop_assert_eq!(read(&bytes[..bytes.len() - 1], chunk), Err(Reason::InvalidArgument));
        }

        #[test]
        fn no_bytes_yield_more_than_the_limit(bytes in vec(prop_oneof![0..2u8, any::<u8>()], 0..64)) {
            prop_assert!(read(&bytes, 7).unwrap_or_default().iter().all(|message| message.len() <= LIMIT));
        }
    }

    #[test]
    fn the_limit_holds_before_and_after_decompression() {
        for gzip in [false, true] {
            assert_eq!(read(&compressed_envelope(&[0; LIMIT + 1], gzip), 100), Err(Reason::TooLarge));
        }
    }
}
