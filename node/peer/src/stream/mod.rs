//! Peer streams: small unary calls between two nodes as frames of one long-lived gRPC stream.
//!
//! A call takes two frames, written together with those of other calls, instead of its own HTTP/2 stream. The first unary call
//! to a node opens the peer stream over the pooled connection; both sides then send their calls over it. Calls that it does not
//! take (large requests, streaming, calls beyond its limits) are passed through over HTTP/2, as are all calls while no stream is
//! open. A call that arrives over a stream enters this node's stack like any other request.
//!
//! | file | contents |
//! |---|---|
//! | `link` | the life cycle of a stream: hello, reading, end |
//! | `shared` | the state of a stream, and the handling of each frame |
//! | `caller` `outbound` | the caller's half: a call and its response; the calls in flight |
//! | `serve` | the provider's half |
//! | `calls` | the rules of calls and credit, without I/O |
//! | `frame` | conversion between HTTP and frames |
//! | `queue` | outgoing frames |
//! | `tokens` | access tokens that travel only once |
//! | `metrics` | metrics |
//!
//! **Terms**: a stream is *dialled* at the side that has opened it, and *accepted* at the other. A *hello* is the first frame of
//! each side. A *slot* is the capacity for one call in flight. A stream's *liveness* tracks whether the peer still responds.
//! A *lane* is one of the node's runtimes.
//!
//! **Limits**: calls in flight each way (1,024), bytes waiting to be sent (1 MiB), bytes of a response that its caller has not
//! taken (its credit), streams opened by one node (`ACCEPTED_PER_NODE`). The reader never waits for a call: what it hands on is
//! bounded by credit.
//!
//! **Closing**: a side that drains, drops the connection, sees it expire or learns that the peer has restarted
//! announces that it makes no more calls, and refuses calls that cross that announcement. The other side does the same, and the
//! stream ends with the last call in flight. So no call is lost, unless the other side has fallen silent.

mod caller;
mod calls;
mod frame;
mod link;
mod metrics;
mod outbound;
mod queue;
mod serve;
mod shared;
#[cfg(test)]
mod tests;
mod tokens;

pub use caller::{PeerStream, StreamCallError};
pub use frame::{FRAME_MAX, Packed, pack};
pub use metrics::CallTransport;
pub use queue::Outflow;
pub(crate) use shared::SharedStream;

use super::PeerConnection;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use metrics::StreamMetrics;
use p2p_auth::Connection;
use p2p_gossip::engine::View;
use p2p_proto::v1::PeerFrame;
use p2p_telemetry::Metrics;
use p2p_transport::{lane::Lane, shutdown::ShutdownWatch};
use p2p_types::{NodeId, lock};
use std::{
    collections::HashMap,
    fmt,
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant},
};
use tokio_util::task::TaskTracker;
use tonic::{Status, Streaming, body::Body};

/// Streams that one node may have open here: two for each of its call threads.
const ACCEPTED_PER_NODE: usize = 48;
/// The delay before reopening a stream over a connection where it has failed to open, or ended.
const REOPEN_DELAY: Duration = Duration::from_secs(30);

/// Serves calls that arrive over a stream: this node's stack.
pub type Service =
    Arc<dyn Fn(Arc<Connection>, Box<Request<Body>>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Whether the method at a path is known and unary.
pub type IsUnary = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// What all streams of a node need to serve calls.
struct ServerContext {
    service: Service,
    is_unary: IsUnary,
    address: SocketAddr,
    shutdown: ShutdownWatch,
}

/// A stream that another node has opened, and the address at which that node accepts connections.
struct AcceptedStream {
    shared: Arc<SharedStream>,
    address: Option<SocketAddr>,
}

/// The peer streams of one node.
pub struct Streams {
    /// Unset while peer streams are switched off.
    server: OnceLock<ServerContext>,
    /// The streams that others opened.
    accepted: Mutex<HashMap<NodeId, Vec<AcceptedStream>>>,
    tasks: TaskTracker,
    metrics: Arc<StreamMetrics>,
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams").field("on", &self.server.get().is_some()).finish_non_exhaustive()
    }
}

impl Streams {
    /// An empty set. No stream is opened before [`Self::switch_on`].
    pub(super) fn new(metrics: &Metrics) -> Arc<Self> {
        Arc::new(Self {
            server: OnceLock::new(),
            accepted: Mutex::default(),
            tasks: TaskTracker::new(),
            metrics: Arc::new(StreamMetrics::register(metrics)),
        })
    }

    /// Starts opening and accepting streams. `service` serves their calls. If a caller stops reading a response, the call times
    /// out if its method `is_unary`; any other call waits without limit. `address` is this node's address as the cluster knows
    /// it.
    pub fn switch_on(
        &self,
        service: Service,
        is_unary: IsUnary,
        address: SocketAddr,
        shutdown: ShutdownWatch,
    ) {
        // Calling it again has no effect.
        drop(self.server.set(ServerContext { service, is_unary, address, shutdown }));
    }

    /// Counts a call that was sent to another node.
    pub fn sent(&self, way: CallTransport) {
        self.metrics.sent(way);
    }

    /// Waits until all streams have ended, which they do once this node drains.
    pub async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Accepts a stream that `node` opens over `connection`.
    ///
    /// # Errors
    ///
    /// UNIMPLEMENTED while peer streams are switched off. If the peer has too many, the stream ends with RESOURCE_EXHAUSTED.
    pub fn accept(
        self: &Arc<Self>,
        node: NodeId,
        connection: Arc<Connection>,
        frames: Streaming<PeerFrame>,
    ) -> Result<Outflow, Status> {
        let server = self.server.get();
        let server =
            server.ok_or_else(|| Status::unimplemented("peer_stream_enabled is off at this node"))?;
        let (queue, flow) = link::queue_with_hello(server);
        let streams = self.clone();
        self.tasks.spawn(async move {
            let Some(server) = streams.server.get() else { return };
            let peer = link::Peer { node: &node, connection: connection.clone() };
            let greeted = link::read_hello(peer, None, frames, queue, server, &streams.metrics).await;
            let opened = match greeted {
                Ok(opened) => opened,
                Err(fault) => return streams.metrics.fault(fault.as_str()),
            };
            let shared = opened.shared.clone();
            if streams.register(&node, &shared, opened.address.parse().ok()) {
                let _registration = Registration { streams: &streams, node, shared };
                link::run(opened, connection.expired(), server).await;
            } else {
                streams.metrics.fault(metrics::TOO_MANY);
                let reason = "too many peer streams are open from this peer";
                shared.fail(reason, Some(Status::resource_exhausted(reason)));
            }
        });
        Ok(flow)
    }

    /// Registers an accepted stream, unless its `node` has too many. Returns whether it was registered.
    fn register(&self, node: &NodeId, shared: &Arc<SharedStream>, address: Option<SocketAddr>) -> bool {
        let mut accepted = lock(&self.accepted);
        let of_peer = accepted.entry(node.clone()).or_default();
        let has_capacity = of_peer.len() < ACCEPTED_PER_NODE;
        if has_capacity {
            of_peer.push(AcceptedStream { shared: shared.clone(), address });
        }
        has_capacity
    }

    fn unregister(&self, node: &NodeId, shared: &Arc<SharedStream>) {
        let mut accepted = lock(&self.accepted);
        if let Some(of_peer) = accepted.get_mut(node) {
            of_peer.retain(|stream| !Arc::ptr_eq(&stream.shared, shared));
            if of_peer.is_empty() {
                accepted.remove(node);
            }
        }
    }

    /// Closes the streams of nodes that have restarted between two views: the process that opened them is gone, and if a
    /// firewall drops packets to it, nothing else would reveal that. A stream that the new process has already opened is
    /// closed gracefully, and reopened.
    pub(crate) fn close_restarted(&self, before: &View, now: &View) {
        let has_restarted = |node: &NodeId| {
            let epoch_in = |view: &View| view.members.get(node).map(|member| member.epoch);
            epoch_in(before).is_some_and(|known| epoch_in(now) > Some(known))
        };
        for (node, of_peer) in lock(&self.accepted).iter() {
            if has_restarted(node) {
                of_peer.iter().for_each(|stream| stream.shared.close());
            }
        }
    }

    /// An open stream that `node` at `address` has opened, preferably in the current lane.
    pub(super) fn accepted(&self, node: &NodeId, address: SocketAddr) -> Option<PeerStream> {
        let accepted = lock(&self.accepted);
        let is_usable = |stream: &&AcceptedStream| {
            stream.address == Some(address)
                && !stream.shared.is_closing()
                && !stream.shared.liveness().is_silent()
        };
        let of_node = accepted.get(node)?;
        let lane = Lane::current();
        of_node
            .iter()
            .filter(is_usable)
            .max_by_key(|stream| stream.shared.lane == lane)
            .map(|stream| PeerStream(stream.shared.clone()))
    }
}

/// The peer stream over a dialled connection. Dropped with the last reference to the connection, it ends with its last call.
#[derive(Debug, Default)]
pub(super) struct DialledStream(Mutex<DialledState>);

/// How far the peer stream over a dialled connection has come. After `Failed`, the next attempt waits for [`REOPEN_DELAY`].
#[derive(Debug, Default)]
enum DialledState {
    #[default]
    Untried,
    Opening,
    Open(PeerStream),
    Failed(Instant),
}

impl DialledStream {
    /// Whether calls from this side are in flight on the stream.
    pub(super) fn has_calls(&self) -> bool {
        matches!(&*lock(&self.0), DialledState::Open(stream) if !stream.0.outbound.is_idle())
    }
}

impl Drop for DialledStream {
    fn drop(&mut self) {
        if let DialledState::Open(stream) = &*lock(&self.0) {
            stream.0.close();
        }
    }
}

impl PeerConnection {
    /// The stream over this connection. If there is none, starts opening one for later calls.
    pub(super) fn stream(&self, streams: &Arc<Streams>) -> Option<PeerStream> {
        let server = streams.server.get()?;
        let mut state = lock(&self.stream.0);
        match &*state {
            DialledState::Open(stream) if !stream.0.is_closing() => return Some(stream.clone()),
            DialledState::Open(_) => {
                *state = DialledState::Failed(Instant::now());
                return None;
            }
            DialledState::Failed(at) if at.elapsed() < REOPEN_DELAY => return None,
            DialledState::Opening => return None,
            DialledState::Untried | DialledState::Failed(_) => {}
        }
        if server.shutdown.phase() >= p2p_transport::shutdown::Phase::Draining {
            return None;
        }
        *state = DialledState::Opening;
        drop(state);
        let (connection, streams) = (self.clone(), streams.clone());
        streams.tasks.clone().spawn(async move {
            let Some(server) = streams.server.get() else { return };
            let opened = link::open(&connection, server, &streams.metrics).await;
            let (new_state, opened) = match opened {
                Ok(opened) => (DialledState::Open(PeerStream(opened.shared.clone())), Some(opened)),
                Err(fault) => {
                    p2p_types::debug!(peer.id = %connection.node, %fault, "no peer stream; calls are passed through");
                    streams.metrics.fault(fault.as_str());
                    (DialledState::Failed(Instant::now()), None)
                }
            };
            *lock(&connection.stream.0) = new_state;
            let superseded = connection.superseded();
            // Released, so that the pool decides how long the connection stays open.
            drop(connection);
            if let Some(opened) = opened {
                link::run(opened, superseded, server).await;
            }
        });
        None
    }
}

/// The entry of an accepted stream, removed on drop however its reader ends.
struct Registration<'a> {
    streams: &'a Streams,
    node: NodeId,
    shared: Arc<SharedStream>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.streams.unregister(&self.node, &self.shared);
    }
}
