//! The life cycle of one stream: a hello each way, frames both ways, and its end.
//!
//! A *peer stream* is one gRPC stream that carries many small calls between two nodes. Each side begins with a *hello*, which
//! announces its address, limit and features. To *close* the stream is to announce that no more calls follow; the other side
//! acknowledges that, and each side *ends* its half after the last call.

use super::{
    ServerContext, StreamMetrics,
    calls::{CALLS_MAX, Violation},
    frame::FRAME_MAX,
    outbound::OutboundHalf,
    queue::{Outflow, Queue, queue},
    shared::SharedStream,
    tokens::TOKEN_SLOTS,
};
use crate::PeerConnection;
use p2p_auth::Connection;
use p2p_proto::v1::{PeerFrame, PeerHello, peer_frame::Kind, peer_service_client::PeerServiceClient};
use p2p_transport::{liveness::Liveness, seldom::seldom, shutdown::Phase};
use p2p_types::NodeId;
use std::{pin::pin, sync::Arc, time::Duration};
use tonic::{Code, Status, Streaming};

/// Longest wait for the other side's hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks for progress. A stream that has stood still for two checks is ended: frames wait but none leaves,
/// the peer does not acknowledge the closing, or it does not end a finished stream.
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Frames read in a row before the stream's own end and the thread's other tasks get a turn. Otherwise a peer that sends
/// continuously would starve them.
const FRAMES_IN_ROW_MAX: u32 = 128;

/// Why a stream did not open, or ended before its calls.
#[derive(Debug, thiserror::Error)]
pub(super) enum StreamFault {
    #[error("no hello within {}s", HELLO_TIMEOUT.as_secs())]
    NoHello,
    #[error("{}", .0.message())]
    Status(Status),
    #[error("the peer closed it")]
    Ended,
    #[error("the peer broke a rule: {0}")]
    Violation(#[from] Violation),
    #[error("the peer has stopped responding")]
    Stalled,
}

impl StreamFault {
    /// All labels, so that every series exists from the start.
    pub(super) const LABELS: [&str; 6] =
        ["no_hello", "unimplemented", "broken", "ended", "violation", "stalled"];

    /// The label for metrics, one of `LABELS`.
    pub(super) fn as_str(&self) -> &'static str {
        match self {
            Self::NoHello => "no_hello",
            // The peer's release has no peer streams, or they are switched off.
            Self::Status(status) if status.code() == Code::Unimplemented => "unimplemented",
            Self::Status(_) => "broken",
            Self::Ended => "ended",
            Self::Violation(_) => "violation",
            Self::Stalled => "stalled",
        }
    }

    /// The status with which this side ends the stream; `None` if the peer or the connection has ended it.
    fn to_status(&self) -> Option<Status> {
        match self {
            Self::NoHello => Some(Status::deadline_exceeded(self.to_string())),
            Self::Violation(_) => Some(Status::invalid_argument(self.to_string())),
            Self::Stalled => Some(Status::resource_exhausted(self.to_string())),
            Self::Status(_) | Self::Ended => None,
        }
    }
}

/// A stream after the exchange of hellos.
pub(super) struct OpenedStream {
    pub(super) shared: Arc<SharedStream>,
    /// The address at which the peer claims to accept connections.
    pub(super) address: String,
    frames: Streaming<PeerFrame>,
}

/// The other side of a stream.
pub(super) struct Peer<'a> {
    pub(super) node: &'a NodeId,
    /// The connection to which the peer's calls are attributed.
    pub(super) connection: Arc<Connection>,
}

/// Creates a queue whose first frame is this node's hello.
pub(super) fn queue_with_hello(server: &ServerContext) -> (Queue, Outflow) {
    let (queue, flow) = queue();
    let address = server.address.to_string();
    let hello = PeerHello { address, calls_max: CALLS_MAX, features: vec![TOKEN_SLOTS.to_owned()] };
    queue.send(0, Kind::Hello(hello), None);
    (queue, flow)
}

/// Opens a stream over a dialled connection.
pub(super) async fn open(
    connection: &PeerConnection,
    server: &ServerContext,
    metrics: &Arc<StreamMetrics>,
) -> Result<OpenedStream, StreamFault> {
    let (queue, flow) = queue_with_hello(server);
    let mut client = PeerServiceClient::new(connection.channel()).max_decoding_message_size(FRAME_MAX);
    let flow = tokio_stream::StreamExt::map_while(flow, Result::ok);
    let response = tokio::time::timeout(HELLO_TIMEOUT, client.calls(flow)).await;
    let frames =
        response.map_err(|_elapsed| StreamFault::NoHello)?.map_err(StreamFault::Status)?.into_inner();
    let peer = Peer { node: &connection.node, connection: connection.caller.clone() };
    read_hello(peer, Some(connection.liveness().clone()), frames, queue, server, metrics).await
}

/// Reads the peer's hello. `dialled_liveness` is the liveness of the connection if this side dialled it, and `None` if the peer
/// did.
pub(super) async fn read_hello(
    Peer { node, connection }: Peer<'_>,
    dialled_liveness: Option<Arc<Liveness>>,
    mut frames: Streaming<PeerFrame>,
    queue: Queue,
    server: &ServerContext,
    metrics: &Arc<StreamMetrics>,
) -> Result<OpenedStream, StreamFault> {
    let hello_result = match tokio::time::timeout(HELLO_TIMEOUT, frames.message()).await {
        Err(_elapsed) => Err(StreamFault::NoHello),
        Ok(Err(status)) => Err(StreamFault::Status(status)),
        Ok(Ok(frame)) => match frame.and_then(|frame| frame.kind) {
            Some(Kind::Hello(hello)) => Ok(hello),
            Some(_) | None => Err(StreamFault::Violation(Violation::Hello)),
        },
    };
    match hello_result {
        Ok(hello) => {
            let outbound = OutboundHalf::new(node.as_str(), &hello, queue);
            let shared = SharedStream::new(outbound, server, connection, dialled_liveness, metrics.clone());
            Ok(OpenedStream { shared, address: hello.address, frames })
        }
        Err(fault) => {
            queue.end(fault.to_status());
            Err(fault)
        }
    }
}

/// Carries calls until the stream ends. The stream closes, ending with its last call, when this node drains or the
/// connection has `expired`.
pub(super) async fn run(opened: OpenedStream, expired: impl Future<Output = ()>, server: &ServerContext) {
    let OpenedStream { shared, mut frames, .. } = opened;
    let _fail_on_drop = FailOnDrop(shared.clone());
    let mut shutdown = server.shutdown.clone();
    let mut closing = pin!(seldom(async move {
        tokio::select! {
            () = expired => {}
            () = shutdown.reached(Phase::Draining) => {}
        }
    }));
    // A stream that the peer has opened has a liveness of its own, which this node closes if the peer stays silent when probed.
    // A stream over a dialled connection needs no such signal: it ends with that connection.
    let mut found_dead = pin!(seldom(shared.liveness().closed.cancelled()));
    // Without these checks, a peer that stops reading or never finishes the closing would keep the stream for ever.
    let mut progress_checks = tokio::time::interval(PROGRESS_CHECK_INTERVAL);
    let mut is_closing = false;
    let mut frames_received = 0;
    // The number of frames read since this task last yielded.
    let mut frames_in_row = 0;
    let mut progress = Progress::default();
    // Each round reads one frame, or handles one of the events above.
    let ended = loop {
        let read = tokio::select! {
            biased;
            read = frames.message(), if frames_in_row < FRAMES_IN_ROW_MAX => read,
            () = &mut closing, if !is_closing => {
                is_closing = true;
                shared.close();
                continue;
            }
            () = &mut found_dead, if shared.opened_by_peer => break Err(StreamFault::Stalled),
            _ = progress_checks.tick() => {
                let has_stalled = progress.check_for_stall(&shared, frames_received);
                if has_stalled {
                    break Err(StreamFault::Stalled);
                }
                continue;
            }
            () = tokio::task::yield_now(), if frames_in_row == FRAMES_IN_ROW_MAX => {
                frames_in_row = 0;
                continue;
            }
        };
        frames_received += 1;
        frames_in_row += 1;
        // Once this side has ended its half, no call is in flight, so any end of the other half is a clean one.
        let received = match read {
            Ok(Some(frame)) => shared.received(frame).map_err(StreamFault::Violation),
            Ok(None) if shared.has_ended_here() => break Ok(()),
            Ok(None) => Err(StreamFault::Ended),
            Err(_) if shared.has_ended_here() => break Ok(()),
            Err(status) => Err(StreamFault::Status(status)),
        };
        if let Err(fault) = received {
            break Err(fault);
        }
    };
    match ended {
        Ok(()) => shared.fail("it is closed", None),
        Err(fault) => fail_with(&shared, &fault),
    }
}

/// Counts and logs the `fault` that has ended a stream, and fails its calls.
fn fail_with(shared: &SharedStream, fault: &StreamFault) {
    shared.metrics.fault(fault.as_str());
    match fault {
        StreamFault::Violation(_) | StreamFault::Stalled => {
            p2p_types::warn!(peer.id = shared.outbound.peer(), %fault, "peer stream ended");
        }
        StreamFault::NoHello | StreamFault::Status(_) | StreamFault::Ended => {
            p2p_types::debug!(peer.id = shared.outbound.peer(), %fault, "peer stream ended");
        }
    }
    shared.fail(&fault.to_string(), fault.to_status());
}

/// Held by the reader of a stream. Fails the stream when the reader ends for whatever reason, since its callers would wait in
/// vain.
struct FailOnDrop(Arc<SharedStream>);

impl Drop for FailOnDrop {
    fn drop(&mut self) {
        self.0.fail("nobody is reading it any more", None);
    }
}

/// The state of a stream at the last check for progress.
#[derive(Default)]
struct Progress {
    /// The number of frames that had been sent; `None` if no frame was waiting to be sent.
    frames_sent: Option<u64>,
    /// The number of frames that had been received; `None` unless the peer had yet to acknowledge the closing.
    frames_received: Option<u64>,
    /// Whether this side had ended its half of the stream.
    has_ended_here: bool,
}

impl Progress {
    /// Records the present state, and returns whether the stream has stalled since the last check.
    fn check_for_stall(&mut self, shared: &SharedStream, frames_received: u64) -> bool {
        let frames_sent = shared.outbound.queue().sent_count_if_backlogged();
        let has_ended_here = shared.has_ended_here();
        let frames_received = shared.awaits_closing_ack().then_some(frames_received);
        let peer_does_not_read = frames_sent.is_some() && frames_sent == self.frames_sent;
        let peer_ignores_closing = frames_received.is_some() && frames_received == self.frames_received;
        let peer_does_not_end = has_ended_here && self.has_ended_here;
        *self = Self { frames_sent, frames_received, has_ended_here };
        peer_does_not_read || peer_ignores_closing || peer_does_not_end
    }
}
