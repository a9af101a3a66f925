//! A TCP connection as one bidirectional call, `NAME/Connect`.
//!
//! The provider dials first, and then sends the response's headers. After them, each message in either direction is some bytes of
//! the connection, and an empty one is the end of that direction. The status is OK once both have ended. Whatever else ends the
//! call resets both sockets, so that nobody takes a part for the whole.
//!
//! If the client's socket fails, the caller ends the request without the empty message, or sends a second one if it has sent that
//! already. Cancelling the call instead would discard the bytes that the server has yet to read.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | both ends of the call |
//! | `messages` | bytes to messages, and back |
//! | `socket` | a socket that is reset unless it ends cleanly |
//! | `keepalive` | detects a vanished host |
//! | `diag` | asks the kernel about a socket |
//! | `owner` | the Unix user at the other end of a loopback connection |

mod diag;
mod keepalive;
pub(crate) mod messages;
mod owner;
mod socket;

pub use keepalive::{Keepalive, is_acknowledged};
pub use messages::fuzz_decoder;
pub use owner::owner;
pub use socket::{Socket, listen};

use crate::status;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderName, HeaderValue, Method, Request, Response, Version, header};
use http_body::{Body as HttpBody, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use messages::{Decoder, Encoder};
use p2p_core::MethodPath;
use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _},
    sync::oneshot,
};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status, body::Body, metadata::GRPC_CONTENT_TYPE};

/// The only method of a TCP service.
pub const METHOD: &str = p2p_core::Protocol::TCP_METHOD;
/// Says that a provider understands a second empty message. One of release 0.2 might reset before its server has read the rest.
const ACCEPTS_ABORT: HeaderName = HeaderName::from_static("p2p-tcp-abort");
/// How long the status waits for the request to end, once both directions have. Sent earlier, it costs a stream reset.
const REQUEST_END_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks the request of a TCP connection, as an extension.
#[derive(Clone, Copy, Debug)]
pub struct IsConnection;

/// Why a connection did not end cleanly.
#[derive(Debug, thiserror::Error)]
pub enum Broken {
    /// The call was refused, or has failed.
    #[error("{}", .0.message())]
    Call(Status),
    /// This side takes no more bytes.
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl Broken {
    /// Whether the client or the server has reset the connection. Many do that in ordinary use.
    pub fn is_by_a_program(&self) -> bool {
        match self {
            Self::Call(status) => is_end_by_a_program(status.code()),
            Self::Write(_) => true,
        }
    }
}

/// Whether the call of a connection ends with `code` if one of its programs closes or resets it.
pub fn is_end_by_a_program(code: Code) -> bool {
    [Code::Ok, Code::Aborted, Code::Cancelled].contains(&code)
}

/// Whether `length` bytes of a call's body have any of its connection, and not only its end.
pub fn has_payload(length: usize) -> bool {
    length > messages::PREFIX
}

fn reset() -> Status {
    Status::aborted("the connection was reset")
}

/// The error with which `trailers` end a call too early.
fn early_end(trailers: Option<&http::HeaderMap>) -> Broken {
    Broken::Call(trailers.and_then(status::read).filter(|it| it.code() != Code::Ok).unwrap_or_else(reset))
}

/// Writes the messages of `body` to `writer` until the empty one. While that waits, `overdue` may end the call with trailers.
pub(crate) async fn copy<B: HttpBody<Data = Bytes, Error = Status> + Unpin>(
    body: &mut B,
    mut writer: impl AsyncWrite + Unpin,
    mut overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<http::HeaderMap>,
) -> Result<(), Broken> {
    let mut decoder = Decoder::default();
    while !decoder.has_ended() {
        let frame = body.frame().await.ok_or_else(|| early_end(None))?.map_err(Broken::Call)?;
        let mut data = frame.into_data().map_err(|frame| early_end(frame.trailers_ref()))?;
        while let Some(bytes) = decoder.next(&mut data).transpose() {
            if decoder.has_ended() {
                writer.shutdown().await?;
            }
            let bytes = bytes.map_err(Broken::Call)?;
            tokio::select! {
                biased;
                written = async { writer.write_all(&bytes).await.and(writer.flush().await) } => written?,
                trailers = poll_fn(|context| overdue(body, context)) => return Err(early_end(Some(&trailers))),
            }
        }
    }
    Ok(writer.shutdown().await?)
}

/// The caller's end: `send`s the request for `path`, and carries the bytes of `reader` and `writer` until both directions have
/// ended. Nothing is read before a provider has accepted the call, so that it can go to another.
///
/// # Errors
///
/// For any other end.
pub async fn call<B, F>(
    path: &MethodPath,
    ends: (impl AsyncRead + Send + Unpin + 'static, impl AsyncWrite + Unpin),
    send: impl FnOnce(Request<Body>) -> F,
    overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<http::HeaderMap>,
) -> Result<(), Broken>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
    F: Future<Output = Result<Response<B>, Status>>,
{
    carry(path, ends, None, send, overdue).await
}

/// [`call`] for a socket. It also ends if the client vanishes, or is gone after its end of input.
///
/// # Errors
///
/// For any end but a clean one of both directions.
pub async fn forward<B, F>(
    path: &MethodPath,
    socket: &Socket,
    send: impl FnOnce(Request<Body>) -> F,
    overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<http::HeaderMap>,
) -> Result<(), Broken>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
    F: Future<Output = Result<Response<B>, Status>>,
{
    tokio::select! {
        ended = carry(path, (socket.clone(), socket.clone()), Some(socket.clone()), send, overdue) => ended?,
        never = socket.watch() => match never {},
    }
    socket.end_cleanly();
    Ok(())
}

async fn carry<B, F>(
    path: &MethodPath,
    (reader, writer): (impl AsyncRead + Send + Unpin + 'static, impl AsyncWrite + Unpin),
    watched: Option<Socket>,
    send: impl FnOnce(Request<Body>) -> F,
    overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<http::HeaderMap>,
) -> Result<(), Broken>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
    F: Future<Output = Result<Response<B>, Status>>,
{
    let (accept, accepted) = oneshot::channel::<()>();
    let (mut accepted, mut encoder) = (Some(accepted), Encoder::new(reader));
    let messages = stream::poll_fn(move |context| {
        if let Some(waiting) = &mut accepted {
            let result = ready!(Pin::new(waiting).poll(context));
            accepted = None;
            result.map_err(|_| reset())?;
        }
        encoder.poll_message(context).map(|next| next.map(|it| Ok::<_, Status>(it.ok())))
    });
    let (downloading, downloaded) = oneshot::channel::<()>();
    let (watch, to_watch) = oneshot::channel::<Option<Socket>>();
    let failure = async move {
        let socket = to_watch.await.ok()??;
        tokio::select! {
            biased;
            _ = downloaded => None,
            () = socket.failed() => Some(Ok(Some(Bytes::from_static(messages::EMPTY)))),
        }
    };
    let messages = messages.chain(stream::once(failure).filter_map(std::future::ready));
    // A failed read ends the request here: the empty message of `failure` would pass for a clean end.
    let messages =
        tokio_stream::StreamExt::map_while(messages, |next| Some(next.transpose()?.map(Frame::data)));
    let mut request = Request::new(Body::new(StreamBody::new(messages.fuse())));
    *request.uri_mut() = path.as_wire().parse().expect("a method is a path");
    (*request.method_mut(), *request.version_mut()) = (Method::POST, Version::HTTP_2);
    request.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    request.extensions_mut().insert(IsConnection);
    let mut body = {
        // Boxed, so that an open connection does not keep the memory that only its start needs.
        let (head, body) = Box::pin(send(request)).await.map_err(Broken::Call)?.into_parts();
        if head.headers.contains_key(Status::GRPC_STATUS) {
            return Err(early_end(Some(&head.headers)));
        }
        watch.send(watched.filter(|_| head.headers.contains_key(ACCEPTS_ABORT))).ok();
        body
    };
    accept.send(()).ok();
    copy(&mut body, writer, overdue).await?;
    drop(downloading);
    final_status(body).await
}

/// Reads the status that follows the empty message.
pub(crate) async fn final_status(
    mut body: impl HttpBody<Data = Bytes, Error = Status> + Unpin,
) -> Result<(), Broken> {
    let last = body.frame().await.transpose().map_err(Broken::Call)?;
    let trailers = last.as_ref().and_then(Frame::trailers_ref);
    match trailers.and_then(status::read) {
        Some(status) if status.code() == Code::Ok => Ok(()),
        Some(_) | None => Err(early_end(trailers)),
    }
}

/// `body`, of either direction, which tells `count` how many bytes of the connection pass.
pub fn counted(body: Body, count: impl Fn(usize) + Send + 'static) -> Body {
    let mut decoder = Decoder::default();
    Body::new(body.map_frame(move |frame| {
        let mut data = frame.data_ref().cloned().unwrap_or_default();
        count(std::iter::from_fn(|| decoder.next(&mut data).ok()?).map(|bytes| bytes.len()).sum());
        frame
    }))
}

/// Writes `request` to `writer`, and then watches it until the other direction is `downloaded`.
pub(crate) async fn upload(
    mut request: Body,
    writer: impl AsyncWrite + Unpin,
    mut downloaded: oneshot::Receiver<()>,
) -> Result<(), Broken> {
    copy(&mut request, writer, |_, _| Poll::Pending).await?;
    let mut rest = std::pin::pin!(async {
        while let Some(frame) = request.frame().await {
            if frame.map_err(Broken::Call)?.data_ref().is_some_and(|data| !data.is_empty()) {
                return Err(Broken::Call(reset()));
            }
        }
        Ok(())
    });
    tokio::select! {
        ended = &mut rest => {
            ended?;
            downloaded.await.ok();
            Ok(())
        }
        _ = &mut downloaded => tokio::time::timeout(REQUEST_END_TIMEOUT, rest).await.unwrap_or(Ok(())),
    }
}

/// The provider's end: the response to `request`, once it has dialled `socket`. `held` is dropped with the response.
pub fn serve(socket: Socket, request: Body, held: impl Send + 'static) -> Response<Body> {
    let watched = socket.clone();
    let watched_upload = move |downloaded| async move {
        tokio::select! {
            biased;
            ended = upload(request, watched.clone(), downloaded) => ended,
            () = watched.failed() => Err(Broken::Write(io::ErrorKind::ConnectionReset.into())),
            never = watched.watch() => match never {},
        }
    };
    let body = respond(socket.clone(), watched_upload, move || {
        let _held = &held;
        socket.end_cleanly();
    });
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response.headers_mut().insert(ACCEPTS_ABORT, HeaderValue::from_static("1"));
    response
}

/// The bytes of `reader` as the body of a response, whose status waits for `upload`.
pub(crate) fn respond<F: Future<Output = Result<(), Broken>> + Send + 'static>(
    reader: impl AsyncRead + Send + Unpin + 'static,
    upload: impl FnOnce(oneshot::Receiver<()>) -> F,
    on_clean_end: impl Fn() + Send + 'static,
) -> Body {
    let (downloading, downloaded) = oneshot::channel();
    let mut downloading = Some(downloading);
    // In a task of its own: a response that waits for window is not polled.
    let upload = tokio::spawn(upload(downloaded));
    let (mut upload, mut uploaded) = (AbortOnDropHandle::new(upload), None);
    let (mut encoder, mut ended) = (Encoder::new(reader), false);
    let frames = stream::poll_fn(move |context| {
        if ended {
            return Poll::Ready(None);
        }
        if uploaded.is_none()
            && let Poll::Ready(result) = Pin::new(&mut upload).poll(context)
        {
            uploaded = Some(result.unwrap_or_else(|_| Err(Broken::Call(reset()))));
        }
        // A server that takes no more may still have sent why.
        let next = if matches!(uploaded, Some(Err(Broken::Call(_)))) {
            None
        } else {
            ready!(encoder.poll_message(context))
        };
        let status = match (next, &uploaded) {
            (Some(Ok(message)), _) => return Poll::Ready(Some(Ok::<_, Infallible>(Frame::data(message)))),
            (None, None) => {
                drop(downloading.take());
                return Poll::Pending;
            }
            (None, Some(Ok(()))) => {
                on_clean_end();
                Status::ok("")
            }
            (Some(Err(_)), _) | (None, Some(Err(_))) => reset(),
        };
        ended = true;
        let mut trailers = http::HeaderMap::new();
        status.add_header(&mut trailers).ok();
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    });
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpStream;

    /// The request of a client that half-closes and is then reset, to a provider with these response headers.
    async fn request_of_a_reset_client(headers: http::HeaderMap) -> Bytes {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let socket = Socket::new(listener.accept().await.unwrap().0).unwrap();
        let (sent, request) = oneshot::channel();
        let send = |request: Request<Body>| async {
            sent.send(request.into_body()).unwrap();
            let mut response =
                Response::new(StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>()));
            *response.headers_mut() = headers;
            Ok(response)
        };
        let provider = async {
            let mut request = request.await.unwrap();
            client.shutdown().await.unwrap();
            let end = request.frame().await.unwrap().unwrap().into_data().unwrap();
            client.set_zero_linger().unwrap();
            drop(client);
            [end, request.collect().await.unwrap().to_bytes()].concat().into()
        };
        let path = MethodPath::new(&"db.main".parse().unwrap(), METHOD).unwrap();
        tokio::select! {
            ended = forward(&path, &socket, send, |_, _| Poll::Pending) => panic!("{ended:?}"),
            request = provider => request,
        }
    }

    #[tokio::test]
    async fn only_a_provider_that_announces_it_gets_an_abort() {
        assert_eq!(request_of_a_reset_client(http::HeaderMap::new()).await, messages::EMPTY);
        let announced = [(ACCEPTS_ABORT, HeaderValue::from_static("1"))].into_iter().collect();
        assert_eq!(request_of_a_reset_client(announced).await, messages::EMPTY.repeat(2));
    }
}
