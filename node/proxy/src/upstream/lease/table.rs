//! The rules of leases, without I/O or a clock.
//!
//! A deploy holds a *lease* on the processes that it restarts, and the lease ends unless it is renewed. Deploys of one service
//! take turns, so that they do not drain all its instances at once. Gossip publishes the leases, and each new claim takes a
//! *ticket*, a number above all that its node knows. The phases are `Claimed` (waits for its turn), `Draining`, `Watched`
//! (restarted, while other deploys still wait) and `Failed`.

use p2p_proto::v1::{DeployLease, LeasePhase};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant, SystemTime},
};

/// How long a lease outlasts its last renewal.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(15);
/// How long a claim waits for the claims of other hosts. Two deploys agree on their order if gossip takes less than half of it.
pub(super) const SPREAD_TIME: Duration = Duration::from_secs(2);

/// What a lease is for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subject {
    /// The names in the deploy's requests, for which the caller's permission was checked. Only a request with the same names
    /// reaches the lease.
    pub(super) names: Vec<String>,
    /// The ids of the upstreams that those names selected. The lease follows them to a new address.
    pub(super) upstreams: BTreeSet<String>,
    /// The addresses of those upstreams. The lease covers every registration there.
    pub(super) addresses: BTreeSet<String>,
}

impl Subject {
    pub(super) fn covers(&self, upstream: &str, address: &str) -> bool {
        self.upstreams.contains(upstream) || self.addresses.contains(address)
    }

    fn overlaps(&self, other: &Self) -> bool {
        !self.upstreams.is_disjoint(&other.upstreams) || !self.addresses.is_disjoint(&other.addresses)
    }
}

/// A deploy's hold on some processes of this node.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) subject: Subject,
    /// What other nodes learn of the lease.
    pub(super) published: DeployLease,
    /// When the lease was claimed.
    pub(super) claimed: Instant,
    /// The time of the claim by the wall clock, to compare with the time of a stored drain.
    pub(super) claimed_at: SystemTime,
    pub(super) expires: Instant,
}

impl Lease {
    pub(super) fn phase(&self) -> LeasePhase {
        self.published.phase()
    }

    /// Moves on to `phase`. A lease never goes back, so a request that arrives late or twice does no harm.
    pub(super) fn advance(&mut self, phase: LeasePhase) {
        if phase > self.phase() {
            self.published.set_phase(phase);
        }
    }

    /// Whether the lease may drain, given the `competitors`: the other leases on its services. `is_sole_host` means that no other
    /// host provides those services, so no claim can be on its way.
    pub(super) fn has_turn(&self, competitors: &[DeployLease], is_sole_host: bool, now: Instant) -> bool {
        if self.phase() != LeasePhase::Claimed {
            return self.phase() == LeasePhase::Draining;
        }
        let has_spread = is_sole_host || now >= self.claimed + SPREAD_TIME;
        has_spread && !competitors.iter().any(|competitor| goes_before(competitor, &self.published))
    }
}

/// Whether the `claim` has to wait for `competitor`. Claims go in the order of their tickets, and the id breaks a tie.
pub(super) fn goes_before(competitor: &DeployLease, claim: &DeployLease) -> bool {
    match competitor.phase() {
        LeasePhase::Claimed => (competitor.ticket, competitor.id) < (claim.ticket, claim.id),
        LeasePhase::Draining | LeasePhase::Watched => true,
        LeasePhase::Failed | LeasePhase::Unspecified => false,
    }
}

/// The ticket of a new claim, which queues behind all `competitors`.
pub(super) fn next_ticket(competitors: &[DeployLease]) -> u64 {
    competitors.iter().map(|competitor| competitor.ticket).max().unwrap_or(0).saturating_add(1)
}

/// The leases of a node. No two cover the same process.
#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    pub(super) leases: Vec<Lease>,
}

impl LeaseTable {
    pub(super) fn find(&mut self, id: u64, names: &[String]) -> Option<&mut Lease> {
        self.leases.iter_mut().find(|lease| lease.published.id == id && lease.subject.names == names)
    }

    /// The lease on the upstream with this id and address.
    pub(crate) fn covering(&self, upstream: &str, address: &str) -> Option<DeployLease> {
        let lease = self.leases.iter().find(|lease| lease.subject.covers(upstream, address))?;
        Some(lease.published)
    }

    /// Adds `lease`, unless a deploy that has not failed holds one of its processes. Returns whether it did.
    pub(super) fn claim(&mut self, lease: Lease) -> bool {
        let overlaps = |other: &Lease| other.subject.overlaps(&lease.subject);
        if self.leases.iter().any(|other| overlaps(other) && other.phase() != LeasePhase::Failed) {
            return false;
        }
        self.leases.retain(|other| !overlaps(other));
        self.leases.push(lease);
        true
    }

    pub(super) fn release(&mut self, id: u64, names: &[String]) {
        self.leases.retain(|lease| lease.published.id != id || lease.subject.names != names);
    }

    /// Removes the leases that have expired, and returns them.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<Lease> {
        self.leases.extract_if(.., |lease| lease.expires <= now).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    fn claim(id: u64, ticket: u64, address: &str, now: Instant) -> Lease {
        let upstreams = [format!("api@{id}")].into();
        Lease {
            subject: Subject {
                names: vec!["api".to_owned()],
                upstreams,
                addresses: [address.to_owned()].into(),
            },
            published: DeployLease { id, ticket, phase: LeasePhase::Claimed.into() },
            claimed: now,
            claimed_at: SystemTime::UNIX_EPOCH,
            expires: now + LEASE_TTL,
        }
    }

    #[test]
    fn a_process_has_one_lease_until_that_ends_or_fails() {
        let (now, names) = (Instant::now(), ["api".to_owned()]);
        let mut table = LeaseTable::default();
        assert!(table.claim(claim(1, 1, "a", now)) && table.claim(claim(2, 1, "b", now)));
        assert!(!table.claim(claim(3, 1, "a", now)));
        assert_eq!(table.covering("other", "a").map(|lease| lease.id), Some(1));
        assert_eq!(table.covering("api@1", "moved").map(|lease| lease.id), Some(1));

        table.find(1, &names).unwrap().advance(LeasePhase::Failed);
        assert!(table.claim(claim(3, 1, "a", now)));
        assert!(table.expire(now + LEASE_TTL / 2).is_empty());
        assert_eq!(table.expire(now + LEASE_TTL).len(), 2);
        assert_eq!(table.covering("other", "a"), None);
    }

    #[test]
    fn a_request_for_other_names_does_not_reach_a_lease() {
        let mut table = LeaseTable::default();
        table.claim(claim(1, 1, "a", Instant::now()));
        assert!(table.find(1, &["billing".to_owned()]).is_none());
        table.release(1, &["billing".to_owned()]);
        assert!(table.covering("api@1", "a").is_some());
    }

    #[test]
    fn a_late_request_does_not_drain_again() {
        let mut lease = claim(1, 1, "a", Instant::now());
        lease.advance(LeasePhase::Watched);
        lease.advance(LeasePhase::Draining);
        assert_eq!(lease.phase(), LeasePhase::Watched);
    }

    const TICK: Duration = Duration::from_millis(100);

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        /// Each host has a deploy's id, the tick of its claim, the ticks that its gossip takes, and the ticks of its drain.
        #[test]
        fn deploys_on_several_hosts_all_drain_and_never_at_once(
            hosts in vec((any::<u64>(), 0..60_usize, 1..10_usize, 1..30_usize), 2..6),
        ) {
            let start = Instant::now();
            let mut leases: Vec<Option<Lease>> = vec![None; hosts.len()];
            let mut drained_at = vec![None; hosts.len()];
            let mut history: Vec<Vec<Option<DeployLease>>> = Vec::new();
            for tick in 0..400 {
                let now = start + TICK * u32::try_from(tick).unwrap();
                for (host, &(id, claims_at, _, drains_for)) in hosts.iter().enumerate() {
                    let mut competitors = Vec::new();
                    for (other, &(_, _, delay, _)) in hosts.iter().enumerate() {
                        if other != host && tick >= delay {
                            competitors.extend(history[tick - delay][other]);
                        }
                    }
                    if tick == claims_at {
                        leases[host] = Some(claim(id, next_ticket(&competitors), "a", now));
                    }
                    if drained_at[host].is_some_and(|at| tick == at + drains_for) {
                        leases[host] = None;
                    }
                    if let Some(lease) = &mut leases[host]
                        && lease.has_turn(&competitors, false, now)
                    {
                        lease.advance(LeasePhase::Draining);
                        drained_at[host].get_or_insert(tick);
                    }
                }
                let draining = leases.iter().flatten().filter(|lease| lease.phase() == LeasePhase::Draining);
                prop_assert!(draining.count() <= 1);
                history.push(leases.iter().map(|lease| lease.as_ref().map(|lease| lease.published)).collect());
            }
            prop_assert!(drained_at.iter().all(Option::is_some));
        }
    }
}
