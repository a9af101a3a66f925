//! The members that a node expects after its restart. When all nodes restart, as after a power cut, nobody has records of a
//! member that stays off, so only this list can show it as down.
//!
//! A member may also have left while this node was away. The *witnesses* can tell: those that were running when the list was
//! saved, and therefore expected the same members.

use super::{MemberView, View, gone::PURGE_AFTER};
use crate::{Epoch, NodeId, Role};
use p2p_proto::v1::MemberState;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, time::Duration};

/// The maximum number of members in the list.
const MEMBERS_MAX: usize = 4096;
/// The maximum number of service names in it, shared equally among its members.
const SERVICES_MAX: usize = 65_536;
/// The number of witnesses that are heard.
const WITNESSES_MAX: usize = 4;
/// A stolen worker must not hide an outage, so a denial takes this many workers, or one coordinator.
const DENIALS_NEEDED: usize = 2;

/// Expected members by their ids.
pub type ExpectedMembers = BTreeMap<NodeId, ExpectedMember>;

/// What is saved of a member that has neither left nor been evicted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ExpectedMember {
    /// The epoch of its last start.
    pub epoch: Epoch,
    /// The role in its certificate.
    pub role: String,
    /// Its zone.
    pub zone: String,
    /// The address that it prefers; `None` if it is outbound-only.
    pub address: Option<String>,
    /// The services that it has published.
    pub services: Vec<String>,
    /// Since when it is down, in Unix ms.
    pub down_since: Option<u64>,
}

impl ExpectedMember {
    fn of(member: &MemberView, services_max: usize) -> Self {
        Self {
            epoch: member.epoch,
            role: member.role().to_string(),
            zone: member.records.node.zone.clone(),
            address: member.records.node.addresses.first().cloned(),
            services: member.records.services.keys().take(services_max).map(ToString::to_string).collect(),
            down_since: (member.state == MemberState::Down).then_some(member.since_unix_ms),
        }
    }
}

fn is_expected(member: &MemberView) -> bool {
    !member.evicted && member.state != MemberState::Left
}

/// The expected members of which this start of the node has not heard.
#[derive(Debug)]
pub struct Absent {
    members: ExpectedMembers,
    /// The weight of the denials for each member that was running when the list was saved.
    denials: BTreeMap<NodeId, usize>,
    /// The witnesses that have not been heard, with their saved epochs.
    witnesses: BTreeMap<NodeId, Epoch>,
    heard: usize,
}

impl Absent {
    /// At a start, all `saved` members are absent.
    pub fn new(saved: ExpectedMembers) -> Self {
        let running = saved.iter().filter(|(_, member)| member.down_since.is_none());
        Self {
            denials: running.clone().map(|(node, _)| (node.clone(), 0)).collect(),
            witnesses: running.map(|(node, member)| (node.clone(), member.epoch)).collect(),
            heard: 0,
            members: saved,
        }
    }

    /// The absent members. Those without `down_since` may still be booting.
    pub fn members(&self) -> &ExpectedMembers {
        &self.members
    }

    /// Drops the members that `view` shows, that an admin has dismissed, or that have been down for as long as a view keeps one.
    pub fn follow(&mut self, view: &View, unix_ms: u64, is_dismissed: impl Fn(&NodeId, Epoch) -> bool) {
        self.members.retain(|node, member| {
            let down_for =
                Duration::from_millis(member.down_since.map_or(0, |since| unix_ms.saturating_sub(since)));
            !view.members.contains_key(node) && !is_dismissed(node, member.epoch) && down_for <= PURGE_AFTER
        });
    }

    /// Whether this node expects `node`.
    pub fn expects(&self, view: &View, node: &NodeId) -> bool {
        view.members.get(node).map_or_else(|| self.members.contains_key(node), |member| is_expected(member))
    }

    /// The absent members that may have left while this node was away.
    pub fn in_doubt(&self) -> impl Iterator<Item = &NodeId> {
        self.members.keys().filter(|node| self.denials.contains_key(node))
    }

    /// The witnesses to ask about those now, coordinators first. Each comes with whether it has restarted since.
    pub fn witnesses(&self, view: &View) -> Vec<(NodeId, bool)> {
        let known =
            self.witnesses.iter().filter_map(|(node, epoch)| Some((node, view.members.get(node)?, epoch)));
        let mut running: Vec<_> = known.filter(|(_, member, _)| member.serves()).collect();
        running.sort_by_key(|(_, member, _)| member.role() != Role::Coordinator);
        running.truncate(self.in_doubt().next().map_or(0, |_| WITNESSES_MAX.saturating_sub(self.heard)));
        running.into_iter().map(|(node, member, epoch)| (node.clone(), member.epoch != *epoch)).collect()
    }

    /// Records which members a `witness` `denies` to expect.
    pub fn hear(&mut self, witness: &NodeId, role: Role, denies: impl Fn(&NodeId) -> bool) {
        self.witnesses.remove(witness);
        self.heard += 1;
        let weight = if role == Role::Coordinator { DENIALS_NEEDED } else { 1 };
        self.denials.iter_mut().filter(|(node, _)| denies(node)).for_each(|(_, denials)| *denials += weight);
    }

    /// Drops the members that the witnesses do not expect, and declares the others down. A sole witness is believed.
    pub fn decide(&mut self, unix_ms: u64) {
        let needed = self.heard.clamp(1, DENIALS_NEEDED);
        self.members.retain(|node, member| {
            member.down_since.get_or_insert(unix_ms);
            self.denials.get(node).is_none_or(|denials| *denials < needed)
        });
    }

    /// The list for the next start of the node `own`.
    pub fn to_save(&self, view: &View, own: &NodeId) -> ExpectedMembers {
        let share = SERVICES_MAX / view.members.len().max(1);
        let present = view.members.iter().filter(|(node, member)| *node != own && is_expected(member));
        let present = present.map(|(node, member)| (node.clone(), ExpectedMember::of(member, share)));
        present.chain(self.members.clone()).take(MEMBERS_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        membership::Rtt,
        record::{RecordView, Signer},
        testing::node,
    };
    use MemberState::{Alive, Down, Left};
    use proptest::{prelude::*, sample::select};

    const DAY_MS: u64 = 24 * 3600 * 1000;

    fn view(members: &[(&str, MemberState)]) -> View {
        let member = |(name, state): &(&str, MemberState)| {
            let id = format!("spiffe://prod/worker/{name}").parse().unwrap();
            let signer = Signer { id, grant: None, expires_at: i64::MAX };
            let records = RecordView {
                node: Default::default(),
                services: Default::default(),
                not_granted: Vec::new(),
                signer,
            }
            .into();
            let member = MemberView {
                state: *state,
                since_unix_ms: 0,
                epoch: Epoch(1),
                current: true,
                address: None,
                rtt: Rtt::default(),
                records,
                evicted: false,
            };
            (node(name), member)
        };
        members.iter().map(member).collect()
    }

    fn restarted(before: &[(&str, MemberState)], after: &View) -> Absent {
        let mut absent = Absent::new(Absent::new(BTreeMap::new()).to_save(&view(before), &node("own")));
        absent.follow(after, 0, |_, _| false);
        absent
    }

    proptest! {
        #[test]
        fn a_member_is_down_unless_credible_witnesses_deny_it(
            state in select(&[Alive, Down, Left][..]),
            witnesses in prop::collection::vec(any::<(bool, bool)>(), 0..4),
        ) {
            let running: Vec<_> = ["a", "b", "c"].into_iter().take(witnesses.len()).map(|name| (name, Alive)).collect();
            let now = view(&running);
            let mut absent = restarted(&[&running[..], &[("db", state)]].concat(), &now);
            for ((witness, _), (is_coordinator, denies)) in absent.witnesses(&now).iter().zip(&witnesses) {
                absent.hear(witness, if *is_coordinator { Role::Coordinator } else { Role::Worker }, |_| *denies);
            }
            absent.decide(1);
            let denials = witnesses.iter().filter(|(_, denies)| *denies).count();
            let is_denied = witnesses.contains(&(true, true)) || denials >= 2 || witnesses == [(false, true)];
            prop_assert_eq!(absent.expects(&now, &node("db")), state == Down || (state == Alive && !is_denied));
            prop_assert_eq!(absent.witnesses(&now), []);
        }
    }

    #[test]
    fn a_newcomer_is_no_witness() {
        let now = view(&[("old", Alive), ("new", Alive)]);
        assert_eq!(restarted(&[("old", Alive), ("db", Alive)], &now).witnesses(&now), [(node("old"), false)]);
    }

    #[test]
    fn restarts_do_not_prolong_the_day_of_an_absent_member() {
        let alone = View::default();
        let mut absent = restarted(&[("db", Alive)], &alone);
        for unix_ms in [DAY_MS, 2 * DAY_MS, 2 * DAY_MS + 1] {
            absent = Absent::new(absent.to_save(&alone, &node("own")));
            absent.decide(unix_ms);
            absent.follow(&alone, unix_ms, |_, _| false);
            assert_eq!(absent.members().is_empty(), unix_ms > 2 * DAY_MS);
        }
    }
}
