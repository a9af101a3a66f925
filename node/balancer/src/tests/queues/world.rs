//! Runs a scenario against servers with queues, in virtual time.

use super::scenario::{Call, Scenario};
use crate::*;
use p2p_types::{MonotonicTime, Protocol, outcome::CallOutcome};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{cmp::Reverse, collections::BinaryHeap, time::Duration};

/// Calls arrive at their full rate from the first instant, when no far endpoint has responded yet. Their times are left out.
const COLD_START: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Policy {
    /// The entry node chooses a node, and that node one of its instances.
    Ours,
    /// The rivals reach every instance directly, and examine all of them.
    RoundRobin,
    LeastRequests,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Served {
    pub call: Call,
    pub instance: usize,
    /// What the nodes see first. A stream may fail after that.
    pub outcome: CallOutcome,
    pub failed: bool,
    pub took: f64,
}

#[derive(Debug, Default)]
pub(super) struct Run {
    pub calls: Vec<Served>,
    pub ejections: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Target {
    Instance(usize),
    Node(usize),
}

/// What one node knows: its instances, then the nodes of its zone, then the others.
struct Balancer {
    tiers: Tiers,
    targets: Vec<Target>,
    states: Vec<EndpointState>,
    weights: Vec<f64>,
    /// The unary ones, then as many streaming ones.
    methods: Vec<MethodState>,
}

fn moment(seconds: f64) -> MonotonicTime {
    MonotonicTime::at(Duration::from_secs_f64(seconds))
}

impl Balancer {
    fn at(node: usize, scenario: &Scenario) -> Self {
        let instances = &scenario.instances;
        let count = |node| instances.iter().filter(|instance| instance.node == node).count();
        let mut targets: Vec<_> =
            (0..instances.len()).filter(|at| instances[*at].node == node).map(Target::Instance).collect();
        let others = (0..scenario.zones.len()).filter(|other| *other != node && count(*other) > 0);
        let (near, far): (Vec<_>, Vec<_>) =
            others.partition(|other| scenario.zones[*other] == scenario.zones[node]);
        let tiers = Tiers { local: targets.len(), near: near.len(), far: far.len() };
        targets.extend(near.into_iter().chain(far).map(Target::Node));
        Self {
            tiers,
            states: targets.iter().map(|_| EndpointState::default()).collect(),
            weights: vec![1.0; targets.len()],
            targets,
            methods: (0..2 * scenario.methods.len() as u64)
                .map(|id| MethodState::of(id, scenario.protocol))
                .collect(),
        }
    }

    fn method(&self, call: &Call) -> &MethodState {
        &self.methods[call.method + usize::from(call.is_stream) * self.methods.len() / 2]
    }

    fn choose(
        &self,
        tiers: Tiers,
        call: &Call,
        scenario: &Scenario,
        rng: &mut StdRng,
    ) -> (usize, EndpointGuard) {
        let method = self.method(call);
        let is_http = scenario.protocol == Protocol::Http;
        let unary = if is_http { CallKind::Unknown } else { CallKind::Unary };
        let kind = if call.is_stream { CallKind::Stream } else { unary };
        let rotation =
            if tiers.count() == tiers.local { &method.local_endpoints } else { &method.all_endpoints };
        let tiers = if is_http { tiers.without_host(true) } else { tiers };
        let picker = Picker {
            method,
            kind,
            timeout: Some(Duration::from_secs_f64(scenario.timeout)),
            tiers,
            rotation,
        };
        let get =
            |at: usize| Subchannel { state: &self.states[at], weight: self.weights[at], relayed: false };
        let at = picker.pick(moment(call.at), get, rng).unwrap();
        (at, self.states[at].begin(moment(call.at), method, kind, None))
    }
}

struct World<'a> {
    scenario: &'a Scenario,
    rng: StdRng,
    balancers: Vec<Balancer>,
    /// Of each entry: its calls at each instance, and where round robin is.
    in_flight: Vec<Vec<usize>>,
    turns: Vec<usize>,
    /// When each worker of each instance is free.
    workers: Vec<Vec<f64>>,
    /// Each call's balancers, endpoints and guards.
    guards: Vec<Vec<(usize, usize, EndpointGuard)>>,
    run: Run,
}

impl World<'_> {
    fn choose(&mut self, policy: Policy, call: &Call) -> usize {
        let count = self.scenario.instances.len();
        self.turns[call.entry] += 1;
        self.guards.push(Vec::new());
        let (turn, mut node) = (self.turns[call.entry], self.scenario.entries[call.entry]);
        let mut tiers = self.balancers[node].tiers;
        match policy {
            Policy::RoundRobin => turn % count,
            Policy::LeastRequests => (turn..turn + count)
                .map(|at| at % count)
                .min_by_key(|at| self.in_flight[call.entry][*at])
                .unwrap(),
            Policy::Ours => loop {
                let (at, guard) = self.balancers[node].choose(tiers, call, self.scenario, &mut self.rng);
                self.guards.last_mut().unwrap().push((node, at, guard));
                match self.balancers[node].targets[at] {
                    Target::Instance(instance) => break instance,
                    Target::Node(next) => {
                        (node, tiers) = (next, Tiers { near: 0, far: 0, ..self.balancers[next].tiers })
                    }
                }
            },
        }
    }

    /// First come, first served. A call that has expired in the queue is dropped; one that has begun is finished.
    fn serve(&mut self, call: Call, at: usize) -> Served {
        let (instance, timeout) = (&self.scenario.instances[at], self.scenario.timeout);
        let round_trip = self.scenario.round_trip(self.scenario.entries[call.entry], instance.node);
        let fault = &instance.fault;
        let strikes =
            !call.is_bad && fault.strikes(&call, self.workers[at].iter().all(|free| *free > call.at));
        let (outcome, took) = if call.is_bad {
            (self.scenario.bad_outcome, round_trip)
        } else if call.is_stream && (!strikes || fault.after_message) {
            (CallOutcome::Success, round_trip)
        } else if call.luck < self.scenario.polls {
            (CallOutcome::Success, 30.0)
        } else if strikes {
            (fault.outcome, round_trip + fault.delay * call.work)
        } else {
            let free = self.workers[at].iter_mut().min_by(|a, b| a.total_cmp(b)).unwrap();
            let start = free.max(call.at);
            if start < call.at + timeout {
                let cold = if start < instance.warm_at { 5.0 - 4.0 * start / instance.warm_at } else { 1.0 };
                *free = start + call.work * instance.slowness * cold;
            }
            (CallOutcome::Success, *free - call.at + round_trip)
        };
        let outcome = if took < timeout { outcome } else { CallOutcome::Timeout };
        let failed = outcome != CallOutcome::Success || (call.is_stream && strikes);
        Served { call, instance: at, outcome, failed, took: took.min(timeout) }
    }

    fn end(&mut self, number: usize) {
        let Served { call, instance, outcome, took, .. } = self.run.calls[number];
        self.in_flight[call.entry][instance] -= usize::from(!call.is_stream);
        for (node, at, mut guard) in std::mem::take(&mut self.guards[number]) {
            let balancer = &self.balancers[node];
            // A provider's node does not see the time on the network.
            let observed = took - self.scenario.round_trip(self.scenario.entries[call.entry], node);
            let observed = (!call.is_stream).then(|| Duration::from_secs_f64(observed.max(0.0)));
            let change = balancer.states[at].end(
                moment(call.at + took),
                balancer.method(&call),
                &mut guard,
                outcome,
                observed,
            );
            self.run.ejections += usize::from(matches!(change, Some(CircuitChange::Ejected { .. })));
            if change.is_some() {
                self.publish_instances(moment(call.at + took));
            }
        }
    }

    /// Tells every node how many healthy instances the others have, as gossip does.
    fn publish_instances(&mut self, now: MonotonicTime) {
        let healthy = |balancer: &Balancer| {
            let own = balancer.states[..balancer.tiers.local].iter();
            own.filter(|state| state.report(now).ejection.is_none()).count().max(1) as u32
        };
        let counts: Vec<u32> = self.balancers.iter().map(healthy).collect();
        let most = *counts.iter().max().unwrap();
        for balancer in &mut self.balancers {
            for (at, target) in balancer.targets.iter().enumerate() {
                let instances = if let Target::Node(node) = *target { counts[node] } else { 1 };
                balancer.states[at].set_instances(instances);
                balancer.weights[at] = f64::from(instances) / f64::from(most);
            }
        }
    }
}

pub(super) fn run(scenario: &Scenario, policy: Policy) -> Run {
    let (mut rng, count) = (StdRng::seed_from_u64(scenario.seed), scenario.instances.len());
    let mut world = World {
        scenario,
        balancers: (0..scenario.zones.len()).map(|node| Balancer::at(node, scenario)).collect(),
        in_flight: vec![vec![0; count]; scenario.entries.len()],
        turns: scenario.entries.iter().map(|_| rng.random_range(0..count)).collect(),
        workers: scenario.instances.iter().map(|instance| vec![0.0; instance.workers]).collect(),
        guards: Vec::new(),
        run: Run::default(),
        rng,
    };
    world.publish_instances(MonotonicTime::default());
    let mut endings = BinaryHeap::new();
    for (number, call) in scenario.calls().into_iter().enumerate() {
        while let Some(&Reverse((at, ended))) = endings.peek()
            && at <= moment(call.at)
        {
            endings.pop();
            world.end(ended);
        }
        let instance = world.choose(policy, &call);
        world.in_flight[call.entry][instance] += usize::from(!call.is_stream);
        let served = world.serve(call, instance);
        endings.push(Reverse((moment(call.at + served.took), number)));
        world.run.calls.push(served);
    }
    world.run
}

impl Run {
    /// The share of the calls that began `during` some time for which `test` holds.
    pub(super) fn share(&self, during: std::ops::Range<f64>, test: impl Fn(&Served) -> bool) -> f64 {
        let calls = self.calls.iter().filter(|call| during.contains(&call.call.at));
        calls.clone().filter(|call| test(call)).count() as f64 / calls.count() as f64
    }

    pub(super) fn failed(&self) -> f64 {
        self.share(0.0..f64::MAX, |call| call.failed)
    }

    /// Of unary calls that could succeed somewhere. One that fails counts as timed out, or failing would be the fastest way.
    pub(super) fn p99(&self, timeout: f64) -> f64 {
        let calls = self
            .calls
            .iter()
            .filter(|call| !call.call.is_stream && !call.call.is_bad && call.call.at > COLD_START);
        let mut times: Vec<f64> = calls.map(|call| if call.failed { timeout } else { call.took }).collect();
        let rank = times.len() * 99 / 100;
        *times.select_nth_unstable_by(rank, f64::total_cmp).1
    }
}
