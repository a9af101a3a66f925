//! A request that can be sent again after a peer refused it unprocessed, even if a part of the body was already sent.
//!
//! The *budget* is the memory that the waiting data of all connections may take.

use crate::{
    flow::{Budget, Charge},
    resumed::Resumed,
};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Uri};
use http_body::{Body as HttpBody, Frame};
use p2p_types::lock;
use std::{
    collections::VecDeque,
    error::Error,
    future::{pending, poll_fn},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};
use tonic::{Status, body::Body};

/// Maximum number of body bytes that are retained until the response begins. Larger requests are not resent.
const RETAINED_MAX: usize = 64 * 1024;
/// Minimum size counted for a piece of a body, because of the overhead of retaining it.
const PIECE_MIN: usize = 256;

/// How much of a request is read while it waits in a queue.
const READ_AHEAD_MAX: usize = (1 << 20) + RETAINED_MAX;
/// How much is retained of a request that may have to wait: 8 MiB, plus its framing. A busy provider's refusal arrives only after
/// a window of the body has left.
const QUEUED_MAX: usize = (8 << 20) + RETAINED_MAX;

/// The original body and the pieces retained of it, shared by all copies of a request.
#[derive(Debug)]
struct SharedBody {
    body: Body,
    retained: VecDeque<Bytes>,
    /// The cost of `retained`.
    bytes: usize,
    charge: Charge,
    /// The limit of `bytes`.
    retained_max: usize,
    /// Whether everything read so far is retained.
    is_replayable: bool,
    /// The number of the latest copy of the request. Only that copy may read.
    generation: usize,
    /// How many of the `retained` pieces the latest copy has read.
    next: usize,
}

fn cost(piece: &Bytes) -> usize {
    piece.len().max(PIECE_MIN)
}

impl SharedBody {
    /// Returns whether the retained pieces may grow to `bytes`. Above [`RETAINED_MAX`], they are charged to the budget.
    fn reserve(&mut self, bytes: usize) -> bool {
        if bytes <= RETAINED_MAX {
            return true;
        }
        bytes <= self.retained_max && self.charge.try_set(bytes)
    }

    fn retain(&mut self, piece: Bytes) {
        self.bytes += cost(&piece);
        self.retained.push_back(piece);
    }

    /// Frees the pieces that the reader has passed, after which the request cannot be sent again.
    fn stop_retaining(&mut self) {
        self.is_replayable = false;
        let passed = std::mem::take(&mut self.next);
        for piece in self.retained.drain(..passed) {
            self.bytes -= cost(&piece);
        }
        self.charge.set(self.charge.bytes().min(self.bytes));
    }

    /// Reads ahead of the reader up to [`READ_AHEAD_MAX`], while at most a quarter of the budget is in use. Returns false if the
    /// body fails.
    fn poll_ahead(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        loop {
            self.charge.set(self.bytes);
            if self.bytes >= READ_AHEAD_MAX || !Budget::global().has_capacity_for(0) {
                return Poll::Ready(true);
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
            let Some(data) = frame.iter().flatten().find_map(Frame::data_ref) else {
                // The body has ended. Its trailers or its error are put back for the reader.
                let is_whole = frame.as_ref().is_none_or(Result::is_ok);
                self.body = Body::new(Resumed::new(frame.into_iter().collect(), Body::empty()));
                return Poll::Ready(is_whole);
            };
            self.retain(data.clone());
        }
    }
}

/// Recreates a request, as long as its body is small and completely retained.
#[derive(Debug)]
pub struct Replay {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    source: Arc<Mutex<SharedBody>>,
}

impl Replay {
    /// Replaces the body of `request` with one that can be replayed.
    pub fn of(request: &mut Request<Body>) -> Self {
        Self::new(request, RETAINED_MAX)
    }

    /// [`Self::of`] for a request that may have to wait in a queue, of which more is retained.
    pub fn for_queue(request: &mut Request<Body>) -> Self {
        Self::new(request, QUEUED_MAX)
    }

    fn new(request: &mut Request<Body>, retained_max: usize) -> Self {
        let source = SharedBody {
            body: std::mem::take(request.body_mut()),
            retained: VecDeque::new(),
            bytes: 0,
            charge: Budget::global().charge(0),
            retained_max,
            is_replayable: true,
            generation: 0,
            next: 0,
        };
        let replay = Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            headers: request.headers().clone(),
            source: Arc::new(Mutex::new(source)),
        };
        *request.body_mut() = replay.body(0);
        replay
    }

    /// The request from its beginning, if that is still available. Earlier copies can no longer be read.
    pub fn rewind(&self) -> Option<Box<Request<Body>>> {
        let generation = {
            let mut source = lock(&self.source);
            if !source.is_replayable {
                return None;
            }
            source.generation += 1;
            source.next = 0;
            source.generation
        };
        let mut request = Box::new(Request::new(self.body(generation)));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.uri.clone();
        *request.headers_mut() = self.headers.clone();
        Some(request)
    }

    /// Whether nothing of the body has been read.
    pub fn is_unread(&self) -> bool {
        let source = lock(&self.source);
        source.is_replayable && source.retained.is_empty()
    }

    /// Reads the body of a request that waits, within the memory budget. Resolves only if the body fails.
    pub async fn read_ahead(&self) {
        let is_intact = poll_fn(|context| lock(&self.source).poll_ahead(context)).await;
        if is_intact {
            pending().await
        }
    }

    fn body(&self, generation: usize) -> Body {
        Body::new(ReplayBody { source: self.source.clone(), generation })
    }
}

/// The call has its response, so nothing needs to be retained any more.
impl Drop for Replay {
    fn drop(&mut self) {
        lock(&self.source).stop_retaining();
    }
}

/// Whether the peer guarantees that it has not processed the failed request (RFC 9113 § 8.7): its stream was refused, or is above
/// the last one of a graceful GOAWAY. h2 reports a GOAWAY with `NO_ERROR` for such streams only.
pub fn is_refusal(error: &h2::Error) -> bool {
    let is_above_go_away = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
    let refused = error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM);
    error.is_remote() && (is_above_go_away || refused)
}

/// Whether the request failed because this side reset its stream, for example when its body could not be read, so that the peer
/// is not at fault. Resets by h2 itself are excluded: they follow a protocol violation by the peer.
pub fn is_local_reset(error: &(dyn Error + 'static)) -> bool {
    h2_cause(error).is_some_and(|error| error.is_reset() && !error.is_remote() && !error.is_library())
}

/// The error of HTTP/2 that `error` is, or was caused by.
pub(crate) fn h2_cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a h2::Error> {
    std::iter::successors(Some(error), |&error| error.source()).find_map(|error| error.downcast_ref())
}

/// The body of one copy of a request: the retained pieces, and then the rest. A newer copy ends it.
struct ReplayBody {
    source: Arc<Mutex<SharedBody>>,
    generation: usize,
}

impl HttpBody for ReplayBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let mut source = lock(&this.source);
        if source.generation != this.generation {
            return Poll::Ready(None);
        }
        if let Some(retained) = source.retained.get(source.next).cloned() {
            source.next += 1;
            if !source.is_replayable {
                source.stop_retaining();
            }
            return Poll::Ready(Some(Ok(Frame::data(retained))));
        }
        let source = &mut *source;
        let frame = ready!(Pin::new(&mut source.body).poll_frame(context));
        let Some(result) = &frame else { return Poll::Ready(None) };
        if let Ok(frame) = result
            && let Some(data) = frame.data_ref()
            && source.is_replayable
            && source.reserve(source.bytes + cost(data))
        {
            source.retain(data.clone());
            source.next += 1;
        } else {
            // Trailers, an error, or data that is not retained: the request cannot be repeated any more.
            source.stop_retaining();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let source = lock(&self.source);
        source.generation != self.generation
            || (source.next >= source.retained.len() && source.body.is_end_stream())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, StreamBody};

    fn request(parts: &[usize]) -> Request<Body> {
        let frames: Vec<_> =
            parts.iter().map(|len| Ok::<_, Status>(Frame::data(Bytes::from(vec![7; *len])))).collect();
        Request::new(Body::new(StreamBody::new(tokio_stream::iter(frames))))
    }

    async fn read(request: &mut Request<Body>) -> usize {
        let frame = request.body_mut().frame().await.expect("a frame").expect("read");
        frame.into_data().expect("data").len()
    }

    async fn rest(request: impl Into<Box<Request<Body>>>) -> usize {
        request.into().into_body().collect().await.expect("read").to_bytes().len()
    }

    #[tokio::test]
    async fn a_small_body_is_sent_again_from_its_start_and_only_once_at_a_time() {
        let mut first = request(&[3, 4, 5]);
        let replay = Replay::of(&mut first);
        assert_eq!((read(&mut first).await, read(&mut first).await), (3, 4));
        let mut second = replay.rewind().expect("whole");
        assert_eq!(read(&mut second).await, 3);
        assert_eq!(rest(first).await, 0, "the one before reads no more");
        // After the response, nothing is retained, and nothing is lost.
        drop(replay);
        assert_eq!(rest(second).await, 9);
    }

    #[tokio::test]
    async fn a_waiting_request_is_read_up_to_a_limit_but_sent_again_beyond_it() {
        let mut first = request(&[RETAINED_MAX; 40]);
        let replay = Replay::for_queue(&mut first);
        assert!(futures_util::FutureExt::now_or_never(replay.read_ahead()).is_none());
        let source = replay.source.clone();
        assert_eq!(lock(&source).charge.bytes(), READ_AHEAD_MAX);
        assert_eq!(rest(first).await, 40 * RETAINED_MAX);
        let second = replay.rewind().expect("whole");
        drop(replay);
        assert_eq!(rest(second).await, 40 * RETAINED_MAX);
        assert_eq!(lock(&source).charge.bytes(), 0);
    }

    #[tokio::test]
    async fn a_request_under_a_queue_is_kept_up_to_8_mib() {
        let mut first = request(&[1 << 20; 9]);
        let replay = Replay::for_queue(&mut first);
        for _ in 0..8 {
            read(&mut first).await;
        }
        let second = replay.rewind().expect("whole");
        assert_eq!(rest(second).await, 9 << 20);
        assert!(replay.rewind().is_none());
    }

    #[tokio::test]
    async fn a_large_body_passes_once_and_whole() {
        let mut first = request(&[RETAINED_MAX, 1, 1]);
        let replay = Replay::of(&mut first);
        assert_eq!(read(&mut first).await, RETAINED_MAX);
        assert!(replay.rewind().is_some(), "up to the limit it can");
        // Many small pieces take more memory than their bytes.
        let mut first = request(&[1; RETAINED_MAX / PIECE_MIN + 1]);
        let replay = Replay::of(&mut first);
        for _ in 0..RETAINED_MAX / PIECE_MIN {
            read(&mut first).await;
        }
        assert!(replay.rewind().is_some());
        let mut first = request(&[1; RETAINED_MAX / PIECE_MIN + 1]);
        let replay = Replay::of(&mut first);
        assert_eq!(rest(first).await, RETAINED_MAX / PIECE_MIN + 1);
        assert!(replay.rewind().is_none());
        let mut first = request(&[RETAINED_MAX, 1, 1]);
        let replay = Replay::of(&mut first);
        assert_eq!((read(&mut first).await, read(&mut first).await), (RETAINED_MAX, 1));
        assert!(replay.rewind().is_none());
        assert_eq!(rest(first).await, 1);
    }
}
