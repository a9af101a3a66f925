//! Buffers a response message until all of it has arrived.
//!
//! If a provider is lost within a message, the client then gets no part of that message. grpc-go would report a part as
//! INTERNAL, whatever status follows.

use super::{boundary::Boundary, response::GRPC_OK};
use bytes::{Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use p2p_transport::flow::{Budget, Charge};
use std::{
    collections::VecDeque,
    mem::take,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tonic::{Status, body::Body};

/// A message that lacks more bytes than this passes as it arrives: waiting for it would leave the client's link idle.
const BUFFERED_MAX: usize = 1 << 20;
/// Smaller parts are copied together, since each would keep its whole read buffer alive.
const MERGED_BELOW: usize = 4 * 1024;

/// A gRPC response body that ends between messages if it fails. Frames of whole messages pass untouched.
pub(in crate::server) struct WholeMessages {
    inner: Body,
    boundary: Boundary,
    /// Data that has arrived, and has not passed `boundary`.
    unread: Bytes,
    /// The message that is being buffered.
    partial: Option<Box<PartialMessage>>,
}

/// A message that arrives in several parts.
#[derive(Default)]
struct PartialMessage {
    parts: VecDeque<Bytes>,
    /// Small parts that follow `parts`, copied together.
    merged: BytesMut,
    /// The share of the buffer budget for the whole message, once its length is known.
    charge: Option<Charge>,
    /// Whether the parts may go to the client.
    is_released: bool,
    /// Trailers that came in place of the rest of the message.
    trailers: Option<Frame<Bytes>>,
}

impl PartialMessage {
    /// Adds a `part` that has passed `boundary`. Releases the message if it is complete, too large, or beyond the budget.
    fn push(&mut self, part: Bytes, boundary: &Boundary) {
        self.is_released = !boundary.is_within_message();
        // Once the prefix has shown the length of an incomplete message, the budget is asked for all of it. Without that charge,
        // the message is not buffered, and its parts pass as they arrive.
        if self.charge.is_none()
            && let Some(missing) = boundary.missing()
        {
            if missing <= BUFFERED_MAX {
                self.charge = Budget::global().try_charge(part.len() + missing);
            }
            self.is_released = self.charge.is_none();
        }
        if !self.merged.is_empty() && self.merged.len() + part.len() >= MERGED_BELOW {
            self.parts.push_back(take(&mut self.merged).freeze());
        }
        if part.len() < MERGED_BELOW {
            self.merged.extend_from_slice(&part);
        } else {
            self.parts.push_back(part);
        }
    }

    /// The next frame for the client: the parts in their order, then the trailers.
    fn pop(&mut self) -> Option<Frame<Bytes>> {
        if let Some(part) = self.parts.pop_front() {
            return Some(Frame::data(part));
        }
        if !self.merged.is_empty() {
            return Some(Frame::data(take(&mut self.merged).freeze()));
        }
        self.trailers.take()
    }
}

impl WholeMessages {
    pub(in crate::server) fn wrap(inner: Body) -> Body {
        Body::new(Self { inner, boundary: Boundary::default(), unread: Bytes::new(), partial: None })
    }

    /// Consumes some unread data, and returns it unless it is buffered. Whole messages pass at once, and an incomplete one starts
    /// `partial`. The rest of a message that was released early finds no `partial`, and passes, too.
    fn advance(&mut self) -> Option<Bytes> {
        if !self.boundary.is_within_message() {
            match whole_length(&self.unread) {
                0 => self.partial = Some(Box::default()),
                length => return Some(self.unread.split_to(length)),
            }
        }
        let part = self.unread.split_to(self.boundary.advance(&self.unread));
        let Some(partial) = &mut self.partial else { return Some(part) };
        partial.push(part, &self.boundary);
        None
    }
}

/// The length of the whole messages with which `data` begins.
fn whole_length(data: &[u8]) -> usize {
    let mut boundary = Boundary::default();
    let mut length = 0;
    loop {
        let passed = boundary.advance(&data[length..]);
        if passed == 0 || boundary.is_within_message() {
            return length;
        }
        length += passed;
    }
}

impl HttpBody for WholeMessages {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if let Some(partial) = &mut this.partial
                && partial.is_released
            {
                match partial.pop() {
                    Some(frame) => return Poll::Ready(Some(Ok(frame))),
                    None => this.partial = None,
                }
            }
            if !this.unread.is_empty() {
                let Some(data) = this.advance() else { continue };
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            let Some(frame) = ready!(Pin::new(&mut this.inner).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            match (frame.into_data(), &mut this.partial) {
                (Ok(data), _) => this.unread = data,
                // A partial message is sent before an OK status: without it, a truncated response would look
                // complete.
                (Err(trailers), Some(partial)) if is_ok(&trailers) => {
                    partial.trailers = Some(trailers);
                    partial.is_released = true;
                }
                (Err(trailers), partial) => {
                    *partial = None;
                    return Poll::Ready(Some(Ok(trailers)));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.partial.is_none() && self.unread.is_empty() && self.inner.is_end_stream()
    }
}

fn is_ok(trailers: &Frame<Bytes>) -> bool {
    trailers.trailers_ref().and_then(p2p_transport::status::code).is_some_and(|code| code == GRPC_OK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{FutureExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};
    use p2p_transport::error::trailers_of;
    use proptest::{collection::vec, prelude::*, sample::Index};

    fn message(length: usize) -> Vec<u8> {
        let prefix = [0].into_iter().chain(u32::try_from(length).unwrap().to_be_bytes());
        prefix.chain((0..251).cycle().take(length)).collect()
    }

    fn received(sent: &[u8], piece: usize, status: Status) -> Bytes {
        let trailers = trailers_of(status);
        let data = sent.chunks(piece).map(|part| Frame::data(Bytes::copy_from_slice(part)));
        let frames: Vec<Result<_, Status>> =
            data.chain([Frame::trailers(trailers.clone())]).map(Ok).collect();
        let body = WholeMessages::wrap(Body::new(StreamBody::new(stream::iter(frames))));
        let body = body.collect().now_or_never().unwrap().unwrap();
        assert_eq!(body.trailers(), Some(&trailers));
        body.to_bytes()
    }

    proptest! {
        #[test]
        fn only_a_failure_drops_a_partial_message(
            lengths in vec(prop_oneof![0..9_usize, 0..12_000_usize], 1..5),
            piece in prop_oneof![1..20_usize, 1..9000_usize],
            cut in any::<Index>(),
        ) {
            let mut sent = Vec::new();
            let mut ends = vec![0];
            for length in lengths {
                sent.extend(message(length));
                ends.push(sent.len());
            }
            sent.truncate(cut.index(sent.len() + 1));
            let whole = ends.into_iter().rfind(|end| *end <= sent.len()).unwrap();
            prop_assert_eq!(received(&sent, piece, Status::unavailable("")), &sent[..whole]);
            prop_assert_eq!(received(&sent, piece, Status::ok("")), sent);
        }
    }

    #[test]
    fn a_message_above_the_limit_passes_as_it_arrives() {
        assert_eq!(received(&message(BUFFERED_MAX)[..100], 1, Status::unavailable("")).len(), 0);
        assert_eq!(received(&message(BUFFERED_MAX + 1)[..100], 1, Status::unavailable("")).len(), 100);
    }
}
