//! Limits on invalid data from one peer. Verifying a signature takes time, and each suspicion causes gossip. So a peer that keeps
//! sending invalid signatures or accusations is ignored for a while.
//!
//! A *state* is the signed records of one node, and a *segment* a signed run of revocations. An *accusation* is a peer's report
//! that a member's host has refused its connection. Each refusal adds to the *debt* of its sender. Debts are measured in time,
//! and drain by one second per second.

use crate::record::Hash;
use p2p_types::{MonotonicTime, NodeId, bucket::LeakyBucket};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// How long a refused state is not verified again. The refusal is not final: a missing root may arrive, or the store may get free
/// capacity.
const REFUSED_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of refused states that are remembered.
const REFUSED_LIMIT: usize = 1024;
/// The cost of a refused state or revocation segment.
const REFUSAL_COST: Duration = Duration::from_millis(50);
/// The cost that may be outstanding per peer: about 500 refusals at once, and 20 per second after that.
const REFUSAL_DEBT: Duration = Duration::from_secs(25);
/// The minimum time between two accusations by one peer against the same member. An earlier repetition is ignored; honest peers
/// are no faster.
const ACCUSED_DELAY: Duration = Duration::from_secs(10);
/// The maximum number of members that a peer may accuse in that time, or a quarter of all if that is more: so many hosts may
/// fail at once.
const ACCUSED_AT_ONCE: usize = 32;
/// The maximum number of peers that are remembered.
const PEERS_LIMIT: usize = crate::membership::MAX_LIVES;

/// What peers have recently sent that was refused, or that accuses others.
#[derive(Debug, Default)]
pub(crate) struct ErrorBudget {
    /// Refused states, and when each was last verified.
    refused: BTreeMap<Hash, MonotonicTime>,
    /// The keys of `refused`, oldest first.
    refusal_order: VecDeque<Hash>,
    /// What each peer's refused states and segments have cost.
    debts: BTreeMap<NodeId, LeakyBucket>,
    /// The members that each peer has accused, and when.
    accused: BTreeMap<NodeId, BTreeMap<NodeId, MonotonicTime>>,
}

impl ErrorBudget {
    /// Whether states and revocations from `peer` are ignored for now.
    pub(crate) fn is_spent(&self, now: MonotonicTime, peer: &NodeId) -> bool {
        self.debts.get(peer).is_some_and(|debt| debt.level(now) > REFUSAL_DEBT)
    }

    /// Whether the state with this hash was refused within [`REFUSED_DELAY`].
    pub(crate) fn was_just_refused(&self, now: MonotonicTime, state: &Hash) -> bool {
        self.refused.get(state).is_some_and(|at| now.since(*at) < REFUSED_DELAY)
    }

    /// Whether any refused state is remembered. If not, incoming states need not be hashed.
    pub(crate) fn has_refused_states(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Records that a state or revocations from `peer` were refused.
    pub(crate) fn charge(&mut self, now: MonotonicTime, peer: &NodeId) {
        if self.debts.len() < PEERS_LIMIT || self.debts.contains_key(peer) {
            self.debts.entry(peer.clone()).or_default().add(now, REFUSAL_COST);
        }
    }

    /// Records that a state from `peer` was refused. Returns whether that state had been refused before.
    pub(crate) fn record_refusal(&mut self, now: MonotonicTime, peer: &NodeId, state: Hash) -> bool {
        self.charge(now, peer);
        if self.refused.insert(state, now).is_some() {
            return true;
        }
        self.refusal_order.push_back(state);
        if self.refusal_order.len() > REFUSED_LIMIT
            && let Some(oldest) = self.refusal_order.pop_front()
        {
            self.refused.remove(&oldest);
        }
        false
    }

    /// Checks an accusation by `peer` against `node`, in a cluster of `members`, and records it if it is accepted.
    pub(crate) fn check_accusation(
        &mut self,
        now: MonotonicTime,
        peer: &NodeId,
        node: &NodeId,
        members: usize,
    ) -> AccusationCheck {
        if self.accused.len() >= PEERS_LIMIT && !self.accused.contains_key(peer) {
            return AccusationCheck::TooMany;
        }
        let accused = self.accused.entry(peer.clone()).or_default();
        accused.retain(|_, at| now.since(*at) < ACCUSED_DELAY);
        if accused.contains_key(node) {
            return AccusationCheck::Repeated;
        }
        if accused.len() >= ACCUSED_AT_ONCE.max(members / 4) {
            return AccusationCheck::TooMany;
        }
        accused.insert(node.clone(), now);
        AccusationCheck::Accepted
    }

    /// Forgets entries that no longer matter.
    pub(crate) fn prune(&mut self, now: MonotonicTime) {
        self.debts.retain(|_, debt| !debt.level(now).is_zero());
        self.accused.retain(|_, accused| accused.values().any(|at| now.since(*at) < ACCUSED_DELAY));
    }
}

/// The result of [`ErrorBudget::check_accusation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccusationCheck {
    /// The accusation is within the peer's limits.
    Accepted,
    /// The peer has accused the same member within [`ACCUSED_DELAY`].
    Repeated,
    /// The peer accuses more members than can fail at once.
    TooMany,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at_ms, node};

    fn hash(number: u32) -> Hash {
        let mut hash = Hash::default();
        hash[..4].copy_from_slice(&number.to_be_bytes());
        hash
    }

    #[test]
    fn a_refused_state_is_verified_again_later_and_reported_once() {
        let mut error_budget = ErrorBudget::default();
        assert!(!error_budget.has_refused_states());
        assert!(!error_budget.record_refusal(at_ms(0), &node("a"), hash(1)));
        assert!(error_budget.was_just_refused(at_ms(4_999), &hash(1)));
        assert!(!error_budget.was_just_refused(at_ms(4_999), &hash(2)));
        assert!(!error_budget.was_just_refused(at_ms(5_000), &hash(1)));
        assert!(error_budget.record_refusal(at_ms(5_000), &node("b"), hash(1)), "refused before");
    }

    #[test]
    fn a_peer_that_keeps_sending_bad_states_is_ignored_for_a_while() {
        let mut error_budget = ErrorBudget::default();
        let mut taken = 0;
        while !error_budget.is_spent(at_ms(0), &node("liar")) {
            error_budget.record_refusal(at_ms(0), &node("liar"), hash(taken));
            taken += 1;
        }
        assert_eq!(taken, 501);
        assert!(!error_budget.is_spent(at_ms(0), &node("other")));
        assert!(!error_budget.is_spent(at_ms(60), &node("liar")), "20 per second");
        for number in 0..10_000 {
            error_budget.record_refusal(at_ms(0), &node("other"), hash(number));
        }
        assert_eq!(
            (error_budget.refused.len(), error_budget.refusal_order.len()),
            (REFUSED_LIMIT, REFUSED_LIMIT)
        );
        error_budget.prune(at_ms(3_600_000));
        assert!(error_budget.debts.is_empty());
    }

    #[test]
    fn a_peer_accuses_each_member_once_in_a_while_and_not_all_of_them() {
        let mut error_budget = ErrorBudget::default();
        let (liar, victim) = (node("liar"), node("victim"));
        assert_eq!(error_budget.check_accusation(at_ms(0), &liar, &victim, 100), AccusationCheck::Accepted);
        assert_eq!(
            error_budget.check_accusation(at_ms(9_999), &liar, &victim, 100),
            AccusationCheck::Repeated
        );
        assert_eq!(
            error_budget.check_accusation(at_ms(10_000), &liar, &victim, 100),
            AccusationCheck::Accepted
        );
        let accepted = |error_budget: &mut ErrorBudget, members: usize| {
            let nodes = (0..members).map(|number| node(&format!("n{number}")));
            nodes
                .filter(|node| {
                    error_budget.check_accusation(at_ms(10_000), &liar, node, members)
                        == AccusationCheck::Accepted
                })
                .count()
        };
        assert_eq!(accepted(&mut error_budget, 100), 31);
        assert_eq!(accepted(&mut error_budget, 1_000), 218, "up to a quarter of the cluster");
        assert_eq!(
            error_budget.check_accusation(at_ms(10_000), &node("other"), &victim, 100),
            AccusationCheck::Accepted
        );
        error_budget.prune(at_ms(30_000));
        assert!(error_budget.accused.is_empty());
    }
}
