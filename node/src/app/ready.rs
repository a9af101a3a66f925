//! What a starting node waits for, so that its first call works. Each wait is bounded: a node that is alone must serve, too.

use crate::{rpc::Parts, upstream::Upstreams};
use p2p_cluster::policy::{PolicyKeeper, Wait};
use p2p_core::relay;
use std::{sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// How long the first checks of the node's upstreams may take: more than one check, and less than peers wait for a restart.
const UPSTREAMS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it may take to meet a member, and then again to catch up with it.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits for the first check of each upstream. Published earlier, they would fail the calls that wait for this node.
pub(super) async fn upstreams(upstreams: &Upstreams) {
    until(UPSTREAMS_TIMEOUT, || upstreams.are_checked()).await;
}

/// Waits for the cluster's routes and its current policy, and for a relay if the node needs one.
pub(super) async fn cluster(Parts { gossip, router, .. }: &Parts, policy: &PolicyKeeper, wait: Wait) {
    let registry = router.registry();
    let view = || gossip.view().borrow().clone();
    let has_met = || view().members.len() > 1;
    let is_alone = || match wait {
        // It has nobody to dial, but outbound-only members would dial it.
        Wait::No => !registry.remembers_providers(),
        Wait::ForSeeds | Wait::ForMember => gossip.policy().borrow().1,
    };
    until(CLUSTER_TIMEOUT, || has_met() || is_alone()).await;
    if !has_met() {
        return;
    }
    let has_routes = || gossip.knows_members() && Arc::ptr_eq(&registry.cluster(), &view());
    let has_policy = || {
        let held = gossip.policy().borrow().0.current.as_ref().map(|revision| revision.stamp.version);
        let view = view();
        let announced =
            view.members.values().filter_map(|member| Some(member.records.node.policy.as_ref()?.version));
        policy.standing().borrow().enforced.as_ref().map(|stamp| stamp.version) >= announced.max().max(held)
    };
    let is_reachable = || {
        let view = view();
        let own = view.members.get(registry.node()).map(|own| &own.records.node);
        own.is_none_or(|own| !own.outbound_only || !own.relays.is_empty())
            || !view.members.values().any(|member| relay::offers(member, relay::RELAY))
    };
    until(CLUSTER_TIMEOUT, || has_routes() && has_policy() && is_reachable()).await;
}

/// Waits until `is_done`, for at most `limit`.
pub(super) async fn until(limit: Duration, is_done: impl Fn() -> bool) {
    let poll = async {
        while !is_done() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(limit, poll).await.ok();
}
