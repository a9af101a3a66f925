//! A call on its way to a provider, which can be resent if needed.

use crate::{flow::cost, replay::Replay, resumed::Resumed};
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use http::{Request, Uri};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, Full};
use tonic::{Status, body::Body};

/// The maximum size of a small request, in bytes. Peer streams carry requests of up to this size, so it must be the same in all
/// releases.
pub const REQUEST_MAX: usize = 64 * 1024;

/// How much of a request is read before it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefetch {
    /// All of it, however long that takes: the call is unary.
    Whole,
    /// Only what has arrived: the kind of the call is unknown.
    Available,
    /// Nothing: it is a stream.
    Nothing,
}

/// A call to be sent.
#[derive(Debug)]
pub enum Outgoing {
    /// A small request, completely read, which can be sent any number of times.
    Small(Box<Request<Bytes>>),
    /// A larger request or a stream, forwarded as it arrives. Its beginning is retained for a resend, up to a limit.
    Streaming(Box<Request<Body>>, Box<Replay>),
}

impl Outgoing {
    /// Reads a request `ahead` if it is small. The time that this takes depends on the caller, and is no evidence about any
    /// provider.
    pub async fn of(mut request: Box<Request<Body>>, ahead: Prefetch) -> Self {
        if ahead != Prefetch::Nothing
            && let Some(whole) = read_small(&mut request, ahead).await
        {
            return Self::Small(Box::new(request.map(|_read| whole)));
        }
        let replay = Replay::of(&mut request);
        Self::Streaming(request, Box::new(replay))
    }

    /// The request, if it is small and was completely read.
    pub fn small(&self) -> Option<&Request<Bytes>> {
        match self {
            Self::Small(request) => Some(request),
            Self::Streaming(..) => None,
        }
    }

    /// The URI of the request.
    pub fn uri(&self) -> &Uri {
        match self {
            Self::Small(request) => request.uri(),
            Self::Streaming(request, _) => request.uri(),
        }
    }

    /// Takes the request to send it. A streaming request can be restored by [`Self::rewind`].
    pub fn take(&mut self) -> Box<Request<Body>> {
        match self {
            Self::Small(request) => {
                Box::new(Request::clone(request).map(|bytes| Body::new(Full::new(bytes))))
            }
            Self::Streaming(request, _) => std::mem::take(request),
        }
    }

    /// Restores the request from its beginning. Returns whether the beginning was still available.
    pub fn rewind(&mut self) -> bool {
        let Self::Streaming(request, replay) = self else { return true };
        let Some(restored) = replay.rewind() else { return false };
        *request = restored;
        true
    }
}

/// Most small requests arrive in one part.
type Parts = smallvec::SmallVec<Bytes, 1>;

/// Reads the body of a request completely if it is small; otherwise leaves the request intact.
async fn read_small(request: &mut Request<Body>, ahead: Prefetch) -> Option<Bytes> {
    if request.body().size_hint().lower() > REQUEST_MAX as u64 {
        return None;
    }
    let mut body = std::mem::take(request.body_mut());
    let mut parts = Parts::new();
    let mut length = 0;
    // The memory that `parts` occupy, to which small pieces contribute more than their length.
    let mut memory_cost = 0;
    loop {
        let frame = match ahead {
            Prefetch::Whole | Prefetch::Nothing => body.frame().await,
            Prefetch::Available => match body.frame().now_or_never() {
                Some(frame) => frame,
                None => {
                    *request.body_mut() = resumed(parts, None, body);
                    return None;
                }
            },
        };
        let Some(frame) = frame else { return Some(concatenate(parts, length)) };
        // Trailers and errors are put back for the next reader.
        let put_back = match frame.map(Frame::into_data) {
            Ok(Ok(data)) => {
                length += data.len();
                memory_cost += cost(data.len()) as usize;
                parts.push(data);
                if memory_cost <= REQUEST_MAX {
                    continue;
                }
                None
            }
            Ok(Err(trailers)) => Some(Ok(trailers)),
            Err(error) => Some(Err(error)),
        };
        *request.body_mut() = resumed(parts, put_back, body);
        return None;
    }
}

/// Joins `parts`, which have `length` bytes in total. A single part is not copied.
fn concatenate(mut parts: Parts, length: usize) -> Bytes {
    if parts.len() <= 1 {
        return parts.pop().unwrap_or_default();
    }
    let mut whole = BytesMut::with_capacity(length);
    for part in &parts {
        whole.extend_from_slice(part);
    }
    whole.freeze()
}

/// The body, with the parts that were already read put back in front.
fn resumed(read: Parts, last: Option<Result<Frame<Bytes>, Status>>, rest: Body) -> Body {
    let read = read.into_iter().map(|data| Ok(Frame::data(data))).chain(last);
    Body::new(Resumed::new(read.collect(), rest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::PART_MIN;
    use http::HeaderMap;
    use http_body_util::StreamBody;

    fn request(parts: &[usize], last: Option<Result<Frame<Bytes>, Status>>) -> Box<Request<Body>> {
        let parts: Vec<_> = parts.iter().map(|len| Ok(Frame::data(Bytes::from(vec![7; *len])))).collect();
        let body = StreamBody::new(futures_util::stream::iter(parts.into_iter().chain(last)));
        Box::new(Request::new(Body::new(body)))
    }

    async fn read(request: Box<Request<Body>>) -> Result<usize, Status> {
        Ok(request.into_body().collect().await?.to_bytes().len())
    }

    #[tokio::test]
    async fn a_small_call_is_sent_as_often_as_need_be() {
        for parts in [&[][..], &[0], &[3, 4, 5], &[REQUEST_MAX]] {
            let mut call = Outgoing::of(request(parts, None), Prefetch::Whole).await;
            for _ in 0..3 {
                assert!(call.small().is_some() && call.rewind());
                assert_eq!(read(call.take()).await.expect("read"), parts.iter().sum::<usize>());
            }
        }
    }

    #[tokio::test]
    async fn what_is_large_or_more_than_a_message_flows_whole() {
        let many = vec![1; REQUEST_MAX / PART_MIN as usize + 1];
        for parts in [&[REQUEST_MAX, 1, 9][..], &[REQUEST_MAX + 1], &many] {
            let mut call = Outgoing::of(request(parts, None), Prefetch::Whole).await;
            assert!(call.small().is_none());
            assert_eq!(read(call.take()).await.expect("read"), parts.iter().sum::<usize>());
        }
        // Streams are not read ahead.
        assert!(Outgoing::of(request(&[3], None), Prefetch::Nothing).await.small().is_none());
        let mut call =
            Outgoing::of(request(&[3], Some(Ok(Frame::trailers(HeaderMap::new())))), Prefetch::Whole).await;
        let body = call.take().into_body().collect().await.expect("read");
        assert!(body.trailers().is_some() && body.to_bytes().len() == 3);
        let mut call =
            Outgoing::of(request(&[3], Some(Err(Status::cancelled("gone")))), Prefetch::Whole).await;
        assert_eq!(read(call.take()).await.expect_err("its error").message(), "gone");
    }

    #[tokio::test]
    async fn what_is_not_there_yet_is_not_waited_for() {
        let mut call = Outgoing::of(request(&[3, 4], None), Prefetch::Available).await;
        assert!(call.small().is_some());
        assert_eq!(read(call.take()).await.expect("read"), 7);
        let (more, parts) = tokio::sync::mpsc::channel(2);
        let part = |len| Ok::<_, Status>(Frame::data(Bytes::from(vec![7; len])));
        more.send(part(3)).await.expect("room");
        let parts = tokio_stream::wrappers::ReceiverStream::new(parts);
        let flowing = Box::new(Request::new(Body::new(StreamBody::new(parts))));
        let mut call = Outgoing::of(flowing, Prefetch::Available).await;
        assert!(call.small().is_none());
        more.send(part(4)).await.expect("room");
        drop(more);
        assert_eq!(read(call.take()).await.expect("read"), 7);
    }
}
