//! Sends the response to an HTTP/2 request, under flow control.

use crate::server::{ResponseBody, stack::kind::grpc_media_type};
use bytes::Bytes;
use h2::{Reason, server::SendResponse};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::Body as _;
use p2p_transport::flow::BodySender;
use std::{future::poll_fn, pin::pin, task::Poll, time::SystemTime};

/// Runs `handle`, and sends its response. Both end as soon as the client resets the stream or the connection closes.
///
/// It takes a function, because the task would store a future twice: as its argument, and while awaiting it.
pub(in crate::server) async fn respond<F: Future<Output = Response<ResponseBody>>>(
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
    let Some((mut sender, mut body)) = response.and_then(|response| send_head(response, &mut responder))
    else {
        return;
    };
    let sent = poll_fn(|context| match sender.poll_send(context, &mut body) {
        // A sender that waits for window does not poll the body, so the deadline is checked here.
        Poll::Pending if sender.is_blocked() => {
            body.poll_overdue(context).map(|trailers| sender.end(trailers))
        }
        sent @ (Poll::Ready(_) | Poll::Pending) => sent,
    });
    if sent.await.is_err() {
        sender.reset(Reason::INTERNAL_ERROR);
    }
}

/// Sends the headers. `None` if nothing follows them.
fn send_head(
    response: Response<ResponseBody>,
    responder: &mut SendResponse<Bytes>,
) -> Option<(BodySender, ResponseBody)> {
    let (mut head, body) = response.into_parts();
    let is_last = body.is_end_stream();
    remove_connection_headers(&mut head.headers);
    if grpc_media_type(&head.headers).is_none() {
        // An empty body may belong to a response to HEAD or a 204, whose length is not that of the body.
        let length = if is_last { None } else { body.size_hint().exact() };
        add_http_headers(&mut head.headers, length);
    }
    let Ok(stream) = responder.send_response(Response::from_parts(head, ()), is_last) else {
        responder.send_reset(Reason::INTERNAL_ERROR);
        return None;
    };
    if is_last { None } else { Some((BodySender::new(stream), body)) }
}

/// Removes the headers of HTTP/1 connections. h2 refuses them (RFC 9113 § 8.2.2), and a service in this process may have set
/// some.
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

/// Adds the headers that HTTP expects of a response, and gRPC does not (RFC 9110 § 6.6.1, § 8.6).
fn add_http_headers(headers: &mut HeaderMap, length: Option<u64>) {
    if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())) {
        headers.entry(header::DATE).or_insert(date);
    }
    if let Some(length) = length {
        headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
    }
}
