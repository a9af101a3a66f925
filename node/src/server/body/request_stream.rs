//! Request bodies of streams: end when the call is withdrawn, for example because its token was revoked or it is idle.

use super::idle::Activity;
use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use p2p_auth::CancellationFuture;
use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};
use tonic::{Status, body::Body};

/// The messages that a caller streams to a method. The handler may keep reading after the response has ended, so without this
/// wrapper a caller that was cut off could go on sending.
pub(in crate::server) struct RequestStreamBody {
    inner: Body,
    withdrawn: Option<CancellationFuture>,
    activity: Activity,
}

impl RequestStreamBody {
    pub(in crate::server) fn new(inner: Body, withdrawn: CancellationFuture, activity: Activity) -> Self {
        Self { inner, withdrawn: Some(withdrawn), activity }
    }
}

impl fmt::Debug for RequestStreamBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestStreamBody").finish_non_exhaustive()
    }
}

impl HttpBody for RequestStreamBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if let Some(withdrawn) = &mut this.withdrawn
            && let Poll::Ready(fault) = withdrawn.as_mut().poll(context)
        {
            this.withdrawn = None;
            this.inner = Body::empty();
            return Poll::Ready(Some(Err(fault.to_status())));
        }
        let frame = Pin::new(&mut this.inner).poll_frame(context);
        if frame.is_ready() {
            this.activity.record_request_message();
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

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{BodyExt as _, StreamBody};
    use p2p_transport::error::{Fault, Reason};

    #[tokio::test]
    async fn a_request_stream_ends_with_its_token_even_while_it_is_silent() {
        let (revoke, revoked) = tokio::sync::oneshot::channel::<()>();
        let withdrawn: CancellationFuture = Box::pin(async move {
            drop(revoked.await);
            Fault::new(Reason::Unauthenticated, "the access token is revoked")
        });
        let first = std::iter::once(Ok::<_, Status>(Frame::data(Bytes::from_static(b"x"))));
        let endless = futures_util::StreamExt::chain(
            futures_util::stream::iter(first),
            futures_util::stream::pending(),
        );
        let mut body =
            RequestStreamBody::new(Body::new(StreamBody::new(endless)), withdrawn, Activity::default());
        assert!(body.frame().await.expect("more").expect("a frame").is_data());
        drop(revoke);
        let status = body.frame().await.expect("more").expect_err("an end");
        assert_eq!(
            (status.code(), status.message()),
            (tonic::Code::Unauthenticated, "the access token is revoked")
        );
        assert!(body.frame().await.is_none());
    }
}
