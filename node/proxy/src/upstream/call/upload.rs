//! How far the body of an HTTP request has got. hyper sends it in a task of its own, and reports no progress.

use super::request_cut_off;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use p2p_transport::error::{Fault, Reason};
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::sync::SetOnce;
use tonic::{Code, Status, body::Body};

#[derive(Debug)]
pub(super) enum UploadEnd {
    Complete,
    /// The body was cut or refused, and the call ends with this status. hyper then closes the connection, for which the server
    /// must not be blamed.
    Failed(Status),
    /// hyper has dropped the body before its end.
    ServerClosed,
}

/// The status of a call whose request body has failed with `error`.
pub(super) fn status_of_failure(error: &Status) -> Status {
    if error.code() == Code::InvalidArgument {
        Fault::new(Reason::InvalidArgument, error.message()).to_status()
    } else {
        request_cut_off()
    }
}

/// A handle from which the end of a request body can be read. It holds `None` for a request without a body.
#[derive(Clone, Default)]
pub(super) struct Upload(Option<Arc<SetOnce<UploadEnd>>>);

impl Upload {
    /// Follows `body`, whose `length` may be known.
    pub(super) fn watch(body: &mut Body, length: Option<u64>) -> Self {
        if body.is_end_stream() {
            return Self(None);
        }
        let end = Arc::new(SetOnce::new());
        *body = Body::new(WatchedBody { body: std::mem::take(body), remaining: length, end: end.clone() });
        Self(Some(end))
    }

    /// How the upload has ended; `None` while it runs. A request without a body is complete.
    pub(super) fn end(&self) -> Option<&UploadEnd> {
        match &self.0 {
            Some(end) => end.get(),
            None => Some(&UploadEnd::Complete),
        }
    }

    pub(super) async fn ended(&self) {
        if let Some(end) = &self.0 {
            end.wait().await;
        }
    }
}

/// A request body that reports its end.
struct WatchedBody {
    body: Body,
    /// The bytes still to come, if the length is known. hyper does not poll again after the last of them.
    remaining: Option<u64>,
    end: Arc<SetOnce<UploadEnd>>,
}

impl WatchedBody {
    /// Subtracts `frame` from the remaining bytes. Returns the end of the upload if this frame is the last.
    fn record_frame(&mut self, frame: &Frame<Bytes>) -> Option<UploadEnd> {
        // A frame without data has the trailers.
        let Some(data) = frame.data_ref() else { return Some(UploadEnd::Complete) };
        let remaining = self.remaining.as_mut()?;
        *remaining = remaining.saturating_sub(data.len() as u64);
        if *remaining == 0 { Some(UploadEnd::Complete) } else { None }
    }
}

impl HttpBody for WatchedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let end = match &frame {
            Some(Ok(frame)) => self.record_frame(frame),
            Some(Err(error)) => Some(UploadEnd::Failed(status_of_failure(error))),
            None => Some(UploadEnd::Complete),
        };
        if let Some(end) = end {
            self.end.set(end).ok();
        }
        Poll::Ready(frame)
    }
}

impl Drop for WatchedBody {
    fn drop(&mut self) {
        // This has no effect if the body has ended before.
        self.end.set(UploadEnd::ServerClosed).ok();
    }
}
