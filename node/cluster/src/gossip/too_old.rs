//! The members that this node has refused for their release.
//!
//! The view lists such a member as down, or not at all. But the member runs, and admits callers whose revocation it never
//! receives.

use p2p_gossip::engine::View;
use p2p_proto::v1::MemberState;
use p2p_types::{NodeId, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::Instant;

/// How long a refusal is remembered. A refused member that still runs dials again well within that time.
const REMEMBERED: Duration = Duration::from_secs(600);
/// The most characters that are kept of a release's name, which the peer chooses.
const RELEASE_MAX: usize = 32;

#[derive(Debug)]
struct TooOldRefusal {
    release: String,
    at: Instant,
}

/// The last refusal of each member. A peer needs a node's certificate to be refused here, so the map is bounded by the number of
/// nodes. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(super) struct TooOld(Arc<Mutex<BTreeMap<NodeId, TooOldRefusal>>>);

impl TooOld {
    pub(super) fn record_refusal(&self, node: NodeId, release: &str) {
        let release = release.chars().take(RELEASE_MAX).collect();
        let mut refusals = lock(&self.0);
        if !refusals.contains_key(&node) {
            refusals.retain(|_, refusal| refusal.at.elapsed() < REMEMBERED);
        }
        refusals.insert(node, TooOldRefusal { release, at: Instant::now() });
    }

    pub(super) fn forget(&self, node: &NodeId) {
        lock(&self.0).remove(node);
    }

    /// Whether `node` was refused less than `time` ago.
    pub(super) fn was_refused_within(&self, node: &NodeId, time: Duration) -> bool {
        lock(&self.0).get(node).is_some_and(|refusal| refusal.at.elapsed() < time)
    }

    /// The refused members with their releases, except the members that `view` lists as too old, or as alive again.
    pub(super) fn missing_from(&self, view: &View) -> BTreeMap<NodeId, String> {
        let mut missing = BTreeMap::new();
        for (node, refusal) in lock(&self.0).iter() {
            let is_in_view = view
                .members
                .get(node)
                .is_some_and(|member| member.is_too_old() || member.state == MemberState::Alive);
            if !is_in_view && refusal.at.elapsed() < REMEMBERED {
                missing.insert(node.clone(), refusal.release.clone());
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_remembered_for_a_while_or_until_the_upgrade() {
        let too_old = TooOld::default();
        let [gone, upgraded]: [NodeId; 2] = ["gone", "upgraded"].map(|name| name.parse().unwrap());
        too_old.record_refusal(gone.clone(), "0.9.0");
        too_old.record_refusal(upgraded.clone(), "0.9.0");
        too_old.forget(&upgraded);
        tokio::time::advance(REMEMBERED - Duration::from_secs(1)).await;
        assert_eq!(too_old.missing_from(&View::default()), BTreeMap::from([(gone, "0.9.0".to_owned())]));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(too_old.missing_from(&View::default()), BTreeMap::new());
    }
}
