//! One gossip stream: a hello each way, then frames both ways until either side ends it.

use super::{
    frame::{self, Outgoing},
    handle::Command,
    inbox::Inbox,
    metrics::{FrameSize, GossipMetrics, kind_word},
    outbox::{Outbox, Outflow, outbox},
    skew,
    task::unix_ms,
};
use p2p_core::{
    ClusterId, NodeId,
    gossip::{self, HelloMismatch, Peer},
    wire::MAX_FRAME,
};
use p2p_peer::PeerConnection;
use p2p_proto::v1::{GossipFrame, Hello, gossip_message::Kind, gossip_service_client::GossipServiceClient};
use std::{
    pin::pin,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::sync::oneshot;
use tokio_stream::adapters::Map;
use tonic::{Code, Status, Streaming};

/// Longest wait for the other side's hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stream is still read after this side has dropped its link. By then the peer has usually ended it, too.
const LINGER: Duration = Duration::from_secs(5);

/// Why a gossip stream could not be established.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The hello of the other side does not match.
    #[error(transparent)]
    Mismatch(#[from] HelloMismatch),
    /// The peer sent no hello in time.
    #[error("{peer} sent no hello within {}s", HELLO_TIMEOUT.as_secs())]
    NoHello {
        /// The peer.
        peer: NodeId,
    },
    /// The stream failed.
    #[error("gossip stream to {peer} failed: {status}")]
    Stream {
        /// The peer.
        peer: NodeId,
        /// The status that ended the stream.
        status: Status,
    },
    /// The connection broke.
    #[error("the connection to {peer} broke: {why}")]
    Broken {
        /// The peer.
        peer: NodeId,
        /// The cause.
        why: String,
    },
    /// This node's gossip has ended.
    #[error("this node is shutting down")]
    Stopped,
}

impl LinkError {
    /// The status that ends an accepted stream.
    pub fn to_status(&self) -> Status {
        match self {
            Self::Mismatch(mismatch) => Status::failed_precondition(mismatch.to_string()),
            Self::NoHello { .. } => Status::deadline_exceeded(self.to_string()),
            Self::Stream { status, .. } => status.clone(),
            Self::Broken { .. } => Status::unavailable(self.to_string()),
            Self::Stopped => Status::unavailable(self.to_string()),
        }
    }
}

/// The sending half of a stream, and the peer at its other end.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: u64,
    pub(super) peer: Peer,
    pub(super) frames: Outbox,
    /// How far the peer's clock was ahead of this node's, in seconds.
    pub(super) ahead: Option<f64>,
    /// Whether this side opened the stream, and therefore closes it when idle.
    pub(super) dialled: bool,
    /// The relay through which this side opened it.
    pub(super) via: Option<NodeId>,
    /// Ends the reader when the link is dropped.
    _held: oneshot::Sender<()>,
}

/// The outgoing frames of an accepted stream.
pub type Accepted = Map<Outflow, fn(GossipFrame) -> Result<GossipFrame, Status>>;

/// This side's identity, for a hello.
pub(super) struct Introduction {
    pub(super) cluster: ClusterId,
    pub(super) own: NodeId,
    pub(super) hello: Hello,
}

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// The frame of a hello. Never compressed: whether the peer supports compression is not known yet.
fn hello_frame(hello: Hello, metrics: &GossipMetrics) -> GossipFrame {
    let outgoing = Outgoing::of(Kind::Hello(Hello { unix_ms: unix_ms(), ..hello }));
    let word = outgoing.word;
    let frame = outgoing.seal(None);
    metrics.frame("sent", word, &FrameSize::of(&frame));
    frame
}

fn hello_of(frame: GossipFrame, metrics: &GossipMetrics) -> Option<Hello> {
    match frame::read(frame) {
        Ok((Some(Kind::Hello(hello)), size)) => {
            metrics.frame("received", "hello", &size);
            Some(hello)
        }
        Ok((
            Some(
                Kind::Membership(_)
                | Kind::States(_)
                | Kind::Digest(_)
                | Kind::StatesRequest(_)
                | Kind::Revocations(_)
                | Kind::RevocationPositions(_)
                | Kind::TrustBundle(_)
                | Kind::Policy(_)
                | Kind::MemberList(_)
                | Kind::Accusation(_),
            )
            | None,
            _,
        ))
        | Err(_) => None,
    }
}

async fn read_hello(
    peer: &NodeId,
    frames: &mut Streaming<GossipFrame>,
    metrics: &GossipMetrics,
) -> Result<Hello, LinkError> {
    let no_hello = || LinkError::NoHello { peer: peer.clone() };
    let first = tokio::time::timeout(HELLO_TIMEOUT, frames.message()).await.map_err(|_elapsed| no_hello())?;
    let first = first.map_err(|status| LinkError::Stream { peer: peer.clone(), status })?;
    first.and_then(|frame| hello_of(frame, metrics)).ok_or_else(no_hello)
}

/// Opens a stream over a dialled connection. Its frames go to `inbox`.
pub(super) async fn open(
    connection: PeerConnection,
    introduction: Introduction,
    inbox: Inbox,
) -> Result<Link, LinkError> {
    let peer = connection.node.clone();
    // When the connection breaks, the status only says that the call was cancelled.
    let stream_error = |status: Status| match connection.why_broken() {
        Some(why) => LinkError::Broken { peer: peer.clone(), why: why.to_owned() },
        None => LinkError::Stream { peer: peer.clone(), status },
    };
    let (frames_out, flow) = outbox();
    if !frames_out.send(hello_frame(introduction.hello, &inbox.metrics)) {
        return Err(LinkError::Stopped);
    }
    let mut client = GossipServiceClient::new(connection.channel()).max_decoding_message_size(MAX_FRAME);
    let answer = tokio::time::timeout(HELLO_TIMEOUT, client.exchange(flow))
        .await
        .map_err(|_elapsed| LinkError::NoHello { peer: peer.clone() })?;
    let mut frames = answer.map_err(stream_error)?.into_inner();
    let hello = read_hello(&peer, &mut frames, &inbox.metrics).await?;
    let ahead = skew::ahead(&hello);
    let agreed = gossip::negotiate(&introduction.cluster, &introduction.own, &peer, &hello)?;
    Ok(link((agreed, ahead), frames, frames_out, inbox, Some(connection)))
}

/// Accepts a stream that `peer` opened: reads its hello and answers it. Further frames go to `inbox`.
pub(super) async fn accept(
    peer: NodeId,
    mut frames: Streaming<GossipFrame>,
    introduction: Introduction,
    inbox: Inbox,
) -> Result<(Link, Outflow), LinkError> {
    let hello = read_hello(&peer, &mut frames, &inbox.metrics).await?;
    let ahead = skew::ahead(&hello);
    let agreed = gossip::negotiate(&introduction.cluster, &introduction.own, &peer, &hello)?;
    let (frames_out, flow) = outbox();
    if !frames_out.send(hello_frame(introduction.hello, &inbox.metrics)) {
        return Err(LinkError::Stopped);
    }
    Ok((link((agreed, ahead), frames, frames_out, inbox, None), flow))
}

fn link(
    (peer, ahead): (Peer, Option<f64>),
    frames_in: Streaming<GossipFrame>,
    frames: Outbox,
    inbox: Inbox,
    dialled: Option<PeerConnection>,
) -> Link {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let (held, let_go) = oneshot::channel();
    let is_dialled = dialled.is_some();
    let via = dialled.as_ref().and_then(PeerConnection::via).cloned();
    tokio::spawn(read(id, peer.identity.node.clone(), frames_in, inbox, dialled, let_go));
    Link { id, peer, frames, ahead, dialled: is_dialled, via, _held: held }
}

/// Reads frames until the stream ends. A frame that does not decode ends it: the peer is broken. On a dialled connection,
/// so does a failure to reauthenticate it, or its replacement; the stream is then reopened over a new connection.
/// `dialled` is held throughout, so that the pool keeps the connection.
async fn read(
    id: u64,
    peer: NodeId,
    mut frames: Streaming<GossipFrame>,
    inbox: Inbox,
    dialled: Option<PeerConnection>,
    let_go: oneshot::Receiver<()>,
) {
    let Inbox { commands, metrics, .. } = &inbox;
    let allowance = inbox.allowance(&peer);
    let mut abandoned = pin!(async {
        // Always an error: the sender is only ever dropped.
        let_go.await.ok();
        tokio::time::sleep(LINGER).await;
    });
    let mut expired = pin!(async {
        match &dialled {
            Some(connection) => {
                connection.liveness().replaced.run_until_cancelled(connection.superseded()).await;
            }
            None => std::future::pending().await,
        }
    });
    let broke = loop {
        let read = tokio::select! {
            read = frames.message() => read,
            () = &mut expired => break true,
            () = &mut abandoned => break true,
        };
        let frame = match read {
            Ok(Some(frame)) => frame,
            Ok(None) => break false,
            Err(status) if status.code() == Code::OutOfRange => {
                p2p_runtime::warn!(peer.id = %peer, error = %status, "gossip frame is too large; ending the stream");
                metrics.refused("too_large");
                break true;
            }
            Err(status) => {
                p2p_runtime::debug!(peer.id = %peer, error = %status, "gossip stream broke");
                break true;
            }
        };
        let Some(room) = inbox.room(&peer, &allowance, &frame).await else { return };
        let (message, size) = match frame::read(frame) {
            Ok(read) => read,
            Err(error) => {
                p2p_runtime::warn!(peer.id = %peer, %error, "gossip frame does not decode; ending the stream");
                metrics.refused(error.reason());
                break true;
            }
        };
        metrics.frame("received", message.as_ref().map_or("unknown", kind_word), &size);
        let command = match message {
            Some(message) => Command::Received { peer: peer.clone(), message, room },
            None => Command::ReceivedUnknown,
        };
        if commands.send(command).await.is_err() {
            return;
        }
    };
    if commands.send(Command::Unlinked { peer, id, broke }).await.is_err() {
        p2p_runtime::debug!("gossip has stopped before its streams");
    }
}
