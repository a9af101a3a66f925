//! Which members enforce a version of the policy. They are asked, once each; those of older releases say it in their records.

use crate::rpc::{Parts, members};
use bytes::Bytes;
use p2p_cluster::policy::Standing;
use p2p_core::{
    Epoch, NodeId,
    gossip::{MemberView, View},
    policy::AWAIT_FEATURE,
};
use p2p_proto::v1::{
    AwaitPolicyRequest, PolicyInfo, PolicyStamp, policy_service_client::PolicyServiceClient,
};
use p2p_transport::lock;
use std::{collections::HashMap, sync::Mutex, time::Duration};
use tokio::sync::watch;

/// The maximum number of members that a response names.
const NAMED_MAX: usize = 100;
/// The time that each member adds to a timeout, for its handshake.
const PER_MEMBER: Duration = Duration::from_millis(1);

/// The digest that each member has last confirmed, and in which start.
#[derive(Debug, Default)]
pub(super) struct Confirmations(Mutex<HashMap<NodeId, (Epoch, Bytes)>>);

fn is_version(stamp: Option<&PolicyStamp>, digest: &Bytes) -> bool {
    stamp.is_some_and(|stamp| stamp.digest == digest)
}

fn can_be_asked(member: &MemberView) -> bool {
    member.records.node.features.iter().any(|feature| feature == AWAIT_FEATURE)
}

/// Waits until this node, which has this `standing`, enforces the version with `digest`, or one that follows it.
pub(super) async fn await_here(
    parts: &Parts,
    mut standing: watch::Receiver<Standing>,
    digest: &Bytes,
) -> bool {
    let follows = |enforced: &PolicyStamp| {
        let held = parts.gossip.policy().borrow().0.current.clone();
        held.is_some_and(|held| held.lineage().skip_while(|it| *it != enforced.digest).any(|it| it == digest))
    };
    standing.wait_for(|standing| standing.enforced.as_ref().is_some_and(follows)).await.is_ok()
}

/// The members that fail `has_it`.
fn lacking(
    view: &View,
    has_it: impl Fn(&NodeId, &MemberView) -> bool,
) -> impl Iterator<Item = (&NodeId, &MemberView)> {
    let members = view.members.iter().map(|(node, member)| (node, &**member));
    members.filter(move |(node, member)| !member.evicted && !has_it(node, member))
}

fn counts(view: &View, has_it: impl Fn(&NodeId, &MemberView) -> bool) -> PolicyInfo {
    let (missing, absent): (Vec<_>, Vec<_>) =
        lacking(view, has_it).partition(|(_, member)| member.may_serve());
    let names = |all: &[(&NodeId, _)]| all.iter().take(NAMED_MAX).map(|(node, _)| node.to_string()).collect();
    let nodes = view.members.values().filter(|member| member.may_serve()).count();
    let [nodes, enforced] =
        [nodes, nodes.saturating_sub(missing.len())].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
    PolicyInfo { nodes, enforced, missing: names(&missing), absent: names(&absent), ..PolicyInfo::default() }
}

/// The counts of members for a version that has lost to another. A record that may be out of date does not count.
pub(super) fn of_discarded(view: &View, digest: &Bytes) -> PolicyInfo {
    counts(view, |_, member| !can_be_asked(member) && is_version(member.records.node.policy.as_ref(), digest))
}

impl Confirmations {
    fn has(&self, node: &NodeId, member: &MemberView, digest: &Bytes) -> bool {
        is_version(member.records.node.policy.as_ref(), digest)
            || lock(&self.0).get(node).is_some_and(|(epoch, known)| *epoch == member.epoch && known == digest)
    }

    /// Gives the live members `timeout` to enforce the version with `digest`, and returns their counts.
    pub(super) async fn count(
        &self,
        parts: &Parts,
        standing: watch::Receiver<Standing>,
        digest: &Bytes,
        timeout: Duration,
    ) -> PolicyInfo {
        let (mut views, here) = (parts.gossip.view(), &parts.facts.node);
        let view = views.borrow().clone();
        // A copy, since the count for a later version may replace the entries meanwhile.
        let known = Self(Mutex::new(lock(&self.0).clone()));
        let has_it = |node: &NodeId, member: &MemberView| known.has(node, member, digest);
        let asked =
            lacking(&view, has_it).filter(|(node, it)| *node != here && it.may_serve() && can_be_asked(it));
        let asked: Vec<NodeId> = asked.map(|(node, _)| node.clone()).collect();
        let timeout = timeout + PER_MEMBER * u32::try_from(asked.len()).unwrap_or(u32::MAX);
        let ask = |_: &NodeId, connection| {
            let mut request = AwaitPolicyRequest::default();
            request.digest = digest.clone();
            async move { PolicyServiceClient::new(connection).await_policy(request).await }
        };
        let older_ones =
            views.wait_for(|view| lacking(view, has_it).all(|(_, it)| can_be_asked(it) || !it.may_serve()));
        let (responses, is_here, _) = tokio::join!(
            members::ask(parts, asked, timeout, ask),
            tokio::time::timeout(timeout, await_here(parts, standing, digest)),
            tokio::time::timeout(timeout, async { older_ones.await.is_ok() }),
        );
        let confirming =
            responses.into_iter().filter_map(|(node, response)| response.is_ok().then_some(node));
        let confirming: Vec<_> = confirming.chain((is_here == Ok(true)).then(|| here.clone())).collect();
        for confirmations in [self, &known] {
            let mut confirmed = lock(&confirmations.0);
            confirmed.retain(|node, _| view.members.contains_key(node));
            let entry = |node: NodeId| Some((node.clone(), (view.members.get(&node)?.epoch, digest.clone())));
            confirmed.extend(confirming.iter().cloned().filter_map(entry));
        }
        let view = views.borrow().clone();
        counts(&view, has_it)
    }
}
