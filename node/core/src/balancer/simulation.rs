//! An entry node's decisions in virtual time: detectors, circuits, balancer and retries together, under seeded faults.

use super::*;
use crate::Moment;
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};

const TIERS: Tiers = Tiers { local: 1, near: 2, far: 1 };
const SEEDS: u64 = 300;
/// All times are in ticks.
const SECOND: u32 = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Fault {
    #[default]
    None,
    /// Takes requests, and serves them only when it resumes.
    Frozen,
    /// Refuses connections.
    Down,
    /// Fails requests after executing them.
    Failing,
}

#[derive(Default)]
struct Endpoint {
    fault: Fault,
    detector: SilenceDetector,
    condition: Condition,
    circuit: Circuit,
    probe_due: Option<u32>,
    received: bool,
    expected: bool,
}

struct Request {
    endpoint: usize,
    due: u32,
    trial: bool,
}

struct Call {
    attempts: Attempts,
    idempotent: bool,
    work: u32,
    deadline: u32,
    running: Vec<Request>,
    executions: u32,
    succeeded: bool,
}

struct World {
    rng: StdRng,
    now: u32,
    round_trip: u32,
    endpoints: [Endpoint; 4],
    calls: Vec<Call>,
    ended: Vec<Call>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let round_trip = rng.random_range(0..=3);
        Self { rng, now: 0, round_trip, endpoints: Default::default(), calls: Vec::new(), ended: Vec::new() }
    }

    fn moment(&self) -> Moment {
        Moment::at(TICK * self.now)
    }

    fn look(&self) -> impl Fn(usize) -> Candidate + use<> {
        let gates = self.endpoints.each_ref().map(|it| it.condition.gate(it.circuit.gate(self.moment())));
        move |index| Candidate { cost: 1.0, gate: gates[index] }
    }

    /// Starts a call, and returns its first endpoint.
    fn call(&mut self, work: u32, timeout: u32) -> usize {
        let idempotent = self.rng.random();
        let mut attempts = Attempts::new(TIERS, idempotent);
        let first = attempts.first(self.look(), &mut self.rng);
        let mut call = Call {
            attempts,
            idempotent,
            work,
            deadline: self.now + timeout,
            running: Vec::new(),
            executions: 0,
            succeeded: false,
        };
        self.send(&mut call, first);
        self.calls.push(call);
        first.expect("a call gets an endpoint, healthy or not")
    }

    fn send(&mut self, call: &mut Call, to: Option<usize>) {
        let (Some(endpoint), now) = (to, self.moment()) else { return };
        let trial = self.endpoints[endpoint].circuit.begin(now);
        let request = Request { endpoint, due: self.now + self.round_trip + call.work, trial };
        if self.endpoints[endpoint].fault == Fault::Down {
            return self.fail(call, &request, RetryReason::NotSent);
        }
        call.executions += 1;
        call.running.push(request);
    }

    fn settle(&mut self, request: &Request, outcome: Outcome) {
        let (now, endpoint) = (self.moment(), &mut self.endpoints[request.endpoint]);
        endpoint.received |= outcome != Outcome::Unknown;
        endpoint.circuit.ended(now, request.trial, outcome);
    }

    fn fail(&mut self, call: &mut Call, request: &Request, reason: RetryReason) {
        self.settle(request, Outcome::Failed);
        let next = call.attempts.retry(request.endpoint, reason, self.look(), &mut self.rng);
        self.send(call, next);
    }

    fn advance(&mut self, call: &mut Call) {
        for request in std::mem::take(&mut call.running) {
            self.endpoints[request.endpoint].expected = true;
            match self.endpoints[request.endpoint].fault {
                Fault::None if request.due <= self.now => {
                    self.settle(&request, Outcome::Answered);
                    call.succeeded = true;
                }
                Fault::None | Fault::Frozen => call.running.push(request),
                Fault::Down | Fault::Failing => self.fail(call, &request, RetryReason::Lost),
            }
        }
        let progress = |at: usize| match self.endpoints[at].condition == Condition::Responsive {
            true => Progress::Live,
            false => Progress::Stalled,
        };
        let at: Vec<_> =
            call.running.iter().map(|request| (request.endpoint, progress(request.endpoint))).collect();
        if !call.succeeded {
            let next = call.attempts.hedge(&at, RetryReason::Stalled, self.look(), &mut self.rng);
            self.send(call, next);
        }
    }

    fn tick(&mut self) {
        self.now += 1;
        for mut call in std::mem::take(&mut self.calls) {
            self.advance(&mut call);
            if call.succeeded || call.running.is_empty() || self.now >= call.deadline {
                call.running.iter().for_each(|request| self.settle(request, Outcome::Unknown));
                self.ended.push(call);
            } else {
                self.calls.push(call);
            }
        }
        for it in &mut self.endpoints {
            it.received |=
                it.probe_due.take_if(|due| *due <= self.now && it.fault != Fault::Frozen).is_some();
            let state = it.detector.tick(std::mem::take(&mut it.received), std::mem::take(&mut it.expected));
            if state == ConnectionState::Probing {
                it.probe_due.get_or_insert(self.now + self.round_trip);
            }
            it.condition =
                if state == ConnectionState::Silent { Condition::Unreachable } else { Condition::Responsive };
        }
    }
}

#[test]
fn with_one_healthy_endpoint_no_idempotent_call_fails_and_no_other_runs_twice() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let healthy = world.rng.random_range(0..4);
        for _ in 0..120 * SECOND {
            let victim = world.rng.random_range(0..4);
            if victim != healthy && world.rng.random_ratio(1, SECOND) {
                let faults = [Fault::None, Fault::Frozen, Fault::Down, Fault::Failing];
                world.endpoints[victim].fault = *faults.choose(&mut world.rng).unwrap();
            }
            world.call(0, 5 * SECOND);
            world.tick();
        }
        for call in &world.ended {
            let held = if call.idempotent { call.succeeded } else { call.executions <= 1 };
            assert!(held, "seed {seed}: {:?}", call.attempts);
        }
        assert!(
            healthy == 0 || world.ended.iter().any(|call| call.attempts.tried().len() > 1),
            "seed {seed} met no fault"
        );
    }
}

#[test]
fn new_calls_leave_a_frozen_endpoint_within_two_seconds_whatever_their_deadlines_and_return_to_it() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let timeout = world.rng.random_range(0..5 * SECOND);
        for (fault, expected) in [(Fault::None, 0..1), (Fault::Frozen, 1..3), (Fault::None, 0..1)] {
            world.endpoints[0].fault = fault;
            for tick in 0..10 * SECOND {
                let chosen = world.call(0, timeout);
                assert!(
                    tick < 2 * SECOND || expected.contains(&chosen),
                    "seed {seed}, {fault:?} for {tick} ticks"
                );
                world.tick();
            }
        }
    }
}

#[test]
fn slow_methods_short_deadlines_and_pauses_fail_no_call() {
    for seed in 0..SEEDS {
        let (mut world, pauses) = (World::new(seed), seed % 2 == 0);
        for tick in 0..60 * SECOND {
            let paused = pauses && tick % (7 * SECOND) < SECOND;
            world.endpoints[0].fault = if paused { Fault::Frozen } else { Fault::None };
            world.call(SECOND, 0);
            if world.rng.random_ratio(1, SECOND) {
                world.call(20 * SECOND, 22 * SECOND);
            }
            world.tick();
        }
        let slow: Vec<_> = world.ended.iter().filter(|call| call.work > SECOND).collect();
        assert!(!slow.is_empty() && slow.iter().all(|call| call.succeeded), "seed {seed}");
        assert!(pauses || world.ended.iter().all(|call| call.attempts.tried() == [0]), "seed {seed}");
    }
}

#[test]
fn attempts_are_bounded_and_a_sole_endpoint_gets_one_second_chance() {
    let count = |far, idempotent, reason| {
        let (look, mut rng) = (|_| Candidate { cost: 1.0, gate: Gate::Free }, StdRng::seed_from_u64(0));
        let mut attempts = Attempts::new(Tiers { local: 1, near: 0, far }, idempotent);
        let first = attempts.first(look, &mut rng);
        std::iter::successors(first, |failed| attempts.retry(*failed, reason, look, &mut rng)).count()
    };
    assert_eq!(count(9, true, RetryReason::Lost), 5);
    assert_eq!(count(9, false, RetryReason::Lost), 1);
    assert_eq!(count(9, false, RetryReason::Refused), ATTEMPTS_MAX);
    assert_eq!(count(0, false, RetryReason::Closed), 2);
    assert_eq!(count(0, true, RetryReason::NotSent), 1);
}
