//! Bodies of traced requests and responses.

use super::Span;
use bytes::Bytes;
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::{
    pin::Pin,
    task::{Context, Poll},
};
use tonic::{Status, body::Body};

/// A body that is part of a trace.
struct TracedBody {
    body: Body,
    /// Ends with the body.
    span: Option<Span>,
    /// Entered while the body is polled, so that log lines belong to it.
    log: tracing::Span,
}

impl Span {
    /// Ends the span with `response`, and records its status.
    pub fn end_with_response(mut self, response: Response<Body>) -> Response<Body> {
        self.record_http(response.headers());
        self.record_grpc_status(response.headers());
        if response.body().is_end_stream() {
            return response;
        }
        response.map(|body| Body::new(TracedBody { body, span: Some(self), log: tracing::Span::none() }))
    }
}

/// Attributes log lines written while `body` is polled to the span `log`.
pub fn with_log_span(body: Body, log: tracing::Span) -> Body {
    if body.is_end_stream() { body } else { Body::new(TracedBody { body, span: None, log }) }
}

impl HttpBody for TracedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let _entered = this.log.enter();
        let polled = Pin::new(&mut this.body).poll_frame(context);
        if let (Poll::Ready(frame), Some(span)) = (&polled, &mut this.span) {
            match frame {
                // A data frame leaves the span open. Trailers, an error and the end of the body close it.
                Some(Ok(frame)) => match frame.trailers_ref() {
                    Some(trailers) => span.record_grpc_status(trailers),
                    None => return polled,
                },
                Some(Err(status)) => span.record_status(status.code()),
                None => {}
            }
            this.span = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
