//! The attempts of one call: whether there is another attempt, and at which endpoint.
//!
//! A *retry* follows an attempt that has ended, and a *hedge* runs beside attempts that have stalled. A *repetition* is a retry
//! or hedge after an attempt that may have been processed. The provider's node may hedge among its own instances, too, so the
//! entry node *lends* it some of the call's repetitions. Both nodes together thus stay within [`PROCESSED_MAX`].
//!
//! `Tiers` groups a method's endpoints by distance. An endpoint that keeps failing is *ejected*: its circuit is open. Later it is
//! *half-open*, and a *trial*, a call that tests it, decides whether it returns.

use super::{Candidate, CircuitStatus, Tiers};
use rand::Rng;
use std::time::Duration;

/// The maximum number of attempts per call.
pub(crate) const ATTEMPTS_MAX: usize = 6;
/// How many attempts a service may have processed: the maximum of gRFC A6.
const PROCESSED_MAX: u32 = 5;
/// How many attempts a server may cut off. The request may be what crashes the server.
const CUTS_MAX: u8 = 2;

/// Why an attempt has no final response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryReason {
    /// Not sent: there was no connection.
    NotSent,
    /// Not processed: the connection was closing.
    Closed,
    /// Not processed: the endpoint refused it.
    Refused,
    /// Possibly processed: the connection, the stream or the endpoint broke.
    Lost,
    /// Possibly processed: the service requested a retry after this time (gRFC A6).
    Pushback(Duration),
    /// Possibly being processed: the endpoint or its connection has stopped responding.
    Stalled,
}

impl RetryReason {
    /// One value for each label in metrics.
    pub const ALL: [Self; 6] = [
        Self::NotSent,
        Self::Closed,
        Self::Refused,
        Self::Lost,
        Self::Pushback(Duration::ZERO),
        Self::Stalled,
    ];

    /// The label in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotSent => "unreached",
            Self::Closed => "closed",
            Self::Refused => "refused",
            Self::Lost => "lost",
            Self::Pushback(_) => "pushback",
            Self::Stalled => "stalled",
        }
    }

    /// Whether the service may have processed the attempt.
    pub fn is_possibly_processed(self) -> bool {
        match self {
            Self::NotSent | Self::Closed | Self::Refused => false,
            Self::Lost | Self::Pushback(_) | Self::Stalled => true,
        }
    }
}

/// The state of an attempt that has no response yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Its endpoint responds; the method may be slow.
    Live,
    /// Its endpoint or its connection does not respond.
    Stalled,
    /// Its connection is silent, but the endpoint responds on a new connection.
    Replaced,
}

/// The attempts of one call. Endpoints are indexes into [`Tiers`]; `candidate_at` returns the state of the endpoint at an index.
#[derive(Clone, Debug)]
pub struct Attempts {
    tiers: Tiers,
    idempotent: bool,
    /// The endpoint of each attempt, of which the first `count` were made.
    tried: [usize; ATTEMPTS_MAX],
    count: usize,
    /// How many attempts before the latest may have been processed.
    processed: u32,
    /// How many attempts a server itself has closed or reset.
    cuts: u8,
    /// The hedges that the provider of each attempt may make among its own instances.
    lent_hedges: [u32; ATTEMPTS_MAX],
    /// How many attempts may be processed beside the first.
    repetitions_max: u32,
    /// The endpoint that may serve the call over a new connection, if no other is left.
    second_chance: Option<usize>,
    /// Whether a retry may go to an endpoint that is not healthy, if no other is left.
    takes_last_resort: bool,
}

impl Attempts {
    /// No attempts yet. Only an `idempotent` call is repeated after it may have been processed.
    pub fn new(tiers: Tiers, idempotent: bool) -> Self {
        Self {
            tiers,
            idempotent,
            tried: [0; ATTEMPTS_MAX],
            count: 0,
            processed: 0,
            cuts: 0,
            lent_hedges: [0; ATTEMPTS_MAX],
            repetitions_max: PROCESSED_MAX - 1,
            second_chance: None,
            takes_last_resort: true,
        }
    }

    /// The endpoint of each attempt so far.
    pub fn tried(&self) -> &[usize] {
        &self.tried[..self.count]
    }

    /// How many attempts before the latest may have been processed.
    pub fn processed(&self) -> u32 {
        self.processed
    }

    /// Makes the first attempt at the `endpoint` that a [`Picker`](super::Picker) has chosen, and returns that.
    pub fn first_at(&mut self, endpoint: usize) -> usize {
        // Nothing was sent before, so no attempt can have been processed.
        self.begin(endpoint, RetryReason::NotSent)
    }

    /// Lets the provider of the latest attempt hedge among its `instances`, and returns how many hedges it may make. They are
    /// deducted from the call's repetitions. Half of the remaining repetitions stay for other endpoints; a sole endpoint leaves
    /// one for its second chance.
    pub fn lend_hedges(&mut self, instances: u32) -> u32 {
        let left = self.repetitions_left();
        let spare = if self.tiers.count() == 1 { left.saturating_sub(1) } else { left / 2 };
        let hedges = spare.min(instances.saturating_sub(1));
        self.lent_hedges[self.count.saturating_sub(1)] = hedges;
        hedges
    }

    /// Takes back the hedges of the attempt with this `number`, whose provider cannot have made any hedge.
    pub fn reclaim_hedges(&mut self, number: usize) {
        self.lent_hedges[number] = 0;
    }

    /// Keeps a provider within the `hedges` that its entry node has lent.
    pub fn limit_hedges(&mut self, hedges: u32) {
        self.repetitions_max = self.repetitions_max.min(hedges);
    }

    fn repetitions_left(&self) -> u32 {
        self.repetitions_max.saturating_sub(self.processed + self.lent_hedges.iter().sum::<u32>())
    }

    /// Records that a server itself has closed or reset an attempt. The call is repeated only after the first such cut.
    pub fn count_cut(&mut self) {
        self.cuts = self.cuts.saturating_add(1);
    }

    /// Keeps further retries to healthy endpoints, because the call can wait for a busy endpoint.
    pub fn keep_to_healthy(&mut self) {
        self.takes_last_resort = false;
    }

    /// The endpoint to try after an attempt at `failed` has ended for `reason`: an untried endpoint, or else the endpoint that
    /// has a second chance. An endpoint earns a second chance if its only attempt has reached it, and was not refused.
    pub fn retry(
        &mut self,
        failed: usize,
        reason: RetryReason,
        candidate_at: impl Fn(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        if !self.allows(reason) {
            return None;
        }
        let tried_once = self.tried().iter().filter(|tried| **tried == failed).count() == 1;
        if tried_once && !matches!(reason, RetryReason::NotSent | RetryReason::Refused) {
            self.second_chance = Some(failed);
        }
        let untried = if self.takes_last_resort {
            self.tiers.choose(self.tried(), without_trials(candidate_at), rng)
        } else {
            self.tiers.choose_healthy(self.tried(), without_trials(candidate_at), rng)
        };
        let chosen = untried.or_else(|| self.second_chance.take())?;
        Some(self.begin(chosen, reason))
    }

    /// The endpoint for a hedge, if most of the call's `pending` attempts have stalled: while waiting for a connection
    /// ([`RetryReason::NotSent`]), or for a response ([`RetryReason::Stalled`]). `None` if the call is better off waiting.
    ///
    /// So a call that has stalled twice goes to two more endpoints: it has no time to find out one by one.
    pub fn hedge(
        &mut self,
        pending: &[(usize, Progress)],
        reason: RetryReason,
        candidate_at: impl Fn(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        let live = pending.iter().filter(|(_, progress)| *progress == Progress::Live).count();
        if 2 * live >= pending.len() || !self.allows(reason) {
            return None;
        }
        let occupied = pending.iter().filter(|(_, progress)| *progress != Progress::Replaced);
        let occupied: Vec<_> = occupied.map(|(endpoint, _)| *endpoint).collect();
        let chosen = self.hedge_target(&occupied, candidate_at, rng)?;
        Some(self.begin(chosen, reason))
    }

    /// The best endpoint for a hedge of a call that still waits at the `occupied` endpoints.
    fn hedge_target(
        &self,
        occupied: &[usize],
        candidate_at: impl Fn(usize) -> Candidate,
        rng: &mut impl Rng,
    ) -> Option<usize> {
        // 1. A healthy endpoint that was not tried.
        if let Some(untried) = self.tiers.choose_healthy(self.tried(), &candidate_at, rng) {
            return Some(untried);
        }
        // 2. A healthy endpoint at which the call no longer waits.
        if let Some(unoccupied) = self.tiers.choose_healthy(occupied, &candidate_at, rng) {
            return Some(unoccupied);
        }
        // 3. Any endpoint, if the call waits only on connections that were replaced.
        if occupied.is_empty() {
            return self.tiers.choose(&[], &candidate_at, rng);
        }
        // 4. An ejected endpoint that is due for a trial.
        (0..self.tiers.count())
            .find(|index| !occupied.contains(index) && candidate_at(*index).status == CircuitStatus::HalfOpen)
    }

    /// Whether another attempt may follow an attempt that has ended or stalled for `reason`. After an attempt that may have been
    /// processed, the call must be idempotent, and have repetitions left.
    fn allows(&self, reason: RetryReason) -> bool {
        let repeatable = self.idempotent && self.repetitions_left() > 0;
        self.count < ATTEMPTS_MAX && self.cuts < CUTS_MAX && (repeatable || !reason.is_possibly_processed())
    }

    /// Records an attempt at `endpoint`, and returns that. `previous_end` is what became of the attempt before.
    fn begin(&mut self, endpoint: usize, previous_end: RetryReason) -> usize {
        self.processed += u32::from(previous_end.is_possibly_processed());
        self.tried[self.count] = endpoint;
        self.count += 1;
        endpoint
    }
}

/// Makes half-open endpoints look ejected: a call that has failed once is not spent on a trial.
fn without_trials(candidate_at: impl Fn(usize) -> Candidate) -> impl Fn(usize) -> Candidate {
    move |index| match candidate_at(index) {
        Candidate { status: CircuitStatus::HalfOpen, cost } => {
            Candidate { status: CircuitStatus::Open { left: Duration::ZERO }, cost }
        }
        candidate => candidate,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    fn free(_: usize) -> Candidate {
        Candidate { cost: 1.0, status: CircuitStatus::Closed }
    }

    #[test]
    fn an_idempotent_call_finds_the_one_healthy_endpoint_and_no_other_runs_twice() {
        for seed in 0..5000 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let faults = [(); 4].map(|()| RetryReason::ALL[rng.random_range(0..RetryReason::ALL.len())]);
            let healthy = rng.random_range(0..4);
            let is_idempotent = rng.random();
            let mut attempts = Attempts::new(Tiers { local: 1, near: 2, far: 1 }, is_idempotent);
            let mut next = Some(attempts.first_at(rng.random_range(0..4)));
            let mut stalled = Vec::new();
            while let Some(at) = next.filter(|at| *at != healthy) {
                next = if faults[at] == RetryReason::Stalled {
                    assert_eq!(attempts.hedge(&[(at, Progress::Live)], faults[at], free, rng), None);
                    stalled.push((at, Progress::Stalled));
                    attempts.hedge(&stalled, faults[at], free, rng)
                } else {
                    attempts.retry(at, faults[at], free, rng)
                };
            }
            let runs =
                attempts.tried().iter().filter(|at| **at == healthy || faults[**at].is_possibly_processed());
            assert!(
                if is_idempotent { next.is_some() } else { runs.count() == 1 },
                "seed {seed}: {attempts:?}"
            );
        }
    }

    #[test]
    fn a_call_that_crashes_servers_reaches_two_whatever_fails_in_between() {
        for between in RetryReason::ALL {
            let rng = &mut StdRng::seed_from_u64(0);
            let mut attempts = Attempts::new(Tiers { local: 0, near: 0, far: 9 }, true);
            let first = attempts.first_at(0);
            attempts.count_cut();
            let second = attempts.retry(first, RetryReason::Lost, free, rng).unwrap();
            let third = attempts.retry(second, between, free, rng).unwrap();
            attempts.count_cut();
            assert_eq!(attempts.retry(third, RetryReason::Lost, free, rng), None);
        }
    }

    /// Hedges for as long as `attempts` allows, and adds up what `run` returns for each endpoint.
    fn stall_everywhere(mut attempts: Attempts, run: impl Fn(&mut Attempts, usize) -> u32) -> u32 {
        let mut next = Some(attempts.first_at(0));
        let mut stalled = Vec::new();
        let mut runs = 0;
        while let Some(at) = next {
            runs += run(&mut attempts, at);
            stalled.push((at, Progress::Stalled));
            next = attempts.hedge(&stalled, RetryReason::Stalled, free, &mut StdRng::seed_from_u64(0));
        }
        runs
    }

    #[test]
    fn the_hedges_of_all_nodes_together_reach_five_instances_at_most() {
        let among = |count| Attempts::new(Tiers { local: 0, near: 0, far: count }, true);
        for seed in 0..500 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let hosts: Vec<u32> = (0..rng.random_range(1..8)).map(|_| rng.random_range(1..8)).collect();
            let runs = stall_everywhere(among(hosts.len()), |entry, at| {
                let mut provider = among(hosts[at] as usize);
                provider.limit_hedges(entry.lend_hedges(hosts[at]));
                stall_everywhere(provider, |_, _| 1)
            });
            assert!((hosts.iter().sum::<u32>().min(3)..=5).contains(&runs), "{runs} of {hosts:?}");
        }
    }

    #[test]
    fn attempts_are_bounded_and_a_sole_endpoint_gets_one_second_chance() {
        let count = |far, idempotent, reason| {
            let rng = &mut StdRng::seed_from_u64(0);
            let mut attempts = Attempts::new(Tiers { local: 1, near: 0, far }, idempotent);
            let first = attempts.first_at(0);
            std::iter::successors(Some(first), |failed| attempts.retry(*failed, reason, free, rng)).count()
        };
        assert_eq!(count(9, true, RetryReason::Lost), 5);
        assert_eq!(count(9, false, RetryReason::Lost), 1);
        assert_eq!(count(9, false, RetryReason::Refused), ATTEMPTS_MAX);
        assert_eq!(count(0, false, RetryReason::Closed), 2);
        assert_eq!(count(0, true, RetryReason::NotSent), 1);
    }
}
