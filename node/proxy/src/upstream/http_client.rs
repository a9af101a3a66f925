//! The pool of HTTP/1.1 connections to the server of an HTTP service.

use super::dial::{DialError, Dialler, Stream};
use futures_util::future::BoxFuture;
use http::{
    HeaderValue, Request, Uri, header,
    uri::{Authority, PathAndQuery, Scheme},
};
use hyper_util::{
    client::legacy::{
        Client, ResponseFuture,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use p2p_transport::{head::HEAD_MAX, lane::Lane, lock};
use std::{
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::body::Body;

/// Below the keep-alive timeout of common servers (gunicorn: 2 s). A POST that crosses the server's close cannot be repeated.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of idle connections of one thread.
const IDLE_MAX: usize = 1024;
/// The maximum number of headers in a response.
const HEADERS_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct HttpClient {
    dialler: Arc<Dialler>,
    /// One pool per thread, so that a request wakes no other.
    pools: Mutex<Vec<(Lane, Client<Connector, Body>)>>,
    /// hyper-util pools by authority, but neither dials nor sends this one.
    key: Authority,
}

impl HttpClient {
    pub(super) fn new(dialler: Arc<Dialler>) -> Self {
        Self { dialler, pools: Mutex::default(), key: Authority::from_static("u") }
    }

    /// Sends `request` over an idle connection or a new one.
    pub(super) fn send(&self, mut request: Request<Body>) -> ResponseFuture {
        // HTTP/1.0 needs none.
        if !request.headers().contains_key(header::HOST)
            && let Ok(host) = HeaderValue::try_from(self.dialler.authority())
        {
            request.headers_mut().insert(header::HOST, host);
        }
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.scheme = Some(Scheme::HTTP);
        uri.authority = Some(self.key.clone());
        uri.path_and_query.get_or_insert_with(|| PathAndQuery::from_static("/"));
        *request.uri_mut() = Uri::from_parts(uri).expect("it has all three parts");

        let lane = Lane::current();
        let mut pools = lock(&self.pools);
        let index = pools.iter().position(|(owner, _)| *owner == lane).unwrap_or_else(|| {
            pools.push((lane, self.new_pool()));
            pools.len() - 1
        });
        pools[index].1.request(request)
    }

    /// Makes the next requests dial. Those in flight finish.
    pub(super) fn clear(&self) {
        lock(&self.pools).clear();
    }

    fn new_pool(&self) -> Client<Connector, Body> {
        Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_MAX)
            .set_host(false)
            .http1_max_buf_size(HEAD_MAX)
            .http1_max_headers(HEADERS_MAX)
            // RFC 9112 § 5: a proxy repairs both.
            .http1_allow_spaces_after_header_name_in_responses(true)
            .http1_allow_obsolete_multiline_headers_in_responses(true)
            .build(Connector(self.dialler.clone()))
    }
}

#[derive(Clone, Debug)]
struct Connector(Arc<Dialler>);

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<ReadToEnd>;
    type Error = DialError;
    type Future = BoxFuture<'static, Result<Self::Response, DialError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), DialError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialler = self.0.clone();
        Box::pin(async move {
            let stream = dialler.dial_http().await?;
            Ok(TokioIo::new(ReadToEnd { stream, has_ended: false, was_reset: false }))
        })
    }
}

/// Reports that the server has closed only after all its bytes are read. It may have rejected an upload, as with 413, and hyper
/// drops that response at a failed write.
struct ReadToEnd {
    stream: Box<dyn Stream>,
    has_ended: bool,
    /// The system reports a reset once. If a write gets it, the reader would see a clean end.
    was_reset: bool,
}

impl ReadToEnd {
    fn defer<T>(&mut self, error: io::Error, discarded: T) -> io::Result<T> {
        if self.has_ended || !matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) {
            return Err(error);
        }
        self.was_reset |= error.kind() == ErrorKind::ConnectionReset;
        Ok(discarded)
    }
}

impl Connection for ReadToEnd {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for ReadToEnd {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        self.has_ended = buffer.filled().len() == before;
        Poll::Ready(if self.has_ended && self.was_reset {
            Err(ErrorKind::ConnectionReset.into())
        } else {
            read
        })
    }
}

impl AsyncWrite for ReadToEnd {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices));
        Poll::Ready(written.or_else(|error| self.defer(error, slices.iter().map(|slice| slice.len()).sum())))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(context));
        Poll::Ready(flushed.or_else(|error| self.defer(error, ())))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
