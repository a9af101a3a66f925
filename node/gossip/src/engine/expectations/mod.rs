//! The members that a node expects to be in the cluster. A member is expected from when the node first sees it until it retires
//! or is evicted. The absence of an expected member can become a *finding*: a problem that is reported to the operator. The
//! caller saves the list, because the view is not stored: after a power cut, nobody would miss a host that stays off.
//!
//! | A member that is | has |
//! |---|---|
//! | gone | gone down, or left |
//! | stopped | left, that is, shut down in order |
//! | overdue | been stopped for `member_absent_after` or longer |
//! | retired | left, and announced that it is not coming back |
//! | dismissed | been retired or evicted by a coordinator |
//! | ephemeral | declared that its absence is no problem, so it is never expected |
//! | permanent | declared that it is not ephemeral |
//!
//! A member is neither ephemeral nor permanent if its join did not declare either, or if it was stored without `is_permanent`.
//! Such a member is expected only for a day after it has gone, and no finding is made when it stops.

use super::{
    MemberView, View,
    expected::{ExpectedMember, ExpectedMembers},
    members::gone::PURGE_AFTER,
};
use p2p_proto::v1::{MemberState, ServiceState};
use p2p_types::{Epoch, NodeId};
use std::{collections::BTreeMap, time::Duration};

/// The maximum number of members in the list.
const MEMBERS_MAX: usize = 4096;
/// The maximum number of service names in the list. Each member gets an equal share.
const SERVICES_MAX: usize = 65_536;

/// The expected members of one node.
#[derive(Clone, Debug)]
pub struct Expectations {
    members: ExpectedMembers,
    /// How long a stopped member may stay away before it is overdue: the setting `member_absent_after`.
    pub absent_after: Duration,
    /// Whether `members` has changed since the caller saved them and cleared this flag.
    pub is_unsaved: bool,
}

impl Expectations {
    /// Continues with the `restored` members when this node starts, at `unix_ms`. For a stopped member that was not overdue yet,
    /// `absent_after` starts again, because all hosts may have been off.
    pub fn new(mut restored: ExpectedMembers, unix_ms: u64) -> Self {
        for member in restored.values_mut().filter(|member| member.has_stopped && !member.is_overdue) {
            member.down_since = Some(unix_ms);
        }
        Self { members: restored, absent_after: Duration::MAX, is_unsaved: true }
    }

    /// Updates the list from `view`. `is_dismissed` says whether a coordinator has retired or evicted a start of a member.
    pub fn update_from(&mut self, view: &View, unix_ms: u64, is_dismissed: impl Fn(&NodeId, Epoch) -> bool) {
        let services_per_member = SERVICES_MAX / view.members.len().max(self.members.len()).max(1);
        for (node, member) in &view.members {
            let saved = self.members.get(node);
            if is_gone(member) && saved.is_some_and(|saved| saved.epoch > member.epoch) {
                // A peer has passed on the records of an earlier start.
                continue;
            }
            let is_gone_for_good =
                is_gone(member) && (has_retired(member) || is_dismissed(node, member.epoch));
            if is_gone_for_good || member.evicted || is_ephemeral(member) {
                self.is_unsaved |= self.members.remove(node).is_some();
                continue;
            }
            let entry = entry_for(member, saved, services_per_member);
            if saved != Some(&entry) {
                self.is_unsaved = true;
                self.members.insert(node.clone(), entry);
            }
        }
        self.mark_overdue_and_expire(view, unix_ms, is_dismissed);
    }

    /// Marks the members that are overdue, and drops the members that are no longer expected.
    fn mark_overdue_and_expire(
        &mut self,
        view: &View,
        unix_ms: u64,
        is_dismissed: impl Fn(&NodeId, Epoch) -> bool,
    ) {
        let count_before = self.members.len();
        self.members.retain(|node, member| {
            let down_since = member.down_since.unwrap_or(unix_ms);
            let gone_for = Duration::from_millis(unix_ms.saturating_sub(down_since));
            let is_overdue = member.has_stopped && gone_for >= self.absent_after;
            if member.is_overdue != is_overdue {
                member.is_overdue = is_overdue;
                self.is_unsaved = true;
            }
            // `update_from` has decided about the members in the view.
            if view.members.contains_key(node) {
                return true;
            }
            let has_expired = !member.is_permanent && gone_for > PURGE_AFTER;
            !has_expired && !is_dismissed(node, member.epoch)
        });
        self.enforce_members_max();
        self.is_unsaved |= self.members.len() != count_before;
    }

    /// Shortens the list to [`MEMBERS_MAX`]. The members that have been gone longest are dropped first, and live members last.
    fn enforce_members_max(&mut self) {
        let excess = self.members.len().saturating_sub(MEMBERS_MAX);
        if excess == 0 {
            return;
        }
        let mut by_down_since: Vec<_> = self
            .members
            .iter()
            .map(|(node, member)| (member.down_since.unwrap_or(u64::MAX), node.clone()))
            .collect();
        by_down_since.sort_unstable();
        for (_, node) in by_down_since.iter().take(excess) {
            self.members.remove(node);
        }
    }

    /// The first time after `unix_ms` at which [`Self::update_from`] may change the list although its other inputs are the same.
    pub fn next_deadline(&self, unix_ms: u64) -> u64 {
        let overdue_after = millis(self.absent_after);
        let expired_after = millis(PURGE_AFTER) + 1;
        let mut next = u64::MAX;
        for down_since in self.members.values().filter_map(|member| member.down_since) {
            for deadline in
                [down_since.saturating_add(overdue_after), down_since.saturating_add(expired_after)]
            {
                if deadline > unix_ms {
                    next = next.min(deadline);
                }
            }
        }
        next
    }

    /// Marks as down the members that were running before this start and have not been heard from since, according to
    /// `is_unheard`. Returns them.
    pub fn mark_unheard_as_down(
        &mut self,
        is_unheard: impl Fn(&NodeId) -> bool,
        unix_ms: u64,
    ) -> Vec<NodeId> {
        let mut down = Vec::new();
        for (node, member) in &mut self.members {
            if member.down_since.is_none() && is_unheard(node) {
                member.down_since = Some(unix_ms);
                self.is_unsaved = true;
                down.push(node.clone());
            }
        }
        down
    }

    /// The entry of `node`, if it is expected.
    pub fn get(&self, node: &NodeId) -> Option<&ExpectedMember> {
        self.members.get(node)
    }

    /// The highest epoch of `node` in this list or in `view`.
    pub fn last_epoch(&self, view: &View, node: &NodeId) -> Option<Epoch> {
        self.get(node).map(|entry| entry.epoch).max(view.members.get(node).map(|member| member.epoch))
    }

    /// The expected members that `view` lacks. Members without `down_since` may still be booting.
    pub fn absent<'a>(&'a self, view: &'a View) -> impl Iterator<Item = (&'a NodeId, &'a ExpectedMember)> {
        self.members.iter().filter(|(node, _)| !view.members.contains_key(*node))
    }

    /// If `node` has stopped and is expected back: from when its absence is a finding, in Unix ms.
    pub fn absent_at(&self, node: &NodeId) -> Option<u64> {
        let member = self.get(node)?;
        if !member.has_stopped || !member.is_permanent {
            return None;
        }
        Some(member.down_since?.saturating_add(millis(self.absent_after)))
    }

    /// The list for the next start of the node `own`.
    pub fn to_save(&self, own: &NodeId) -> ExpectedMembers {
        let mut members = self.members.clone();
        members.remove(own);
        members
    }
}

/// Whether `member` is down or has left.
pub fn is_gone(member: &MemberView) -> bool {
    matches!(member.state, MemberState::Down | MemberState::Left)
}

/// Whether `member` has declared that its absence is no problem.
pub fn is_ephemeral(member: &MemberView) -> bool {
    member.records.node.ephemeral == Some(true)
}

/// Whether `member` has announced in its last record that it is not coming back.
pub fn has_retired(member: &MemberView) -> bool {
    member.state == MemberState::Left && member.records.node.retired
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Since when `member` is gone. A `saved` time for the same start takes precedence, because no time in the view is earlier than
/// this node's own start.
fn down_since(member: &MemberView, saved: Option<&ExpectedMember>) -> Option<u64> {
    if !is_gone(member) {
        return None;
    }
    if let Some(saved) = saved
        && saved.epoch == member.epoch
        && saved.down_since.is_some()
    {
        return saved.down_since;
    }
    Some(member.since_unix_ms)
}

/// The entry to save for `member`, with at most `services_max` of its services. `saved` is its previous entry.
fn entry_for(member: &MemberView, saved: Option<&ExpectedMember>, services_max: usize) -> ExpectedMember {
    let record = &member.records.node;
    let mut services = Vec::with_capacity(member.records.services.len().min(services_max));
    let mut withdrawn = BTreeMap::new();
    for (name, service) in member.records.services.iter().take(services_max) {
        services.push(name.to_string());
        if matches!(service.state(), ServiceState::Draining | ServiceState::Disabled) {
            withdrawn.insert(name.to_string(), service.state().as_str().to_owned());
        }
    }
    ExpectedMember {
        epoch: member.epoch,
        role: member.role().to_string(),
        zone: record.zone.clone(),
        address: record.addresses.first().cloned(),
        services,
        down_since: down_since(member, saved),
        is_permanent: record.ephemeral == Some(false),
        keeps_name: record.keeps_name,
        has_stopped: member.state == MemberState::Left,
        is_overdue: saved.is_some_and(|saved| saved.is_overdue),
        withdrawn,
    }
}

#[cfg(test)]
pub(super) mod tests;
