//! The released interface in hyper's types. It only translates.

use crate::PeerConnection;
use futures_util::future::BoxFuture;
use http::{Request, Response, uri};
use hyper::{body::Incoming, client::conn::http2, server, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use p2p_transport::{connection::address, head::HEAD_TAKEN};
use std::task::{Context, Poll};
use tonic::body::Body;
use tower::{Service, ServiceExt as _};

/// A call that could not be sent, or broke off.
#[derive(Debug)]
pub enum SendError {
    /// The call was never sent: the request is intact and may go elsewhere.
    Unsent(Box<Request<Body>>),
    /// The call may have been processed.
    Broken(hyper::Error),
}

/// Sends an [addressed](address) request.
#[deprecated(note = "use `PeerConnection::channel`")]
pub async fn send(
    sender: &mut http2::SendRequest<Body>,
    request: Box<Request<Body>>,
) -> Result<Response<Incoming>, SendError> {
    if sender.ready().await.is_err() {
        return Err(SendError::Unsent(request));
    }
    sender.try_send_request(*request).await.map_err(|mut error| match error.take_message() {
        Some(request) => SendError::Unsent(Box::new(request)),
        None => SendError::Broken(error.into_error()),
    })
}

impl PeerConnection {
    /// Sends a request. Its URI needs only a path.
    #[deprecated(note = "use `PeerConnection::channel`")]
    pub async fn send(&mut self, request: Box<Request<Body>>) -> Result<Response<Incoming>, SendError> {
        if self.as_ref().is_closed() {
            return Err(SendError::Unsent(request));
        }
        self.call(*request).await.map_err(SendError::Broken)
    }
}

/// Superseded by [`PeerConnection::channel`]. Only hyper can make its bodies and errors, so each request crosses a connection in
/// memory.
impl Service<Request<Body>> for PeerConnection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<Self::Response, hyper::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let (channel, (near, far)) = (self.channel(), tokio::io::duplex(64 * 1024));
        let forward =
            service_fn(move |request: Request<Incoming>| channel.clone().oneshot(request.map(Body::new)));
        let mut server = server::conn::http2::Builder::new(TokioExecutor::new());
        let serving = server.max_header_list_size(HEAD_TAKEN).serve_connection(TokioIo::new(far), forward);
        address(&mut request, uri::Scheme::HTTPS, &uri::Authority::from_static("localhost"));
        Box::pin(async move {
            let mut client = http2::Builder::new(TokioExecutor::new());
            let (mut sender, sending) =
                client.max_header_list_size(HEAD_TAKEN).handshake(TokioIo::new(near)).await?;
            tokio::spawn(futures_util::future::join(serving, sending));
            sender.send_request(request).await
        })
    }
}
