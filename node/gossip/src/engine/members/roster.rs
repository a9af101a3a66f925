//! Keeps the [`View`] up to date. Membership decides who is visible and in which state; the store holds what they publish.
//!
//! The two hear of a node independently, so its records may arrive before membership (also called failure detection) knows its
//! present start. Such an owner is *undetected*. An *entry* is one member in the view.

use crate::{
    engine::{MemberView, View, context::Context},
    membership::{LifeId, Liveness},
    record::RecordView,
    snapshots::Snapshots,
};
use p2p_proto::v1::MemberState;
use p2p_types::{Epoch, MonotonicTime, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

/// How long an owner that failure detection has not mentioned stays out of the view, since it may be about to join.
const UNSEEN_GRACE: Duration = Duration::from_secs(10);

/// A change of a member's state in the view.
pub(crate) struct Transition {
    /// `None` if the member is new.
    pub(crate) from: Option<MemberState>,
    pub(crate) to: MemberState,
}

pub(crate) struct Roster {
    view: Snapshots<View>,
    /// Whether `view` has changed since it was last taken.
    has_changed: bool,
    /// Nodes whose entry may have changed.
    dirty: BTreeSet<NodeId>,
    /// Owners whose start failure detection does not know yet, and since when their records are here.
    undetected_since: BTreeMap<NodeId, MonotonicTime>,
    /// Owners whose entry waits for failure detection, with the end of that wait.
    hidden: BTreeMap<NodeId, MonotonicTime>,
    /// The earliest of these times.
    hidden_until: Option<MonotonicTime>,
    /// This node's own life as it is in `view`.
    own_life: Option<LifeId>,
    keep: fn(MemberView) -> Arc<MemberView>,
}

impl Roster {
    /// `keep` is the function of that name in [`EngineConfig`](crate::engine::EngineConfig).
    pub(crate) fn new(keep: fn(MemberView) -> Arc<MemberView>) -> Self {
        Self {
            view: Snapshots::default(),
            has_changed: false,
            dirty: BTreeSet::new(),
            undetected_since: BTreeMap::new(),
            hidden: BTreeMap::new(),
            hidden_until: None,
            own_life: None,
            keep,
        }
    }

    pub(crate) fn view(&self) -> &Arc<View> {
        self.view.current()
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Returns the present view, and resets [`Self::has_changed`].
    pub(crate) fn take_view(&mut self) -> &Arc<View> {
        self.has_changed = false;
        self.view()
    }

    /// Whether the view has another live member, and every owner that has records here and may be alive. Nodes also pass on the
    /// records of members that are gone, which no member list names. So once a whole list has arrived, the remaining owners are
    /// not waited for.
    pub(crate) fn is_complete(&self, cx: &Context) -> bool {
        let members = &self.view().members;
        if !members.iter().any(|(node, member)| node != cx.node() && member.serves()) {
            return false;
        }
        cx.membership.has_whole_list() || self.undetected_since.keys().all(|node| members.contains_key(node))
    }

    /// Records that the entry of `node` may have changed.
    pub(crate) fn mark_dirty(&mut self, node: NodeId) {
        self.dirty.insert(node);
    }

    /// Records a new state of `owner`. If failure detection does not know its present start yet, it will in a moment.
    pub(crate) fn record_arrival(&mut self, cx: &Context, now: MonotonicTime, owner: NodeId) {
        let records_epoch = cx.store.get(&owner).map(|owner| owner.epoch);
        let detected_epoch = cx.membership.life_of(&owner).map(|life| life.epoch);
        // `None` is less than any epoch.
        if detected_epoch < records_epoch {
            self.undetected_since.insert(owner.clone(), now);
        }
        self.mark_dirty(owner);
    }

    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        self.hidden_until
    }

    /// Marks the hidden owners whose wait has ended, so that their entries are updated.
    pub(crate) fn tick(&mut self, now: MonotonicTime) {
        if self.hidden_until.is_some_and(|until| until <= now) {
            let due = self.hidden.extract_if(.., |_, until| *until <= now);
            self.dirty.extend(due.map(|(node, _)| node));
            self.hidden_until = self.hidden.values().min().copied();
        }
    }

    /// Takes the nodes that need an [`Self::update`]. Failure detection holds back what others say about a node until that node's
    /// signed records are here, so that nobody can invent members. Those statements are applied first.
    pub(crate) fn take_dirty(&mut self, cx: &mut Context, now: MonotonicTime) -> BTreeSet<NodeId> {
        self.dirty.append(&mut cx.evictions.take_changed());
        cx.membership.apply_unverified(now, self.dirty.iter().filter(|node| cx.store.get(node).is_some()));
        self.dirty.append(&mut cx.membership.take_changed());
        if self.own_life.as_ref() != Some(cx.membership.own()) {
            self.own_life = Some(cx.membership.own().clone());
            self.mark_dirty(cx.node().clone());
        }
        std::mem::take(&mut self.dirty)
    }

    /// Updates the entry of `node`. Returns the change of its state, if there is one.
    pub(crate) fn update(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        node: &NodeId,
    ) -> Option<Transition> {
        let before = self.view().members.get(node).cloned();
        let member = self.compute_entry(cx, now, unix_ms, node, before.as_deref())?;
        if before.as_deref() == Some(&member) {
            return None;
        }
        let from = before.map(|before| before.state);
        let to = member.state;
        // The member is back, so a notice that it was forgotten must not hide its next failure.
        if from == Some(MemberState::Left) && matches!(to, MemberState::Alive | MemberState::Suspect) {
            cx.evictions.record_return(node, member.epoch);
        }
        self.has_changed = true;
        self.view.edit([node.clone()]).members.insert(node.clone(), (self.keep)(member));
        if from == Some(to) {
            return None;
        }
        Some(Transition { from, to })
    }

    pub(crate) fn remove(&mut self, node: NodeId) {
        self.undetected_since.remove(&node);
        self.view.edit([node.clone()]).members.remove(&node);
        self.has_changed = true;
        self.mark_dirty(node);
    }

    /// Computes the entry for `node`. Returns `None` until its records have arrived.
    fn compute_entry(
        &mut self,
        cx: &Context,
        now: MonotonicTime,
        unix_ms: u64,
        node: &NodeId,
        before: Option<&MemberView>,
    ) -> Option<MemberView> {
        let life = DetectedLife::of(cx, node);
        if life.is_some() {
            self.undetected_since.remove(node);
        }
        let owner = cx.store.get(node)?;
        let evicted = cx.is_banned(node);
        let epoch = life.map_or(owner.epoch, |life| life.epoch);
        let has_present_records = owner.epoch == epoch;
        let is_leaving = owner.view.node.leaving;

        // 1. The state. An eviction ranks first, then the member's own announcement that it leaves, then failure detection. An
        //    owner that stays undetected beyond `UNSEEN_GRACE` is down.
        let mut state = if evicted {
            MemberState::Down
        } else if is_leaving && has_present_records {
            MemberState::Left
        } else if let Some(life) = life {
            life.state()
        } else if let Some(until) = self.may_join_until(now, node) {
            // A new node stays hidden, and a node that was gone keeps its state, until it has really joined.
            self.schedule_update(until, node);
            before?.state
        } else {
            MemberState::Down
        };

        // 2. The records, without services if the member is not expected back.
        let mut records = owner.view.clone();
        let is_gone_for_good = !evicted && is_retired_or_forgotten(cx, node, epoch, state);
        if is_gone_for_good {
            state = MemberState::Left;
            records = Arc::new(RecordView { services: BTreeMap::new(), ..RecordView::clone(&records) });
        }

        // 3. Since when the member has had that state.
        let since_unix_ms = match before {
            Some(before) if before.state == state => before.since_unix_ms,
            // The time is not reset. Otherwise calls would wait for the member as if it had just left and might restart.
            Some(before) if is_gone_for_good && before.state == MemberState::Down => before.since_unix_ms,
            // The member was alive before this node heard of it, and its epoch is the time of its start.
            None if state == MemberState::Alive => epoch.0.min(unix_ms),
            Some(_) | None => unix_ms,
        };
        Some(MemberView {
            state,
            since_unix_ms,
            epoch,
            current: has_present_records && !is_leaving && !evicted,
            address: life.map(|life| life.address),
            rtt: cx.membership.rtt(node),
            records,
            evicted,
        })
    }

    /// The longest time that an owner with records here has been unknown to failure detection. Owners that have exceeded
    /// [`UNSEEN_GRACE`] are left out: the view has them as down.
    pub(crate) fn longest_wait_for_detection(&self, now: MonotonicTime) -> Option<Duration> {
        self.undetected_since
            .values()
            .map(|since| now.since(*since))
            .filter(|waited| *waited < UNSEEN_GRACE)
            .max()
    }

    /// Until when failure detection may still hear of an owner whose records are here.
    fn may_join_until(&self, now: MonotonicTime, node: &NodeId) -> Option<MonotonicTime> {
        let until = *self.undetected_since.get(node)? + UNSEEN_GRACE;
        if now < until { Some(until) } else { None }
    }

    /// Makes [`Self::tick`] mark `node` for another update `at` that time.
    fn schedule_update(&mut self, at: MonotonicTime, node: &NodeId) {
        self.hidden.insert(node.clone(), at);
        self.hidden_until = Some(self.hidden_until.map_or(at, |first| first.min(at)));
    }
}

/// What failure detection knows of a member's present life.
#[derive(Clone, Copy)]
struct DetectedLife {
    epoch: Epoch,
    address: SocketAddr,
    liveness: Liveness,
}

impl DetectedLife {
    /// Returns `None` if no life of `node` is known, or only a life that is older than its records.
    fn of(cx: &Context, node: &NodeId) -> Option<Self> {
        let (life, liveness) = if node == cx.node() {
            (cx.membership.own(), Liveness::Alive)
        } else {
            cx.membership.get(node)?
        };
        // An earlier life says nothing about the life whose records are here.
        if cx.store.get(node).is_some_and(|owner| life.epoch < owner.epoch) {
            return None;
        }
        Some(Self { epoch: life.epoch, address: life.address, liveness })
    }

    fn state(self) -> MemberState {
        match self.liveness {
            Liveness::Alive => MemberState::Alive,
            Liveness::Suspect => MemberState::Suspect,
            Liveness::Down => MemberState::Down,
        }
    }
}

/// Whether a coordinator's notice says that this start of a member is not expected back. Such a member appears in the view as
/// left, and without services.
fn is_retired_or_forgotten(cx: &Context, node: &NodeId, epoch: Epoch, state: MemberState) -> bool {
    match state {
        MemberState::Down => {
            cx.evictions.is_forgotten(node, epoch) || cx.evictions.retirement(node, epoch).is_some()
        }
        MemberState::Left => cx.evictions.is_forgotten(node, epoch),
        // A notice hides no member that this node hears from.
        MemberState::Alive | MemberState::Suspect | MemberState::Unspecified => false,
    }
}
