mod queues;
mod slowness;

use super::*;
use p2p_types::{MonotonicTime, outcome::CallOutcome};
use proptest::prelude::*;
use rand::{SeedableRng as _, rngs::StdRng};
use std::collections::BTreeSet;

const FREE: CircuitStatus = CircuitStatus::Closed;

fn seconds(seconds: f64) -> MonotonicTime {
    MonotonicTime::at(Duration::from_secs_f64(seconds))
}

fn milliseconds(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn shut(left: u64) -> CircuitStatus {
    CircuitStatus::Open { left: Duration::from_secs(left) }
}

/// `count` endpoints at other nodes, of which the first `near` are in this node's zone.
fn remote_tiers(count: usize, near: usize) -> Tiers {
    let near = near.min(count);
    Tiers { local: 0, near, far: count - near }
}

/// How often each provider is chosen in a thousand choices.
fn chosen(all: &[(f64, CircuitStatus)], near: usize, tried: &[usize]) -> Vec<usize> {
    let mut rng = StdRng::seed_from_u64(7);
    let mut counts = vec![0; all.len()];
    for _ in 0..1000 {
        let candidate_at = |index: usize| Candidate { cost: all[index].0, status: all[index].1 };
        if let Some(index) = remote_tiers(all.len(), near).choose(tried, candidate_at, &mut rng) {
            counts[index] += 1;
        }
    }
    counts
}

#[test]
fn the_costliest_of_several_is_never_chosen_over_another_and_equals_share() {
    let counts = chosen(&[(3.0, FREE), (900.0, FREE), (3.0, FREE), (3.0, FREE)], 0, &[]);
    assert_eq!(counts[1], 0);
    assert!(counts.iter().filter(|&&count| count > 250).count() == 3, "{counts:?}");
    assert_eq!(chosen(&[(7.0, FREE)], 0, &[]), [1000]);
    assert_eq!(chosen(&[(7.0, FREE)], 0, &[0]), [0]);
    assert!(chosen(&[], 0, &[]).is_empty());
}

#[test]
fn near_ones_come_first_unless_they_cost_clearly_more() {
    let (busy, idle) = ((1.2, FREE), (1.0, FREE));
    assert_eq!(chosen(&[(1.3, FREE), idle], 1, &[]), [0, 1000]);
    let counts = chosen(&[busy, busy, idle, idle], 2, &[]);
    assert_eq!(counts[2] + counts[3], 0);
    assert_eq!(chosen(&[busy, busy, idle], 2, &[0, 1]), [0, 0, 1000]);
    assert_eq!(chosen(&[(1.0, shut(5)), idle, idle, idle], 1, &[])[0], 0);
}

#[test]
fn who_is_ejected_is_passed_over_while_another_is_healthy() {
    let ejected = |left| (1.0, shut(left));
    assert_eq!(chosen(&[ejected(5), (9.0, FREE), (9.0, FREE)], 0, &[])[0], 0);
    assert_eq!(chosen(&[ejected(5), ejected(3), (9.0, FREE)], 2, &[]), [0, 0, 1000]);
    // All of them: the one whose ejection ends first is tried.
    assert_eq!(chosen(&[ejected(5), ejected(3)], 0, &[]), [0, 1000]);
    // The only provider is better than none, and so is the last one left.
    assert_eq!(chosen(&[ejected(60)], 0, &[]), [1000]);
    assert_eq!(chosen(&[ejected(60), (1.0, FREE)], 0, &[1]), [1000, 0]);
}

#[test]
fn who_is_due_for_a_trial_gets_one_call_at_a_time() {
    let mut circuit = Circuit::default();
    for _ in 0..5 {
        circuit.ended(seconds(1.0), false, Verdict::Failed);
    }
    assert_eq!(circuit.state(seconds(2.0)), CircuitState::Open { left: Duration::from_secs(4) });
    let now = seconds(6.0);
    assert_eq!((circuit.status(now), circuit.state(now)), (CircuitStatus::HalfOpen, CircuitState::HalfOpen));
    // It is chosen when it is its turn, whatever it costs.
    let counts = chosen(&[(900.0, circuit.status(now)), (1.0, FREE)], 0, &[]);
    assert!((450..550).contains(&counts[0]), "{counts:?}");
    assert!(circuit.begin(now));
    assert_eq!(circuit.status(now), CircuitStatus::Open { left: Duration::ZERO });
    // A trial that hangs does not block others for long.
    let later = now + Duration::from_secs(10);
    assert_eq!(circuit.status(later), CircuitStatus::HalfOpen);
    assert!(circuit.begin(later));
    assert_eq!(circuit.status(later), CircuitStatus::Open { left: Duration::ZERO });
    circuit.ended(later, true, Verdict::Unknown);
    let now = later;
    // A caller that gives up has tested nothing.
    circuit.ended(now, true, Verdict::Unknown);
    assert_eq!(circuit.status(now), CircuitStatus::HalfOpen);
    assert!(circuit.begin(now));
    circuit.ended(now, true, Verdict::Responded);
    assert_eq!((circuit.status(now), circuit.state(now)), (FREE, CircuitState::Closed));
}

#[test]
fn who_keeps_failing_is_ejected_for_twice_as_long_each_time_and_forgiven_after_a_minute() {
    let mut circuit = Circuit::default();
    let mut now = seconds(100.0);
    for _ in 0..4 {
        assert!(!circuit.ended(now, false, Verdict::Failed));
    }
    assert!(circuit.ended(now, false, Verdict::Failed));
    // A call that began earlier adds no evidence.
    assert!(!circuit.ended(now, false, Verdict::Failed));
    for delay in [5, 10, 20, 20] {
        assert_eq!(circuit.state(now), CircuitState::Open { left: Duration::from_secs(delay) });
        assert!(circuit.begin(now) && !circuit.ended(now, true, Verdict::Failed), "a last resort");
        now = now + Duration::from_secs(delay);
        assert!(circuit.begin(now));
        assert!(circuit.ended(now, true, Verdict::Failed));
    }
    now = now + Duration::from_secs(60);
    assert!(circuit.begin(now));
    assert!(!circuit.ended(now, true, Verdict::Responded));
    let fails = |circuit: &Circuit, at: MonotonicTime| {
        let mut circuit = circuit.clone();
        for _ in 0..5 {
            circuit.ended(at, false, Verdict::Failed);
        }
        circuit.state(at)
    };
    let soon = fails(&circuit, now + Duration::from_secs(59));
    let later = fails(&circuit, now + Duration::from_secs(61));
    assert_eq!(soon, CircuitState::Open { left: Duration::from_secs(20) });
    assert_eq!(later, CircuitState::Open { left: Duration::from_secs(5) });
}

#[test]
fn half_of_enough_calls_within_the_window_eject_and_fewer_do_not() {
    let run = |every: u32, calls: u32, apart: f64| {
        let mut circuit = Circuit::default();
        (1..=calls).any(|call| {
            let outcome = if call.is_multiple_of(every) { Verdict::Failed } else { Verdict::Responded };
            circuit.ended(seconds(f64::from(call) * apart), false, outcome)
        })
    };
    assert!(run(2, 20, 0.01));
    assert!(!run(2, 19, 0.01), "too few calls");
    assert!(!run(3, 1000, 0.01), "a third");
    assert!(!run(2, 1000, 1.0), "only ten calls within ten seconds");
}

#[test]
fn a_choice_examines_a_constant_number_of_endpoints() {
    let (tiers, mut looks) = (Tiers { local: 1000, near: 1000, far: 100_000 }, 0);
    let candidate_at = |_| {
        looks += 1;
        Candidate { cost: 1.0, status: FREE }
    };
    tiers.choose(&[], candidate_at, &mut StdRng::seed_from_u64(0));
    assert_eq!(looks, 3 * CHOICES + 1);
}

/// Idle endpoints, the first of them local, and one method.
struct Service {
    endpoints: Vec<EndpointState>,
    method: MethodState,
    rng: StdRng,
    now: MonotonicTime,
    /// Whether the others are behind relays.
    relayed: bool,
}

const INTERNAL: CallOutcome = CallOutcome::ServerError("INTERNAL");

impl Service {
    fn of(count: usize) -> Self {
        let endpoints = (0..count).map(|_| EndpointState::default()).collect();
        Self {
            endpoints,
            method: MethodState::default(),
            rng: StdRng::seed_from_u64(0),
            now: seconds(1.0),
            relayed: false,
        }
    }

    /// The choice, and how often it has looked at an endpoint.
    fn pick(&mut self, kind: CallKind) -> (usize, usize) {
        let tiers = Tiers { local: 1, near: 0, far: self.endpoints.len() - 1 };
        let picker =
            Picker { method: &self.method, kind, timeout: None, tiers, rotation: &self.method.all_endpoints };
        let looks = std::cell::Cell::new(0);
        let get = |at: usize| {
            looks.set(looks.get() + 1);
            Subchannel { state: &self.endpoints[at], weight: 1.0, relayed: self.relayed && at > 0 }
        };
        (picker.pick(self.now, get, &mut self.rng).unwrap(), looks.get())
    }

    /// Makes `count` concurrent calls, and returns why their endpoint is ejected afterwards.
    fn call(&mut self, at: usize, count: usize, key: Option<u64>, outcome: CallOutcome) -> Option<Ejection> {
        let endpoint = &self.endpoints[at];
        let guards: Vec<_> =
            (0..count).map(|_| endpoint.begin(self.now, &self.method, CallKind::Unary, key)).collect();
        self.now = self.now + milliseconds(10);
        for mut guard in guards {
            endpoint.end(self.now, &self.method, &mut guard, outcome, Some(milliseconds(10)));
        }
        endpoint.report(self.now).ejection
    }
}

#[test]
fn a_pick_does_not_grow_with_the_endpoints_even_if_none_has_earned_a_turn() {
    let mut service = Service::of(10_000);
    assert!(service.pick(CallKind::Unary).1 < 5 * CHOICES);
    (0..10_000).for_each(|at| assert_eq!(service.call(at, 1, None, CallOutcome::Timeout), None));
    assert!(service.pick(CallKind::Unary).1 < 5 * CHOICES);
}

#[test]
fn an_endpoint_behind_a_relay_gets_its_turns_only_once_the_near_one_has_errors() {
    let mut service = Service { relayed: true, ..Service::of(2) };
    let relayed = |service: &mut Service| (0..100).map(|_| service.pick(CallKind::Unary).0).sum::<usize>();
    assert_eq!(relayed(&mut service), 0);
    for at in 0..2 {
        service.call(at, 1, None, CallOutcome::Overloaded);
        service.call(at, 1, None, CallOutcome::Success);
    }
    assert_eq!(relayed(&mut service), 50);
}

#[test]
fn an_endpoint_that_hangs_loses_its_turns_to_one_that_is_only_late() {
    let mut service = Service::of(2);
    service.call(0, 1, None, CallOutcome::Success);
    for at in [0, 0, 0, 0, 1] {
        service.endpoints[at].begin(service.now, &service.method, CallKind::Unary, None);
        service.now = service.now + milliseconds(300);
    }
    assert!((0..10).all(|_| service.pick(CallKind::Unary).0 == 1));
}

#[test]
fn one_overdue_call_costs_an_endpoint_its_turns() {
    let mut service = Service::of(2);
    service.call(0, 1, None, CallOutcome::Success);
    service.endpoints[0].begin(service.now, &service.method, CallKind::Unary, None);
    service.now = service.now + milliseconds(300);
    assert!((0..10).all(|_| service.pick(CallKind::Unary).0 == 1));
}

#[test]
fn an_endpoint_that_has_lost_a_call_gets_one_in_25_until_it_serves_again() {
    let mut service = Service::of(2);
    let near = |service: &mut Service| (0..10_000).filter(|_| service.pick(CallKind::Unary).0 == 0).count();
    service.call(0, 1, None, CallOutcome::Success);
    service.call(0, 1, None, CallOutcome::Cancelled);
    // Time alone does not bring it back.
    service.now = service.now + Duration::from_secs(60);
    assert!((300..500).contains(&near(&mut service)));
    service.call(0, 1, None, CallOutcome::Success);
    assert!(near(&mut service) >= 5_000);
}

#[test]
fn a_web_server_that_hangs_traps_one_request_in_ten_seconds() {
    for every_tenth in [CallOutcome::Success, CallOutcome::ClientError, INTERNAL] {
        let mut service = Service { method: MethodState::of(0, p2p_types::Protocol::Http), ..Service::of(3) };
        let mut trapped = Vec::new();
        for call in 0..6_500 {
            match service.pick(CallKind::Unknown).0 {
                0 => trapped.push(service.endpoints[0].begin(
                    service.now,
                    &service.method,
                    CallKind::Unknown,
                    None,
                )),
                at => drop(service.call(
                    at,
                    1,
                    None,
                    if call % 10 == 9 { every_tenth } else { CallOutcome::Success },
                )),
            }
        }
        trapped.retain(|guard| guard.started_at > seconds(6.0));
        assert!((5..=6).contains(&trapped.len()), "{every_tenth:?}: {} in a minute", trapped.len());
    }
}

#[test]
fn watches_without_a_schema_take_turns_and_are_no_load() {
    let mut service = Service::of(3);
    let mut counts = [0; 3];
    for _ in 0..150 {
        let (at, _) = service.pick(CallKind::Unknown);
        service.endpoints[at].begin(service.now, &service.method, CallKind::Unknown, None);
        counts[at] += 1;
    }
    assert!(counts.iter().all(|count| (49..=51).contains(count)), "{counts:?}");
    assert_eq!(service.endpoints[0].candidate(service.now, &MethodState::new(1), false).cost, 1.0);
}

#[test]
fn the_bad_requests_of_one_key_eject_nobody_but_those_of_many_do() {
    for (keys, ejected) in [(3, false), (100, true)] {
        let mut service = Service::of(2);
        let mut ejection = None;
        for call in 0..100 {
            service.call(1, 1, Some(call), CallOutcome::Success);
            ejection = service.call(0, 1, Some(call % keys), INTERNAL);
        }
        assert_eq!(ejection, ejected.then_some(Ejection::Errors("INTERNAL")));
    }
}

#[test]
fn bad_requests_in_step_with_the_rotation_eject_nobody() {
    for count in 2..8 {
        let mut service = Service::of(count);
        for call in 0..5_000 {
            let outcome = if call > 200 && call % count == 0 { INTERNAL } else { CallOutcome::Success };
            let (at, _) = service.pick(CallKind::Unary);
            assert_eq!(service.call(at, 1, None, outcome), None, "{count} endpoints, call {call}");
        }
    }
}

#[test]
fn an_endpoint_that_restarts_is_back_once_it_is_reached_but_not_one_that_resets_calls() {
    let mut service = Service::of(2);
    assert_eq!(service.call(0, 50, None, CallOutcome::Reset), None, "one crash");
    assert_eq!(service.call(0, 5, None, CallOutcome::ConnectFailure), Some(Ejection::Unreachable));
    assert_eq!(service.endpoints[0].reached(), Some(CircuitChange::Restored));
    assert!((0..10).all(|_| service.pick(CallKind::Unary).0 == 0));
    let ejections = [(); 5].map(|()| service.call(0, 1, None, CallOutcome::Reset));
    assert_eq!(ejections[4], Some(Ejection::Broken));
    assert_eq!(service.endpoints[0].reached(), None);
}

fn gate() -> impl Strategy<Value = CircuitStatus> {
    prop_oneof![3 => Just(CircuitStatus::Closed), 1 => Just(CircuitStatus::HalfOpen), 2 => (0_u64..60).prop_map(shut)]
}

proptest! {
    #[test]
    fn a_choice_is_untried_and_healthy_before_it_is_near(
        all in proptest::collection::vec((0_u32..4, gate()), 1..9),
        near in 0_usize..9,
        tried in proptest::collection::vec(0_usize..9, 0..4),
        seed in any::<u64>(),
    ) {
        let tried: Vec<usize> = tried.into_iter().filter(|index| *index < all.len()).collect();
        let tiers = remote_tiers(all.len(), near);
        let candidate_at = |index: usize| Candidate { cost: f64::from(all[index].0), status: all[index].1 };
        let untried: BTreeSet<usize> = (0..all.len()).filter(|index| !tried.contains(index)).collect();
        let is_shut = |index: &usize| matches!(all[*index].1, CircuitStatus::Open { .. });
        let Some(index) = tiers.choose(&tried, candidate_at, &mut StdRng::seed_from_u64(seed)) else {
            prop_assert!(untried.is_empty());
            return Ok(());
        };
        prop_assert!(untried.contains(&index));

        let others = untried.iter().any(|index| !is_shut(index));
        // Ejected providers are chosen only if no others are left.
        prop_assert!(!is_shut(&index)  || !others);
        // A far provider is chosen only if it is cheaper than all near ones, or for a trial.
        let is_no_worse = |other: &usize| *other < near && all[*other].1 == FREE && all[*other].0 <= all[index].0;
        prop_assert!(index < near || all[index].1 == CircuitStatus::HalfOpen || !untried.iter().any(is_no_worse));
    }

    #[test]
    fn a_circuit_always_heals_and_never_shuts_for_more_than_20_s(
        events in proptest::collection::vec((0_u64..8_000, 0_u8..3), 1..300),
    ) {
        let (mut circuit, mut now) = (Circuit::default(), MonotonicTime::default());
        for (delay, event) in events {
            now = now + milliseconds(delay);
            if let CircuitState::Open { left } = circuit.state(now) {
                prop_assert!(left <= Duration::from_secs(20));
                continue;
            }
            let trial = circuit.status(now) == CircuitStatus::HalfOpen;
            prop_assert_eq!(circuit.begin(now), trial, "one at a time, and only while it is not closed");
            let outcome = [Verdict::Responded, Verdict::Failed, Verdict::Unknown][usize::from(event)];
            let ejected = circuit.ended(now, trial, outcome);
            prop_assert!(!ejected || outcome == Verdict::Failed);
            prop_assert_eq!(ejected, matches!(circuit.state(now), CircuitState::Open { .. }));
        }
        now = now + Duration::from_secs(60);
        let trial = circuit.begin(now);
        circuit.ended(now, trial, Verdict::Responded);
        prop_assert_eq!(circuit.status(now), CircuitStatus::Closed);
    }
}
