//! Members that are down or have left, and when they are forgotten.
//!
//! A node that has known a member alive forgets it a day after it has gone, whatever others say. A node that joined later only
//! has a copy of the member's records and does not know when the member went. If that node waited a day of its own, its copy
//! would outlast all others, and the next newcomer would copy it: with one newcomer or restart a day, nobody would ever be
//! forgotten. So such a node also forgets a member when the digests of [`WITNESSES`] other nodes lack it. One witness may lie,
//! but the first honest witness has waited the full day.

use p2p_types::{MonotonicTime, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// How long members that are gone are remembered.
pub(crate) const PURGE_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// How many others must have forgotten a member that this node has never known alive.
const WITNESSES: usize = 2;
/// How long the result of verifying a member's records is reused.
const VERIFIED_FOR: Duration = Duration::from_secs(30);

/// The members that are gone. See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Gone {
    departures: BTreeMap<NodeId, Departure>,
}

/// What is known of a member that is down or has left.
#[derive(Debug)]
struct Departure {
    /// When this node noticed that the member is gone.
    noticed_at: MonotonicTime,
    /// Whether this node has known the member alive.
    was_known_alive: bool,
    /// Other nodes that have forgotten the member, at most [`WITNESSES`].
    forgotten_by: BTreeSet<NodeId>,
    verified: Option<Verification>,
}

/// The last verification of the records of a member that is gone.
#[derive(Debug)]
struct Verification {
    at: MonotonicTime,
    has_passed: bool,
}

impl Gone {
    /// Records that `node` is down or has left. `was_known_alive` says whether this node has known it alive.
    pub(crate) fn add(&mut self, now: MonotonicTime, node: NodeId, was_known_alive: bool) {
        // A member that leaves after it was declared down keeps its first departure.
        self.departures.entry(node).or_insert(Departure {
            noticed_at: now,
            was_known_alive,
            forgotten_by: BTreeSet::new(),
            verified: None,
        });
    }

    /// Records that `node` is a member again.
    pub(crate) fn remove(&mut self, node: &NodeId) {
        self.departures.remove(node);
    }

    /// Records that `peer` has forgotten `node`.
    pub(crate) fn record_forgotten_by(&mut self, peer: &NodeId, node: &NodeId) {
        if let Some(departure) = self.departures.get_mut(node)
            && departure.forgotten_by.len() < WITNESSES
        {
            departure.forgotten_by.insert(peer.clone());
        }
    }

    /// Runs `verify` on the records of a `node` that is gone, at most once per [`VERIFIED_FOR`]. Returns whether the records are
    /// still trusted. Only then may they be sent, since a peer stops listening to a node that sends many invalid records. For a
    /// node that is not gone, returns true without verifying.
    pub(crate) fn check_trust(
        &mut self,
        now: MonotonicTime,
        node: &NodeId,
        verify: impl FnOnce() -> bool,
    ) -> bool {
        let Some(departure) = self.departures.get_mut(node) else { return true };
        if let Some(last) = &departure.verified
            && now.since(last.at) < VERIFIED_FOR
        {
            return last.has_passed;
        }
        let has_passed = verify();
        departure.verified = Some(Verification { at: now, has_passed });
        has_passed
    }

    /// Takes the members that must be forgotten now.
    pub(crate) fn take_due(&mut self, now: MonotonicTime) -> Vec<NodeId> {
        let is_due = |departure: &Departure| {
            now.since(departure.noticed_at) > PURGE_AFTER
                || (!departure.was_known_alive && departure.forgotten_by.len() >= WITNESSES)
        };
        self.departures.extract_if(.., |_, departure| is_due(departure)).map(|(node, _)| node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::node;

    const HOUR: Duration = Duration::from_secs(60 * 60);

    fn at(hours: u32) -> MonotonicTime {
        MonotonicTime::at(HOUR * hours)
    }

    #[test]
    fn a_member_that_was_known_alive_is_forgotten_after_a_day() {
        let (mut gone, x) = (Gone::default(), node("x"));
        gone.add(at(1), x.clone(), true);
        for liar in ["a", "b", "c"] {
            gone.record_forgotten_by(&node(liar), &x);
        }
        // Its announcement that it is leaving was merely late.
        gone.add(at(2), x.clone(), true);
        assert_eq!(gone.take_due(at(25)), []);
        assert_eq!(gone.take_due(at(26)), [x]);
        assert_eq!(gone.take_due(at(99)), []);
    }

    #[test]
    fn a_newcomer_forgets_a_member_once_two_others_have() {
        let (mut gone, x) = (Gone::default(), node("x"));
        gone.record_forgotten_by(&node("a"), &x);
        gone.add(at(23), x.clone(), false);
        for _ in 0..3 {
            gone.record_forgotten_by(&node("liar"), &x);
        }
        assert_eq!(gone.take_due(at(24)), [], "one witness is not enough");
        gone.record_forgotten_by(&node("a"), &x);
        assert_eq!(gone.take_due(at(24)), std::slice::from_ref(&x));

        gone.add(at(25), x.clone(), false);
        gone.record_forgotten_by(&node("a"), &x);
        gone.remove(&x);
        gone.add(at(26), x.clone(), false);
        gone.record_forgotten_by(&node("b"), &x);
        assert_eq!(gone.take_due(at(27)), [], "the first witness spoke of an earlier end");
        assert_eq!(gone.take_due(at(51)), [x]);
    }
}
