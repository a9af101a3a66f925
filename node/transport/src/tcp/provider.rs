//! The provider's end of a call that carries a TCP connection. It has the server's socket.
//!
//! To survive a node's restart, an end can *detach* from its call. Its socket is then *parked* under an id, which the trailers
//! name, until a later call *claims* it.
//!
//! The response's body reads the socket, and a `Driver` writes the request to it. They share a `Link`, which holds the `Pump`:
//! the state of this end. A new call starts in `Mode::Abort`, in which the caller can report that its client's socket has failed.
//! `Mode::Resume` adds that the call can detach.

use super::{
    Socket,
    parked::{Detachable, ParkId, Parked},
    pump::{Driver, Link},
    reset, watch_socket,
};
use crate::pump::{Ending, Mode, Pump, Side};
use futures_util::stream;
use http::{HeaderMap, Response, header};
use http_body::Frame;
use http_body_util::StreamBody;
use std::{
    io,
    task::{Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, body::Body, metadata::GRPC_CONTENT_TYPE};

/// The provider's end: the response to `request`, once it has dialled `socket`. `guard` is dropped with the response.
pub fn serve(socket: Socket, request: Body, guard: impl Send + 'static) -> Response<Body> {
    serve_linked(
        Link::new(Pump::new(Side::Provider, Mode::Abort), Some(socket.clone())),
        socket,
        request,
        guard,
    )
}

/// [`serve`] for a socket that `request` has claimed. Also returns that socket.
///
/// # Errors
///
/// The socket is broken.
pub fn resume(
    parked: Parked,
    request: Body,
    guard: impl Send + 'static,
) -> io::Result<(Response<Body>, Socket)> {
    let link = Link::new(Pump::new(Side::Provider, Mode::Resume), None);
    let socket = parked.resume(Side::Provider, &link)?;
    Ok((serve_linked(link, socket.clone(), request, guard), socket))
}

/// The response that carries `socket` over `link`. Its trailers report whether the connection ended cleanly, was parked, or was
/// reset.
fn serve_linked(
    link: Link<Socket>,
    socket: Socket,
    request: Body,
    guard: impl Send + 'static,
) -> Response<Body> {
    let driver = Driver { link: link.clone() };
    let writer = socket.clone();
    let driving = async move {
        tokio::select! {
            biased;
            () = drive(&driver, request, writer.clone()) => {}
            never = watch_socket(&writer, &driver.link) => match never {},
        }
    };
    let detachable = Detachable::of(&link);
    let body = respond(link, driving, move |link, ending| {
        // Moves `guard` into the closure, which lives as long as the body.
        let _guard = &guard;
        match ending {
            Ending::Clean => {
                socket.end_cleanly();
                trailers(Status::ok(""))
            }
            Ending::Detached if let Some(id) = park(&socket, link) => {
                let mut trailers = trailers(Status::ok(""));
                id.add_to(&mut trailers);
                trailers
            }
            Ending::Detached | Ending::Reset => trailers(reset()),
        }
    });
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response.extensions_mut().insert(detachable);
    response
}

/// Hands the socket of a detached end to the function that stores it, and returns its id; `None` if it cannot be stored.
fn park(socket: &Socket, link: &Link<Socket>) -> Option<ParkId> {
    let park = link.change(|state| state.park.take())?;
    park(Parked::of(socket, link).ok()?)
}

/// The body of the response that joins `request` to a `connection` which is no socket.
pub(crate) fn serve_stream(
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Body,
) -> Body {
    let (reader, writer) = tokio::io::split(connection);
    let link = Link::new(Pump::new(Side::Provider, Mode::Abort), Some(reader));
    let driver = Driver { link: link.clone() };
    respond(link, async move { drive(&driver, request, writer).await }, |_, ending| {
        trailers(if ending == Ending::Clean { Status::ok("") } else { reset() })
    })
}

/// Writes the messages of `request` to `writer` until the call ends.
async fn drive<R>(driver: &Driver<R>, mut request: Body, writer: impl AsyncWrite + Unpin) {
    // The result is not needed: the response reports how the call has ended.
    driver.run(Side::Provider, &mut request, writer, |_, _| Poll::Pending).await.ok();
}

/// The messages of `link`, and then the trailers that `close` makes. `driving` runs until then.
fn respond<R: AsyncRead + Send + Unpin + 'static>(
    link: Link<R>,
    driving: impl Future<Output = ()> + Send + 'static,
    close: impl Fn(&Link<R>, Ending) -> HeaderMap + Send + 'static,
) -> Body {
    // In a task of its own: a response that waits for window is not polled.
    let mut driving = Some(AbortOnDropHandle::new(tokio::spawn(driving)));
    Body::new(StreamBody::new(stream::poll_fn(move |context| {
        if driving.is_none() {
            return Poll::Ready(None);
        }
        let frame = match ready!(link.poll_message(context)) {
            Ok(message) => Frame::data(message),
            Err(ending) => {
                driving = None;
                Frame::trailers(close(&link, ending))
            }
        };
        Poll::Ready(Some(Ok::<_, !>(frame)))
    })))
}

fn trailers(status: Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).ok();
    trailers
}
