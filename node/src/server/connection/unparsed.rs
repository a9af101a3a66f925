//! The response to an HTTP/1 head that cannot be parsed.
//!
//! hyper responds to such a head itself, with a status and no body, and offers no hook to say more. This wrapper adds the problem
//! document that all other errors have. It recognizes the response by its status and `content-length: 0`, which no response of
//! ours combines. hyper writes nothing after it. An HTTP service may send the same bytes, so its connections pass unchanged.

use crate::gateway::secure;
use http::{StatusCode, header};
use p2p_transport::{
    error::{Fault, Reason},
    head::HEAD_MAX,
};
use serde_json::json;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Wraps the `stream` on which hyper speaks HTTP/1, and replaces hyper's bare error responses.
#[derive(Debug)]
pub(super) struct ProblemWriter<S> {
    stream: S,
    /// What remains to be sent of the response in place of hyper's.
    response: Vec<u8>,
    /// Whether the connection has carried a request for an HTTP service. `None` if it cannot carry such requests.
    has_forwarded: Option<Arc<AtomicBool>>,
}

impl<S: AsyncWrite + Unpin> ProblemWriter<S> {
    pub(super) fn new(stream: S, has_forwarded: Option<Arc<AtomicBool>>) -> Self {
        Self { stream, response: Vec::new(), has_forwarded }
    }

    /// Writes what remains of the replacement response.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.response.is_empty() {
            let sent = ready!(Pin::new(&mut self.stream).poll_write(context, &self.response))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.response.drain(..sent);
        }
        Poll::Ready(Ok(()))
    }
}

/// Adds a problem document to hyper's response to a head that it cannot parse. `None` if `bytes` are any other response.
fn with_problem(bytes: &[u8]) -> Option<Vec<u8>> {
    // "HTTP/1.1 400 Bad Request"
    let status = StatusCode::from_bytes(bytes.strip_prefix(b"HTTP/1.")?.get(2..5)?).ok()?;
    let fault = match status {
        StatusCode::BAD_REQUEST => {
            Fault::new(Reason::InvalidArgument, "the head of the request is not valid HTTP/1.1")
        }
        StatusCode::URI_TOO_LONG | StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => Fault::new(
            Reason::HeadersTooLarge,
            format!("the head of the request is too large; {HEAD_MAX} bytes and 100 headers are allowed"),
        ),
        _ => return None,
    };
    let (before, after) = std::str::from_utf8(bytes).ok()?.split_once("content-length: 0\r\n")?;
    let mut problem = fault.to_problem();
    // 414 has no reason of its own.
    problem["title"] = json!(status.canonical_reason());
    problem["status"] = json!(status.as_u16());
    let problem = problem.to_string();
    let (head, _body) = fault.into_http().into_parts();
    let mut headers = head.headers;
    secure(&mut headers);
    headers.insert(header::CONTENT_LENGTH, problem.len().into());
    let mut response = before.as_bytes().to_vec();
    for (name, value) in &headers {
        response.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    response.extend([after, &problem].concat().into_bytes());
    Some(response)
}

impl<S: AsyncRead + Unpin> AsyncRead for ProblemWriter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ProblemWriter<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let is_own = this.has_forwarded.as_ref().is_none_or(|flag| !flag.load(Ordering::Relaxed));
        if is_own && let Some(response) = with_problem(bytes) {
            // hyper's response is reported as written. The next flush sends the replacement.
            this.response = response;
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut this.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match buffers {
            [head] => self.poll_write(context, head),
            _ => Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, buffers),
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_send(context))?;
        Pin::new(&mut this.stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_send(context))?;
        Pin::new(&mut this.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::{body::Incoming, server::conn::http1, service::service_fn};
    use hyper_util::rt::TokioIo;
    use serde_json::Value;
    use std::future::ready;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// Everything that a server sends after `requests`. It responds to each request that can be parsed with 400 and `ours`.
    async fn responses(requests: &str) -> String {
        // Too small for a whole response.
        let (client, server) = tokio::io::duplex(256);
        let service = service_fn(|_: Request<Incoming>| {
            let mut response = Response::new(Full::new(Bytes::from_static(b"ours")));
            *response.status_mut() = StatusCode::BAD_REQUEST;
            ready(Ok::<_, !>(response))
        });
        let serving =
            http1::Builder::new().serve_connection(TokioIo::new(ProblemWriter::new(server, None)), service);
        let ((mut read, mut write), mut text) = (tokio::io::split(client), String::new());
        let (served, _sent, received) =
            tokio::join!(serving, write.write_all(requests.as_bytes()), read.read_to_string(&mut text));
        assert!(served.expect_err("the last one is malformed").is_parse());
        received.expect("text");
        text
    }

    fn is_explained(response: &str, status: u16, reason: &str) {
        let (head, body) = response.split_once("\r\n\r\n").expect("a head");
        assert!(head.starts_with(&format!("HTTP/1.1 {status} ")), "{head}");
        let length = format!("content-length: {}", body.len());
        for line in [
            "connection: close",
            "content-type: application/problem+json",
            "x-content-type-options: nosniff",
            &length,
        ] {
            assert!(head.lines().any(|own| own == line), "{line} is missing from {head}");
        }
        let problem: Value = serde_json::from_str(body).expect("a problem document");
        assert_eq!((&problem["status"], &problem["reason"]), (&json!(status), &json!(reason)));
    }

    #[tokio::test]
    async fn a_head_that_cannot_be_parsed_gets_a_problem_document() {
        let malformed = responses("GET / HTTP/1.1\r\nno header at all\r\n\r\n").await;
        is_explained(&malformed, 400, "INVALID_ARGUMENT");
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "x: y\r\n".repeat(101));
        is_explained(&responses(&many).await, 431, "HEADERS_TOO_LARGE");
        let long = format!("GET /{} HTTP/1.1\r\nhost: x\r\n\r\n", "x".repeat(70_000));
        is_explained(&responses(&long).await, 414, "HEADERS_TOO_LARGE");
    }

    #[tokio::test]
    async fn our_own_responses_stay_as_they_are() {
        let both = responses("GET / HTTP/1.1\r\nhost: x\r\n\r\nnonsense\r\n\r\n").await;
        let (ours, last) = both.split_once("\r\n\r\nours").expect("our body");
        assert!(ours.contains("\r\ncontent-length: 4\r\n") && !ours.contains("problem+json"), "{ours}");
        is_explained(last, 400, "INVALID_ARGUMENT");
    }
}
