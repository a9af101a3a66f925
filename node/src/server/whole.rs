//! Request bodies: an aborted one counts against its connection, an unread one is drained.

use super::admission::Activity;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

/// Maximum size of an unread body that is drained before the response is sent, in bytes.
const DRAINED_MAX: usize = 64 * 1024;
/// Timeout for draining it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The body of an HTTP/1 request. If it breaks off, the client is the cause: it cancelled the call, violated HTTP, or is gone.
#[derive(Debug)]
pub struct WholeBody {
    inner: Incoming,
    activity: Activity,
    began: u64,
}

impl WholeBody {
    pub(super) fn new(inner: Incoming, activity: Activity) -> Self {
        let began = activity.now();
        Self { inner, activity, began }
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
        let frame = Pin::new(&mut this.inner).poll_frame(context);
        if matches!(frame, Poll::Ready(Some(Err(_)))) {
            this.activity.broke_off(this.began);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Drains a small body that was not read. A response sent before the request has ended resets its stream, and some clients,
/// curl among them, then report an error instead of the response.
pub(super) async fn drain(body: tonic::body::Body) {
    let small = http_body_util::Limited::new(body, DRAINED_MAX);
    let read = http_body_util::BodyExt::collect(small);
    if tokio::time::timeout(DRAIN_TIMEOUT, read).await.is_err() {
        tracing::debug!("the body of a refused request did not end");
    }
}
