//! Sends the response to an HTTP/2 request, under flow control.

use crate::server::{AnswerBody, kind::grpc_media_type};
use bytes::Bytes;
use h2::{Reason, SendStream, server::SendResponse};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::Body as _;
use std::{
    future::poll_fn,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::SystemTime,
};

/// Runs `handle`, and sends its response. Both end as soon as the client resets the stream or the connection closes.
///
/// It takes a function, because the task would hold a future twice.
pub(in crate::server) async fn respond<F: Future<Output = Response<AnswerBody>>>(
    mut responder: SendResponse<Bytes>,
    handle: impl FnOnce() -> F,
) {
    let response = {
        let mut handling = pin!(handle());
        poll_fn(|context| match handling.as_mut().poll(context) {
            Poll::Ready(response) => Poll::Ready(Some(response)),
            Poll::Pending => responder.poll_reset(context).map(|_| None),
        })
        .await
    };
    let Some(mut sending) = response.and_then(|response| Sending::begin(response, &mut responder)) else {
        return;
    };
    if poll_fn(|context| sending.poll(context)).await.is_err() {
        sending.stream.send_reset(Reason::INTERNAL_ERROR);
    }
}

/// A body on its way into a stream.
struct Sending {
    body: AnswerBody,
    stream: SendStream<Bytes>,
    /// Data that waits for window.
    waiting: Option<Bytes>,
    has_sent: bool,
}

impl Sending {
    /// Sends the headers. `None` if nothing follows them.
    fn begin(response: Response<AnswerBody>, responder: &mut SendResponse<Bytes>) -> Option<Self> {
        let (mut head, body) = response.into_parts();
        let ends = body.is_end_stream();
        remove_connection_headers(&mut head.headers);
        if grpc_media_type(&head.headers).is_none() {
            add_http_headers(&mut head.headers, body.size_hint().exact().filter(|_| !ends));
        }
        let stream = responder.send_response(Response::from_parts(head, ()), ends);
        let stream = stream.inspect_err(|_| responder.send_reset(Reason::INTERNAL_ERROR)).ok()?;
        (!ends).then_some(Self { body, stream, waiting: None, has_sent: false })
    }

    /// h2 buffers what exceeds the window. Data after the first waits for window, so it buffers at most one frame.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        let ended = || h2::Error::from(Reason::INTERNAL_ERROR);
        loop {
            while self.waiting.is_some() && self.has_sent && self.stream.capacity() == 0 {
                self.stream.reserve_capacity(1);
                if self.stream.capacity() == 0 {
                    ready!(self.stream.poll_capacity(context)).ok_or_else(ended)??;
                }
            }
            if let Some(data) = self.waiting.take() {
                let ends = self.body.is_end_stream();
                self.stream.send_data(data, ends)?;
                self.has_sent = true;
                if ends {
                    return Poll::Ready(Ok(()));
                }
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
                return self.stream.poll_reset(context).map(|_| Ok(()));
            };
            let Some(frame) = frame else { return Poll::Ready(self.stream.send_data(Bytes::new(), true)) };
            match frame.map_err(|_| ended())?.into_data() {
                Ok(data) => self.waiting = Some(data).filter(|data| !data.is_empty()),
                Err(frame) => {
                    return Poll::Ready(self.stream.send_trailers(frame.into_trailers().unwrap_or_default()));
                }
            }
        }
    }
}

/// h2 refuses them (RFC 9113 § 8.2.2), and a service in this process may have set some.
fn remove_connection_headers(headers: &mut HeaderMap) {
    let is_of_connection = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade"
        )
    };
    while let Some(name) = headers.keys().find(is_of_connection).cloned() {
        headers.remove(name);
    }
}

/// What HTTP expects of a response, unlike gRPC (RFC 9110 § 6.6.1, § 8.6).
fn add_http_headers(headers: &mut HeaderMap, length: Option<u64>) {
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        headers.entry(header::DATE).or_insert(date);
    }
    if let Some(length) = length {
        headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
    }
}
