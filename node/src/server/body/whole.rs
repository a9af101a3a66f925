//! Request bodies: an aborted body is recorded as a reset, because a connection may cancel only so many calls. An unread body is
//! drained, because its client might otherwise miss the response.

use crate::server::connection::admission::CallCounter;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

/// Maximum size of an unread body that is drained before the response is sent, in bytes.
const DRAINED_MAX: usize = 64 * 1024;
/// Timeout for draining an unread body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// For how long the rest of an HTTP/1 request is discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest wait for each further part of that rest.
const DISCARD_DELAY_MAX: Duration = Duration::from_secs(2);

/// The body of an HTTP/1 request. If it breaks off, the client is the cause: it cancelled the call, violated HTTP, or is gone.
#[derive(Debug)]
pub struct WholeBody {
    /// `None` once the body has ended.
    inner: Option<Incoming>,
    /// `None` in `p2pctl services connect`, which uses this body too, but counts no calls.
    call: Option<CountedCall>,
}

/// The call that a body belongs to.
#[derive(Debug)]
struct CountedCall {
    /// The call counter of its connection.
    calls: CallCounter,
    /// When the body began, by [`CallCounter::age_ms`].
    began_ms: u64,
}

impl WholeBody {
    pub(in crate::server) fn new(inner: Incoming, calls: CallCounter) -> Self {
        let began_ms = calls.age_ms();
        Self { inner: Some(inner), call: Some(CountedCall { calls, began_ms }) }
    }
}

impl From<Incoming> for WholeBody {
    fn from(inner: Incoming) -> Self {
        Self { inner: Some(inner), call: None }
    }
}

impl Body for WholeBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        let frame = Pin::new(inner).poll_frame(context);
        if matches!(frame, Poll::Ready(Some(Err(_)) | None)) {
            this.inner = None;
        }
        if let (Poll::Ready(Some(Err(_))), Some(call)) = (&frame, &this.call) {
            call.calls.record_client_reset(call.began_ms);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}

/// Discards the rest while the response is sent. Otherwise hyper closes the connection without notice, and a client that reads
/// only after it has written gets a reset in place of the response.
impl Drop for WholeBody {
    fn drop(&mut self) {
        let Some(mut rest) = self.inner.take() else { return };
        if rest.is_end_stream() {
            return;
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        // The rest is counted as a call in flight on its connection, but not as a cancelled call.
        let mut call_guard = self.call.as_ref().map(|call| call.calls.begin());
        if let Some(call_guard) = &mut call_guard {
            call_guard.mark_responded();
        }
        runtime.spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
            let _call_guard = call_guard;
            while let Ok(Some(Ok(_))) = tokio::time::timeout(DISCARD_DELAY_MAX, rest.frame()).await {}
        }));
    }
}

/// Drains a small body that was not read. A response sent before the request has ended resets its stream, and some clients,
/// curl among them, then report an error instead of the response.
pub(in crate::server) async fn drain(body: tonic::body::Body) {
    let small = http_body_util::Limited::new(body, DRAINED_MAX);
    let read = small.collect();
    if tokio::time::timeout(DRAIN_TIMEOUT, read).await.is_err() {
        tracing::debug!("the body of a refused request did not end");
    }
}
