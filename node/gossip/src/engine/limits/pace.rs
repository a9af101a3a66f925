//! Limits on how much one node can make another one send.
//!
//! An owner can sign as many states as it likes. A stolen owner could sign large states again and again, and send each node a
//! different state. If all nodes passed on all of them, they would send each other more than they can process, and probes would
//! wait behind that traffic. So each node limits how much it passes on per owner, and always passes on the newest state.
//!
//! Similarly, a request of a few bytes can be for all records. A stolen node could repeat it without end, and a node that did
//! nothing but respond would miss probes, too. So responses are limited per peer, which requests the rest again.

use crate::record::MAX_OWNER_BYTES;
use p2p_types::{MonotonicTime, NodeId, bucket::LeakyBucket};
use std::{collections::BTreeMap, time::Duration};

/// The cost of passing on an owner's state of the largest size. Half the size costs half as much.
const MAX_STATE_COST: Duration = Duration::from_secs(1);
/// The minimum cost of passing on a state: ten per second, which is more often than any service changes.
const MIN_STATE_COST: Duration = Duration::from_millis(100);
/// The cost of a response of the largest size: 4 MiB per second, as much as a node accepts from one peer.
const MAX_RESPONSE_COST: Duration = Duration::from_millis(125);
/// The minimum cost of a response, since it must be looked up.
const MIN_RESPONSE_COST: Duration = Duration::from_millis(8);
/// The cost that may be outstanding. This allows four of the largest states, or forty small ones, to be passed on at once,
/// and 16 MiB of responses to be sent, as much as may wait for a peer.
const MAX_DEBT: Duration = Duration::from_secs(4);

/// A rate limit per node. Sending on account of a node adds a cost to its debt, and the debt drains in real time.
#[derive(Debug)]
pub(crate) struct Pace {
    debts: BTreeMap<NodeId, LeakyBucket>,
    max_cost: Duration,
    min_cost: Duration,
}

impl Pace {
    /// Limits the states that are passed on, per owner.
    pub(crate) fn of_owners() -> Self {
        Self { debts: BTreeMap::new(), max_cost: MAX_STATE_COST, min_cost: MIN_STATE_COST }
    }

    /// Limits the responses, per requesting peer.
    pub(crate) fn of_responses() -> Self {
        Self { debts: BTreeMap::new(), max_cost: MAX_RESPONSE_COST, min_cost: MIN_RESPONSE_COST }
    }

    /// The time from which more may be sent on account of `node`.
    pub(crate) fn due(&self, node: &NodeId) -> MonotonicTime {
        self.debts.get(node).copied().unwrap_or_default().falls_to(MAX_DEBT)
    }

    /// Records that `bytes` were sent on account of `node`.
    pub(crate) fn charge(&mut self, now: MonotonicTime, node: &NodeId, bytes: usize) {
        let cost = self.cost(bytes);
        self.debts.entry(node.clone()).or_default().add(now, cost);
    }

    /// The cost is proportional to `bytes`, but has a minimum.
    fn cost(&self, bytes: usize) -> Duration {
        self.max_cost.mul_f64(bytes as f64 / MAX_OWNER_BYTES as f64).max(self.min_cost)
    }

    /// Returns how many items of these `sizes` may be sent now, and records them as sent.
    pub(crate) fn grant(
        &mut self,
        now: MonotonicTime,
        node: &NodeId,
        sizes: impl Iterator<Item = usize>,
    ) -> usize {
        let owed = self.debts.get(node).map(|debt| debt.level(now)).unwrap_or_default();
        let mut granted = 0;
        let mut bytes = 0;
        for size in sizes {
            // An item is granted as long as the items before it are within the limit, so the last item may exceed it.
            if owed + self.cost(bytes) > MAX_DEBT {
                break;
            }
            granted += 1;
            bytes += size;
        }
        if granted > 0 {
            self.charge(now, node, bytes);
        }
        granted
    }

    /// Forgets nodes that are no longer in debt.
    pub(crate) fn prune(&mut self, now: MonotonicTime) {
        self.debts.retain(|_, debt| !debt.level(now).is_zero());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at_ms, node};

    /// The number of states of this size that are passed on within ten seconds.
    fn passed_on(pace: &mut Pace, owner: &str, bytes: usize) -> usize {
        let (owner, mut count) = (node(owner), 0);
        for now in (100_000..110_000).step_by(20).map(at_ms) {
            if pace.due(&owner) <= now {
                pace.charge(now, &owner, bytes);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn a_few_are_passed_on_at_once_and_then_the_larger_the_fewer() {
        let mut pace = Pace::of_owners();
        assert_eq!(passed_on(&mut pace, "a", MAX_OWNER_BYTES), 14);
        assert_eq!(passed_on(&mut pace, "b", MAX_OWNER_BYTES / 2), 28);
        assert_eq!(passed_on(&mut pace, "c", 1_000), 140);
        pace.prune(at_ms(200_000));
        assert!(pace.debts.is_empty());
    }

    #[test]
    fn responses_allow_a_large_burst_and_a_low_steady_rate() {
        let (mut pace, peer) = (Pace::of_responses(), node("peer"));
        // The total is 100 MiB in states of 1 KiB; the results are in MiB.
        let mut granted_mib =
            |ms| (pace.grant(at_ms(ms), &peer, std::iter::repeat_n(1024, 100 * 1024)) + 512) / 1024;
        assert_eq!(
            [granted_mib(0), granted_mib(0), granted_mib(1_000), granted_mib(100_000)],
            [16, 0, 4, 16]
        );
        let short = (0..10_000).filter(|_| pace.grant(at_ms(200_000), &peer, [100].into_iter()) == 1);
        assert_eq!(short.count(), 500);
        assert_eq!(pace.grant(at_ms(200_000), &node("other"), std::iter::empty()), 0);
        assert_eq!(pace.debts.len(), 1, "an empty response costs nothing");
    }
}
