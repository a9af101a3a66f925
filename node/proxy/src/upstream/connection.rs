//! A single HTTP/2 connection to an upstream, shared by as many concurrent calls as the process allows.

use super::{
    body::{ResponseBody, upload},
    dial::DialError,
    preface::Looking,
};
use crate::router::OutboundRequest;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use h2::client::SendRequest;
use http::{Request, Response, uri};
use p2p_client::{
    head::HEAD_TAKEN,
    http2::TAKEN_BACK,
    status::{Readable, readable},
};
use p2p_config::UpstreamAddress;
use p2p_peer::{
    self as peer, CONNECTION_WINDOW, STREAM_WINDOW, error_chain,
    liveness::{Liveness, probe_request},
};
use p2p_runtime::cork::Cork;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Instant,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Notify,
};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, body::Body};

/// Streams reserved for requests of the node itself, which must not wait for long calls.
const KEPT: usize = 1;

/// An open connection.
#[derive(Debug)]
pub(super) struct Connection {
    sender: SendRequest<Bytes>,
    scheme: uri::Scheme,
    authority: uri::Authority,
    /// The number of streams taken by calls.
    taken: AtomicUsize,
    /// Notified of each stream that becomes free.
    freed: Arc<Notify>,
    /// Cloned by each upload while the process does not read it.
    stalled: Arc<()>,
    pub(super) liveness: Arc<Liveness>,
    /// When it was opened.
    pub(super) opened: Instant,
}

/// A call's reservation of a stream, released on drop.
#[derive(Debug)]
pub(super) struct StreamPermit(pub(super) Arc<Connection>);

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.taken.fetch_sub(1, Ordering::Relaxed);
        self.0.freed.notify_one();
    }
}

/// Ends the monitor, whose probe would keep a dead connection open.
impl Drop for Connection {
    fn drop(&mut self) {
        self.liveness.closed.cancel();
    }
}

impl Connection {
    /// Starts HTTP/2 over `stream` with the process at `url`, and waits until the process responds: the kernel completes TCP
    /// connections even if the process does not accept them.
    pub(super) async fn open<S>(
        url: &UpstreamAddress,
        stream: S,
        freed: &Arc<Notify>,
    ) -> Result<Self, DialError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let network = |why: String| DialError::Network {
            url: url.clone(),
            error: io::Error::new(io::ErrorKind::InvalidData, why),
        };
        let authority = match url {
            UpstreamAddress::Tcp(url) => url.address.to_string().parse(),
            // As gRPC's own clients do.
            UpstreamAddress::Unix(_) => Ok(uri::Authority::from_static("localhost")),
        };
        let authority = authority.map_err(|_| network("the address is not a valid authority".to_owned()))?;
        let (stream, protocol) = Looking::at(Cork::of_requests(stream));
        let (sender, connection) = h2::client::Builder::new()
            .enable_push(false)
            .max_header_list_size(HEAD_TAKEN)
            .max_concurrent_reset_streams(TAKEN_BACK)
            .max_local_error_reset_streams(None)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(stream)
            .await
            .map_err(|error| network(error_chain(&error)))?;
        let liveness = Arc::<Liveness>::default();
        let (upstream, closed) = (url.clone(), liveness.closed.clone());
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                p2p_runtime::debug!(%upstream, error = error_chain(&error), "upstream connection ended");
            }
            closed.cancel();
        });
        protocol
            .await
            .unwrap_or(Err("it closes the connection at once"))
            .map_err(|what| network(what.to_owned()))?;
        Ok(Self {
            sender,
            scheme: if url.is_tls() { uri::Scheme::HTTPS } else { uri::Scheme::HTTP },
            authority,
            taken: AtomicUsize::new(0),
            freed: freed.clone(),
            stalled: Arc::default(),
            liveness,
            opened: Instant::now(),
        })
    }

    /// Reserves a stream for a call, if one is free.
    pub(super) fn reserve(self: &Arc<Self>) -> Option<StreamPermit> {
        let room = self.sender.current_max_send_streams().saturating_sub(KEPT).max(1);
        let took = self
            .taken
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |taken| (taken < room).then_some(taken + 1));
        took.is_ok().then(|| StreamPermit(self.clone()))
    }

    /// Whether any call uses the connection.
    pub(super) fn is_in_use(&self) -> bool {
        self.taken.load(Ordering::Relaxed) > 0
    }

    /// Whether an upload waits for the process to read, and may have used up the window of the whole connection.
    pub(super) fn is_congested(&self) -> bool {
        Arc::strong_count(&self.stalled) > 1
    }

    /// Whether it has ended, or the process has sent GOAWAY.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Err(_)))
    }

    /// Sends a request; only the path of its URI is used. If this fails, nothing was sent.
    pub(super) fn send(
        &self,
        request: OutboundRequest,
    ) -> Result<impl Future<Output = Result<Response<ResponseBody>, h2::Error>> + use<>, h2::Error> {
        let open = |head| {
            let mut head = Request::from_parts(head, ());
            peer::address(&mut head, self.scheme.clone(), &self.authority);
            self.sender.clone().send_request(head, false)
        };
        let (response, uploading) = match request {
            OutboundRequest::Complete(request) => {
                let (head, body) = request.into_parts();
                let (response, mut stream) = open(head)?;
                // If the stream has failed already, the response says why.
                stream.send_data(body, true).ok();
                (response, None)
            }
            OutboundRequest::Streaming(request) => {
                let (head, body) = request.into_parts();
                let (response, stream) = open(head)?;
                let task = tokio::spawn(upload(body, stream, Arc::downgrade(&self.stalled)));
                (response, Some(AbortOnDropHandle::new(task)))
            }
        };
        let liveness = self.liveness.clone();
        liveness.expect();
        Ok(async move {
            let response = response.await?;
            // The transport of a process that hangs may still send DEADLINE_EXCEEDED and CANCELLED.
            if response.headers().get(Status::GRPC_STATUS).is_none_or(|code| code != "4" && code != "1") {
                liveness.received();
            }
            Ok(response.map(|stream| ResponseBody::new(stream, liveness, uploading)))
        })
    }

    /// Waits for the process to react to a probe. Returns false if the connection ends instead.
    pub(super) fn probe(&self) -> impl Future<Output = bool> + use<> {
        let response = self.send(OutboundRequest::Complete(Box::new(probe_request())));
        async {
            match response {
                Ok(response) => response.await.err().is_none_or(|error| error.is_reset()),
                Err(_) => false,
            }
        }
    }
}

/// A connection for tonic's generated clients.
#[derive(Clone, Debug)]
pub(super) struct Client(pub(super) Arc<Connection>);

impl tower::Service<Request<Body>> for Client {
    type Response = Response<Readable<ResponseBody>>;
    type Error = h2::Error;
    type Future = BoxFuture<'static, Result<Self::Response, h2::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let response = self.0.send(OutboundRequest::Streaming(Box::new(request)));
        Box::pin(async { response?.await.map(readable) })
    }
}
