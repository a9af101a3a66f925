//! One gossip stream: a hello each way, then frames both ways until either side ends it.
//!
//! The gossip task holds the sending half of a stream, its *link*. A task of its own reads the other half.
//!
//! Messages compress poorly one by one, but resemble each other. So if both hellos offer it, each direction keeps a *history* of
//! its last messages as the dictionary for compression.

use super::{
    command::{Command, Commands},
    frame::{self, Outgoing},
    inbox::Inbox,
    link::{HELLO_TIMEOUT, Link, LinkError},
    metrics::{FrameSize, kind_label},
    outbox::{Outbox, Outflow, outbox},
    skew,
    too_old::TooOld,
};
use p2p_gossip::{
    engine,
    engine::HelloMismatch,
    membership::LifeId,
    wire::{FEATURE_LZ4_HISTORY, History, MAX_FRAME},
};
use p2p_peer::{CONNECTED_TIMEOUT, PeerConnection};
use p2p_proto::v1::{GossipFrame, Hello, gossip_message::Kind, gossip_service_client::GossipServiceClient};
use p2p_types::{ClusterId, Epoch, NodeId, unix::unix_ms};
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_stream::adapters::Map;
use tonic::{Code, Status, Streaming};

/// How long a stream is still read after this side has dropped its link. By then the peer has usually ended it, too.
const LINGER: Duration = Duration::from_secs(5);
/// The memory for the histories of all streams. It suffices for the neighbours in the largest cluster, but not for the hundreds
/// of joiners that a seed may meet at once. Their frames are compressed one by one.
const HISTORY_BYTES_MAX: usize = 1536 * 1024;

/// The outgoing frames of an accepted stream.
pub type Accepted = Map<Outflow, fn(GossipFrame) -> Result<GossipFrame, Status>>;

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Opens and accepts streams, and passes what arrives on them to the task.
#[derive(Clone, Debug)]
pub(super) struct Streams {
    cluster: ClusterId,
    inbox: Inbox,
    commands: Commands,
    /// One permit for each stream that may keep a history of both directions.
    histories: Arc<Semaphore>,
    pub(super) too_old: TooOld,
}

/// The receiving half of a stream.
struct Incoming {
    frames: Streaming<GossipFrame>,
    /// Set if both hellos name [`FEATURE_LZ4_HISTORY`].
    history_permit: Option<OwnedSemaphorePermit>,
}

impl Streams {
    pub(super) fn new(cluster: ClusterId, inbox: Inbox, commands: Commands) -> Self {
        let histories = Arc::new(Semaphore::new(HISTORY_BYTES_MAX / (2 * History::BYTES)));
        Self { cluster, inbox, commands, histories, too_old: TooOld::default() }
    }

    /// Opens a stream over a dialled connection. `known_epoch` is the highest known epoch of the peer.
    pub(super) async fn open(
        &self,
        connection: PeerConnection,
        own: &LifeId,
        known_epoch: Option<Epoch>,
    ) -> Result<Link, LinkError> {
        let peer = connection.node.clone();
        // When the connection breaks, the status only says that the call was cancelled.
        let stream_error = |status: Status| match connection.broken_reason() {
            Some(reason) => LinkError::Broken { peer: peer.clone(), reason: reason.to_owned() },
            None => LinkError::Stream { peer: peer.clone(), status },
        };
        let mut history_permit = self.reserve_history();
        let (outbox, flow) = self.outbox_with_hello(own, known_epoch, history_permit.is_some())?;
        let mut client = GossipServiceClient::new(connection.channel()).max_decoding_message_size(MAX_FRAME);
        // A new connection is known to work, so a late response means that the peer is busy.
        let timeout =
            HELLO_TIMEOUT.max(CONNECTED_TIMEOUT.saturating_sub(connection.as_ref().opened().elapsed()));
        let response = tokio::time::timeout(timeout, client.exchange(flow))
            .await
            .map_err(|_elapsed| LinkError::NoHello { peer: peer.clone() })?;
        let mut frames = response.map_err(stream_error)?.into_inner();
        let peer_hello = self.read_hello(&peer, &mut frames).await?;
        let agreed = self.negotiate(own, &peer, &peer_hello)?;
        if !keeps_history(&peer_hello) {
            history_permit = None;
        }
        Ok(self.link(agreed, &peer_hello, Incoming { frames, history_permit }, outbox, Some(connection)))
    }

    /// Accepts a stream that `peer` opened: reads its hello and responds to it.
    pub(super) async fn accept(
        &self,
        peer: NodeId,
        mut frames: Streaming<GossipFrame>,
        own: &LifeId,
        known_epoch: Option<Epoch>,
    ) -> Result<(Link, Outflow), LinkError> {
        let peer_hello = self.read_hello(&peer, &mut frames).await?;
        let agreed = self.negotiate(own, &peer, &peer_hello)?;
        let history_permit = if keeps_history(&peer_hello) { self.reserve_history() } else { None };
        let (outbox, flow) = self.outbox_with_hello(own, known_epoch, history_permit.is_some())?;
        Ok((self.link(agreed, &peer_hello, Incoming { frames, history_permit }, outbox, None), flow))
    }

    /// Checks the hello of `peer`, and remembers whether its release is too old.
    fn negotiate(
        &self,
        own: &LifeId,
        peer: &NodeId,
        peer_hello: &Hello,
    ) -> Result<engine::Peer, HelloMismatch> {
        let agreed = engine::negotiate(&self.cluster, &own.node, peer, peer_hello);
        match &agreed {
            Ok(_) => self.too_old.forget(peer),
            Err(HelloMismatch::TooOld { software, .. }) => {
                self.too_old.record_refusal(peer.clone(), software)
            }
            Err(_) => {}
        }
        agreed
    }

    /// Reserves the memory for the compression history of one stream, if any is left. Call it before the hello, which promises
    /// the peer to keep what it sends.
    fn reserve_history(&self) -> Option<OwnedSemaphorePermit> {
        self.histories.clone().try_acquire_owned().ok()
    }

    /// Creates a send queue that begins with the hello. The hello is never compressed: what the peer can read is not known yet.
    fn outbox_with_hello(
        &self,
        own: &LifeId,
        known_epoch: Option<Epoch>,
        offers_history: bool,
    ) -> Result<(Outbox, Outflow), LinkError> {
        let mut hello = Hello { unix_ms: unix_ms(), ..engine::hello(&self.cluster, own, known_epoch) };
        if offers_history {
            hello.features.push(FEATURE_LZ4_HISTORY.to_owned());
        }
        let frame = Outgoing::of(Kind::Hello(hello)).seal(None, None);
        self.inbox.metrics.count_frame("sent", "hello", &FrameSize::of(&frame));
        let (outbox, flow) = outbox();
        if !outbox.send(frame) {
            return Err(LinkError::Stopped);
        }
        Ok((outbox, flow))
    }

    async fn read_hello(
        &self,
        peer: &NodeId,
        frames: &mut Streaming<GossipFrame>,
    ) -> Result<Hello, LinkError> {
        let no_hello = || LinkError::NoHello { peer: peer.clone() };
        let first =
            tokio::time::timeout(HELLO_TIMEOUT, frames.message()).await.map_err(|_elapsed| no_hello())?;
        let first = first.map_err(|status| LinkError::Stream { peer: peer.clone(), status })?;
        let Some(frame) = first else { return Err(no_hello()) };
        let Ok((Some(Kind::Hello(hello)), size)) = frame::read(frame, None) else { return Err(no_hello()) };
        self.inbox.metrics.count_frame("received", "hello", &size);
        Ok(hello)
    }

    /// Spawns the reader of a stream whose hellos agree, and returns the sending half. `dialled` is the connection if this side
    /// has opened the stream.
    fn link(
        &self,
        peer: engine::Peer,
        peer_hello: &Hello,
        incoming: Incoming,
        frames: Outbox,
        dialled: Option<PeerConnection>,
    ) -> Link {
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let (drop_guard, link_dropped) = oneshot::channel();
        let is_dialled = dialled.is_some();
        let via = dialled.as_ref().and_then(PeerConnection::via).cloned();
        let history = incoming.history_permit.is_some().then(History::default);
        tokio::spawn(self.clone().read(id, peer.identity.node.clone(), incoming, dialled, link_dropped));
        Link {
            id,
            peer,
            frames,
            history,
            clock_skew: skew::of_hello(peer_hello),
            dialled: is_dialled,
            via,
            _drop_guard: drop_guard,
        }
    }

    /// Reads frames until the stream ends. A frame that does not decode ends it: the peer is broken. On a dialled connection,
    /// so does a failure to reauthenticate it, or its replacement; the stream is then reopened over a new connection.
    /// `link_dropped` completes when the link is dropped. `dialled` is held throughout, so that the pool keeps the connection.
    async fn read(
        self,
        id: u64,
        peer: NodeId,
        mut incoming: Incoming,
        dialled: Option<PeerConnection>,
        link_dropped: oneshot::Receiver<()>,
    ) {
        let metrics = &self.inbox.metrics;
        let mut history = incoming.history_permit.is_some().then(History::default);
        let allowance = self.inbox.allowance(&peer);
        let mut abandoned = pin!(async {
            // The result is always an error, since the sender is only ever dropped.
            link_dropped.await.ok();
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
        // `broke` is false only if the peer has closed the stream. It does that to free a slot, so the gossip task dials it again
        // at once only after a break.
        let broke = loop {
            let read = tokio::select! {
                read = incoming.frames.message() => read,
                () = &mut expired => break true,
                () = &mut abandoned => break true,
            };
            let frame = match read {
                Ok(Some(frame)) => frame,
                Ok(None) => break false,
                Err(status) if status.code() == Code::OutOfRange => {
                    p2p_types::warn!(peer.id = %peer, error = %status, "gossip frame is too large; ending the stream");
                    metrics.count_refusal("too_large");
                    break true;
                }
                Err(status) => {
                    p2p_types::debug!(peer.id = %peer, error = %status, "gossip stream broke");
                    break true;
                }
            };
            // Waits until the peer's budget (`allowance`) and the inbox admit the frame. Nothing more is read meanwhile.
            let Some(permit) = self.inbox.reserve(&peer, &allowance, &frame).await else { return };
            let (message, size) = match frame::read(frame, history.as_mut()) {
                Ok(read) => read,
                Err(error) => {
                    p2p_types::warn!(peer.id = %peer, %error, "gossip frame does not decode; ending the stream");
                    metrics.count_refusal(error.reason());
                    break true;
                }
            };
            metrics.count_frame("received", message.as_ref().map_or("unknown", kind_label), &size);
            let command = match message {
                Some(message) => Command::Received { peer: peer.clone(), message, permit },
                None => Command::ReceivedUnknown,
            };
            if !self.commands.send(command).await {
                return;
            }
        };
        self.commands.send(Command::Unlinked { peer, id, broke }).await;
    }
}

fn keeps_history(hello: &Hello) -> bool {
    hello.features.iter().any(|feature| feature == FEATURE_LZ4_HISTORY)
}
