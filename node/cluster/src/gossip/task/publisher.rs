//! What the task publishes to the rest of the node: the view, the policy, this node's life, and evidence about members.

use super::{clock::Clock, links::Links};
use crate::gossip::{PolicyStatus, metrics::GossipMetrics};
use p2p_gossip::{
    engine::{Engine, Event, Evidence, MemberView, Throttle, View},
    membership::LifeId,
};
use p2p_proto::v1::MemberState;
use p2p_types::{NodeId, Role};
use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use tokio::sync::{broadcast, watch};

/// The minimum delay between published views, so that watchers run less often while many members change at once.
const VIEW_DELAY: Duration = Duration::from_millis(20);
/// The interval between views while members keep changing.
const VIEW_INTERVAL: Duration = Duration::from_millis(100);
/// Evidence that may wait for a subscriber; a slower subscriber learns how much it has missed.
const EVIDENCE_QUEUE: usize = 1024;

/// The receiving ends, for the handle.
pub(super) struct Published {
    pub(super) view: watch::Receiver<Arc<View>>,
    pub(super) coordinators: watch::Receiver<Arc<View>>,
    pub(super) own: watch::Receiver<LifeId>,
    pub(super) duplicate_id_noticed: watch::Receiver<Option<SystemTime>>,
    pub(super) knows_members: watch::Receiver<bool>,
    pub(super) policy: watch::Receiver<PolicyStatus>,
}

pub(super) struct Publisher {
    view: watch::Sender<Arc<View>>,
    coordinators: watch::Sender<Arc<View>>,
    own: watch::Sender<LifeId>,
    /// When another live process was last found using this node's id.
    duplicate_id_noticed: watch::Sender<Option<SystemTime>>,
    knows_members: watch::Sender<bool>,
    policy: watch::Sender<PolicyStatus>,
    evidence: broadcast::Sender<Arc<Evidence>>,
    /// When the view may next be published.
    next_view_at: Instant,
    /// Spaces the views [`VIEW_INTERVAL`] apart while members keep changing.
    view_throttle: Throttle,
    clock: Clock,
}

impl Publisher {
    pub(super) fn new(own: LifeId, clock: Clock) -> Self {
        Self {
            view: watch::Sender::default(),
            coordinators: watch::Sender::default(),
            own: watch::Sender::new(own),
            duplicate_id_noticed: watch::Sender::default(),
            knows_members: watch::Sender::default(),
            policy: watch::Sender::default(),
            evidence: broadcast::Sender::new(EVIDENCE_QUEUE),
            next_view_at: Instant::now(),
            view_throttle: Throttle::new(VIEW_INTERVAL),
            clock,
        }
    }

    pub(super) fn subscribe(&self) -> Published {
        Published {
            view: self.view.subscribe(),
            coordinators: self.coordinators.subscribe(),
            own: self.own.subscribe(),
            duplicate_id_noticed: self.duplicate_id_noticed.subscribe(),
            knows_members: self.knows_members.subscribe(),
            policy: self.policy.subscribe(),
        }
    }

    pub(super) fn follow_evidence(&self) -> broadcast::Receiver<Arc<Evidence>> {
        self.evidence.subscribe()
    }

    /// When [`Self::publish_view`] is due.
    pub(super) fn next_deadline(&self, engine: &Engine) -> Option<Instant> {
        engine.view_changed().then_some(self.next_view_at)
    }

    /// Passes on the events that the rest of the node follows: a duplicate of this node's id, and evidence about members.
    pub(super) fn publish_event(&self, event: Event) {
        if event == Event::DuplicateNode {
            self.duplicate_id_noticed.send_replace(Some(SystemTime::now()));
        }
        if let Event::Evidence(evidence) = event
            && self.evidence.send(evidence).is_err()
        {
            p2p_types::trace!("nobody follows the members");
        }
    }

    /// `seeds_failed` says that all seeds have been dialled in vain.
    pub(super) fn publish_policy(&self, engine: &Engine, seeds_failed: bool) {
        self.policy.send_if_modified(|published| {
            if published.versions == *engine.policy() && published.seeds_failed == seeds_failed {
                return false;
            }
            *published = PolicyStatus { versions: engine.policy().clone(), seeds_failed };
            true
        });
    }

    pub(super) fn publish_own(&self, engine: &Engine) {
        let own = engine.own();
        self.own.send_if_modified(|published| {
            let changed = published != own;
            published.clone_from(own);
            changed
        });
    }

    /// Publishes whether the published view has caught up with the cluster; once true, that stays so. Call it only while no
    /// received records wait to be verified, since the view would lack them.
    pub(super) fn publish_progress(&self, engine: &Engine) {
        if !*self.knows_members.borrow() && !engine.view_changed() {
            self.knows_members.send_replace(engine.knows_members());
        }
    }

    /// Publishes the view if it has changed and its delay is over.
    pub(super) fn publish_view(&mut self, engine: &mut Engine, links: &mut Links, metrics: &GossipMetrics) {
        let now = Instant::now();
        if self.next_deadline(engine).is_none_or(|due| now < due) {
            return;
        }
        self.view_throttle.count(self.clock.now());
        self.next_view_at = (now + VIEW_DELAY).max(self.clock.instant(self.view_throttle.due()));
        let view = engine.view().clone();
        let before = self.view.borrow().clone();
        for change in view.changes(&before) {
            metrics.record_member_change(change.before.map(Arc::as_ref), change.now.map(Arc::as_ref));
            // A member that has left may be a relay, whose stop would wait for the gossip streams through it.
            let has_left = change.now.is_some_and(|member| member.state == MemberState::Left);
            if has_left && *change.node != engine.own().node {
                links.close_via_relay(change.node);
            }
            if change.now.is_none() {
                links.forget(change.node);
            }
            self.publish_coordinator(change.node, change.before, change.now);
        }
        self.view.send_replace(view);
    }

    /// Updates the view of coordinators if `node` is or was a coordinator.
    fn publish_coordinator(
        &self,
        node: &NodeId,
        before: Option<&Arc<MemberView>>,
        now: Option<&Arc<MemberView>>,
    ) {
        if let Some(member) = now
            && member.role() == Role::Coordinator
        {
            self.coordinators.send_modify(|view| {
                Arc::make_mut(view).members.insert(node.clone(), member.clone());
            });
        } else if before.is_some_and(|member| member.role() == Role::Coordinator) {
            self.coordinators.send_modify(|view| {
                Arc::make_mut(view).members.remove(node);
            });
        }
    }
}
