//! The commands to the gossip task. They come from the handle, from the streams, and from the jobs that the task has spawned.

use super::{
    inbox::InboxPermit,
    link::{DialFailure, Link, Urgency},
};
use p2p_config::SeedAddress;
use p2p_gossip::{
    engine::Evidence,
    policy::Revision,
    record::{OwnRecords, RecordRefusal},
};
use p2p_peer::PeerConnection;
use p2p_proto::v1::{Revocation, RevocationSegment, RevocationSegments, gossip_message::Kind};
use p2p_transport::error::Fault;
use p2p_types::NodeId;
use std::{collections::BTreeSet, sync::Arc};
use tokio::sync::{broadcast, mpsc, oneshot};

/// A command to the task.
#[derive(Debug)]
pub(super) enum Command {
    /// This node has accepted a stream that a peer has opened.
    Linked(Link),
    /// A dial of `node` has ended.
    Dialled { node: NodeId, urgency: Urgency, result: Result<Link, DialFailure> },
    /// A node has responded at a seed or a remembered address.
    SeedResponded(PeerConnection),
    /// A round of dials to seeds has ended.
    SeedsDone,
    /// This node has a new address.
    Moved(std::net::SocketAddr),
    /// Replaces the seeds.
    SetSeeds(Vec<SeedAddress>),
    /// Spreads a version of the policy without verifying it: this node has signed it, or has read it from its own disk.
    AdoptPolicy { revision: Arc<Revision>, done: oneshot::Sender<()> },
    /// A probe has found out whether the other process with this node's id still listens.
    DuplicateProbed { listens: bool },
    /// A message has arrived on a stream.
    Received {
        peer: NodeId,
        message: Kind,
        /// The message's share of the inbox, held until the message is handled.
        permit: InboxPermit,
    },
    /// A message of a kind that only newer releases know.
    ReceivedUnknown,
    /// The stream `id` with `peer` has ended.
    Unlinked {
        peer: NodeId,
        id: u64,
        /// Whether the stream ended for any reason but the peer closing it.
        broke: bool,
    },
    /// Publishes this node's own records.
    Publish { records: Box<OwnRecords>, done: oneshot::Sender<Result<(), RecordRefusal>> },
    /// Announces to the cluster that this node is shutting down.
    AnnounceLeaving { done: oneshot::Sender<Result<(), RecordRefusal>> },
    /// Signs, enforces and stores a revocation.
    Revoke { request: RevokeRequest, done: RevokeResponder },
    /// Requests the revocations that this coordinator must re-sign, so that they still verify once an old root is dropped: those
    /// of coordinators that are gone, or `left_behind` by a forced rotation of the root.
    Orphaned { left_behind: BTreeSet<NodeId>, done: oneshot::Sender<Vec<Revocation>> },
    /// Requests all statements about evictions and reassigned ids.
    Bans { done: oneshot::Sender<p2p_gossip::revocation::Bans> },
    /// The write of a batch of revocations has ended.
    StoredRevocations {
        segments: Vec<Arc<RevocationSegment>>,
        waiters: Vec<RevokeResponder>,
        result: Result<(), Fault>,
    },
    /// Enforces the revocations that `peer` has pushed, and responds with a receipt.
    Enforce {
        peer: NodeId,
        segments: RevocationSegments,
        done: oneshot::Sender<Enforced>,
        /// The share of the inbox, as for [`Self::Received`]; `None` if no frame was received.
        _permit: Option<InboxPermit>,
    },
    /// Requests the evidence behind the state of `node`.
    GetEvidence { node: NodeId, done: oneshot::Sender<Vec<Arc<Evidence>>> },
    /// Subscribes to the evidence about all members.
    Watch { done: oneshot::Sender<EvidenceWatch> },
    /// Leaves the cluster, and ends the task.
    Leave { done: oneshot::Sender<()> },
    /// A received trust bundle has been accepted or refused.
    BundleProcessed(BundleProcessed),
}

/// The retained evidence about members, and a subscription to everything that follows.
pub(crate) type EvidenceWatch = (Vec<Arc<Evidence>>, broadcast::Receiver<Arc<Evidence>>);

/// The outcome of a trust bundle that `peer` sent.
#[derive(Debug)]
pub(super) struct BundleProcessed {
    pub(super) peer: NodeId,
    pub(super) error: Option<String>,
}

/// Something to revoke.
#[derive(Clone, Debug)]
pub enum RevokeRequest {
    /// A token or subject.
    Entry(Revocation),
    /// Bans a node or lifts its ban, overriding all earlier statements.
    Node {
        /// The node.
        node: NodeId,
        /// Whether to lift the ban.
        readmit: bool,
    },
    /// Hands the id of a worker, banned or not, over to a new holder. Certificates of earlier holders become void.
    HandOver {
        /// The id.
        node: NodeId,
        /// When the new holder received it, in Unix seconds.
        held_since: u64,
    },
}

/// The outcome of enforcing segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enforced {
    /// Whether all segments were accepted and are enforced.
    pub all_accepted: bool,
    /// How many connections revocations have closed since the last receipt.
    pub connections_closed: u32,
}

/// Receives the result of a revocation: the signed segments of its batch, once they are on disk.
pub(super) type RevokeResponder = oneshot::Sender<Result<Vec<Arc<RevocationSegment>>, Fault>>;

/// Sends commands to the task. Clones share its queue.
#[derive(Clone, Debug)]
pub(super) struct Commands(mpsc::Sender<Command>);

impl Commands {
    pub(super) fn channel(capacity: usize) -> (Self, mpsc::Receiver<Command>) {
        let (sender, receiver) = mpsc::channel(capacity);
        (Self(sender), receiver)
    }

    /// Waits for capacity in the queue. Returns false if the task has ended.
    pub(super) async fn send(&self, command: Command) -> bool {
        let is_sent = self.0.send(command).await.is_ok();
        if !is_sent {
            p2p_types::debug!("gossip has stopped");
        }
        is_sent
    }
}

/// Responds to a command, whose sender may have given up.
pub(super) fn respond<T>(to: oneshot::Sender<T>, value: T) {
    if to.send(value).is_err() {
        p2p_types::debug!("nobody is waiting for gossip's answer");
    }
}
