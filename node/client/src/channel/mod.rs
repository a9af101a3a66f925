//! A channel for generated clients: calls go to one of several nodes of a cluster, over one connection at a time.
//!
//! The nodes are tried in the given order; if one is slow, the next is tried in parallel. The first node that responds gets all
//! calls. A node that did not respond, or whose connection ended while in use, is suspect, and is tried last. While calls go to a
//! node other than the first, the nodes before it get a health check from time to time. No call waits for that. New calls go to
//! the first node that serves again; calls in flight finish where they are.
//!
//! A call that was provably not processed is resent automatically, if nothing of it was sent or its body is still small. Any
//! other call is never resent.

mod entries;
pub(crate) mod pacing;

use crate::{
    connection::ConnectOptions,
    endpoint::Endpoint,
    error::{ConnectError, Overdue, connect_error, innermost},
    files::{CredentialFiles, Follower},
};
use entries::Entries;
use http::{HeaderMap, Request, Response, header::AUTHORIZATION};
use p2p_transport::{
    connection::{OutboundRequest, ResponseBody},
    outgoing::{Outgoing, Prefetch},
    pool::Pool,
    replay::is_refusal,
    status::readable,
    tcp::IsConnection,
};
use std::{
    error::Error,
    fmt,
    future::Future,
    pin::Pin,
    sync::{Arc, PoisonError, RwLock, RwLockWriteGuard},
    task::{Context, Poll},
    time::Duration,
};
use tonic::{Status, TimeoutExpired, body::Body};
use tower::Service;

/// Extra time beyond a call's deadline to wait for the node's own response, which is more informative.
const DEADLINE_SLACK: Duration = Duration::from_millis(100);

/// A channel to any method of a cluster, through one of several nodes. Clones share one connection.
///
/// The options list the nodes in order of preference: calls go to the first that serves. When an earlier one is back, calls
/// return to it after about half a minute, without delay or failure.
///
/// Pass it to generated clients: `GreeterClient::new(channel.clone())`. If the options have an access token, it is added to each
/// call that has no `authorization` header.
///
/// A call ends by the deadline of its request (`tonic::Request::set_timeout`). Without a deadline the node decides:
/// unary calls end after its `rpc_default_timeout`.
#[derive(Clone)]
pub struct Channel(Arc<RwLock<Shared>>);

/// What the clones of a channel share.
struct Shared {
    pool: Arc<Pool<Entries>>,
    follower: Option<Follower>,
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel")
            .field("entries", &self.pool().connector().endpoints())
            .finish_non_exhaustive()
    }
}

impl Channel {
    /// Connects to the first node of `options` that responds.
    ///
    /// # Errors
    ///
    /// No node responds. The error is that of the first node to fail.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let channel = Self::new(Arc::new(options.clone()))?;
        channel.pool().get(()).await.map_err(Arc::unwrap_or_clone)?;
        Ok(channel)
    }

    /// A channel that connects with its first call.
    ///
    /// # Errors
    ///
    /// The certificate files cannot be used.
    #[doc(hidden)]
    pub fn new(options: Arc<ConnectOptions>) -> Result<Self, ConnectError> {
        Ok(Self::of(Entries::new(options)?, None))
    }

    fn of(entries: Entries, follower: Option<Follower>) -> Self {
        Self(Arc::new(RwLock::new(Shared { pool: Pool::new(entries), follower })))
    }

    /// A channel like this one with a connection of its own, for more streams than a node allows on one.
    #[doc(hidden)]
    pub fn separate(&self) -> Self {
        let entries = self.pool().connector().separate();
        Self::of(entries, self.write().follower.clone())
    }

    /// Makes further calls with `options`, over a new connection: for example with a new token or certificate, before the current
    /// one expires. This applies to all clones, and so to the clients that hold them. Calls in flight continue.
    ///
    /// # Errors
    ///
    /// The certificate files cannot be used; nothing changes then.
    pub fn renew(&self, options: &ConnectOptions) -> Result<(), ConnectError> {
        let mut shared = self.write();
        shared.pool = Pool::new(shared.pool.connector().renewed(options.clone())?);
        Ok(())
    }

    /// [Renews](Self::renew) the channel whenever one of `files` is replaced. While a file is missing or half-written, or a key
    /// does not match its certificate, the last good credentials stay in use.
    ///
    /// Each call checks the files' metadata first, so old credentials may be revoked right after their replacement. That blocks
    /// on the disk: keep the files on a local one.
    pub fn follow(&self, files: CredentialFiles) {
        self.write().follower = Some(Follower::new(files));
    }

    /// The node that calls currently go to, or that is tried first.
    pub async fn entry(&self) -> Endpoint {
        self.pool().connector().current().clone()
    }

    /// The options with the current credentials.
    pub(crate) fn options(&self) -> Arc<ConnectOptions> {
        self.pool().connector().options.clone()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Shared> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The pool for the current credentials. Renews the pool first if a followed file has changed.
    fn pool(&self) -> Arc<Pool<Entries>> {
        if let Shared { pool, follower: None } = &*self.0.read().unwrap_or_else(PoisonError::into_inner) {
            return pool.clone();
        }
        let Shared { pool, follower } = &mut *self.write();
        if let Some(follower) = follower
            && let Some(options) = follower.poll(&pool.connector().options)
            && let Ok(entries) = pool.connector().renewed(options)
        {
            *pool = Pool::new(entries);
        }
        pool.clone()
    }
}

/// Sends a call to the current node, and to the next node as long as it was provably not processed. `sent_to` is set to the entry
/// that has the call.
async fn call(
    pool: Arc<Pool<Entries>>,
    mut request: Request<Body>,
    sent_to: &mut Option<usize>,
) -> Result<Response<Body>, Status> {
    let entries = pool.connector();
    if let Some(token) = &entries.options.token {
        request.headers_mut().entry(AUTHORIZATION).or_insert_with(|| token.header().clone());
    }
    let is_tcp = request.extensions().get::<IsConnection>().is_some();
    let mut call = Outgoing::of(Box::new(request), Prefetch::Available).await;
    let mut endpoint = &entries.options.endpoint;
    // Each node once, plus one attempt because the first may have closed an idle connection.
    for _ in 0..=entries.len() {
        let open = pool.get(()).await.map_err(|error| not_connected(&error))?;
        Entries::record_call(&pool, call.uri().path());
        endpoint = entries.endpoint(&open);
        *sent_to = Some(open.entry);
        // A tunnelled TCP connection cannot be repeated at another node, so it waits out a short outage.
        if is_tcp {
            open.connection.pinger().tolerate_outages();
        }
        let mut request = match call.small() {
            Some(request) => OutboundRequest::Complete(Box::new(request.clone())),
            None => OutboundRequest::Streaming(call.take()),
        };
        open.connection
            .check_headers(&mut request)
            .map_err(|excess| Status::resource_exhausted(format!("the node {excess}")))?;
        let (error, unprocessed) = match open.connection.send(request) {
            Ok(response) => match response.await {
                Ok(response) => {
                    // `readable` repairs a status that tonic could not decode. `detach_request` lets the request go on if the
                    // caller drops the response's body.
                    return Ok(readable(response.map(ResponseBody::detach_request)).map(Body::new));
                }
                Err(error) => {
                    let unprocessed = is_refusal(&error);
                    (error, unprocessed)
                }
            },
            Err(error) => (error, true),
        };
        let can_resend = unprocessed && call.rewind();
        // A reset concerns only this call, so the connection stays, unless the call is to be repeated elsewhere.
        if can_resend || !error.is_reset() {
            Entries::leave(&pool, &open);
        }
        if !can_resend {
            return Err(cut_off_status(&error, endpoint));
        }
    }
    let reason = "the connection closed before the call was processed".to_owned();
    Err(not_connected(&ConnectError::Unreachable { endpoint: endpoint.clone(), reason }))
}

fn not_connected(error: &ConnectError) -> Status {
    let mut status = Status::unavailable(error.to_string());
    status.set_source(Arc::new(error.clone()));
    status
}

/// The status of a call that may have been processed.
fn cut_off_status(error: &(dyn Error + 'static), endpoint: &Endpoint) -> Status {
    let cause = innermost(error);
    let mut status = Status::unavailable(format!(
        "the call to {endpoint} was cut off and may have been processed: {cause}"
    ));
    // The source names the node: with several, only this function knows which one it was.
    status.set_source(Arc::new(connect_error(error, endpoint)));
    status
}

/// The timeout in the headers of a call.
fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = count.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count.saturating_mul(3600)),
        "M" => Duration::from_secs(count.saturating_mul(60)),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Status>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match (request.extensions().get::<pacing::Pacing>(), timeout_of(request.headers())) {
            (Some(&pacing), _) => Box::pin(pacing.call(self.clone(), request)),
            (None, Some(limit)) => Box::pin(call_within(limit, self.pool(), request)),
            (None, None) => {
                let pool = self.pool();
                Box::pin(async move { call(pool, request, &mut None).await })
            }
        }
    }
}

/// [`call`], which fails with DEADLINE_EXCEEDED shortly after `limit` if no response has begun.
async fn call_within(
    limit: Duration,
    pool: Arc<Pool<Entries>>,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let limit = limit.saturating_add(DEADLINE_SLACK);
    let mut sent_to = None;
    if let Ok(result) = tokio::time::timeout(limit, call(pool.clone(), request, &mut sent_to)).await {
        return result;
    }
    let entries = pool.connector();
    let endpoint = match sent_to {
        Some(entry) => entries.endpoints()[entry].clone(),
        None => entries.current().clone(),
    };
    let mut status = Status::deadline_exceeded("no answer in time");
    status.set_source(Arc::new(Overdue { endpoint, source: TimeoutExpired(()) }));
    Err(status)
}

#[cfg(test)]
mod tests;
