//! The cluster as this node sees it: a snapshot that is replaced at every change.

use crate::{membership::Rtt, record::RecordView, snapshots::Keyed};
use p2p_proto::v1::MemberState;
use p2p_types::{Epoch, NodeId, Role};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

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
    /// The round-trip time of the last probe that it acknowledged.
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
    /// Whether this node refuses the member's release as too old. Members of the previous release may still pass on its records.
    pub fn is_too_old(&self) -> bool {
        p2p_types::release::is_too_old(&self.records.node.version)
    }

    /// How long calls that have no other way wait for a member that has exited. A member cannot know whether it will be back.
    pub(crate) const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
    /// How long such calls wait at most, however late an exit the member announces.
    pub const RESTART_TIMEOUT_MAX: Duration = Duration::from_secs(60);

    /// [`Self::address`], followed by the other addresses that the member advertises with it.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let mut advertised =
            self.records.node.addresses.iter().take(ADDRESSES_MAX).filter_map(|text| text.parse().ok());
        let mut addresses = Vec::from_iter(self.address);
        // A record that begins with another address is from before a move.
        if advertised.next() == self.address {
            addresses.extend(advertised);
        }
        addresses
    }

    /// The role granted by its certificate.
    pub fn role(&self) -> Role {
        self.records.signer.id.role
    }

    /// Whether it may receive calls.
    pub fn serves(&self) -> bool {
        self.current && self.state == MemberState::Alive
    }

    /// Whether it may receive calls if nobody else can: a suspicion may be wrong.
    pub fn may_serve(&self) -> bool {
        self.current && matches!(self.state, MemberState::Alive | MemberState::Suspect)
    }

    /// Whether the member may be in the middle of a restart: it has recently left, or recently become alive. "Recently" is within
    /// `Self::RESTART_TIMEOUT` plus the time that it has announced for its exit, up to [`Self::RESTART_TIMEOUT_MAX`].
    pub fn may_be_restarting(&self, unix_ms: u64) -> bool {
        let exits_within = Duration::from_millis(self.records.node.exits_within_ms.into());
        let timeout = (Self::RESTART_TIMEOUT + exits_within).min(Self::RESTART_TIMEOUT_MAX);
        matches!(self.state, MemberState::Left | MemberState::Alive)
            && Duration::from_millis(unix_ms.abs_diff(self.since_unix_ms)) < timeout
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

    /// The members whose entry is not the same allocation as in `before`. Only pointers are compared; no entry is read.
    pub fn changes<'a>(&'a self, before: &'a Self) -> Vec<MemberChange<'a>> {
        // Both maps are ordered by node, so they are walked side by side.
        let mut old_members = before.members.iter().peekable();
        let mut changes = Vec::new();
        for (node, new) in &self.members {
            while let Some((forgotten, old)) = old_members.next_if(|(other, _)| *other < node) {
                changes.push(MemberChange { node: forgotten, before: Some(old), now: None });
            }
            let old = old_members.next_if(|(other, _)| *other == node).map(|(_, old)| old);
            let is_same = old.is_some_and(|old| Arc::ptr_eq(old, new));
            if !is_same {
                changes.push(MemberChange { node, before: old, now: Some(new) });
            }
        }
        for (forgotten, old) in old_members {
            changes.push(MemberChange { node: forgotten, before: Some(old), now: None });
        }
        changes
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::expectations::tests::{member, permanent};

    fn view_of(names: &[&str]) -> View {
        names.iter().map(|name| member(name, MemberState::Alive, permanent())).collect()
    }

    #[test]
    fn changes_list_every_entry_that_is_not_shared_in_order() {
        let shared = view_of(&["d"]);
        let mut before = view_of(&["a", "c", "f"]);
        let mut now = view_of(&["b", "c", "e"]);
        before.members.extend(shared.members.clone());
        now.members.extend(shared.members);
        let changes = now.changes(&before);
        let listed: Vec<_> = changes
            .iter()
            .map(|change| (change.node.as_str(), change.before.is_some(), change.now.is_some()))
            .collect();
        let expected = [
            ("a", true, false),
            ("b", false, true),
            ("c", true, true),
            ("e", false, true),
            ("f", true, false),
        ];
        assert_eq!(listed, expected);
    }
}
