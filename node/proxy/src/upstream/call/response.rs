//! Turns the response of a process into the caller's response, which is always gRPC and always ends with a status.

use super::CallPermit;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header, response::Parts};
use http_body::{Body as HttpBody, Frame};
use p2p_transport::{connection::ResponseBody, error::trailers_of};
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};
use tonic::Status;

pub(super) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// The prefix of headers that only nodes may set.
const NODE_HEADER_PREFIX: &str = "p2p-";
/// How much of a wrong content type an error message quotes, in bytes.
const QUOTED_CONTENT_TYPE_MAX: usize = 64;

/// The caller's response for the `response` of the process. A response with a body keeps `permit` until the body has ended.
pub(super) fn pass_on(response: Response<ResponseBody>, permit: CallPermit) -> Response<UpstreamBody> {
    let (mut head, body) = response.into_parts();
    strip_node_headers(&mut head.headers);
    let has_status = has_grpc_status(&head.headers);

    // 1. The response is not gRPC. If it has a gRPC status all the same, that status takes precedence over the HTTP status.
    if let Some(mismatch) = grpc_mismatch(head.status, &head.headers) {
        if !has_status {
            return permit.upstream().report_not_grpc(head.status, &mismatch).into_http();
        }
        repair_head(&mut head);
        return without_body(head);
    }

    // 2. The response has no body, so its status belongs in the headers ("Trailers-Only").
    if body.is_end_stream() {
        if !has_status {
            return permit.upstream().report_missing_status().to_status().into_http();
        }
        return without_body(head);
    }

    // 3. A body follows. A status in the headers would end the call for the client, so it is set aside until the body ends.
    let early_status = if has_status { Some(Box::new(take_status(&mut head.headers))) } else { None };
    let open = OpenBody { body, permit, early_status };
    Response::from_parts(head, UpstreamBody { open: Some(open) })
}

fn has_grpc_status(headers: &HeaderMap) -> bool {
    p2p_transport::status::code(headers).is_some()
}

/// Makes `head` the head of a gRPC response without a body.
fn repair_head(head: &mut Parts) {
    head.status = StatusCode::OK;
    head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    head.headers.remove(header::CONTENT_LENGTH);
}

fn without_body(head: Parts) -> Response<UpstreamBody> {
    Response::from_parts(head, UpstreamBody { open: None })
}

/// Moves the headers that make up a gRPC status out of `headers`.
fn take_status(headers: &mut HeaderMap) -> HeaderMap {
    let mut status = HeaderMap::new();
    for name in [GRPC_STATUS, Status::GRPC_MESSAGE, Status::GRPC_STATUS_DETAILS] {
        if let Some(value) = headers.remove(&name) {
            status.insert(name, value);
        }
    }
    status
}

/// Removes headers that only nodes may set, so that an upstream cannot impersonate a node.
pub(super) fn strip_node_headers(headers: &mut HeaderMap) {
    let names: Vec<HeaderName> =
        headers.keys().filter(|name| name.as_str().starts_with(NODE_HEADER_PREFIX)).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Describes how a response differs from gRPC; `None` if it is gRPC (gRPC over HTTP/2, "Responses").
pub(super) fn grpc_mismatch(status: StatusCode, headers: &HeaderMap) -> Option<String> {
    if status != StatusCode::OK {
        return Some(format!("answered HTTP {} instead of gRPC", status.as_u16()));
    }
    let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if is_grpc_content_type(content_type) {
        return None;
    }
    let quoted = &content_type[..content_type.len().min(QUOTED_CONTENT_TYPE_MAX)];
    Some(format!("answered {:?} instead of application/grpc", String::from_utf8_lossy(quoted)))
}

/// Whether `content_type` is `application/grpc`, alone or with a suffix (`+proto`) or parameters. `application/grpc-web` is not.
fn is_grpc_content_type(content_type: &[u8]) -> bool {
    let Some(rest) = content_type.strip_prefix(b"application/grpc") else { return false };
    rest.is_empty() || rest.starts_with(b"+") || rest.starts_with(b";")
}

/// Passes on an upstream's body as it arrives. If it breaks or ends without a status, the caller gets trailers that say so: a
/// reset stream would look like a defect of this node.
#[derive(Debug, Default)]
pub(crate) struct UpstreamBody {
    /// `None` once the body has ended, which frees the call's slot and stream.
    open: Option<OpenBody>,
}

/// A response body that has not ended yet.
#[derive(Debug)]
struct OpenBody {
    body: ResponseBody,
    permit: CallPermit,
    /// A status that came in the headers. It becomes the call's status only if neither data nor trailers follow.
    early_status: Option<Box<HeaderMap>>,
}

impl OpenBody {
    /// Forgets the early status once the process sends data, since that status has not ended the call.
    fn record_data(&mut self, data_frame: &Frame<Bytes>) {
        if data_frame.data_ref().is_some_and(|data| !data.is_empty()) {
            self.early_status = None;
        }
    }

    /// The caller's trailers if the process has sent `trailers`, which must have a status.
    fn end_with_trailers(&self, mut trailers: HeaderMap) -> HeaderMap {
        if !has_grpc_status(&trailers) {
            return self.permit.upstream().report_missing_status().to_trailers();
        }
        strip_node_headers(&mut trailers);
        trailers
    }

    /// The caller's trailers if the stream has ended without trailers.
    fn end_without_trailers(&mut self) -> HeaderMap {
        match self.early_status.take() {
            Some(status) => *status,
            None => self.permit.upstream().report_missing_status().to_trailers(),
        }
    }

    /// The caller's trailers if the stream has broken with `error`.
    fn end_with_error(&mut self, error: &h2::Error) -> HeaderMap {
        match self.early_status.take() {
            Some(status) => *status,
            None => trailers_of(self.permit.upstream().report_broken_stream(error)),
        }
    }
}

impl HttpBody for UpstreamBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let Some(open) = &mut self.open else { return Poll::Ready(None) };
        let trailers = match ready!(Pin::new(&mut open.body).poll_frame(context)) {
            Some(Ok(frame)) => match frame.into_trailers() {
                Ok(trailers) => open.end_with_trailers(trailers),
                Err(data_frame) => {
                    open.record_data(&data_frame);
                    return Poll::Ready(Some(Ok(data_frame)));
                }
            },
            Some(Err(error)) => open.end_with_error(&error),
            None => open.end_without_trailers(),
        };
        self.open = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.open.is_none()
    }
}
