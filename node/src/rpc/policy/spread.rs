//! Which members enforce a version of the policy. Each member is asked only until it has confirmed.
//!
//! Only coordinators publish each new version in their records, because otherwise a change would cost new records of every node.
//! So the other members have to be asked. A version is identified by its digest, since concurrent changes can have the same
//! number.

use crate::{local_node::LocalNode, rpc::members};
use bytes::Bytes;
use p2p_cluster::{gossip::Gossip, policy::EnforcementStatus};
use p2p_gossip::engine::{MemberView, View};
use p2p_proto::v1::{
    AwaitPolicyRequest, PolicyInfo, PolicyStamp, policy_service_client::PolicyServiceClient,
};
use p2p_types::{Epoch, NodeId, lock};
use std::{collections::HashMap, sync::Mutex, time::Duration};
use tokio::sync::watch;

/// The maximum number of members that a response names.
pub(super) const NAMED_MAX: usize = 100;
/// The time that each member adds to a timeout, for its handshake.
pub(super) const PER_MEMBER: Duration = Duration::from_millis(1);

/// The version that each member has last confirmed.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    by_node: Mutex<HashMap<NodeId, Confirmation>>,
}

#[derive(Clone, Debug)]
struct Confirmation {
    /// The start of the member in which it has confirmed.
    epoch: Epoch,
    digest: Bytes,
}

fn is_version(stamp: Option<&PolicyStamp>, digest: &Bytes) -> bool {
    stamp.is_some_and(|stamp| stamp.digest == digest)
}

/// Waits until this node enforces the version with `digest`, or a descendant of it. Returns `false` if the node stops first.
pub(super) async fn await_here(
    gossip: &Gossip,
    mut policy_status: watch::Receiver<EnforcementStatus>,
    digest: &Bytes,
) -> bool {
    let follows = |enforced: &PolicyStamp| {
        let stored = gossip.policy().borrow().versions.current.clone();
        let Some(stored) = stored else { return false };
        // The lineage runs from the newest version to the oldest.
        let mut from_enforced = stored.lineage().skip_while(|version| *version != enforced.digest);
        from_enforced.any(|version| version == digest)
    };
    policy_status.wait_for(|policy_status| policy_status.enforced.as_ref().is_some_and(follows)).await.is_ok()
}

/// The members that are not evicted, and lack the version.
fn lacking(
    view: &View,
    has_version: impl Fn(&NodeId, &MemberView) -> bool,
) -> impl Iterator<Item = (&NodeId, &MemberView)> {
    let members = view.members.iter().map(|(node, member)| (node, &**member));
    members.filter(move |(node, member)| !member.evicted && !has_version(node, member))
}

/// How many live members have the version, and the names of the members that lack it: `missing` if live, and else `absent`.
fn counts(view: &View, has_version: impl Fn(&NodeId, &MemberView) -> bool) -> PolicyInfo {
    let mut missing = Vec::new();
    let mut absent = Vec::new();
    for (node, member) in lacking(view, has_version) {
        if member.may_serve() {
            missing.push(node);
        } else {
            absent.push(node);
        }
    }
    let live = view.members.values().filter(|member| member.may_serve()).count();
    let names = |nodes: &[&NodeId]| nodes.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    PolicyInfo {
        nodes: u32::try_from(live).unwrap_or(u32::MAX),
        enforced: u32::try_from(live.saturating_sub(missing.len())).unwrap_or(u32::MAX),
        missing: names(&missing),
        absent: names(&absent),
        ..PolicyInfo::default()
    }
}

/// The counts of members for a version that has lost to another. No member is counted as having it, since records may be out of
/// date.
pub(super) fn of_discarded(view: &View) -> PolicyInfo {
    counts(view, |_, _| false)
}

impl Confirmations {
    /// Whether `node` says in its record that it enforces the version with `digest`, or has confirmed that since its start.
    /// A member that is too old is not trusted: it may ignore parts of the document.
    fn has_confirmed(&self, node: &NodeId, member: &MemberView, digest: &Bytes) -> bool {
        if member.is_too_old() {
            return false;
        }
        if is_version(member.records.node.policy.as_ref(), digest) {
            return true;
        }
        let by_node = lock(&self.by_node);
        by_node.get(node).is_some_and(|last| last.epoch == member.epoch && last.digest == digest)
    }

    /// Records that `nodes` enforce the version with `digest`, and forgets the nodes that `view` lacks.
    fn record(&self, view: &View, nodes: &[NodeId], digest: &Bytes) {
        let mut by_node = lock(&self.by_node);
        by_node.retain(|node, _| view.members.contains_key(node));
        for node in nodes {
            if let Some(member) = view.members.get(node) {
                by_node.insert(node.clone(), Confirmation { epoch: member.epoch, digest: digest.clone() });
            }
        }
    }

    /// Gives the live members `timeout` to enforce the version with `digest`, and returns their counts.
    pub(super) async fn count(
        &self,
        local: &LocalNode,
        policy_status: watch::Receiver<EnforcementStatus>,
        digest: &Bytes,
        timeout: Duration,
    ) -> PolicyInfo {
        let here = &local.id;
        let view = local.view();
        // A copy, since the count for a later version may replace the entries meanwhile.
        let snapshot = Self { by_node: Mutex::new(lock(&self.by_node).clone()) };
        let has_version = |node: &NodeId, member: &MemberView| snapshot.has_confirmed(node, member, digest);

        let mut unconfirmed = Vec::new();
        for (node, member) in lacking(&view, has_version) {
            if node != here && member.may_serve() && !member.is_too_old() {
                unconfirmed.push(node.clone());
            }
        }
        let timeout = timeout + PER_MEMBER * u32::try_from(unconfirmed.len()).unwrap_or(u32::MAX);
        let (mut confirming, enforced_here) = tokio::join!(
            await_members(&local.gossip, unconfirmed, digest, timeout),
            tokio::time::timeout(timeout, await_here(&local.gossip, policy_status, digest)),
        );
        if enforced_here == Ok(true) {
            confirming.push(here.clone());
        }

        // The shared entries serve later counts, and the copy serves this one.
        self.record(&view, &confirming, digest);
        snapshot.record(&view, &confirming, digest);
        counts(&local.gossip.expected_members().view_without_retired(), has_version)
    }
}

/// Asks `nodes` to respond once they enforce the version with `digest`. Returns the nodes that do so within `timeout`.
async fn await_members(
    gossip: &Gossip,
    nodes: Vec<NodeId>,
    digest: &Bytes,
    timeout: Duration,
) -> Vec<NodeId> {
    let send = |_: &NodeId, connection| {
        let request = AwaitPolicyRequest { digest: digest.clone() };
        async move { PolicyServiceClient::new(connection).await_policy(request).await }
    };
    let responses = members::request_all(gossip, nodes, timeout, send).await;
    responses.into_iter().filter(|(_, response)| response.is_ok()).map(|(node, _)| node).collect()
}
