//! Coordinators' statements about members: that they are evicted, or are not expected back.
//!
//! An eviction bans a node until it is readmitted. The two *notices* ban nobody: `forget` concerns one start (epoch) of a member
//! and expires, while `retire` covers all starts up to an epoch and never expires.

use crate::revocation::{Bans, Notice, has_expired};
use p2p_proto::v1::{Revocation, revocation::What};
use p2p_types::{Epoch, NodeId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct Evictions {
    bans: Bans,
    /// The starts of members that are not expected back, with the expiry of their notices in Unix seconds.
    forgotten: BTreeMap<(NodeId, Epoch), u64>,
    /// The highest epoch up to which each member is retired.
    retired: BTreeMap<NodeId, Epoch>,
    /// The nodes about which there is news for the view.
    changed: BTreeSet<NodeId>,
}

impl Evictions {
    pub(crate) fn bans(&self) -> &Bans {
        &self.bans
    }

    /// Records a coordinator's statements about nodes. Evictions take effect with the next [`Self::decide`].
    pub(crate) fn record(&mut self, signer: &NodeId, entries: &[Revocation]) {
        for entry in entries {
            if let Some(What::Node(eviction)) = &entry.what {
                self.bans.record(signer, eviction);
            } else if let Some(Notice::Forget(node, epoch)) = Notice::of(entry) {
                let expires_at = self.forgotten.entry((node.clone(), epoch)).or_default();
                *expires_at = entry.expires_at.max(*expires_at);
                self.changed.insert(node);
            } else if let Some(Notice::Retire(node, epoch)) = Notice::of(entry) {
                let highest = self.retired.entry(node.clone()).or_insert(epoch);
                *highest = epoch.max(*highest);
                self.changed.insert(node);
            }
        }
    }

    /// Puts the recorded evictions into effect. If [`Bans::decide`] finds a change, returns who was banned before.
    pub(crate) fn decide(&mut self) -> Option<BTreeSet<NodeId>> {
        let before = self.bans.decide()?;
        self.changed.extend(before.symmetric_difference(self.bans.banned()).cloned());
        Some(before)
    }

    /// Takes the nodes about which there is news.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.changed)
    }

    /// Whether a coordinator has stated that this start of `node` is not expected back.
    pub(crate) fn is_forgotten(&self, node: &NodeId, epoch: Epoch) -> bool {
        self.forgotten.contains_key(&(node.clone(), epoch))
    }

    /// The epoch up to which `node` is retired, if that includes `epoch`.
    pub(crate) fn retirement(&self, node: &NodeId, epoch: Epoch) -> Option<Epoch> {
        self.retired.get(node).copied().filter(|highest| epoch <= *highest)
    }

    /// Drops the notice about a member that is back, so that its next failure is news.
    pub(crate) fn record_return(&mut self, node: &NodeId, epoch: Epoch) {
        self.forgotten.remove(&(node.clone(), epoch));
    }

    /// Drops the notices that have expired.
    pub(crate) fn expire(&mut self, unix_s: u64) {
        self.forgotten.retain(|_, expires_at| !has_expired(*expires_at, unix_s));
    }
}
