//! A client's own stream to its entry node, for outgoing calls only.

use crate::{connection::ConnectOptions, endpoint::Endpoint};
use http::{HeaderValue, Request, header::AUTHORIZATION};
use p2p_proto::{
    health::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient},
    v1::{PeerFrame, PeerHello, peer_frame::Kind, peer_service_client::PeerServiceClient},
};
use p2p_transport::{
    calls::Violation,
    connection::Connection,
    stream::{Carrier, Excess, FRAME_MAX, OutboundHalf, Outflow, PeerStream, Queue, queue},
};
use p2p_types::lock;
use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};
use tonic::{Streaming, body::Body};

/// Number of small calls over a connection before a stream is opened, which is not worth it for only a few.
const CALLS_BEFORE: u64 = 16;
/// Timeout for the node's hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stream stays open without calls, and the interval at which that is checked.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of methods that are remembered as not unary. Beyond it, each call is offered to the node first.
const STREAMING_MAX: usize = 256;
/// Pause before another attempt to open a stream.
const RETRY: Duration = Duration::from_secs(30);

/// The client's end of a stream.
#[derive(Debug)]
pub(super) struct Entry {
    asking: OutboundHalf,
    /// Whether the stream takes no more calls.
    closing: AtomicBool,
    /// Whether this side has ended its half of the stream.
    over: AtomicBool,
    /// The number of calls so far, to detect an idle stream.
    made: AtomicU64,
    /// Methods whose calls the node does not accept over a stream.
    streaming: Mutex<HashSet<String>>,
}

impl Carrier for Entry {
    fn asking(&self) -> &OutboundHalf {
        &self.asking
    }

    fn sent(&self) {
        self.made.fetch_add(1, Ordering::Relaxed);
    }

    fn excess(&self, _: Excess) {}

    fn ended(&self) {
        // The node makes no calls, so only ours need to finish.
        let closing = self.closing.load(Ordering::Acquire);
        if closing && self.asking.is_idle() && !self.over.swap(true, Ordering::AcqRel) {
            self.asking.queue().end(None);
        }
    }
}

impl Entry {
    /// Whether calls to the method at `path` may go over the stream, as far as is known.
    pub(super) fn takes(&self, path: &str) -> bool {
        !lock(&self.streaming).contains(path)
    }

    /// Remembers that the node does not accept calls to the method at `path` over the stream.
    pub(super) fn exclude(&self, path: &str) {
        let mut streaming = lock(&self.streaming);
        if streaming.len() < STREAMING_MAX {
            streaming.insert(path.to_owned());
        }
    }

    /// Stops making calls. The stream ends with the last call in flight.
    fn close(&self) {
        self.asking.close();
        self.closing.store(true, Ordering::Release);
        self.ended();
    }

    /// Handles a frame from the node, which may only answer or refuse calls, or close the stream.
    fn received(&self, frame: PeerFrame) -> Result<(), Violation> {
        match frame.kind {
            Some(Kind::Answer(response)) => self.asking.answered(frame.call, response)?,
            Some(Kind::Refusal(refusal)) => self.asking.refused(frame.call, refusal.reason())?,
            Some(Kind::Closing(_)) => self.close(),
            Some(Kind::Hello(_)) => return Err(Violation::Hello),
            // Our hello said that we accept no calls.
            Some(Kind::Request(_)) => return Err(Violation::Flood),
            Some(Kind::Credit(_) | Kind::Cancel(_)) => return Err(Violation::UnknownCall),
            None => {}
        }
        self.ended();
        Ok(())
    }
}

/// The stream over a connection. It is closed with the connection's last user, once its calls have finished.
#[derive(Debug, Default)]
pub(super) struct CachedStream(Mutex<State>);

#[derive(Debug)]
enum State {
    /// None yet, after this many calls.
    Untried(u64),
    Opening,
    Open(PeerStream<Entry>),
    Failed(Instant),
}

impl Default for State {
    fn default() -> Self {
        Self::Untried(0)
    }
}

impl Drop for CachedStream {
    fn drop(&mut self) {
        if let State::Open(PeerStream(entry)) = &*lock(&self.0) {
            entry.close();
        }
    }
}

impl CachedStream {
    /// The stream for the next small call over `connection`. If there is none, one may be opened for later calls.
    pub(super) fn stream(
        self: &Arc<Self>,
        connection: impl FnOnce() -> Authorized,
    ) -> Option<PeerStream<Entry>> {
        let mut state = lock(&self.0);
        match &mut *state {
            State::Open(stream) if !stream.0.closing.load(Ordering::Acquire) => return Some(stream.clone()),
            State::Open(_) => {
                // However it is ending, the next calls show whether another one is worth it.
                *state = State::Untried(0);
                return None;
            }
            State::Untried(calls) if *calls < CALLS_BEFORE => {
                *calls += 1;
                return None;
            }
            State::Failed(at) if at.elapsed() < RETRY => return None,
            State::Opening => return None,
            State::Untried(_) | State::Failed(_) => {}
        }
        *state = State::Opening;
        drop(state);
        tokio::spawn(open_and_run(Arc::downgrade(self), connection()));
        None
    }
}

/// Opens a stream, puts the outcome into `slot`, and reads the stream to its end.
async fn open_and_run(slot: Weak<CachedStream>, connection: Authorized) {
    let opened = connection.open().await;
    let Some(slot) = slot.upgrade() else { return };
    let Some((stream, frames)) = opened else {
        *lock(&slot.0) = State::Failed(Instant::now());
        return;
    };
    *lock(&slot.0) = State::Open(stream.clone());
    // The slot is released, so that the stream ends with the connection.
    drop(slot);
    let PeerStream(entry) = stream;
    run(&entry, frames).await;
}

/// A connection to a node, as a service for generated clients.
#[derive(Clone)]
pub(super) struct Authorized {
    connection: Connection,
    authority: String,
    /// Authenticates the opening of the stream. Each call over it has a token of its own.
    token: Option<HeaderValue>,
}

impl Authorized {
    pub(super) fn new(connection: Connection, endpoint: &Endpoint, options: &ConnectOptions) -> Self {
        let token = options.token.as_ref().map(|token| token.header().clone());
        Self { connection, authority: endpoint.authority().to_owned(), token }
    }

    /// Whether the node reports that it serves `service`, itself or through other nodes.
    pub(super) async fn serves(self, service: String) -> bool {
        let response = HealthClient::new(self).check(HealthCheckRequest { service }).await;
        response.is_ok_and(|response| response.into_inner().status() == ServingStatus::Serving)
    }

    /// Opens a stream. `None` if the node does not support it, or does not answer.
    async fn open(self) -> Option<(PeerStream<Entry>, Streaming<PeerFrame>)> {
        let (queue, flow) = greeting();
        let peer = self.authority.clone();
        let mut client = PeerServiceClient::new(self).max_decoding_message_size(FRAME_MAX);
        let flow = tokio_stream::StreamExt::map_while(flow, Result::ok);
        let greeted = async {
            let mut frames = client.client_calls(flow).await.ok()?.into_inner();
            let Kind::Hello(hello) = frames.message().await.ok()??.kind? else { return None };
            Some((hello, frames))
        };
        let (hello, frames) = tokio::time::timeout(HELLO_TIMEOUT, greeted).await.ok()??;
        let entry = Entry {
            asking: OutboundHalf::new(&peer, &hello, queue),
            closing: AtomicBool::new(false),
            over: AtomicBool::new(false),
            made: AtomicU64::new(0),
            streaming: Mutex::default(),
        };
        Some((PeerStream(Arc::new(entry)), frames))
    }
}

/// A queue that starts with a hello saying that we accept no calls.
fn greeting() -> (Queue, Outflow) {
    let (queue, flow) = queue();
    let hello = PeerHello { address: String::new(), calls_max: 0, features: Vec::new() };
    queue.send(0, Kind::Hello(hello), None);
    (queue, flow)
}

impl tower::Service<Request<Body>> for Authorized {
    type Response = <Connection as tower::Service<Request<Body>>>::Response;
    type Error = h2::Error;
    type Future = <Connection as tower::Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        self.connection.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert(AUTHORIZATION, token.clone());
        }
        self.connection.call(request)
    }
}

/// Reads a stream to its end, and closes it once it has had no call for [`IDLE_MAX`].
async fn run(entry: &Arc<Entry>, mut frames: Streaming<PeerFrame>) {
    let _read = Read(entry);
    let mut looks = tokio::time::interval(IDLE_MAX);
    let mut made_before = None;
    loop {
        let read = tokio::select! {
            biased;
            read = frames.message() => read,
            _ = looks.tick() => {
                let made = entry.made.load(Ordering::Relaxed);
                if made_before == Some(made) && entry.asking.is_idle() {
                    entry.close();
                }
                made_before = Some(made);
                continue;
            }
        };
        let Ok(Some(frame)) = read else { return };
        if entry.received(frame).is_err() {
            return;
        }
    }
}

/// Exists while the stream is being read. Whatever ends the reader, dropping this fails the callers, which would otherwise wait
/// for ever.
struct Read<'a>(&'a Entry);

impl Drop for Read<'_> {
    fn drop(&mut self) {
        self.0.closing.store(true, Ordering::Release);
        self.0.asking.fail("the connection to it ended");
        if !self.0.over.swap(true, Ordering::AcqRel) {
            self.0.asking.queue().end(None);
        }
    }
}
