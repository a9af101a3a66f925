//! The handle to a node's gossip.

use super::{
    command::{Command, Commands, EvidenceWatch},
    evicted,
    inbox::Inbox,
    link::LinkError,
    metrics::GossipCost,
    stream::{Accepted, Streams},
};
use crate::enrol::resolve_all;
use p2p_config::SeedAddress;
use p2p_gossip::{
    engine::{Evidence, PolicyVersions, View},
    membership::LifeId,
    policy::Revision,
    record::{OwnRecords, RecordRefusal},
};
use p2p_peer::PeerPool;
use p2p_proto::v1::GossipFrame;
use p2p_types::{ClusterId, NodeId, log::Throttle};
use rustls::ClientConfig;
use std::{collections::BTreeMap, sync::Arc, time::SystemTime};
use tokio::sync::{oneshot, watch};
use tokio_stream::StreamExt as _;
use tonic::Streaming;

/// The versions of the policy that this node has, and whether a seed may still send a policy.
#[derive(Clone, Debug, Default)]
pub struct PolicyStatus {
    /// The versions that gossip holds.
    pub versions: PolicyVersions,
    /// Whether all seeds have been dialled in vain.
    pub seeds_failed: bool,
}

/// The handle to a node's gossip.
#[derive(Clone, Debug)]
pub struct Gossip {
    pub(super) commands: Commands,
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) coordinators: watch::Receiver<Arc<View>>,
    pub(super) own: watch::Receiver<LifeId>,
    pub(super) cluster: ClusterId,
    pub(super) inbox: Inbox,
    pub(super) streams: Streams,
    pub(super) pool: Arc<PeerPool>,
    pub(super) duplicate_id_noticed: watch::Receiver<Option<SystemTime>>,
    pub(super) seeds: watch::Receiver<Vec<SeedAddress>>,
    pub(super) expected_members: Arc<super::SharedExpectations>,
    /// The members that were on disk at the start.
    pub(crate) saved_members: Arc<[p2p_persist::KnownMember]>,
    /// Whether this node is a worker that other nodes may trust.
    pub(super) is_meant_to_join: bool,
    /// Whether a member has sent all its revocations since the start.
    pub(super) revocations_compared: watch::Receiver<bool>,
    pub(super) knows_members: watch::Receiver<bool>,
    pub(super) policy: watch::Receiver<PolicyStatus>,
    /// Limits the log lines about refused streams.
    pub(super) refusal_lines: Arc<Throttle>,
}

impl Gossip {
    /// Whether this is a worker without seeds that knows no other member, now or from an earlier start.
    pub fn has_nobody_to_dial(&self) -> bool {
        self.is_meant_to_join
            && self.seeds().is_empty()
            && self.saved_members.is_empty()
            && self.view.borrow().members.len() <= 1
    }

    /// The cluster as this node sees it, updated as it changes.
    pub fn view(&self) -> watch::Receiver<Arc<View>> {
        self.view.clone()
    }

    /// The coordinators of [`Self::view`], for watchers that need no other members. The result is never behind that view.
    pub fn coordinators(&self) -> watch::Receiver<Arc<View>> {
        self.coordinators.clone()
    }

    /// Whether [`Self::view`] has caught up with another member's since the start.
    pub fn knows_members(&self) -> bool {
        *self.knows_members.borrow()
    }

    /// The members that this node expects, even if nobody has records of them.
    pub fn expected_members(&self) -> &Arc<super::SharedExpectations> {
        &self.expected_members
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
    pub fn duplicate_id_noticed(&self) -> Option<SystemTime> {
        *self.duplicate_id_noticed.borrow()
    }

    /// The members that this node has lately refused for their release, with that release, except the members that [`Self::view`]
    /// lists as too old or alive.
    pub fn refused_as_too_old(&self) -> BTreeMap<NodeId, String> {
        let view = self.view.borrow().clone();
        let mut refused = self.streams.too_old.missing_from(&view);
        refused.retain(|node, _| !self.expected_members.is_evicted(node));
        refused
    }

    /// Whether a node refuses this node's certificate as revoked.
    pub async fn is_refused_as_evicted(&self) -> bool {
        let config = ClientConfig::clone(&self.pool.identity().current().peer_client_config());
        let view = self.view.borrow().clone();
        let addresses = async {
            let seeds = resolve_all(&self.seeds()).await;
            let members = view.members.values().filter_map(|member| member.address);
            let saved = self.saved_members.iter().map(|member| member.address);
            seeds.into_iter().chain(members).chain(saved).collect()
        };
        evicted::is_refused(config, addresses).await
    }

    /// What gossip knows of the policy.
    pub fn policy(&self) -> watch::Receiver<PolicyStatus> {
        self.policy.clone()
    }

    /// Spreads a version of the policy that needs no verification. [`Self::policy`] has it when this returns.
    pub(crate) async fn adopt_policy(&self, revision: Arc<Revision>) {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::AdoptPolicy { revision, done }).await;
        response.await.ok();
    }

    /// The evidence behind the state of `node`, oldest first; empty once gossip has ended.
    pub async fn evidence(&self, node: NodeId) -> Vec<Arc<Evidence>> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::GetEvidence { node, done }).await;
        response.await.unwrap_or_default()
    }

    /// The retained evidence about all members, oldest first, and a subscription to later evidence; `None` once gossip has
    /// ended.
    pub async fn watch(&self) -> Option<EvidenceWatch> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::Watch { done }).await;
        response.await.ok()
    }

    /// Accepts a gossip stream that the node `peer` opened.
    ///
    /// # Errors
    ///
    /// When the two cannot gossip; the error names both sides.
    pub async fn accept(&self, peer: NodeId, frames: Streaming<GossipFrame>) -> Result<Accepted, LinkError> {
        let known_epoch = self.view.borrow().members.get(&peer).map(|member| member.epoch);
        let own = self.own.borrow().clone();
        let accepted = self.streams.accept(peer.clone(), frames, &own, known_epoch).await;
        let (link, outflow) = accepted.inspect_err(|error| {
            // A refused peer dials again and again.
            if let Some(count) = self.refusal_lines.admit((&peer, error.to_status().code())) {
                p2p_types::warn!(%error, count, "gossip stream refused");
            }
            self.inbox.metrics.count_refusal("hello");
        })?;
        if !self.commands.send(Command::Linked(link)).await {
            return Err(LinkError::Stopped);
        }
        Ok(outflow.map(Ok))
    }

    /// Publishes this node's own records: what it is and which services it offers.
    ///
    /// # Errors
    ///
    /// When every receiver would refuse the records.
    pub async fn publish(&self, records: OwnRecords) -> Result<(), RecordRefusal> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::Publish { records: Box::new(records), done }).await;
        response.await.unwrap_or(Ok(()))
    }

    /// The addresses by which this node finds its cluster.
    pub fn seeds(&self) -> Vec<SeedAddress> {
        self.seeds.borrow().clone()
    }

    /// Replaces the seeds, and dials the new seeds. A stand-alone node ignores this.
    pub async fn set_seeds(&self, seeds: Vec<SeedAddress>) {
        self.commands.send(Command::SetSeeds(seeds)).await;
    }

    /// Continues at a new address.
    pub async fn move_to(&self, address: std::net::SocketAddr) {
        self.commands.send(Command::Moved(address)).await;
    }

    /// Announces to the cluster that this node is shutting down.
    ///
    /// # Errors
    ///
    /// As [`Self::publish`].
    pub async fn announce_leaving(&self) -> Result<(), RecordRefusal> {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::AnnounceLeaving { done }).await;
        response.await.unwrap_or(Ok(()))
    }

    /// Leaves the cluster and ends the task.
    pub async fn leave(&self) {
        let (done, response) = oneshot::channel();
        self.commands.send(Command::Leave { done }).await;
        if response.await.is_err() {
            p2p_types::debug!("gossip had stopped already");
        }
    }
}
