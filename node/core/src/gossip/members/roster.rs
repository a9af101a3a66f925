//! Keeps the [`View`] up to date. Membership decides who is visible and in which state; the store holds what they publish.

use crate::{
    Moment, NodeId,
    gossip::{MemberView, View, context::Context},
    membership::{LifeId, Liveness},
    record::RecordView,
    snapshots::Snapshots,
};
use p2p_proto::v1::MemberState;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// How long an owner that failure detection has not mentioned is not shown, since it may be about to join.
const UNSEEN_GRACE: Duration = Duration::from_secs(10);

pub(crate) struct Roster {
    view: Snapshots<View>,
    /// Whether `view` has changed since it was last taken.
    has_changed: bool,
    /// Nodes whose entry may have changed.
    dirty: BTreeSet<NodeId>,
    /// Owners whose start failure detection does not know yet, and since when their records are here.
    unmet: BTreeMap<NodeId, Moment>,
    /// Owners that are not shown yet, with the time when they will be.
    hidden: BTreeMap<NodeId, Moment>,
    /// The earliest of these times.
    hidden_until: Option<Moment>,
    /// This node's own life as shown in `view`.
    shown: Option<LifeId>,
    keep: fn(MemberView) -> Arc<MemberView>,
}

impl Roster {
    /// `keep` is [`EngineConfig::keep`](crate::gossip::EngineConfig::keep).
    pub(crate) fn new(keep: fn(MemberView) -> Arc<MemberView>) -> Self {
        Self {
            view: Snapshots::default(),
            has_changed: false,
            dirty: BTreeSet::new(),
            unmet: BTreeMap::new(),
            hidden: BTreeMap::new(),
            hidden_until: None,
            shown: None,
            keep,
        }
    }

    pub(crate) fn view(&self) -> &Arc<View> {
        self.view.current()
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub(crate) fn take_view(&mut self) -> &Arc<View> {
        self.has_changed = false;
        self.view()
    }

    /// Whether the view has another live member, and all owners whose records are here.
    pub(crate) fn is_complete(&self, cx: &Context) -> bool {
        let members = &self.view().members;
        self.unmet.keys().all(|node| members.contains_key(node))
            && members.iter().any(|(node, member)| node != cx.node() && member.serves())
    }

    /// Notes that the entry of `node` may have changed.
    pub(crate) fn mark(&mut self, node: NodeId) {
        self.dirty.insert(node);
    }

    /// Notes a new state of `owner`. If failure detection does not know its present start yet, it will in a moment.
    pub(crate) fn arrived(&mut self, cx: &Context, now: Moment, owner: NodeId) {
        let started = cx.store.get(&owner).map(|owner| owner.epoch);
        let known = cx.membership.get(&owner).map(|(life, _)| life.epoch);
        if known < started {
            self.unmet.insert(owner.clone(), now);
        }
        self.mark(owner);
    }

    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        self.hidden_until
    }

    /// Marks the hidden owners that must be shown now.
    pub(crate) fn tick(&mut self, now: Moment) {
        if self.hidden_until.is_some_and(|until| until <= now) {
            let shown = self.hidden.extract_if(.., |_, until| *until <= now);
            self.dirty.extend(shown.map(|(node, _)| node));
            self.hidden_until = self.hidden.values().min().copied();
        }
    }

    /// Takes the nodes that need an [`Self::update`].
    pub(crate) fn take_dirty(&mut self, cx: &mut Context, now: Moment) -> BTreeSet<NodeId> {
        self.dirty.append(&mut cx.evictions.take_changed());
        cx.membership.introduce(now, self.dirty.iter().filter(|node| cx.store.get(node).is_some()));
        self.dirty.append(&mut cx.membership.take_changed());
        if self.shown.as_ref() != Some(cx.membership.own()) {
            self.shown = Some(cx.membership.own().clone());
            self.mark(cx.node().clone());
        }
        std::mem::take(&mut self.dirty)
    }

    /// Updates the entry of `node`. Returns its state before and after, if they differ.
    pub(crate) fn update(
        &mut self,
        cx: &mut Context,
        now: Moment,
        unix_ms: u64,
        node: &NodeId,
    ) -> Option<(Option<MemberState>, MemberState)> {
        let before = self.view().members.get(node).cloned();
        let member = self.look_at(cx, now, unix_ms, node, before.as_deref())?;
        if before.as_deref() == Some(&member) {
            return None;
        }
        let from = before.map(|before| before.state);
        let to = member.state;
        if from == Some(MemberState::Left) && matches!(to, MemberState::Alive | MemberState::Suspect) {
            cx.evictions.returned(node, member.epoch);
        }
        self.has_changed = true;
        self.view.edit([node.clone()]).members.insert(node.clone(), (self.keep)(member));
        (from != Some(to)).then_some((from, to))
    }

    pub(crate) fn remove(&mut self, node: NodeId) {
        self.unmet.remove(&node);
        self.view.edit([node.clone()]).members.remove(&node);
        self.has_changed = true;
        self.mark(node);
    }

    /// Computes the entry for `node`. Returns `None` until its records have arrived.
    fn look_at(
        &mut self,
        cx: &Context,
        now: Moment,
        unix_ms: u64,
        node: &NodeId,
        before: Option<&MemberView>,
    ) -> Option<MemberView> {
        let life = match node == cx.node() {
            true => Some((cx.membership.own().clone(), Liveness::Alive)),
            false => cx.membership.get(node).map(|(life, liveness)| (life.clone(), liveness)),
        };
        let evicted = cx.is_banned(node);
        let owner = cx.store.get(node);
        // An earlier life says nothing about the one whose records are here.
        let life = life.filter(|(life, _)| owner.is_none_or(|owner| life.epoch >= owner.epoch));
        let newer_life = |epoch| life.as_ref().is_some_and(|(life, _)| life.epoch > epoch);
        if life.is_some() {
            self.unmet.remove(node);
        }
        let (published, records) = owner.map(|owner| (owner.epoch, owner.view.clone()))?;
        let has_left = records.node.leaving && !newer_life(published);
        let state = match &life {
            _ if evicted => MemberState::Down,
            _ if has_left => MemberState::Left,
            Some((_, Liveness::Alive)) => MemberState::Alive,
            Some((_, Liveness::Suspect)) => MemberState::Suspect,
            Some((_, Liveness::Down)) => MemberState::Down,
            // A node that was gone stays so until it has really joined.
            None if self.may_join(now, node) => before?.state,
            None => MemberState::Down,
        };
        let epoch = life.as_ref().map_or(published, |(life, _)| life.epoch.max(published));
        // A notice hides no member that this node hears from.
        let is_forgotten = !evicted
            && matches!(state, MemberState::Down | MemberState::Left)
            && (cx.evictions.is_forgotten(node, epoch)
                || (state == MemberState::Down && cx.evictions.retirement(node, epoch).is_some()));
        let state = if is_forgotten { MemberState::Left } else { state };
        let records = match is_forgotten {
            true => Arc::new(RecordView { services: BTreeMap::new(), ..RecordView::clone(&records) }),
            false => records,
        };
        let since_unix_ms = match before {
            // Calls would wait for a member that has just left.
            Some(before) if is_forgotten && before.state == MemberState::Down => before.since_unix_ms,
            Some(before) if before.state == state => before.since_unix_ms,
            // It was alive before this node heard of it.
            None if state == MemberState::Alive => epoch.0.min(unix_ms),
            Some(_) | None => unix_ms,
        };
        Some(MemberView {
            state,
            since_unix_ms,
            epoch,
            current: published == epoch && !records.node.leaving && !evicted,
            address: life.filter(|(life, _)| life.epoch == epoch).map(|(life, _)| life.address),
            rtt: cx.membership.rtt(node),
            records,
            evicted,
        })
    }

    /// For how long this node has had records of an owner that failure detection must hear of, or it is shown as down.
    pub(crate) fn awaits_life_for(&self, now: Moment) -> Option<Duration> {
        self.unmet.values().map(|since| now.since(*since)).filter(|waited| *waited < UNSEEN_GRACE).max()
    }

    /// Whether failure detection may still hear of an owner whose records are here. If so, the node is examined again later.
    fn may_join(&mut self, now: Moment, node: &NodeId) -> bool {
        let until = self.unmet.get(node).map(|since| *since + UNSEEN_GRACE).filter(|until| now < *until);
        if let Some(until) = until {
            self.hidden.insert(node.clone(), until);
            self.hidden_until = Some(self.hidden_until.map_or(until, |first| first.min(until)));
        }
        until.is_some()
    }
}
