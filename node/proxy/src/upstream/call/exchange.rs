//! The end of an HTTP exchange. A server may accept an upload before it has read it (RFC 9110 § 7.5), so the call lasts until
//! both bodies have ended.

use super::{
    CallSlot,
    hold::Hold,
    upload::{Upload, UploadEnd},
};
use crate::upstream::connection::http_client::ServerConnection;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame};
use http_body_util::StreamBody;
use p2p_transport::{
    error::{Reason, trailers_of},
    http_call::EARLY_END,
    status,
};
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};
use tonic::{Status, body::Body};

/// The `grpc-status` of a call that has succeeded.
const GRPC_OK: &str = "0";

/// What the head of a response means for an upload that is still running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestOfUpload {
    /// The server has declined the upload, so the call does not wait for it.
    Refused,
    /// The server gets the upload, but has announced that it may close first (RFC 9112 § 9.5), or has no use for a body.
    Optional,
    /// The call fails unless the server gets the whole upload.
    Required,
}

/// The resources of an HTTP request, which are released once both bodies have ended.
pub(super) struct Exchange {
    pub(super) slot: CallSlot,
    pub(super) connection: ServerConnection,
    pub(super) upload: Upload,
    pub(super) rest: RestOfUpload,
    /// Kept only for its `Drop`, which fails a request body that is still held back.
    pub(super) _hold: Option<Hold>,
}

impl Exchange {
    /// Ties the exchange to `messages`, the body of the call's response, so that both end together.
    pub(super) fn attach(self, messages: Body) -> Body {
        Body::new(ResponseBody { messages, exchange: Some(self) })
    }

    /// Whether the upload is not complete, and the server has not refused the rest.
    fn awaits_upload(&self) -> bool {
        let is_uploaded = matches!(self.upload.end(), Some(UploadEnd::Complete));
        !is_uploaded && self.rest != RestOfUpload::Refused
    }

    /// The trailers of the call, given those of a complete response. An upload that has broken off replaces them only if it was
    /// required. The connection returns to the pool only after a complete upload.
    fn finish(self, trailers: HeaderMap) -> HeaderMap {
        let upstream = &self.slot.upstream;
        match (self.upload.end(), self.rest) {
            (Some(UploadEnd::Complete), _) => {
                upstream.channel.connector().http.release(self.connection);
                trailers
            }
            (None, _) | (_, RestOfUpload::Refused | RestOfUpload::Optional) => trailers,
            (Some(UploadEnd::Failed(status)), RestOfUpload::Required) => trailers_of(status.clone()),
            (Some(UploadEnd::ServerClosed), RestOfUpload::Required) => {
                upstream.metrics.call_failed("lost");
                let message = "accepted an upload, but closed the connection before its end";
                upstream.fault(Reason::UpstreamInvalid, message).to_trailers()
            }
        }
    }

    /// The end of a response whose upload is still running. The client may be waiting for the end of the response, so it gets
    /// that now. The call's trailers follow once the upload has ended.
    fn finish_later(self, trailers: HeaderMap) -> Body {
        // The server's own trailers can only travel with the status, so a response that has such trailers cannot end early.
        let has_only_status = trailers.len() == 1;
        let early_end = if has_only_status { Some(Frame::data(EARLY_END)) } else { None };
        let status = stream::once(async move {
            self.upload.ended().await;
            Frame::trailers(self.finish(trailers))
        });
        Body::new(StreamBody::new(stream::iter(early_end).chain(status).map(Ok::<_, Status>)))
    }
}

/// Passes on `messages`, but holds back the trailers of a complete response until an upload that was not refused has ended.
struct ResponseBody {
    messages: Body,
    exchange: Option<Exchange>,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frame) = ready!(Pin::new(&mut self.messages).poll_frame(context)?) else {
            return Poll::Ready(None);
        };
        let mut trailers = match frame.into_trailers() {
            Ok(trailers) => trailers,
            Err(data_frame) => return Poll::Ready(Some(Ok(data_frame))),
        };
        // After an error status, the exchange is taken and dropped, so its connection is not used again.
        let is_complete = status::code(&trailers).is_some_and(|code| code == GRPC_OK);
        if let Some(exchange) = self.exchange.take()
            && is_complete
        {
            if exchange.awaits_upload() {
                self.messages = exchange.finish_later(trailers);
                return self.poll_frame(context);
            }
            trailers = exchange.finish(trailers);
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_end_stream()
    }
}
