//! What peers have offered and this node lacks. Every neighbour offers the same news, so it is requested from one peer at a time.
//!
//! This is the lazy push of Plumtree (Leitão, Pereira, Rodrigues 2007) without its tree: the first offer reveals the quickest
//! path anyway, and there is nothing to repair when a node fails. It costs a round trip per hop.
//!
//! A *subject* is what has versions: the records of one owner, or the cluster's policy.

use crate::record::MAX_OWNERS;
use p2p_types::{MonotonicTime, NodeId};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// How long the first peer has to respond. The timeout doubles for each further peer, so that a slow link or a busy node gets few
/// copies.
const TIMEOUT: Duration = Duration::from_millis(400);
const TIMEOUT_MAX: Duration = Duration::from_millis(1600);
/// The maximum number of further peers that are remembered for a subject. Anti-entropy makes up for the rest.
const OFFERS_MAX: usize = 8;

/// A peer's offer of a version.
#[derive(Debug)]
struct Offer<V> {
    peer: NodeId,
    version: V,
}

/// A request in flight, and the peers to try if it gets no response.
#[derive(Debug)]
struct Fetch<V> {
    /// The further peers that have offered the subject and have had no request yet, oldest first. Each peer has one entry, so a
    /// liar costs one timeout.
    offers: VecDeque<Offer<V>>,
    /// When the subject is requested from the next peer.
    due: MonotonicTime,
    timeout: Duration,
}

/// The requests in flight, by subject `K`, whose versions are `V`.
#[derive(Debug)]
pub(crate) struct Wanted<K, V> {
    fetches: BTreeMap<K, Fetch<V>>,
    /// No fetch is due earlier.
    due: Option<MonotonicTime>,
}

impl<K, V> Default for Wanted<K, V> {
    fn default() -> Self {
        Self { fetches: BTreeMap::new(), due: None }
    }
}

impl<K: Ord + Clone, V> Wanted<K, V> {
    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        if self.fetches.is_empty() { None } else { self.due }
    }

    /// Records that `peer` has a `version` that this node lacks. Returns whether to request it now.
    pub(crate) fn record_offer(
        &mut self,
        now: MonotonicTime,
        subject: &K,
        peer: &NodeId,
        version: V,
    ) -> bool {
        if let Some(Fetch { offers, .. }) = self.fetches.get_mut(subject) {
            match offers.iter().position(|offer| offer.peer == *peer) {
                Some(index) => offers[index].version = version,
                None if offers.len() < OFFERS_MAX => offers.push_back(Offer { peer: peer.clone(), version }),
                None => {}
            }
            return false;
        }
        // A store holds no more owners than this. A further subject is still requested, but not tracked, and so not retried.
        if self.fetches.len() < MAX_OWNERS {
            let due = now + TIMEOUT;
            self.wake_by(due);
            self.fetches.insert(subject.clone(), Fetch { offers: VecDeque::new(), due, timeout: TIMEOUT });
        }
        true
    }

    /// Records that a version has arrived, which may not be the newest that was offered. Offers that are still `is_news` are
    /// requested at once. Returns whether a request for `subject` was in flight.
    pub(crate) fn record_arrival(
        &mut self,
        now: MonotonicTime,
        subject: &K,
        is_news: impl Fn(&V) -> bool,
    ) -> bool {
        let Some(fetch) = self.fetches.get_mut(subject) else { return false };
        fetch.offers.retain(|offer| is_news(&offer.version));
        if fetch.offers.is_empty() {
            self.fetches.remove(subject);
        } else {
            fetch.due = now;
            self.wake_by(now);
        }
        true
    }

    /// Takes the subjects to request now from each peer, because their last request has had no response.
    pub(crate) fn take_due(&mut self, now: MonotonicTime) -> BTreeMap<NodeId, Vec<K>> {
        let mut requests = BTreeMap::<NodeId, Vec<K>>::new();
        if self.due.is_none_or(|due| due > now) {
            return requests;
        }
        self.fetches.retain(|subject, fetch| {
            if fetch.due > now {
                return true;
            }
            let Some(Offer { peer, .. }) = fetch.offers.pop_front() else { return false };
            requests.entry(peer).or_default().push(subject.clone());
            fetch.timeout = (2 * fetch.timeout).min(TIMEOUT_MAX);
            fetch.due = now + fetch.timeout;
            true
        });
        self.due = self.fetches.values().map(|fetch| fetch.due).min();
        requests
    }

    /// Moves the next deadline forward to `at`, unless it is earlier already.
    fn wake_by(&mut self, at: MonotonicTime) {
        self.due = Some(self.next_deadline().map_or(at, |due| due.min(at)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{at_ms, node};

    fn requested(wanted: &mut Wanted<(), u64>, ms: u64) -> Vec<String> {
        wanted.take_due(at_ms(ms)).keys().map(NodeId::to_string).collect()
    }

    #[test]
    fn a_peer_that_offers_without_end_and_sends_nothing_costs_one_timeout() {
        let mut wanted = Wanted::default();
        assert!(wanted.record_offer(at_ms(0), &(), &node("liar"), u64::MAX));
        assert!(!wanted.record_offer(at_ms(1), &(), &node("honest"), 2));
        (0..100).for_each(|_| assert!(!wanted.record_offer(at_ms(2), &(), &node("liar"), u64::MAX)));
        assert!(requested(&mut wanted, 399).is_empty());
        assert_eq!(requested(&mut wanted, 400), ["honest"]);
        assert_eq!(requested(&mut wanted, 1200), ["liar"]);
        assert!(requested(&mut wanted, 2800).is_empty());
        assert_eq!(wanted.next_deadline(), None);
    }

    #[test]
    fn a_version_that_was_offered_meanwhile_is_requested_at_once() {
        let mut wanted = Wanted::default();
        for (peer, version) in [("a", 1), ("b", 1), ("c", 2)] {
            wanted.record_offer(at_ms(0), &(), &node(peer), version);
        }
        assert!(wanted.record_arrival(at_ms(5), &(), |version| *version > 1));
        assert_eq!(requested(&mut wanted, 5), ["c"]);
        assert!(wanted.record_arrival(at_ms(9), &(), |version| *version > 2));
        assert_eq!(wanted.next_deadline(), None);
    }
}
