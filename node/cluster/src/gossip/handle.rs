//! The handle to a node's gossip, and the commands it sends to the task.

use super::{
    inbox::{self, Inbox},
    link::{self, Accepted, Introduction, Link, LinkError},
    revoke::{Answer, Enforced, Revoke},
};
use p2p_config::SeedAddress;
use p2p_core::{
    ClusterId, Epoch, NodeId,
    gossip::{Evidence, HeldPolicy, View, hello},
    membership::Identity,
    policy::Revision,
    record::{OwnRecords, Refusal},
};
use p2p_peer::{DialError, PeerConnection, PeerPool};
use p2p_proto::v1::{GossipFrame, Revocation, RevocationSegment, RevocationSegments, gossip_message::Kind};
use p2p_runtime::error::Fault;
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio_stream::StreamExt as _;
use tonic::Streaming;

/// A command to the task.
#[derive(Debug)]
pub(super) enum Command {
    Linked(Link),
    Dialled {
        node: NodeId,
        result: Result<Link, DialFailure>,
    },
    SeedAnswered(PeerConnection),
    SeedsDone,
    Moved(std::net::SocketAddr),
    SetSeeds(Vec<SeedAddress>),
    AdoptPolicy {
        revision: Arc<Revision>,
        done: oneshot::Sender<()>,
    },
    RivalProbed {
        listens: bool,
    },
    Received {
        peer: NodeId,
        message: Kind,
        /// The message's share of the inbox, held until it is handled.
        room: inbox::Room,
    },
    /// A message of a kind that only newer releases know.
    ReceivedUnknown,
    Unlinked {
        peer: NodeId,
        id: u64,
        /// Whether the stream ended for any reason but the peer closing it.
        broke: bool,
    },
    Publish {
        records: Box<OwnRecords>,
        done: oneshot::Sender<Result<(), Refusal>>,
    },
    AnnounceLeaving {
        done: oneshot::Sender<Result<(), Refusal>>,
    },
    Revoke {
        what: Revoke,
        done: Answer,
    },
    /// Asks for the revocations of other coordinators that this one must re-sign.
    Orphaned {
        left_behind: BTreeSet<NodeId>,
        done: oneshot::Sender<Vec<Revocation>>,
    },
    Bans {
        done: oneshot::Sender<p2p_core::revocation::Bans>,
    },
    Kept {
        made: Vec<Arc<RevocationSegment>>,
        waiters: Vec<Answer>,
        result: Result<(), Fault>,
    },
    Enforce {
        peer: NodeId,
        segments: RevocationSegments,
        done: oneshot::Sender<Enforced>,
        /// The share of the inbox, as for [`Self::Received`]; `None` if no frame was received.
        _room: Option<inbox::Room>,
    },
    Why {
        node: NodeId,
        done: oneshot::Sender<Vec<Arc<Evidence>>>,
    },
    Watch {
        done: oneshot::Sender<Watched>,
    },
    Leave {
        done: oneshot::Sender<()>,
    },
    BundleTaken(BundleTaken),
}

/// The retained evidence about members, and a subscription to everything that follows.
pub type Watched = (Vec<Arc<Evidence>>, broadcast::Receiver<Arc<Evidence>>);

/// The outcome of a trust bundle that `peer` sent.
#[derive(Debug)]
pub(super) struct BundleTaken {
    pub(super) peer: NodeId,
    pub(super) error: Option<String>,
}

#[derive(Debug)]
pub(super) enum DialFailure {
    Dial(Arc<DialError>),
    Link(LinkError),
}

impl std::fmt::Display for DialFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Dial(error) => error.fmt(f),
            Self::Link(error) => error.fmt(f),
        }
    }
}

/// The handle to a node's gossip.
#[derive(Clone, Debug)]
pub struct Gossip {
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) coordinators: watch::Receiver<Arc<View>>,
    pub(super) own: watch::Receiver<Identity>,
    pub(super) cluster: ClusterId,
    pub(super) inbox: Inbox,
    pub(super) pool: Arc<PeerPool>,
    pub(super) twin_noticed: watch::Receiver<Option<SystemTime>>,
    pub(super) seeds: watch::Receiver<Vec<SeedAddress>>,
    /// The members that were on disk at the start.
    pub(crate) saved_members: Arc<[p2p_persist::KnownMember]>,
    pub(super) revocations_compared: watch::Receiver<bool>,
    pub(super) knows_members: watch::Receiver<bool>,
    pub(super) policy: watch::Receiver<(HeldPolicy, bool)>,
}

/// The network cost of gossip on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct GossipCost {
    /// Pause between comparisons of records with a peer.
    pub interval: Duration,
    /// Bytes of encoded frames sent since the start.
    pub sent: u64,
    /// Bytes of encoded frames received since the start.
    pub received: u64,
}

impl Gossip {
    /// The cluster as this node sees it, updated as it changes.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.clone()
    }

    /// The coordinators of [`Self::view`], for watchers that no other member concerns. It is never behind that.
    #[doc(hidden)]
    pub fn coordinators(&self) -> watch::Receiver<Arc<View>> {
        self.coordinators.clone()
    }

    /// Whether [`Self::view`] has caught up with another member's since the start.
    pub fn knows_members(&self) -> bool {
        *self.knows_members.borrow()
    }

    /// The cluster's id.
    pub fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    /// The current interval of gossip, and its traffic so far.
    pub fn cost(&self) -> GossipCost {
        self.inbox.metrics.cost()
    }

    /// Connections to the members.
    pub fn pool(&self) -> &Arc<PeerPool> {
        &self.pool
    }

    /// When another live process was last found using this node's id.
    pub fn twin_noticed(&self) -> Option<SystemTime> {
        *self.twin_noticed.borrow()
    }

    /// What this node holds of the policy, and whether all seeds have been dialled in vain.
    #[doc(hidden)]
    pub fn policy(&self) -> watch::Receiver<(HeldPolicy, bool)> {
        self.policy.clone()
    }

    /// Spreads a version of the policy that needs no verification. [`Self::policy`] has it when this returns.
    pub(crate) async fn adopt_policy(&self, revision: Arc<Revision>) {
        let (done, answer) = oneshot::channel();
        self.tell(Command::AdoptPolicy { revision, done }).await;
        answer.await.ok();
    }

    /// The evidence behind the state of `node`, oldest first; empty once gossip has ended.
    pub async fn why(&self, node: NodeId) -> Vec<Arc<Evidence>> {
        let (done, answer) = oneshot::channel();
        self.tell(Command::Why { node, done }).await;
        answer.await.unwrap_or_default()
    }

    /// The retained evidence about all members, oldest first, and a subscription to what follows; `None` once gossip has
    /// ended.
    pub async fn watch(&self) -> Option<Watched> {
        let (done, answer) = oneshot::channel();
        self.tell(Command::Watch { done }).await;
        answer.await.ok()
    }

    /// Accepts a gossip stream that the node `peer` opened.
    ///
    /// # Errors
    ///
    /// When the two cannot gossip; the error names both sides.
    pub async fn accept(&self, peer: NodeId, frames: Streaming<GossipFrame>) -> Result<Accepted, LinkError> {
        let introduction = {
            let known = self.view.borrow().members.get(&peer).map(|member| member.epoch);
            introduction(&self.cluster, &self.own.borrow(), known)
        };
        let accepted = link::accept(peer, frames, introduction, self.inbox.clone()).await;
        let (link, answer) = accepted.inspect_err(|error| {
            p2p_runtime::warn!(%error, "gossip stream refused");
            self.inbox.metrics.refused("hello");
        })?;
        self.commands.send(Command::Linked(link)).await.map_err(|_| LinkError::Stopped)?;
        Ok(answer.map(Ok))
    }

    /// Publishes this node's own records: what it is and which services it offers.
    ///
    /// # Errors
    ///
    /// When every receiver would refuse the records.
    pub async fn publish(&self, records: OwnRecords) -> Result<(), Refusal> {
        let (done, answer) = oneshot::channel();
        self.tell(Command::Publish { records: Box::new(records), done }).await;
        answer.await.unwrap_or(Ok(()))
    }

    /// The addresses by which this node finds its cluster.
    pub fn seeds(&self) -> Vec<SeedAddress> {
        self.seeds.borrow().clone()
    }

    /// Replaces them, and dials the new ones. A stand-alone node ignores this.
    pub async fn set_seeds(&self, seeds: Vec<SeedAddress>) {
        self.tell(Command::SetSeeds(seeds)).await;
    }

    /// Continues at a new address.
    #[doc(hidden)]
    pub async fn move_to(&self, address: std::net::SocketAddr) {
        self.tell(Command::Moved(address)).await;
    }

    /// Tells the cluster that this node is shutting down.
    ///
    /// # Errors
    ///
    /// As [`Self::publish`].
    pub async fn announce_leaving(&self) -> Result<(), Refusal> {
        let (done, answer) = oneshot::channel();
        self.tell(Command::AnnounceLeaving { done }).await;
        answer.await.unwrap_or(Ok(()))
    }

    /// Leaves the cluster and ends the task.
    pub async fn leave(&self) {
        let (done, answer) = oneshot::channel();
        self.tell(Command::Leave { done }).await;
        if answer.await.is_err() {
            p2p_runtime::debug!("gossip had stopped already");
        }
    }

    pub(super) async fn tell(&self, command: Command) {
        if self.commands.send(command).await.is_err() {
            p2p_runtime::debug!("gossip has stopped");
        }
    }
}

pub(super) fn introduction(cluster: &ClusterId, own: &Identity, known: Option<Epoch>) -> Introduction {
    Introduction { cluster: cluster.clone(), own: own.node.clone(), hello: hello(cluster, own, known) }
}
