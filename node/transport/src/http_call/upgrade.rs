//! After a 101, the call carries the bytes of both connections as that of a TCP service does.

use crate::tcp::{self, Broken, messages::Encoder};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Response, response::Parts};
use http_body::{Body as HttpBody, Frame};
use http_body_util::StreamBody;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use std::{
    future::ready,
    io,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadHalf},
    sync::oneshot,
};
use tonic::{Status, body::Body};

/// The provider's end of a request for another protocol. Drop it if the server declines.
#[derive(Debug)]
pub struct Upgrade(pub(super) Body);

impl Upgrade {
    /// The response of the call, once the server has sent a 101 with this `head` over `connection`.
    pub fn serve(
        self,
        head: Parts,
        connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Response<Body> {
        let (reader, writer) = tokio::io::split(connection);
        let body = tcp::respond(reader, move |downloaded| tcp::upload(self.0, writer, downloaded), || ());
        super::call_response(&head, body)
    }
}

/// The caller's end of a request for another protocol. Drop it if the server declines.
#[derive(Debug)]
pub struct ClientUpgrade {
    connection: OnUpgrade,
    reader: oneshot::Sender<ReadHalf<TokioIo<Upgraded>>>,
}

impl ClientUpgrade {
    /// Also returns the body of the call, which has nothing before the 101.
    pub(super) fn new(connection: OnUpgrade) -> (Body, Self) {
        let (reader, upgraded) = oneshot::channel::<ReadHalf<TokioIo<Upgraded>>>();
        let messages = stream::once(upgraded).filter_map(|reader| ready(reader.ok())).flat_map(|reader| {
            let mut encoder = Encoder::new(reader);
            // A failed read ends the request without the empty message.
            stream::poll_fn(move |context| encoder.poll_message(context).map(|next| next?.ok()))
        });
        let frames = messages.map(|message| Ok::<_, Status>(Frame::data(message)));
        (Body::new(StreamBody::new(frames)), Self { connection, reader })
    }

    /// Carries the client's connection, once hyper has sent the 101 and given it up. `overdue` is as in [`tcp::call`].
    ///
    /// # Errors
    ///
    /// For any end but a clean one of both directions.
    pub async fn carry<B: HttpBody<Data = Bytes, Error = Status> + Unpin>(
        self,
        mut response: B,
        overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
    ) -> Result<(), Broken> {
        let connection = self.connection.await.map_err(io::Error::other)?;
        let (reader, writer) = tokio::io::split(TokioIo::new(connection));
        self.reader.send(reader).ok();
        tcp::copy(&mut response, writer, overdue).await?;
        tcp::final_status(response).await
    }
}
