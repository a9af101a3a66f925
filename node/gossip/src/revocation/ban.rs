//! Decides who is evicted.
//!
//! An evicted node is *banned* until it is readmitted. Coordinators elect no leader, and one of them may be stolen, so every node
//! computes the outcome from the statements of all, in a way that does not depend on their order. An id is *reassigned* when a
//! new holder gets it, which voids the certificates of earlier holders.

use super::MAX_COUNTER;
use p2p_proto::v1::{BanChanges, NodeEviction};
use p2p_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// One coordinator's statement about one node: an eviction or a readmission.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Statement {
    counter: u64,
    readmitted: bool,
    /// Whether the coordinator knew the node as a worker.
    worker: bool,
    /// Since when a new holder has had the id, in Unix seconds; 0 if it was not reassigned.
    held_since: u64,
}

impl Statement {
    /// Combines two statements of one coordinator. The higher counter wins, then an eviction, then a statement about a
    /// non-worker. The result has the later reassignment, whichever statement wins.
    fn merged_with(&self, other: &Self) -> Self {
        let rank = |ban: &Self| (ban.counter, !ban.readmitted, !ban.worker);
        let winner = if rank(self) >= rank(other) { self } else { other };
        Self { held_since: self.held_since.max(other.held_since), ..*winner }
    }
}

/// The outcome of all statements.
#[derive(Debug, Clone, Default, PartialEq)]
struct Outcome {
    banned: BTreeSet<NodeId>,
    held_since: BTreeMap<NodeId, u64>,
    /// Coordinators whose statements are ignored.
    distrusted: BTreeSet<NodeId>,
}

impl Outcome {
    /// Whether `other` lacks the ban of `node`, or the latest reassignment of its id.
    fn is_lifted_in(&self, other: &Self, node: &NodeId) -> bool {
        let is_unbanned = self.banned.contains(node) && !other.banned.contains(node);
        is_unbanned || self.held_since.get(node) > other.held_since.get(node)
    }
}

/// Decides who is banned, from all evictions and readmissions.
///
/// Of each coordinator, the statement with the highest counter applies to a node. Among coordinators, the highest counter
/// decides, and with equal counters the ban wins. Statements of a coordinator that is itself banned by a trusted coordinator are
/// ignored, so a stolen coordinator cannot go on evicting others once it is evicted. Coordinators that evict each other are all
/// banned: only somebody else, or the holder of the CA's key, can know which of them was stolen.
///
/// A reassigned id stays reassigned whatever the counters are: the latest time that any trusted coordinator has stated applies.
#[derive(Debug, Clone, Default)]
pub struct Bans {
    /// By node, then by the coordinator that made the statement.
    statements: BTreeMap<NodeId, BTreeMap<NodeId, Statement>>,
    outcome: Outcome,
    /// Whether a statement was added since the last decision.
    has_new_statements: bool,
}

impl Bans {
    /// Records a statement by `signer` about a node. It takes effect with the next [`Self::decide`].
    pub(crate) fn record(&mut self, signer: &NodeId, eviction: &NodeEviction) {
        let Ok(node) = eviction.node_id.parse::<NodeId>() else { return };
        // Nobody decides about themselves.
        if node == *signer {
            return;
        }
        let NodeEviction { counter, readmitted, worker, held_since, .. } = *eviction;
        let by_signer = self.statements.entry(node).or_default();
        let new = Statement { counter, readmitted, worker, held_since };
        let known = by_signer.get(signer);
        let newest = match known {
            Some(known) => known.merged_with(&new),
            None => new,
        };
        if known != Some(&newest) {
            by_signer.insert(signer.clone(), newest);
            self.has_new_statements = true;
        }
    }

    /// Decides who is banned, from all statements so far. This examines every node that was ever evicted, so call it once
    /// for many statements. If the banned nodes or [`Self::held_since`] have changed, returns who was banned before.
    pub(crate) fn decide(&mut self) -> Option<BTreeSet<NodeId>> {
        if !self.has_new_statements {
            return None;
        }
        self.has_new_statements = false;
        let outcome = self.compute_outcome();
        if outcome == self.outcome {
            return None;
        }
        let before = std::mem::replace(&mut self.outcome, outcome);
        Some(before.banned)
    }

    /// The banned nodes.
    pub(crate) fn banned(&self) -> &BTreeSet<NodeId> {
        &self.outcome.banned
    }

    /// The reassigned ids, each with the time since when its present holder has had it, in Unix seconds. Certificates of
    /// earlier holders are void.
    pub fn held_since(&self) -> &BTreeMap<NodeId, u64> {
        &self.outcome.held_since
    }

    /// Whether every coordinator that has evicted `node` knew it as a worker. Readmitting a coordinator would make valid
    /// again what its CA has issued, to anyone.
    pub fn was_worker(&self, node: &NodeId) -> bool {
        self.statements_about(node, &self.outcome.distrusted).all(|ban| ban.readmitted || ban.worker)
    }

    /// The counter that overrules every statement about `node` so far. If a stolen coordinator has used the highest possible
    /// one, an eviction with that counter still wins.
    pub(crate) fn next_counter(&self, node: &NodeId) -> u64 {
        let statements = self.statements.get(node).into_iter().flat_map(BTreeMap::values);
        statements.map(|ban| ban.counter).max().unwrap_or(0).saturating_add(1).min(MAX_COUNTER)
    }

    /// Whether newer statements by the same coordinator void `eviction`. A statement that reassigned an id is only voided by a
    /// later reassignment.
    pub(crate) fn is_overruled(&self, signer: &NodeId, eviction: &NodeEviction) -> bool {
        let Ok(node) = eviction.node_id.parse::<NodeId>() else { return false };
        let newest = self.statements.get(&node).and_then(|by_signer| by_signer.get(signer));
        newest.is_some_and(|ban| {
            ban.counter > eviction.counter
                && (eviction.held_since == 0 || ban.held_since > eviction.held_since)
        })
    }

    /// What `own` must state at `unix_s` so that the evictions and reassignments of `coordinator` outlast its eviction,
    /// which may have happened already.
    pub fn inherited(&self, own: &NodeId, coordinator: &NodeId, unix_s: u64) -> Vec<NodeEviction> {
        // Compute the bans that hold if `coordinator` and `own` are trusted, by leaving out all statements about these two.
        let mut with_coordinator = self.clone();
        with_coordinator.statements.retain(|node, _| node != own && node != coordinator);
        with_coordinator.outcome = with_coordinator.compute_outcome();

        // The bans without the statements of `coordinator`. The coordinators that it has evicted stay distrusted, so their
        // statements cannot stand in for its statements.
        let mut without_coordinator = with_coordinator.clone();
        for by_signer in without_coordinator.statements.values_mut() {
            by_signer.retain(|signer, _| {
                signer != coordinator && !with_coordinator.outcome.distrusted.contains(signer)
            });
        }

        let mut unstated: Vec<&NodeId> = with_coordinator.statements.keys().collect();
        let mut inherited = Vec::new();
        // A statement may readmit a coordinator, whose own statements then lift further bans. So this repeats until nothing is
        // lifted.
        loop {
            let outcome = without_coordinator.compute_outcome();
            let lifted: Vec<_> = unstated
                .extract_if(.., |node| with_coordinator.outcome.is_lifted_in(&outcome, node))
                .collect();
            if lifted.is_empty() {
                return inherited;
            }
            for node in lifted {
                let statement = NodeEviction {
                    node_id: node.to_string(),
                    counter: self.next_counter(node),
                    readmitted: !with_coordinator.banned().contains(node),
                    at: unix_s,
                    held_since: with_coordinator.held_since().get(node).copied().unwrap_or(0),
                    worker: with_coordinator.was_worker(node),
                };
                without_coordinator.record(own, &statement);
                inherited.push(statement);
            }
        }
    }

    /// What has changed since `before` for other nodes than `except`.
    pub fn changes(&self, before: &Self, except: &NodeId) -> BanChanges {
        let mut changes = BanChanges::default();
        for node in self.statements.keys().filter(|node| *node != except) {
            let was_banned = before.banned().contains(node);
            let is_banned = self.banned().contains(node);
            if was_banned && !is_banned {
                changes.readmitted.push(node.to_string());
            }
            if !was_banned && is_banned {
                changes.evicted_again.push(node.to_string());
            }
            if self.held_since().get(node) < before.held_since().get(node) {
                changes.former_holders.push(node.to_string());
            }
        }
        changes
    }

    /// Whether `node` is banned according to all coordinators except `distrusted`.
    fn banned_without(&self, node: &NodeId, distrusted: &BTreeSet<NodeId>) -> bool {
        self.banned_ignoring(node, distrusted, distrusted)
    }

    /// Whether `node` is banned if the evictions by the coordinators in `ignored_evictors`, and the readmissions by those in
    /// `ignored_readmitters`, are ignored.
    fn banned_ignoring(
        &self,
        node: &NodeId,
        ignored_evictors: &BTreeSet<NodeId>,
        ignored_readmitters: &BTreeSet<NodeId>,
    ) -> bool {
        let eviction = self
            .statements_about(node, ignored_evictors)
            .filter(|ban| !ban.readmitted)
            .map(|ban| ban.counter)
            .max();
        let readmission = self
            .statements_about(node, ignored_readmitters)
            .filter(|ban| ban.readmitted)
            .map(|ban| ban.counter)
            .max();
        eviction.is_some() && eviction >= readmission
    }

    /// The statements of all coordinators except `distrusted` about `node`.
    fn statements_about<'a>(
        &'a self,
        node: &NodeId,
        distrusted: &'a BTreeSet<NodeId>,
    ) -> impl Iterator<Item = &'a Statement> {
        let statements = self.statements.get(node).into_iter().flatten();
        statements.filter(move |(signer, _)| !distrusted.contains(*signer)).map(|(_, ban)| ban)
    }

    /// The outcome of the statements of all trusted coordinators.
    fn compute_outcome(&self) -> Outcome {
        let distrusted = self.distrusted_coordinators();
        let banned =
            self.statements.keys().filter(|node| self.banned_without(node, &distrusted)).cloned().collect();
        let mut held_since = BTreeMap::new();
        for node in self.statements.keys() {
            let latest =
                self.statements_about(node, &distrusted).map(|ban| ban.held_since).max().unwrap_or(0);
            if latest > 0 {
                held_since.insert(node.clone(), latest);
            }
        }
        Outcome { banned, held_since, distrusted }
    }

    /// The coordinators whose statements are ignored, because they are banned themselves.
    fn distrusted_coordinators(&self) -> BTreeSet<NodeId> {
        let coordinators: BTreeSet<NodeId> =
            self.statements.values().flat_map(BTreeMap::keys).cloned().collect();
        // A coordinator that nobody bans is trusted, and the coordinators that it bans are distrusted. This is repeated until
        // nothing changes. The remaining coordinators ban each other in a circle, and the statements of all of them apply.
        let mut distrusted = BTreeSet::new();
        let mut trusted = BTreeSet::new();
        loop {
            let not_trusted = &coordinators - &trusted;
            let unclassified = &not_trusted - &distrusted;
            let banned = |ignored_evictors, ignored_readmitters| -> BTreeSet<NodeId> {
                unclassified
                    .iter()
                    .filter(|coordinator| {
                        self.banned_ignoring(coordinator, ignored_evictors, ignored_readmitters)
                    })
                    .cloned()
                    .collect()
            };
            // No decision may rest on a coordinator that may still become distrusted. So a coordinator becomes trusted only if it
            // is not banned in the worst case: with the evictions by all but the distrusted, and the readmissions by the trusted
            // only. It becomes distrusted only if it is banned in the best case, which is the reverse.
            let newly_trusted = &unclassified - &banned(&distrusted, &not_trusted);
            let mut newly_distrusted = banned(&not_trusted, &distrusted);
            if newly_trusted.is_empty() && newly_distrusted.is_empty() {
                // Evicted coordinators cannot readmit each other.
                newly_distrusted = banned(&not_trusted, &not_trusted);
                if newly_distrusted.is_empty() {
                    break;
                }
            }
            trusted.extend(newly_trusted);
            distrusted.extend(newly_distrusted);
        }
        distrusted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id(name: &str) -> NodeId {
        name.parse().unwrap()
    }

    fn state(bans: &mut Bans, signer: &str, node: &str, readmitted: bool, held_since: u64) {
        let counter = bans.next_counter(&id(node));
        let eviction =
            NodeEviction { node_id: node.to_owned(), counter, readmitted, held_since, ..Default::default() };
        bans.record(&id(signer), &eviction);
        bans.decide();
    }

    #[test]
    fn a_coordinator_that_only_evicted_ones_have_readmitted_has_no_say() {
        let mut bans = Bans::default();
        state(&mut bans, "c2", "w1", false, 0);
        state(&mut bans, "c2", "c3", false, 0);
        state(&mut bans, "c1", "c3", true, 0);
        state(&mut bans, "c3", "w1", true, 0);
        assert!(bans.banned().is_empty());
        state(&mut bans, "c2", "c1", false, 0);
        assert_eq!(bans.banned(), &["c1", "c3", "w1"].map(id).into());
        state(&mut bans, "c3", "c1", true, 0);
        assert_eq!(bans.banned(), &["c1", "c3", "w1"].map(id).into());
    }

    #[test]
    fn an_inherited_readmission_of_a_coordinator_lifts_no_ban() {
        let mut bans = Bans::default();
        state(&mut bans, "c2", "c3", false, 0);
        state(&mut bans, "c2", "w1", false, 0);
        state(&mut bans, "c3", "w1", true, 0);
        state(&mut bans, "c1", "w1", false, 0);
        state(&mut bans, "c1", "c3", true, 1);
        bans.inherited(&id("c2"), &id("c1"), 0).iter().for_each(|ban| bans.record(&id("c2"), ban));
        state(&mut bans, "c2", "c1", false, 0);
        assert_eq!(bans.banned(), &["c1", "w1"].map(id).into());
    }

    proptest! {
        #[test]
        fn inherited_bans_outlast_their_coordinator_in_either_order(
            history in prop::collection::vec(("c[123]", "w[12]|c3", any::<bool>(), 0..3_u64), 0..16),
            evicts_first: bool,
        ) {
            let mut bans = Bans::default();
            for (signer, node, readmitted, held_since) in history {
                state(&mut bans, &signer, &node, readmitted, held_since * u64::from(readmitted));
            }
            let before = bans.clone();
            if evicts_first {
                state(&mut bans, "c2", "c1", false, 0);
            }
            for statement in bans.inherited(&id("c2"), &id("c1"), 0) {
                bans.record(&id("c2"), &statement);
            }
            state(&mut bans, "c2", "c1", false, 0);
            prop_assert!(bans.banned().is_superset(before.banned()));
            prop_assert_eq!(bans.held_since(), before.held_since());
            prop_assert_eq!(bans.inherited(&id("c2"), &id("c1"), 0), []);
        }
    }
}
