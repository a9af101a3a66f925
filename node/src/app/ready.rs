//! What a starting node waits for, so that its first call works. Each wait is bounded: a node without peers must serve, too.

use crate::routing;
use p2p_cluster::{
    gossip::Gossip,
    policy::{PolicyStore, PolicyWait},
};
use p2p_gossip::{engine::View, relay};
use p2p_proxy::{registry::Registry, upstream::Upstreams};
use p2p_types::NodeId;
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// How long the first checks of the node's upstreams may take: more than one check, and less than peers wait for a restart.
const UPSTREAMS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the node waits to meet a member, and then again to catch up with that member.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits for the first check of each upstream. Published earlier, the upstreams would fail the calls that wait for this node.
pub(super) async fn upstreams(upstreams: &Upstreams) {
    until(UPSTREAMS_TIMEOUT, || upstreams.are_checked()).await;
}

/// Waits for the cluster's routes and its current policy, and for a relay if the node needs one.
pub(super) async fn cluster(gossip: &Gossip, registry: &Registry, policy: &PolicyStore, wait: PolicyWait) {
    let has_met_member = || current_view(gossip).members.len() > 1;
    until(CLUSTER_TIMEOUT, || has_met_member() || expects_no_member(gossip, registry, wait)).await;
    if !has_met_member() {
        return;
    }
    let has_caught_up = || {
        has_routes(gossip, registry)
            && enforces_newest_policy(gossip, policy)
            && !lacks_relay(&current_view(gossip), registry.node())
    };
    until(CLUSTER_TIMEOUT, has_caught_up).await;
}

fn current_view(gossip: &Gossip) -> Arc<View> {
    gossip.view().borrow().clone()
}

/// Whether the node need not expect to meet a member: it has nobody to dial, or all its seeds have failed. `wait`, which also
/// governs the wait for a policy, tells whether the node has a cluster to dial.
fn expects_no_member(gossip: &Gossip, registry: &Registry, wait: PolicyWait) -> bool {
    match wait {
        // The node has nobody to dial, but outbound-only members would dial it. So it expects a member if other nodes have
        // provided services before.
        PolicyWait::No => !registry.remembers_providers(),
        PolicyWait::ForSeeds | PolicyWait::ForMember => gossip.policy().borrow().seeds_failed,
    }
}

/// Whether gossip knows the members, and the registry has followed its latest view.
fn has_routes(gossip: &Gossip, registry: &Registry) -> bool {
    gossip.knows_members() && routing::is_current(registry, &gossip.view())
}

/// Whether the enforced policy is at least as new as the version that gossip stores, and as every version that a member
/// announces.
fn enforces_newest_policy(gossip: &Gossip, policy: &PolicyStore) -> bool {
    let stored = gossip.policy().borrow().versions.current.as_ref().map(|revision| revision.stamp.version);
    let view = current_view(gossip);
    let stamps = view.members.values().filter_map(|member| member.records.node.policy.as_ref());
    let announced = stamps.map(|stamp| stamp.version).max();
    let enforced = policy.enforcement_status().borrow().enforced.as_ref().map(|stamp| stamp.version);
    enforced >= stored && enforced >= announced
}

/// Whether `node` is outbound-only and has no relay yet, although a member offers to relay.
fn lacks_relay(view: &View, node: &NodeId) -> bool {
    let Some(own) = view.members.get(node) else { return false };
    own.records.node.outbound_only
        && own.records.node.relays.is_empty()
        && view.members.values().any(|member| relay::offers(member, relay::RELAY))
}

/// Waits until `is_done`, for at most `time_limit`.
pub(super) async fn until(time_limit: Duration, is_done: impl Fn() -> bool) {
    let poll = async {
        while !is_done() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(time_limit, poll).await.ok();
}
