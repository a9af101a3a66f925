//! The leases of a node, and what a deploy's requests do to them.

use crate::Competitors;
use p2p_proto::v1::{DeployLease, LeaseAction, LeasePhase};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

/// How long a lease outlasts its last renewal.
pub const LEASE_TTL: Duration = Duration::from_secs(15);
/// How long a claim waits for the claims of other hosts. Two deploys agree on their order if gossip takes less than half of it.
const SPREAD_TIME: Duration = Duration::from_secs(2);
/// For how long a silent host can hold up a claim. By then it is usually declared down.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// How many failed leases of a process stay published beside a new claim.
const FAILURES_MAX: usize = 4;
/// The ticket that goes before all claims that queue.
const FIRST_TICKET: u64 = 0;

/// What a lease is for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The names in the deploy's requests, for which the caller's permission was checked. Only a request with the same names
    /// reaches the lease.
    pub names: Vec<String>,
    /// The ids of the upstreams that those names selected. The lease follows them to a new address.
    pub upstreams: BTreeSet<String>,
    /// The addresses of those upstreams. The lease covers every registration there.
    pub addresses: BTreeSet<String>,
}

impl Subject {
    /// Whether it includes the upstream with this id and address.
    pub fn covers(&self, upstream: &str, address: &str) -> bool {
        self.upstreams.contains(upstream) || self.addresses.contains(address)
    }

    fn overlaps(&self, other: &Self) -> bool {
        !self.upstreams.is_disjoint(&other.upstreams) || !self.addresses.is_disjoint(&other.addresses)
    }
}

/// A deploy's hold on some processes of a node.
#[derive(Clone, Debug)]
pub struct Lease {
    /// What it is for.
    pub subject: Subject,
    /// What other nodes learn of the lease.
    pub published: DeployLease,
    /// The named upstreams whose stored drain is older than the lease, and so ends with the lease's own drain.
    pub older_drains: BTreeSet<String>,
    /// When the lease was claimed or resumed.
    pub claimed: Instant,
    /// Since when no other host has been silent.
    spreading_since: Instant,
    expires: Instant,
}

impl Lease {
    /// A lease that is claimed or resumed `now`.
    pub fn new(
        subject: Subject,
        published: DeployLease,
        older_drains: BTreeSet<String>,
        now: Instant,
    ) -> Self {
        Self {
            subject,
            published,
            older_drains,
            claimed: now,
            spreading_since: now,
            expires: now + LEASE_TTL,
        }
    }

    /// Its phase.
    pub fn phase(&self) -> LeasePhase {
        self.published.phase()
    }

    /// Whether a silent host would hold it up, so that the node should find out whether there is one.
    pub fn waits_for_silent_hosts(&self, now: Instant) -> bool {
        self.phase() == LeasePhase::Claimed && now < self.claimed + SILENCE_MAX
    }

    /// Moves on to `phase`. A lease never goes back, so a request that arrives late or twice does no harm.
    fn advance(&mut self, phase: LeasePhase) {
        if phase > self.phase() {
            self.published.set_phase(phase);
        }
    }

    fn is(&self, id: u64, names: &[String]) -> bool {
        self.published.id == id && self.subject.names == names
    }

    fn has_turn(&self, competitors: &Competitors, is_sole_host: bool, now: Instant) -> bool {
        if self.phase() != LeasePhase::Claimed {
            return self.phase() == LeasePhase::Draining;
        }
        let has_spread = is_sole_host || now >= self.spreading_since + SPREAD_TIME;
        has_spread && !competitors.any_goes_before(&self.published)
    }
}

/// A request of a deploy, with what its node knows of the upstreams.
#[derive(Clone, Debug)]
pub struct Request {
    /// The id of the lease.
    pub id: u64,
    /// What to do.
    pub action: LeaseAction,
    /// See [`crate::Step::reached_phase`].
    pub reached: LeasePhase,
    /// What a new lease would be for.
    pub subject: Subject,
    /// The named upstreams that have a stored drain.
    pub drained: BTreeSet<String>,
}

impl Request {
    /// Whether it renews the lease, and claims one if there is none.
    pub fn renews(&self) -> bool {
        self.least_phase().is_some()
    }

    /// The phase that the lease has at least after its renewal; `None` if the request does not renew it.
    fn least_phase(&self) -> Option<LeasePhase> {
        match self.action {
            LeaseAction::Claim | LeaseAction::Drain => Some(LeasePhase::Claimed),
            LeaseAction::Renew => Some(self.reached.clamp(LeasePhase::Claimed, LeasePhase::Watched)),
            // Processes are checked anew when a drain ends, so even a lease that has lapsed must drain for a moment.
            LeaseAction::Watch => Some(LeasePhase::Draining),
            LeaseAction::Fail | LeaseAction::FailAndDrain => Some(LeasePhase::Claimed),
            LeaseAction::Unspecified
            | LeaseAction::EndStreams
            | LeaseAction::EndOnlyStreams
            | LeaseAction::Check
            | LeaseAction::Release => None,
        }
    }
}

/// What a node must do to the upstreams, besides draining those whose lease is `Draining`.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// End the streams and the unanswered requests of the covered upstreams.
    EndStreams,
    /// End their streams, but spare their unanswered requests.
    EndOnlyStreams,
    /// Begin a new health check of the covered upstreams.
    Check,
    /// End the stored drains of these upstreams.
    Enable(BTreeSet<String>),
    /// Store a drain of the named upstreams.
    StoreDrain,
}

/// The result of a request.
#[derive(Debug, Default)]
pub struct Outcome {
    /// `None` if the deploy has no lease.
    pub lease: Option<DeployLease>,
    /// Whether the deploy may drain.
    pub has_turn: bool,
    /// What is left for the node to do.
    pub effect: Option<Effect>,
}

/// The leases of a node, the newest first. Of those that cover a process, all but one have failed.
#[derive(Debug, Default)]
pub struct LeaseTable {
    leases: Vec<Lease>,
    /// When the node started.
    started: Option<Instant>,
}

impl LeaseTable {
    /// The table of a node that starts `now` with these `leases`.
    pub fn resume(leases: Vec<Lease>, now: Instant) -> Self {
        Self { leases, started: Some(now) }
    }

    /// All leases.
    pub fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// The lease with this id and these names.
    pub fn find(&self, id: u64, names: &[String]) -> Option<&Lease> {
        self.leases.iter().find(|lease| lease.is(id, names))
    }

    fn find_mut(&mut self, request: &Request) -> Option<&mut Lease> {
        self.leases.iter_mut().find(|lease| lease.is(request.id, &request.subject.names))
    }

    /// The leases on the upstream with this id and address.
    pub fn covering(&self, upstream: &str, address: &str) -> Vec<DeployLease> {
        let covering = self.leases.iter().filter(|lease| lease.subject.covers(upstream, address));
        covering.map(|lease| lease.published).collect()
    }

    /// The first half of a `request`: renews its lease, or claims one. Returns whether the lease is new.
    pub fn renew(&mut self, request: &Request, competitors: &Competitors, now: Instant) -> bool {
        let Some(phase) = request.least_phase() else { return false };
        let is_new = self.find_mut(request).is_none() && self.claim(request, competitors, now);
        if let Some(lease) = self.find_mut(request) {
            lease.expires = now + LEASE_TTL;
            lease.advance(phase);
            if competitors.has_silent_host && lease.waits_for_silent_hosts(now) {
                lease.spreading_since = now;
            }
        }
        is_new
    }

    /// Adds a lease, unless a deploy that has not failed holds one of its processes. Returns whether it did.
    fn claim(&mut self, request: &Request, competitors: &Competitors, now: Instant) -> bool {
        let overlaps = |other: &Lease| other.subject.overlaps(&request.subject);
        if self.leases.iter().any(|other| overlaps(other) && other.phase() != LeasePhase::Failed) {
            return false;
        }
        // Failures stay, since the deploys that wait may not have seen them yet.
        let mut failures = 0;
        self.leases.retain(|other| {
            failures += usize::from(overlaps(other));
            !overlaps(other) || failures <= FAILURES_MAX
        });
        // A deploy that takes its lease again has had its turn, and one that follows a failure repairs it.
        let queues = matches!(request.action, LeaseAction::Claim | LeaseAction::Drain) && failures == 0;
        let ticket = if queues { competitors.next_ticket() } else { FIRST_TICKET };
        let published = DeployLease { id: request.id, ticket, phase: LeasePhase::Claimed.into() };
        self.leases.insert(0, Lease::new(request.subject.clone(), published, request.drained.clone(), now));
        true
    }

    /// The second half of a `request`: takes its action.
    pub fn act(&mut self, request: &Request, competitors: &Competitors, now: Instant) -> Outcome {
        // A node that has just started may not have heard of the other hosts.
        let is_informed = self.started.is_none_or(|started| now >= started + SPREAD_TIME);
        let Some(lease) = self.find_mut(request) else { return Outcome::default() };
        let has_turn = lease.has_turn(competitors, is_informed && !competitors.has_other_hosts, now);
        let has_failed = lease.phase() == LeasePhase::Failed;
        let mut effect = None;
        match request.action {
            LeaseAction::Drain if has_turn => lease.advance(LeasePhase::Draining),
            LeaseAction::EndStreams if lease.phase() == LeasePhase::Draining => {
                effect = Some(Effect::EndStreams);
            }
            LeaseAction::EndOnlyStreams if lease.phase() == LeasePhase::Draining => {
                effect = Some(Effect::EndOnlyStreams);
            }
            LeaseAction::Watch if !has_failed => {
                lease.advance(LeasePhase::Watched);
                effect = Some(Effect::Enable(lease.older_drains.clone()));
            }
            LeaseAction::Check => effect = Some(Effect::Check),
            LeaseAction::Fail => lease.advance(LeasePhase::Failed),
            LeaseAction::FailAndDrain if !has_failed => {
                lease.advance(LeasePhase::Failed);
                effect = Some(Effect::StoreDrain);
            }
            LeaseAction::Release if !has_failed => {
                self.leases.retain(|lease| !lease.is(request.id, &request.subject.names));
                return Outcome { has_turn, ..Outcome::default() };
            }
            LeaseAction::Unspecified
            | LeaseAction::Claim
            | LeaseAction::Renew
            | LeaseAction::Drain
            | LeaseAction::EndStreams
            | LeaseAction::EndOnlyStreams
            | LeaseAction::Watch
            | LeaseAction::FailAndDrain
            | LeaseAction::Release => {}
        }
        Outcome { lease: Some(lease.published), has_turn, effect }
    }

    /// Records that the stored state of `upstream` has changed, so that any drain which it has from now on is newer than its
    /// lease.
    pub fn record_state_change(&mut self, upstream: &str) {
        for lease in &mut self.leases {
            lease.older_drains.remove(upstream);
        }
    }

    /// Removes the leases that have expired, and returns them.
    pub fn expire(&mut self, now: Instant) -> Vec<Lease> {
        self.leases.extract_if(.., |lease| lease.expires <= now).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(id: u64, action: LeaseAction, address: &str) -> Request {
        let subject = Subject {
            names: vec!["api".to_owned()],
            upstreams: [format!("api@{id}")].into(),
            addresses: [address.to_owned()].into(),
        };
        Request { id, action, reached: LeasePhase::Unspecified, subject, drained: BTreeSet::new() }
    }

    fn perform(table: &mut LeaseTable, request: &Request, now: Instant) -> Option<LeasePhase> {
        table.renew(request, &Competitors::default(), now);
        table.act(request, &Competitors::default(), now).lease.map(|lease| lease.phase())
    }

    fn ids(table: &LeaseTable, upstream: &str, address: &str) -> Vec<u64> {
        table.covering(upstream, address).iter().map(|lease| lease.id).collect()
    }

    #[test]
    fn a_process_has_one_lease_until_that_ends_or_fails() {
        let (mut table, now) = (LeaseTable::default(), Instant::now());
        assert!(perform(&mut table, &request(1, LeaseAction::Claim, "a"), now).is_some());
        assert!(perform(&mut table, &request(2, LeaseAction::Claim, "b"), now).is_some());
        assert!(perform(&mut table, &request(3, LeaseAction::Claim, "a"), now).is_none());
        assert_eq!(ids(&table, "other", "a"), [1]);
        assert_eq!(ids(&table, "api@1", "moved"), [1]);

        perform(&mut table, &request(1, LeaseAction::Fail, "a"), now);
        perform(&mut table, &request(3, LeaseAction::Claim, "a"), now);
        assert_eq!(ids(&table, "other", "a"), [3, 1]);
        assert!(table.expire(now + LEASE_TTL / 2).is_empty());
        assert_eq!(table.expire(now + LEASE_TTL).len(), 3);
    }

    #[test]
    fn only_the_latest_failures_stay() {
        let (mut table, now) = (LeaseTable::default(), Instant::now());
        for id in 1..=9 {
            perform(&mut table, &request(id, LeaseAction::Fail, "a"), now);
        }
        assert_eq!(ids(&table, "other", "a"), [9, 8, 7, 6, 5]);
    }

    #[test]
    fn a_request_for_other_names_does_not_reach_a_lease() {
        let (mut table, now) = (LeaseTable::default(), Instant::now());
        perform(&mut table, &request(1, LeaseAction::Claim, "a"), now);
        let mut release = request(1, LeaseAction::Release, "a");
        release.subject.names = vec!["billing".to_owned()];
        perform(&mut table, &release, now);
        assert_eq!(ids(&table, "api@1", "a"), [1]);
    }

    #[test]
    fn a_late_request_does_not_drain_again() {
        let (mut table, now) = (LeaseTable::default(), Instant::now());
        perform(&mut table, &request(1, LeaseAction::Watch, "a"), now);
        let renewal = Request { reached: LeasePhase::Draining, ..request(1, LeaseAction::Renew, "a") };
        for late in [request(1, LeaseAction::Drain, "a"), renewal] {
            assert_eq!(perform(&mut table, &late, now), Some(LeasePhase::Watched));
        }
    }
}
