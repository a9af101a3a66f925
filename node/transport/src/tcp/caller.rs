//! The caller's end of a call that carries a TCP connection. It has the client's socket.
//!
//! To survive a node's restart, both ends can *detach* from the call and *park* their sockets; a later call *claims* the
//! provider's socket by its id.
//!
//! While a write to the client waits, the response is not polled, and so cannot end at its deadline. The functions here poll
//! `overdue` instead, which returns the trailers with which the call must end.

use super::{
    ConnectionError, IsConnection, SilentEnd, Socket, early_end,
    parked::{Detachable, ParkId, Parked},
    pump::{Driver, Link},
    watch_socket,
};
use crate::pump::{Mode, Pump, Side};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, Request, Response, Version, header};
use http_body::{Body as HttpBody, Frame};
use http_body_util::StreamBody;
use p2p_types::MethodPath;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::{Status, body::Body, metadata::GRPC_CONTENT_TYPE};

/// The caller's end of a call. Nothing is read before a provider has accepted the call, so that the call can still go to another
/// provider.
#[derive(Debug)]
pub struct CallerEnd<R = Socket> {
    driver: Driver<R>,
}

impl<R: AsyncRead + Send + Unpin + 'static> CallerEnd<R> {
    /// Returns a new end and the body of its request, which ends if the end is dropped.
    pub(crate) fn new() -> (Self, Body) {
        let link = Link::new(Pump::new(Side::Caller, Mode::Plain), None);
        let end = Self { driver: Driver { link: link.clone() } };
        let messages = stream::poll_fn(move |context| link.poll_message(context).map(Result::ok));
        let frames = messages.fuse().map(|message| Ok::<_, Status>(Frame::data(message)));
        (end, Body::new(StreamBody::new(frames)))
    }

    /// Returns a new end and its request for `path`.
    pub fn open(path: &MethodPath) -> (Self, Request<Body>) {
        let (end, body) = Self::new();
        let mut request = Request::new(body);
        *request.uri_mut() = path.as_wire().parse().expect("a method is a path");
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
        request.extensions_mut().insert(IsConnection);
        (end, request)
    }

    /// Starts to send what `reader` yields, once a provider has accepted the call. In `Mode::Plain`, the request closes after the
    /// reader's end. In `Mode::Abort`, which is for sockets, it stays open, so that it can still report that the socket has
    /// failed.
    fn start_sending(&self, mode: Mode, reader: R) {
        self.driver.link.change(|state| {
            state.pump = Pump::new(Side::Caller, mode);
            state.reader = Some(reader);
        });
    }

    /// Carries the bytes of `reader` and `writer` until both directions have ended.
    pub(crate) async fn carry_halves<B: HttpBody<Data = Bytes, Error = Status> + Unpin>(
        self,
        (reader, writer): (R, impl AsyncWrite + Unpin),
        response: &mut B,
        overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
    ) -> Result<(), ConnectionError> {
        self.start_sending(Mode::Plain, reader);
        self.driver.run(Side::Caller, response, writer, overdue).await.map(drop)
    }
}

impl CallerEnd {
    /// Begins to send what `socket` reads, to a provider that has accepted the call.
    pub fn attach(&self, socket: &Socket) {
        self.start_sending(Mode::Abort, socket.clone());
    }

    /// [`Self::attach`] for a socket whose claim the provider has granted.
    ///
    /// # Errors
    ///
    /// The socket is broken.
    pub fn resume(&self, parked: Parked) -> std::io::Result<Socket> {
        parked.resume(Side::Caller, &self.driver.link)
    }

    /// A handle that can detach this end.
    pub fn detachable(&self) -> Detachable {
        Detachable::of(&self.driver.link)
    }

    /// Carries the attached `socket` until both directions have ended, or until the provider has parked its socket under the
    /// returned id. While a write waits, `overdue` may end the call with trailers.
    ///
    /// # Errors
    ///
    /// The connection has ended in any other way, also if the client vanishes, or is gone after its end of input.
    pub async fn carry<B: HttpBody<Data = Bytes, Error = Status> + Unpin>(
        &self,
        socket: &Socket,
        response: &mut B,
        overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
    ) -> Result<Option<(ParkId, Parked)>, ConnectionError> {
        let id = tokio::select! {
            biased;
            ended = self.driver.run(Side::Caller, response, socket.clone(), overdue) => ended?,
            never = watch_socket(socket, &self.driver.link) => match never {},
        };
        let Some(id) = id else {
            socket.end_cleanly();
            return Ok(None);
        };
        Ok(Some((id, Parked::of(socket, &self.driver.link)?)))
    }
}

/// Checks that the `headers` of a response accept the call.
///
/// # Errors
///
/// The status with which the call was refused.
pub fn check_accepted(headers: &HeaderMap) -> Result<(), ConnectionError> {
    if headers.contains_key(Status::GRPC_STATUS) { Err(early_end(Some(headers))) } else { Ok(()) }
}

/// The caller's end: `send`s the request for `path`, and carries the bytes of `reader` and `writer` until both directions have
/// ended. Nothing is read before a provider has accepted the call, so that the call can still go to another provider.
///
/// # Errors
///
/// The connection has ended in any other way.
pub async fn call<B, F>(
    path: &MethodPath,
    ends: (impl AsyncRead + Send + Unpin + 'static, impl AsyncWrite + Unpin),
    send: impl FnOnce(Request<Body>) -> F,
    overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
) -> Result<(), ConnectionError>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
    F: Future<Output = Result<Response<B>, Status>>,
{
    let (end, request) = CallerEnd::open(path);
    let mut response = send(request).await?;
    check_accepted(response.headers())?;
    end.carry_halves(ends, response.body_mut(), overdue).await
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
    overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
) -> Result<(), ConnectionError>
where
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
    F: Future<Output = Result<Response<B>, Status>>,
{
    let (end, request) = CallerEnd::open(path);
    let client = socket.watch_client();
    let mut response = tokio::select! {
        biased;
        // Boxed, so that an open connection does not keep the memory that only its start needs.
        response = Box::pin(send(request)) => response?,
        // The call may be waiting in a queue. Cancelling it frees its slot there.
        Some(SilentEnd::Reset) = client.silent_end() => return Ok(()),
    };
    check_accepted(response.headers())?;
    end.attach(socket);
    end.carry(socket, response.body_mut(), overdue).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tcp::{METHOD, listen, messages};
    use http_body_util::BodyExt as _;
    use tokio::{io::AsyncWriteExt as _, net::TcpStream, sync::oneshot};

    /// The request of a client that half-closes and is then reset.
    async fn request_of_a_reset_client() -> Bytes {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let socket = Socket::new(listener.accept().await.unwrap().0).unwrap();
        let (sent, request) = oneshot::channel();
        let send = |request: Request<Body>| async {
            sent.send(request.into_body()).unwrap();
            Ok(Response::new(StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>())))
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
    async fn the_reset_of_a_client_reaches_the_provider_as_an_abort() {
        assert_eq!(request_of_a_reset_client().await, messages::EMPTY.repeat(2));
    }
}
