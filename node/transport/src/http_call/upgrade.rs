//! After a 101, the call carries the bytes of both connections as the call of a TCP service does.

use crate::tcp::{self, CallerEnd, ConnectionError};
use bytes::Bytes;
use http::{HeaderMap, Response, response::Parts};
use http_body::Body as HttpBody;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use std::{
    io,
    task::{Context, Poll},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadHalf};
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
        super::call_response(&head, tcp::serve_stream(connection, self.0))
    }
}

/// The caller's end of a request for another protocol. Drop it if the server declines.
#[derive(Debug)]
pub struct ClientUpgrade {
    connection: OnUpgrade,
    end: CallerEnd<ReadHalf<TokioIo<Upgraded>>>,
}

impl ClientUpgrade {
    /// Returns the body of the call, which yields nothing before the 101, and the caller's end.
    pub(super) fn new(connection: OnUpgrade) -> (Body, Self) {
        let (end, body) = CallerEnd::new();
        (body, Self { connection, end })
    }

    /// Carries the client's connection, once hyper has sent the 101 and released the connection. While a write to the client
    /// waits, `response` is not polled, so `overdue` is polled instead, and may end the call with trailers.
    ///
    /// # Errors
    ///
    /// For any end but a clean one of both directions.
    pub async fn carry<B: HttpBody<Data = Bytes, Error = Status> + Unpin>(
        self,
        mut response: B,
        overdue: impl FnMut(&mut B, &mut Context<'_>) -> Poll<HeaderMap>,
    ) -> Result<(), ConnectionError> {
        let connection = self.connection.await.map_err(io::Error::other)?;
        self.end.carry_halves(tokio::io::split(TokioIo::new(connection)), &mut response, overdue).await
    }
}
