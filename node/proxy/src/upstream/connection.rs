//! A single HTTP/2 connection to an upstream, shared by as many concurrent calls as the process allows.

use super::{dial::DialError, preface::Looking};
use http::{Request, Response, uri};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::TokioIo;
use p2p_config::UpstreamUrl;
use p2p_peer::{self as peer, CONNECTION_WINDOW, STREAM_WINDOW, SendError, error_chain};
use p2p_runtime::cork::Cork;
use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Instant,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::Notify,
};
use tonic::body::Body;

/// Streams reserved for requests of the node itself, which must not wait for long calls.
const KEPT: usize = 1;

/// The streams of one connection.
#[derive(Debug)]
struct Streams {
    /// The maximum number of concurrent streams, as set by the process.
    most: AtomicUsize,
    /// The number of streams taken by calls.
    taken: AtomicUsize,
    /// Notified of each stream that becomes free.
    freed: Arc<Notify>,
}

impl Streams {
    /// The maximum number of streams for calls.
    fn room(&self) -> usize {
        self.most.load(Ordering::Relaxed).saturating_sub(KEPT).max(1)
    }
}

/// A call's reservation of a stream, released on drop.
#[derive(Debug)]
pub(super) struct Place(Arc<Streams>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.taken.fetch_sub(1, Ordering::Relaxed);
        self.0.freed.notify_one();
    }
}

/// An open connection. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    sender: http2::SendRequest<Body>,
    scheme: uri::Scheme,
    authority: uri::Authority,
    streams: Arc<Streams>,
    /// When it was opened.
    pub(super) opened: Instant,
}

impl Connection {
    /// Starts HTTP/2 over `stream` with the process at `url`, and waits until the process responds: the kernel completes TCP
    /// connections even if the process does not accept them.
    pub(super) async fn open<S>(url: &UpstreamUrl, stream: S, freed: &Arc<Notify>) -> Result<Self, DialError>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let network = |why: String| DialError::Network {
            url: url.clone(),
            error: io::Error::new(io::ErrorKind::InvalidData, why),
        };
        let authority = url.address.to_string().parse::<uri::Authority>();
        let authority = authority.map_err(|_| network("the address is not a valid authority".to_owned()))?;
        let (stream, word) = Looking::at(Cork::of_requests(stream));
        let (sender, connection): (http2::SendRequest<Body>, _) = p2p_client::http2::builder()
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| network(error_chain(&error)))?;
        let word = word.await.unwrap_or(Err("it closes the connection at once"));
        word.map_err(|what| network(what.to_owned()))?;
        let most = AtomicUsize::new(connection.current_max_send_streams());
        let streams = Arc::new(Streams { most, taken: AtomicUsize::new(0), freed: freed.clone() });
        let (url, told) = (url.clone(), streams.clone());
        let scheme = if url.tls { uri::Scheme::HTTPS } else { uri::Scheme::HTTP };
        tokio::spawn(async move {
            let mut connection = pin!(connection);
            // It is polled at least once for each call.
            let served = poll_fn(|context| {
                let polled = connection.as_mut().poll(context);
                told.most.store(connection.current_max_send_streams(), Ordering::Relaxed);
                polled
            });
            if let Err(error) = served.await {
                p2p_runtime::debug!(upstream = %url, error = error_chain(&error), "upstream connection ended");
            }
        });
        Ok(Self { sender, scheme, authority, streams, opened: Instant::now() })
    }

    /// Reserves a stream for a call, if one is free.
    pub(super) fn place(&self) -> Option<Place> {
        let room = self.streams.room();
        let took = self
            .streams
            .taken
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |taken| (taken < room).then_some(taken + 1));
        took.is_ok().then(|| Place(self.streams.clone()))
    }

    /// Whether a stream is free for a call.
    pub(super) fn has_room(&self) -> bool {
        self.streams.taken.load(Ordering::Relaxed) < self.streams.room()
    }

    /// Whether any call uses the connection.
    pub(super) fn is_in_use(&self) -> bool {
        self.streams.taken.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Whether both are clones of the same connection.
    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.streams, &other.streams)
    }

    /// Sends a request. Only the path of its URI is used.
    pub(super) async fn send(
        &mut self,
        mut request: Box<Request<Body>>,
    ) -> Result<Response<Incoming>, SendError> {
        peer::address(&mut request, self.scheme.clone(), &self.authority);
        peer::send(&mut self.sender, request).await
    }
}

/// For tonic's generated clients.
impl tower::Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, hyper::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        peer::address(&mut request, self.scheme.clone(), &self.authority);
        Box::pin(self.sender.send_request(request))
    }
}
