//! The cluster as this node sees it: a snapshot that is replaced at every change.

use super::{Engine, Event};
use crate::{
    Epoch, Moment, NodeId, Role,
    membership::{Liveness, Rtt},
    record::RecordView,
    snapshots::Keyed,
};
use p2p_proto::v1::MemberState;
use std::{cmp::Ordering, collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

/// How long an owner that failure detection has not mentioned is not shown, since it may be about to join.
const UNSEEN_GRACE: Duration = Duration::from_secs(10);
/// The interval between checks for members that must be forgotten.
const PURGE_PAUSE: Duration = Duration::from_secs(60);
/// The maximum number of a member's addresses that are dialled: as many as it can configure.
const ADDRESSES_MAX: usize = 16;

/// A member of the cluster.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// The member's state.
    pub state: MemberState,
    /// Since when it has been in that state, in Unix ms: when this node saw the change, or the member's start if it was
    /// alive before this node heard of it.
    pub since_unix_ms: u64,
    /// The epoch of its present start.
    pub epoch: Epoch,
    /// Whether its records belong to its present start and it is not leaving. If so, it may receive calls while it is alive.
    pub current: bool,
    /// The address where its present start accepts connections; `None` while failure detection does not know that start.
    pub address: Option<SocketAddr>,
    /// The round-trip time of the last answered probe.
    pub rtt: Rtt,
    /// Its records.
    pub records: Arc<RecordView>,
    /// Whether a coordinator has evicted it from the cluster.
    pub evicted: bool,
}

impl PartialEq for MemberView {
    fn eq(&self, other: &Self) -> bool {
        let Self { state, since_unix_ms, epoch, current, address, rtt, records, evicted } = self;
        *state == other.state
            && *since_unix_ms == other.since_unix_ms
            && *epoch == other.epoch
            && *current == other.current
            && *address == other.address
            && *rtt == other.rtt
            && *evicted == other.evicted
            // The records are usually the same object, and long.
            && (Arc::ptr_eq(records, &other.records) || *records == other.records)
    }
}

impl MemberView {
    /// How long calls that have no other way wait for a member that has exited. It cannot say whether it will be back.
    pub const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
    /// How long they wait at most, however late a member says that it exits.
    pub const RESTART_TIMEOUT_MAX: Duration = Duration::from_secs(60);

    /// [`Self::address`], and then the others that it advertises along with that one.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let mut advertised =
            self.records.node.addresses.iter().take(ADDRESSES_MAX).filter_map(|text| text.parse().ok());
        // Otherwise the record is from before a move.
        let is_current = advertised.next() == self.address;
        self.address.into_iter().chain(advertised.filter(|_| is_current)).collect()
    }

    /// The role granted by its certificate.
    pub fn role(&self) -> Role {
        self.records.signer.id.role
    }

    /// Whether it may receive calls if nobody else can: a suspicion may be wrong.
    pub fn may_serve(&self) -> bool {
        self.current && matches!(self.state, MemberState::Alive | MemberState::Suspect)
    }

    /// Whether it may have exited, or has come back, within [`Self::RESTART_TIMEOUT`].
    pub fn may_be_restarting(&self, unix_ms: u64) -> bool {
        let exits_within = Duration::from_millis(self.records.node.exits_within_ms.into());
        let timeout = (Self::RESTART_TIMEOUT + exits_within).min(Self::RESTART_TIMEOUT_MAX);
        matches!(self.state, MemberState::Left | MemberState::Alive)
            && Duration::from_millis(unix_ms.abs_diff(self.since_unix_ms)) < timeout
    }

    /// Whether it may receive calls.
    pub fn serves(&self) -> bool {
        self.current && self.state == MemberState::Alive
    }
}

/// All members, including this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    /// Members by node id.
    pub members: BTreeMap<NodeId, Arc<MemberView>>,
}

impl FromIterator<(NodeId, MemberView)> for View {
    fn from_iter<I: IntoIterator<Item = (NodeId, MemberView)>>(members: I) -> Self {
        Self { members: members.into_iter().map(|(node, member)| (node, Arc::new(member))).collect() }
    }
}

impl View {
    /// The number of members in `state`.
    pub fn count(&self, state: MemberState) -> usize {
        self.members.values().filter(|member| member.state == state).count()
    }

    /// The members whose entry is not the very one in `before`. It compares addresses, and reads no entry.
    #[doc(hidden)]
    pub fn changes<'a>(&'a self, before: &'a Self) -> Vec<MemberChange<'a>> {
        let (mut olds, mut news) = (before.members.iter(), self.members.iter());
        let (mut next_old, mut next_new, mut changes) = (olds.next(), news.next(), Vec::new());
        loop {
            let order = match (next_old, next_new) {
                (Some((old, _)), Some((new, _))) => old.cmp(new),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let old = order.is_le().then(|| std::mem::replace(&mut next_old, olds.next())).flatten();
            let new = order.is_ge().then(|| std::mem::replace(&mut next_new, news.next())).flatten();
            let Some((node, _)) = old.or(new) else { return changes };
            let (before, now) = (old.map(|(_, member)| member), new.map(|(_, member)| member));
            if before.map(Arc::as_ptr) != now.map(Arc::as_ptr) {
                changes.push(MemberChange { node, before, now });
            }
        }
    }
}

/// The entry of a member in two views.
#[derive(Clone, Copy, Debug)]
pub struct MemberChange<'a> {
    /// The member.
    pub node: &'a NodeId,
    /// `None` if it is new.
    pub before: Option<&'a Arc<MemberView>>,
    /// `None` if it is forgotten.
    pub now: Option<&'a Arc<MemberView>>,
}

impl Keyed for View {
    type Key = NodeId;

    fn copy_entry(&mut self, other: &Self, node: &NodeId) {
        match other.members.get(node) {
            Some(member) => self.members.insert(node.clone(), member.clone()),
            None => self.members.remove(node),
        };
    }
}

impl Engine {
    /// Whether the view has another live member, and all members that this node has heard of.
    pub fn knows_members(&self) -> bool {
        self.lacking.is_empty()
            && self.unmet.keys().all(|node| self.members().contains_key(node))
            && self.members().iter().any(|(node, member)| *node != self.own().node && member.serves())
    }

    /// Updates the view for all nodes that have changed. Membership decides who is visible and in which state; the store
    /// holds what they publish.
    pub(super) fn update_members(&mut self, now: Moment, unix_ms: u64) {
        let store = &self.store;
        self.membership.introduce(now, self.dirty.iter().filter(|node| store.get(node).is_some()));
        self.dirty.append(&mut self.membership.take_changed());
        if self.shown.as_ref() != Some(self.own()) {
            self.shown = Some(self.own().clone());
            self.dirty.insert(self.own().node.clone());
        }
        let nobody_lacked = self.lacking.is_empty();
        let looks = !self.dirty.is_empty() || self.rotates(now);
        let members = self.neighbours.count();
        for node in std::mem::take(&mut self.dirty) {
            if self.is_banned(&node) {
                self.membership.expel(now, &node);
            }
            self.look_at_neighbour(&node);
            let before = self.members().get(&node).cloned();
            let Some(member) = self.look_at(now, unix_ms, &node, before.as_deref()) else { continue };
            if before.as_deref() != Some(&member) {
                self.show(now, unix_ms, node, before.as_deref(), member);
            }
        }
        if looks {
            self.keep_neighbours(now);
        }
        if self.neighbours.count() > members {
            self.compare_soon(now);
        }
        if nobody_lacked && !self.lacking.is_empty() {
            // They are most likely on their way.
            self.await_missing(now);
        }
    }

    /// Computes the entry for `node`. Returns `None` until its records have arrived.
    fn look_at(
        &mut self,
        now: Moment,
        unix_ms: u64,
        node: &NodeId,
        before: Option<&MemberView>,
    ) -> Option<MemberView> {
        let own = self.own();
        let is_own = *node == own.node;
        let life = match is_own {
            true => Some((own.clone(), Liveness::Alive)),
            false => self.membership.get(node).map(|(life, liveness)| (life.clone(), liveness)),
        };
        let evicted = self.is_banned(node);
        let owner = self.store.get(node);
        // An earlier life says nothing about the one whose records are here.
        let life = life.filter(|(life, _)| owner.is_none_or(|owner| life.epoch >= owner.epoch));
        let newer_life = |epoch| life.as_ref().is_some_and(|(life, _)| life.epoch > epoch);
        let lacks = !is_own
            && !evicted
            && (self.membership.is_active(node) || self.membership.awaits(node))
            && owner.is_none_or(|owner| newer_life(owner.epoch));
        match lacks {
            true => self.lacking.insert(node.clone()),
            false => self.lacking.remove(node),
        };
        if life.is_some() {
            self.unmet.remove(node);
        }
        let (published, records) = self.store.get(node).map(|owner| (owner.epoch, owner.view.clone()))?;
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
            && self.forgotten.contains_key(&(node.clone(), epoch));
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
            rtt: self.membership.rtt(node),
            records,
            evicted,
        })
    }

    /// For how long this node has had records of an owner that failure detection must hear of, or it is shown as down.
    pub(super) fn awaits_life_for(&self, now: Moment) -> Option<Duration> {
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

    fn show(
        &mut self,
        now: Moment,
        unix_ms: u64,
        node: NodeId,
        before: Option<&MemberView>,
        member: MemberView,
    ) {
        let (from, to) = (before.map(|before| before.state), member.state);
        if from != Some(to) {
            match to {
                MemberState::Down | MemberState::Left => self.gone.add(now, node.clone(), from.is_some()),
                MemberState::Alive | MemberState::Suspect | MemberState::Unspecified => {
                    self.gone.remove(&node);
                    if from == Some(MemberState::Left) {
                        // It is back, so its next failure is news.
                        self.forgotten.remove(&(node.clone(), member.epoch));
                    }
                }
            }
            self.keep_change(unix_ms, &node, from, to);
            self.note(Event::Member { node: node.clone(), from, to });
        }
        self.outdated = true;
        self.view.edit([node.clone()]).members.insert(node, (self.config.keep)(member));
    }

    pub(super) fn purge(&mut self, now: Moment) {
        if now < self.purge_at {
            return;
        }
        self.purge_at = now + PURGE_PAUSE;
        self.patience.tidy(now);
        self.pace.tidy(now);
        self.answers.tidy(now);
        self.forget_snapshots(now);
        self.membership.forget_strangers(now);
        for node in self.gone.take_due(now) {
            self.forget(node);
        }
    }

    /// Forgets everything that `node` has published.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.store.purge(&node, self.keyring.as_ref());
        self.membership.forget_rtt(&node);
        self.unmet.remove(&node);
        self.view.edit([node.clone()]).members.remove(&node);
        self.outdated = true;
        self.dirty.insert(node);
    }
}
