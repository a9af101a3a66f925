//! What a node saves of the members that it expects. When all nodes restart, as after a power cut, nobody has records of a
//! member that stays off, so only this can show it. `roll` decides who is expected.

use super::{View, roll::Roll};
use crate::{Epoch, NodeId, Role};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Not};

/// Expected members by their ids.
pub type ExpectedMembers = BTreeMap<NodeId, ExpectedMember>;

/// What is saved of a member that has neither been retired nor evicted.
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
    /// Since when it is down or stopped, in Unix ms.
    pub down_since: Option<u64>,
    /// Whether it has said that it is not ephemeral. Members before 0.7.0 say neither.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_permanent: bool,
    /// Whether it has said that no name pattern may take its name.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Not::not")]
    pub keeps_name: bool,
    /// Whether it has stopped in order.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_stopped: bool,
    /// Whether it has been stopped for `member_absent_after`.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_overdue: bool,
    /// The state of each of its services that was drained or disabled.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub withdrawn: BTreeMap<String, String>,
}

/// The members that had not stopped, and of which this start of the node has not heard.
#[derive(Debug)]
#[deprecated(since = "0.7.0", note = "a node expects a member until that is retired, and asks no witnesses")]
pub struct Absent {
    roll: Roll,
    members: ExpectedMembers,
}

#[expect(deprecated, reason = "its own methods")]
impl Absent {
    /// At a start, all `saved` members are absent.
    pub fn new(saved: ExpectedMembers) -> Self {
        Self { roll: Roll::new(saved.clone(), 0), members: saved }
    }

    /// The absent members. Those without `down_since` may still be booting.
    pub fn members(&self) -> &ExpectedMembers {
        &self.members
    }

    /// Drops the members that `view` shows, that an admin has dismissed, or that have expired.
    pub fn follow(&mut self, view: &View, unix_ms: u64, is_dismissed: impl Fn(&NodeId, Epoch) -> bool) {
        self.roll.follow(view, unix_ms, is_dismissed);
        self.members.retain(|node, _| self.roll.get(node).is_some() && !view.members.contains_key(node));
    }

    /// Whether this node expects `node` to be running.
    pub fn expects(&self, view: &View, node: &NodeId) -> bool {
        self.roll.expects_running(view, node)
    }

    /// No member is in doubt.
    pub fn in_doubt(&self) -> impl Iterator<Item = &NodeId> {
        std::iter::empty()
    }

    /// There are no witnesses to ask.
    pub fn witnesses(&self, _view: &View) -> Vec<(NodeId, bool)> {
        Vec::new()
    }

    /// Has no effect: only a coordinator's signature retires a member.
    pub fn hear(&mut self, _witness: &NodeId, _role: Role, _denies: impl Fn(&NodeId) -> bool) {}

    /// Declares the absent members down.
    pub fn decide(&mut self, unix_ms: u64) {
        for node in self.roll.give_up(|node| self.members.contains_key(node), unix_ms) {
            self.members.extend(self.roll.get(&node).cloned().map(|member| (node, member)));
        }
    }

    /// The list for the next start of the node `own`.
    pub fn to_save(&self, view: &View, own: &NodeId) -> ExpectedMembers {
        let mut roll = self.roll.clone();
        roll.follow(view, 0, |_, _| false);
        roll.to_save(own).into_iter().filter(|(_, member)| !member.has_stopped).collect()
    }
}
