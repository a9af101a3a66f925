//! Evictions: received with other revocations, decided together, and carried out.

use super::{Effect, Engine, Event};
use crate::{
    NodeId,
    revocation::{Bans, Notice},
};
use p2p_proto::v1::{Revocation, revocation::What};
use std::collections::BTreeSet;

impl Engine {
    /// Whether a coordinator has evicted the node.
    pub fn is_banned(&self, node: &NodeId) -> bool {
        self.bans.banned().contains(node)
    }

    /// All evicted nodes.
    pub fn banned(&self) -> &BTreeSet<NodeId> {
        self.bans.banned()
    }

    /// All statements by coordinators about evictions and reassigned ids.
    pub fn bans(&self) -> &Bans {
        &self.bans
    }

    /// Verifies again what another node publishes, and forgets it if the keyring no longer trusts it because the node's id
    /// was reassigned.
    pub fn verify_again(&mut self, node: &NodeId) {
        if *node != self.own().node && !self.store.verifies(node, self.keyring.as_ref()) {
            self.forget(node.clone());
        }
    }

    /// The counter for an eviction or readmission that overrules all earlier ones.
    pub fn next_ban_counter(&self, node: &NodeId) -> u64 {
        self.bans.next_counter(node)
    }

    /// Records a coordinator's statements about nodes. They take effect with the next [`Self::decide_bans`].
    pub(super) fn hear_bans(&mut self, signer: &NodeId, entries: &[Revocation]) {
        for entry in entries {
            if let Some(What::Node(eviction)) = &entry.what {
                self.bans.hear(signer, eviction);
            } else if let Some(Notice::Forget(node, epoch)) = Notice::of(entry) {
                let expires_at = self.forgotten.entry((node.clone(), epoch)).or_default();
                *expires_at = entry.expires_at.max(*expires_at);
                self.dirty.insert(node);
            }
        }
    }

    /// Puts all recorded statements into effect. Returns whether a node was readmitted.
    pub(super) fn decide_bans(&mut self) -> bool {
        let Some(before) = self.bans.decide() else { return false };
        let banned = self.bans.banned().clone();
        self.dirty.extend(before.symmetric_difference(&banned).cloned());
        let readmits = before.difference(&banned).next().is_some();
        self.store.set_banned(banned.clone(), self.keyring.as_ref());
        let own = &self.own().node;
        match (before.contains(own), banned.contains(own)) {
            (false, true) => self.note(Event::Evicted),
            (true, false) => self.note(Event::Readmitted),
            (false, false) | (true, true) => {}
        }
        self.act(Effect::Banned(banned));
        readmits
    }
}
