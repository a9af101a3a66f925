//! A channel for generated clients: calls go to one of several nodes of a cluster, over one connection at a time.
//!
//! The nodes are tried in the given order; if one is slow, the next is tried in parallel. The first that answers gets all
//! calls. A node that did not answer, or whose connection ended while in use, is in doubt, and is tried last. While calls go to
//! a node other than the first, those before it are asked from time to time whether they serve again. No call waits for that.
//! New calls go to the first that does; calls in flight finish where they are.
//!
//! A call that was provably not processed is resent automatically, if nothing of it was sent or its body is still small. Any
//! other call is never resent.

use crate::{
    connection::ConnectOptions,
    dial::{Closed, dial},
    endpoint::Endpoint,
    error::{ConnectError, connect_error, innermost},
    outgoing::{Ahead, Outgoing},
    replay::is_unprocessed,
    staggered::first_of,
    status::readable,
    stream::{Excess, Unanswered, entry},
    tls::client_config,
};
use bytes::Bytes;
use http::{HeaderMap, Request, Response, Uri, header::AUTHORIZATION, uri};
use hyper::client::conn::http2::SendRequest;
use p2p_proto::v1::PeerRefusalReason;
use std::{
    error::Error,
    fmt,
    future::Future,
    pin::Pin,
    sync::{Arc, PoisonError, RwLock},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{sync::Mutex, task::JoinSet, time::Instant};
use tonic::{Status, TimeoutExpired, body::Body};
use tower::Service;

/// How long a node has to answer before the next is tried in parallel.
const HEAD_START: Duration = Duration::from_secs(2);
/// Minimum interval at which preferred nodes are asked whether they serve again.
const LOOK_BACK: Duration = Duration::from_secs(30);
/// Time without a call after which a connection closed by its node counts as closed for being idle. A node that shuts down
/// closes connections in the same way; when it is back soon after, it may not know yet which nodes provide which services.
const IDLE: Duration = Duration::from_secs(30);
/// Extra time beyond a call's deadline to wait for the node's own answer, which is more informative.
const DEADLINE_SLACK: Duration = Duration::from_millis(100);

/// A channel to any method of a cluster, through one of several nodes. Clones share one connection.
///
/// The options list the nodes in order of preference: calls go to the first that serves. When an earlier one is back, calls
/// return to it after about half a minute, without delay or failure.
///
/// Pass it to generated clients: `GreeterClient::new(channel.clone())`. If the options have an access token, it is added to each
/// call that has no `authorization` header.
///
/// A call ends by the deadline of its request (`tonic::Request::set_timeout`). The timeout in the options applies to connecting
/// only. Without a deadline the node decides: unary calls end after its `rpc_default_timeout`.
#[derive(Clone)]
pub struct Channel(Arc<RwLock<Arc<Shared>>>);

struct Shared {
    options: Arc<ConnectOptions>,
    tls: Option<Arc<rustls::ClientConfig>>,
    entries: Vec<Endpoint>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    open: Option<Open>,
    /// Entries in doubt, the most recent at the end.
    doubted: Vec<usize>,
    /// When an entry last came into doubt, or preferred entries were last asked.
    looked: Option<Instant>,
    /// The task that asks them; it ends with the channel.
    looking: JoinSet<()>,
    /// The last time that no entry answered, and why. All callers that were waiting share the error.
    failure: Option<(Instant, ConnectError)>,
}

#[derive(Clone)]
struct Open {
    sender: SendRequest<Body>,
    closed: Closed,
    /// Time of the last call.
    used: Instant,
    stream: Arc<entry::Slot>,
    entry: usize,
}

impl State {
    /// The order in which `count` entries are tried: as given, except that those in doubt come last.
    fn order(&self, count: usize) -> Vec<usize> {
        let mut order: Vec<_> = (0..count).collect();
        order.sort_by_key(|entry| self.doubted.iter().position(|doubted| doubted == entry));
        order
    }

    fn doubt(&mut self, entry: usize) {
        self.doubted.retain(|doubted| *doubted != entry);
        self.doubted.push(entry);
        self.looked = Some(Instant::now());
    }

    /// Makes `open` the connection for new calls.
    fn go_on(&mut self, open: Open) {
        self.doubted.retain(|doubted| *doubted != open.entry);
        self.open = Some(open);
    }
}

impl Open {
    /// Whether its node closed it for being idle.
    fn was_idle(&self) -> bool {
        self.closed.get().is_some_and(|at| at.duration_since(self.used) >= IDLE)
    }
}

impl fmt::Debug for Channel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Channel").field("entries", &self.shared().entries).finish_non_exhaustive()
    }
}

impl Channel {
    /// Connects to the first node of `options` that answers.
    ///
    /// # Errors
    ///
    /// No node answers; this is the error of the first to fail.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let channel = Self::new(Arc::new(options.clone()))?;
        channel.shared().open().await?;
        Ok(channel)
    }

    /// A channel that connects with its first call.
    ///
    /// # Errors
    ///
    /// The certificate files cannot be used.
    pub fn new(options: Arc<ConnectOptions>) -> Result<Self, ConnectError> {
        Ok(Self(Arc::new(RwLock::new(Shared::new(options)?))))
    }

    /// Makes further calls with `options`, over a new connection: for example with a new token or certificate, before the
    /// present one expires. This applies to all clones, and so to the clients that hold them. Calls in flight continue.
    ///
    /// # Errors
    ///
    /// The certificate files cannot be used; nothing changes then.
    pub fn renew(&self, options: &ConnectOptions) -> Result<(), ConnectError> {
        let renewed = Shared::new(Arc::new(options.clone()))?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = renewed;
        Ok(())
    }

    /// The node that calls go to at present, or that is tried first.
    pub async fn entry(&self) -> Endpoint {
        let shared = self.shared();
        let state = shared.state.lock().await;
        let entry = state.open.as_ref().map(|open| open.entry);
        shared.entries[entry.unwrap_or_else(|| state.order(shared.entries.len())[0])].clone()
    }

    fn shared(&self) -> Arc<Shared> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Shared {
    fn new(options: Arc<ConnectOptions>) -> Result<Arc<Self>, ConnectError> {
        let entries: Vec<Endpoint> =
            std::iter::once(&options.endpoint).chain(&options.others).cloned().collect();
        let tls = match entries.iter().all(Endpoint::is_plain) {
            true => None,
            false => Some(client_config(&options)?),
        };
        Ok(Arc::new(Self { options, tls, entries, state: Mutex::default() }))
    }

    /// Opens a new connection to an entry.
    fn dial(&self, entry: usize) -> impl Future<Output = Result<Open, ConnectError>> + Send + use<> {
        let (endpoint, options) = (self.entries[entry].clone(), self.options.clone());
        let tls = self.tls.clone().filter(|_| !endpoint.is_plain());
        async move {
            let (sender, closed) = dial(&endpoint, tls, options.role, options.timeout).await?;
            Ok(Open { sender, closed, used: Instant::now(), stream: Arc::default(), entry })
        }
    }

    /// Opens a new connection to an entry, if the entry reports that it serves `service`.
    fn ask(&self, entry: usize, service: &str) -> impl Future<Output = Result<Open, ()>> + Send + use<> {
        let (dialled, service) = (self.dial(entry), service.to_owned());
        let (endpoint, options) = (self.entries[entry].clone(), self.options.clone());
        async move {
            let open = dialled.await.map_err(drop)?;
            let serves = for_clients(&open, &endpoint, &options).serves(service);
            let serves = tokio::time::timeout(options.timeout, serves).await.unwrap_or(false);
            if serves { Ok(open) } else { Err(()) }
        }
    }

    /// Returns the open connection, or opens a new one. Concurrent callers wait for the same attempt.
    async fn open(&self) -> Result<Open, ConnectError> {
        let asked = Instant::now();
        let mut state = self.state.lock().await;
        if let Some((_, error)) = state.failure.as_ref().filter(|(at, _)| *at >= asked) {
            return Err(error.clone());
        }
        if let Some(ended) = state.open.take_if(|open| open.sender.is_closed())
            && !ended.was_idle()
        {
            state.doubt(ended.entry);
        }
        if let Some(open) = &state.open {
            return Ok(open.clone());
        }
        let order = state.order(self.entries.len());
        let tries: Vec<_> = order.iter().map(|entry| self.dial(*entry)).collect();
        match first_of(tries, HEAD_START).await {
            Ok(open) => {
                // Those before it had their chance.
                for passed in order.into_iter().take_while(|entry| *entry != open.entry) {
                    state.doubt(passed);
                }
                state.go_on(open.clone());
                Ok(open)
            }
            Err(errors) => {
                let why = errors.into_iter().next().unwrap_or(ConnectError::NoCa);
                state.failure = Some((Instant::now(), why.clone()));
                Err(why)
            }
        }
    }

    /// Returns a connection for a call to the method at `path`. The attempts to connect continue even if the call times out, so
    /// that the next call benefits from them.
    async fn connected(self: &Arc<Self>, path: &str) -> Result<Open, ConnectError> {
        if let Ok(mut state) = self.state.try_lock() {
            self.look_back(&mut state, path);
            if let Some(open) = state.open.as_mut().filter(|open| !open.sender.is_closed()) {
                open.used = Instant::now();
                return Ok(open.clone());
            }
        }
        let shared = self.clone();
        let opened = tokio::spawn(async move { shared.open().await }).await;
        opened.unwrap_or_else(|error| {
            let reason = format!("the attempt to connect ended without a result: {error}");
            Err(ConnectError::Unreachable { endpoint: self.options.endpoint.clone(), reason })
        })
    }

    /// Asks the entries preferred to the present one, at most once per [`LOOK_BACK`], whether they serve the service of `path`,
    /// and moves new calls to the first that does.
    fn look_back(self: &Arc<Self>, state: &mut State, path: &str) {
        let earlier = 0..state.open.as_ref().map_or(0, |open| open.entry);
        if earlier.is_empty() || state.looked.is_some_and(|at| at.elapsed() < LOOK_BACK) {
            return;
        }
        state.looked = Some(Instant::now());
        let service = path.split('/').nth(1).unwrap_or_default();
        let tries: Vec<_> = earlier.map(|entry| self.ask(entry, service)).collect();
        let shared = Arc::downgrade(self);
        state.looking = JoinSet::new();
        state.looking.spawn(async move {
            let Ok(open) = first_of(tries, HEAD_START).await else { return };
            let Some(shared) = shared.upgrade() else { return };
            let mut state = shared.state.lock().await;
            if state.open.as_ref().is_none_or(|present| open.entry < present.entry) {
                state.go_on(open);
            }
        });
    }

    /// Abandons the connection `gone`, unless it was replaced already.
    async fn leave(&self, gone: &Open) {
        let mut state = self.state.lock().await;
        if state.open.take_if(|open| Arc::ptr_eq(&open.stream, &gone.stream)).is_some() {
            state.doubt(gone.entry);
        }
    }

    async fn call(self: &Arc<Self>, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        if let Some(token) = &self.options.token {
            request.headers_mut().entry(AUTHORIZATION).or_insert_with(|| token.header().clone());
        }
        let mut call = Outgoing::of(Box::new(request), Ahead::AsItIs).await;
        let mut endpoint = &self.options.endpoint;
        // Each node once, plus one attempt because the first may have closed an idle connection.
        for _ in 0..=self.entries.len() {
            let mut open = self.connected(call.uri().path()).await.map_err(|error| not_connected(&error))?;
            endpoint = &self.entries[open.entry];
            if let Some(answer) = self.over_stream(&open, call.small()).await {
                return answer;
            }
            if open.sender.ready().await.is_err() {
                self.leave(&open).await;
                continue;
            }
            let mut request = call.take();
            *request.uri_mut() = addressed(request.uri(), endpoint);
            match open.sender.try_send_request(*request).await {
                Ok(response) => return Ok(readable(response).map(Body::new)),
                Err(mut error) => {
                    let back = error.take_message();
                    let error = error.into_error();
                    let again = match back {
                        Some(whole) => {
                            call.put_back(Box::new(whole));
                            true
                        }
                        None => is_unprocessed(&error) && call.again(),
                    };
                    if again || open.sender.is_closed() {
                        self.leave(&open).await;
                    }
                    if !again {
                        return Err(broken(&error, endpoint));
                    }
                }
            }
        }
        let reason = "the connection closed before the call was processed".to_owned();
        Err(not_connected(&ConnectError::Unreachable { endpoint: endpoint.clone(), reason }))
    }
}

impl Shared {
    /// Sends a small call over the shared stream to the entry node. `None` if there is no stream or it does not carry the call;
    /// nothing was processed then.
    async fn over_stream(
        &self,
        open: &Open,
        small: Option<&Request<Bytes>>,
    ) -> Option<Result<Response<Body>, Status>> {
        let request = small?;
        let endpoint = &self.entries[open.entry];
        let stream = open.stream.stream(|| for_clients(open, endpoint, &self.options))?;
        let path = request.uri().path();
        if !stream.0.takes(path) {
            return None;
        }
        match stream.call(request).await {
            Ok(response) => Some(Ok(readable(response).map(Body::new))),
            Err(Unanswered::NotCarried(why)) => {
                if why == Excess::Refused(PeerRefusalReason::NotUnary) {
                    stream.0.passes_through(path);
                }
                None
            }
            Err(Unanswered::Lost(lost)) => Some(Err(broken(&lost, endpoint))),
        }
    }
}

/// The connection to `endpoint` as a service for generated clients.
fn for_clients(open: &Open, endpoint: &Endpoint, options: &ConnectOptions) -> entry::Connection {
    entry::Connection {
        sender: open.sender.clone(),
        origin: addressed(&Uri::from_static("/"), endpoint),
        token: options.token.as_ref().map(|token| token.header().clone()),
    }
}

fn addressed(to: &Uri, endpoint: &Endpoint) -> Uri {
    let mut parts = uri::Parts::default();
    parts.scheme = Some(if endpoint.is_plain() { uri::Scheme::HTTP } else { uri::Scheme::HTTPS });
    parts.authority = endpoint.authority().parse().ok();
    parts.path_and_query = to.path_and_query().cloned();
    Uri::from_parts(parts).unwrap_or_else(|_| to.clone())
}

fn not_connected(error: &ConnectError) -> Status {
    let mut status = Status::unavailable(error.to_string());
    status.set_source(Arc::new(error.clone()));
    status
}

/// The status of a call that may have been processed.
fn broken(error: &(dyn Error + 'static), endpoint: &Endpoint) -> Status {
    let why = innermost(error);
    let mut status =
        Status::unavailable(format!("the call to {endpoint} was cut off and may have been processed: {why}"));
    // The source names the node: with several, only this function knows which one it was.
    status.set_source(Arc::new(connect_error(error, endpoint)));
    status
}

/// The timeout in the headers of a call.
fn deadline(headers: &HeaderMap) -> Option<Duration> {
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
        let shared = self.shared();
        Box::pin(async move {
            let Some(limit) = deadline(request.headers()) else { return shared.call(request).await };
            let limit = limit.saturating_add(DEADLINE_SLACK);
            tokio::time::timeout(limit, shared.call(request)).await.unwrap_or_else(|_elapsed| {
                let mut status = Status::deadline_exceeded("no answer in time");
                status.set_source(Arc::new(TimeoutExpired(())));
                Err(status)
            })
        })
    }
}

#[cfg(test)]
mod tests;
