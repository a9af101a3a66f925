//! Bodies on the streams of an upstream connection, under HTTP/2 flow control.

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt as _;
use p2p_peer::liveness::{Liveness, beside};
use std::{
    future::{pending, poll_fn},
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;

/// How long an upload waits for window before it counts as stalled.
const STALLED_AFTER: Duration = Duration::from_millis(100);

/// Resets a stream whose request did not reach its end, so that the process cannot take a part for the whole.
struct Upload {
    stream: SendStream<Bytes>,
    complete: bool,
}

impl Drop for Upload {
    fn drop(&mut self) {
        if !self.complete {
            self.stream.send_reset(h2::Reason::CANCEL);
        }
    }
}

/// Sends `body`, holding `stalled` while the process does not read. Failures show in the response.
pub(super) async fn upload(body: Body, stream: SendStream<Bytes>, stalled: Weak<()>) {
    let mut upload = Upload { stream, complete: false };
    upload.complete = copy(body, &mut upload.stream, stalled).await.is_some();
    drop(upload);
}

async fn copy(mut body: Body, stream: &mut SendStream<Bytes>, stalled: Weak<()>) -> Option<()> {
    while let Some(frame) = body.frame().await {
        let data = match frame.ok()?.into_data() {
            Ok(data) if data.is_empty() => continue,
            Ok(data) => data,
            Err(frame) => return stream.send_trailers(frame.into_trailers().ok()?).ok(),
        };
        // h2 buffers what exceeds the window, so this bounds its buffer to one frame.
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            let stall = async {
                tokio::time::sleep(STALLED_AFTER).await;
                let _stalled = stalled.upgrade();
                pending().await
            };
            beside(stall, poll_fn(|context| stream.poll_capacity(context))).await?.ok()?;
        }
        if body.is_end_stream() {
            return stream.send_data(data, true).ok();
        }
        stream.send_data(data, false).ok()?;
    }
    stream.send_data(Bytes::new(), true).ok()
}

/// The body of a response. Dropping it cancels the call.
#[derive(Debug)]
pub(super) struct ResponseBody {
    stream: RecvStream,
    liveness: Arc<Liveness>,
    _upload: Option<AbortOnDropHandle<()>>,
}

impl ResponseBody {
    pub(super) fn new(
        stream: RecvStream,
        liveness: Arc<Liveness>,
        upload: Option<AbortOnDropHandle<()>>,
    ) -> Self {
        Self { stream, liveness, _upload: upload }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        while let Some(data) = ready!(self.stream.poll_data(context)?) {
            self.liveness.received();
            // Passing empty frames on would make the next node close its connection at the 101st that ends nothing.
            if !data.is_empty() {
                // Fails only if the stream has ended.
                self.stream.flow_control().release_capacity(data.len()).ok();
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
        }
        Poll::Ready(ready!(self.stream.poll_trailers(context)?).map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}
