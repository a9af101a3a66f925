//! Processes that run engines in virtual time: one seeded generator, one ordered queue, no clock. The same seed gives the
//! same run, byte for byte; [`World::fingerprint`] distinguishes different runs. `links` simulates the network.

use crate::{
    keyring::{Opened, SimKeyring, cluster, once, records, short_hash},
    links::{Links, Traffic},
    queue::Queue,
    tail::{Happening, Tail},
    view::{Tally, number},
};
use p2p_gossip::{
    engine::{Effect, Engine, EngineConfig, IntervalSettings, hello, negotiate},
    membership::{Life, LifeId},
};
use p2p_proto::v1::{GossipMessage, MemberState, gossip_message::Kind};
use p2p_types::{Epoch, MonotonicTime, NodeId};
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

/// The wall-clock time at which virtual time starts.
pub const START_MS: u64 = 1_800_000_000_000;
/// The number of pieces of evidence that a node keeps. Nobody reads them here.
const EVIDENCE: usize = 16;
/// The number of inputs to one node at a single moment above which it is assumed to be in an endless loop.
const INPUTS_PER_MOMENT: u32 = 100_000;

/// TCP tries once a second until a dial times out.
const CONNECT_RETRIES: u32 = 5;

/// A running or stopped process.
pub struct Process {
    pub engine: Engine,
    pub node: NodeId,
    pub address: SocketAddr,
    pub running: bool,
    /// Whether its host still answers once the process has stopped, so that dials are refused instead of timing out.
    pub refuses: bool,
    /// Processes on different islands cannot reach each other.
    pub island: u8,
    /// Processes of one site share a network.
    pub site: u8,
    /// The time until which it does nothing. Inputs wait until then.
    pub stalled: MonotonicTime,
    /// The error of its wall clock, in ms.
    pub clock: i64,
    pub sent: Traffic,
    wake: Option<MonotonicTime>,
    inputs: (MonotonicTime, u32),
}

#[derive(Clone)]
enum Input {
    /// The timer set for this moment, unless another one was set since.
    Wake(MonotonicTime),
    Message {
        from: usize,
        message: Box<Kind>,
    },
    Connected {
        with: usize,
    },
    Refused {
        node: NodeId,
    },
    /// TCP repeats its attempt to connect, this many more times.
    Connecting {
        to: usize,
        retries: u32,
    },
}

/// How long a process is busy with its work. Its other inputs wait meanwhile.
#[derive(Clone, Copy, Default)]
pub struct Costs {
    pub input: Duration,
    /// At each end.
    pub handshake: Duration,
}

pub struct World {
    pub now: MonotonicTime,
    pub processes: Vec<Process>,
    pub links: Links,
    pub costs: Costs,
    /// The interval between exchanges for nodes that are started from now on.
    pub interval: Duration,
    pub services: usize,
    pub tally: Tally,
    pub relays: crate::relays::Relays,
    seed: u64,
    rng: StdRng,
    queue: Queue<(usize, Input)>,
    pub(super) opened: Arc<Opened>,
    listeners: HashMap<SocketAddr, usize>,
    /// A buffer with the last message that was sent.
    encoded: Vec<u8>,
    pub(super) fingerprint: u64,
    pub(super) tail: Tail,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "seed {}, at {:?}; its faults and last events:\n{}",
                self.seed,
                self.now.elapsed(),
                self.tail
            );
        }
    }
}

fn label_and_code(kind: &Kind) -> (&'static str, u64) {
    match kind {
        Kind::Hello(_) => ("hello", 1),
        Kind::Membership(_) => ("membership", 2),
        Kind::States(_) => ("states", 3),
        Kind::Digest(_) => ("digest", 4),
        Kind::StatesRequest(_) => ("states request", 5),
        Kind::Revocations(_) => ("revocations", 6),
        Kind::RevocationPositions(_) => ("positions", 7),
        Kind::TrustBundle(_) => ("trust bundle", 8),
        Kind::Accusation(_) => ("accusation", 9),
        Kind::MemberList(_) => ("member list", 10),
        Kind::Policy(_) => ("policy", 11),
    }
}

impl World {
    pub fn new(seed: u64) -> Self {
        Self {
            now: MonotonicTime::default(),
            processes: Vec::new(),
            links: Links::new(),
            costs: Costs::default(),
            interval: Duration::from_secs(5),
            services: 1,
            tally: Tally::default(),
            relays: Default::default(),
            seed,
            rng: StdRng::seed_from_u64(seed),
            queue: Queue::new(),
            opened: Arc::default(),
            listeners: HashMap::new(),
            encoded: Vec::new(),
            fingerprint: 0,
            tail: Tail::default(),
        }
    }

    /// `count` nodes that start at once, with the first one as everybody's seed.
    pub fn of(count: usize, seed: u64) -> Self {
        let mut world = Self::new(seed);
        for _ in 0..count {
            world.start_new();
        }
        world
    }

    pub fn rng(&mut self) -> &mut StdRng {
        &mut self.rng
    }

    /// Starts one more node.
    pub fn start_new(&mut self) -> usize {
        let number = self.processes.len();
        let address = SocketAddr::from(([10, 0, (number / 250) as u8, (number % 250) as u8 + 1], 7946));
        let own: LifeId = Life {
            node: format!("n{number}").parse().expect("a node id"),
            epoch: Epoch(self.unix_ms(0)),
            generation: 0,
            instance: number as u32,
            address,
        }
        .into();
        let (engine, node) = (self.engine(&own), own.node.clone());
        self.processes.push(Process {
            engine,
            node,
            address,
            running: true,
            refuses: true,
            island: 0,
            site: 0,
            stalled: MonotonicTime::default(),
            clock: 0,
            sent: Traffic::default(),
            wake: None,
            inputs: (MonotonicTime::default(), 0),
        });
        self.listeners.insert(address, number);
        self.publish(number, 0);
        number
    }

    /// Drops everything in flight, and lets every node continue with what it knows.
    pub(super) fn begin_anew(&mut self) {
        (self.queue, self.links) = (Queue::new(), Links::new());
        for index in 0..self.processes.len() {
            self.processes[index].wake = None;
            self.settle(index);
        }
    }

    fn engine(&mut self, own: &LifeId) -> Engine {
        let interval = IntervalSettings::fixed(self.interval);
        let config =
            EngineConfig { keep: once, evidence: EVIDENCE, ..EngineConfig::new(cluster(), interval) };
        let keyring = Arc::new(SimKeyring { own: own.node.clone(), opened: self.opened.clone() });
        let rng = StdRng::from_rng(&mut self.rng);
        Engine::new(config, own.clone(), self.unix_ms(0), keyring, rng)
    }

    /// Restarts a stopped node, which has kept nothing but its epoch.
    pub fn restart(&mut self, index: usize) {
        let process = &self.processes[index];
        let epoch = process.engine.own().epoch.0 + 1;
        let own: LifeId = Life {
            node: process.node.clone(),
            epoch: Epoch(epoch.max(self.unix_ms(process.clock))),
            generation: 0,
            instance: self.rng.random(),
            address: process.address,
        }
        .into();
        let engine = self.engine(&own);
        let process = &mut self.processes[index];
        (process.engine, process.running, process.wake) = (engine, true, None);
        self.record(Happening::Action(format!("n{index} starts again")));
        self.publish(index, 0);
    }

    /// Kills a node's process. Its host then refuses connections, or is gone as well.
    pub fn crash(&mut self, index: usize, refuses: bool) {
        let process = &mut self.processes[index];
        (process.running, process.refuses) = (false, refuses);
        let node = process.node.clone();
        self.record(Happening::Action(format!("n{index} crashes")));
        // Peers with a connection see it break, dial again, and are refused.
        let peers: Vec<usize> =
            (0..self.processes.len()).filter(|peer| self.links.is_open(*peer, index)).collect();
        for peer in peers {
            self.links.close(peer, index);
            if refuses {
                let trip = self.there_and_back();
                self.enqueue(self.now + trip, peer, Input::Refused { node: node.clone() });
            }
        }
    }

    /// Publishes the node's records with this version.
    pub fn publish(&mut self, index: usize, version: u64) {
        let mut records = records(&self.processes[index].node, self.services, version);
        self.relays.describe(index, &mut records.node);
        self.with(index, |engine, now, unix_ms| {
            engine.publish(now, unix_ms, records).expect("own records are good");
        });
    }

    /// Passes a custom input to a node.
    pub fn with<R>(&mut self, index: usize, input: impl FnOnce(&mut Engine, MonotonicTime, u64) -> R) -> R {
        let (now, unix_ms) = (self.now, self.unix_ms(self.processes[index].clock));
        let result = input(&mut self.processes[index].engine, now, unix_ms);
        self.settle(index);
        result
    }

    pub(super) fn unix_ms(&self, clock: i64) -> u64 {
        let elapsed = u64::try_from(self.now.elapsed().as_millis()).expect("a short run");
        (START_MS + elapsed).saturating_add_signed(clock)
    }

    /// Runs until `done`, which is checked after each `step`, and returns how long that took, or `None` after `limit`.
    pub fn until(
        &mut self,
        limit: Duration,
        step: Duration,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> Option<Duration> {
        let started = self.now;
        loop {
            if done(self) {
                return Some(self.now.since(started));
            }
            if self.now.since(started) >= limit {
                return None;
            }
            self.run(step);
        }
    }

    /// Advances the time by `time`.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some((at, (to, input))) = self.queue.pop(end) {
            self.now = self.now.max(at);
            self.deliver(to, input);
        }
        self.now = end;
    }

    fn deliver(&mut self, to: usize, input: Input) {
        let process = &mut self.processes[to];
        if process.stalled > self.now {
            let until = process.stalled;
            // When it wakes, it receives everything that has arrived in the meantime, in order.
            return self.enqueue(until, to, input);
        }
        if let Input::Wake(at) = input
            && process.wake.take_if(|set| *set == at).is_none()
        {
            return;
        }
        if !process.running {
            return;
        }
        let (now, unix_ms) = (self.now, self.unix_ms(self.processes[to].clock));
        self.count_input(to);
        self.processes[to].stalled = now
            + match input {
                Input::Connected { .. } => self.costs.handshake,
                Input::Connecting { .. } => Duration::ZERO,
                Input::Wake(_) | Input::Message { .. } | Input::Refused { .. } => self.costs.input,
            };
        match input {
            Input::Wake(_) => {
                let engine = &mut self.processes[to].engine;
                if engine.next_deadline() <= now {
                    engine.tick(now);
                }
            }
            Input::Message { from, message } => {
                let peer = self.processes[from].node.clone();
                let (kind, code) = label_and_code(&message);
                self.mark(code, from, to);
                self.record(Happening::Message { kind, from, to });
                if self.processes[to].engine.receive(now, unix_ms, &peer, *message).is_err() {
                    self.tally.refused += 1;
                }
            }
            Input::Connected { with } => {
                self.mark(20, with, to);
                self.record(Happening::Met { own: to, other: with });
                self.meet(to, with);
            }
            Input::Connecting { to: target, retries } => self.connect(to, target, retries),
            Input::Refused { node } => {
                self.processes[to].engine.dial_failed(now, &node);
                self.mark(21, to, to);
                self.processes[to].engine.refused(now, &node);
                self.record(Happening::Refused { own: to, by: node });
            }
        }
        self.settle(to);
    }

    fn count_input(&mut self, to: usize) {
        let inputs = &mut self.processes[to].inputs;
        *inputs = if inputs.0 == self.now { (self.now, inputs.1 + 1) } else { (self.now, 1) };
        assert!(inputs.1 < INPUTS_PER_MOMENT, "n{to} spins: it does not let time pass");
    }

    /// Has `own` process the hello of `other`.
    fn meet(&mut self, own: usize, other: usize) {
        let (here, there) = (&self.processes[own], &self.processes[other]);
        let theirs = hello(&cluster(), there.engine.own(), there.engine.known_epoch(&here.node));
        let peer = negotiate(&cluster(), &here.node, &there.node, &theirs).expect("of one release");
        let now = self.now;
        self.processes[own].engine.connected(now, &peer);
    }

    fn settle(&mut self, index: usize) {
        let (now, unix_ms) = (self.now, self.unix_ms(self.processes[index].clock));
        self.processes[index].engine.settle(now, unix_ms);
        let mut quiet = true;
        while let Some(event) = self.processes[index].engine.next_event() {
            quiet = false;
            self.happened(index, event);
        }
        while let Some(effect) = self.processes[index].engine.next_effect() {
            match effect {
                Effect::Send { to, address, message } => self.send(index, &to, address, message),
                Effect::DialSeeds => self.dial_seeds(index),
                Effect::PersistEpoch(_) | Effect::Revoked { .. } | Effect::Banned(_) => {}
            }
        }
        while let Some(dial) = self.processes[index].engine.next_dial(now) {
            let target = number(&dial.node);
            // A stream that is open has fallen silent.
            self.links.close(index, target);
            let has_path =
                self.listeners.get(&dial.address) == Some(&target) && self.finds_path(index, target);
            self.connect(index, target, if has_path { CONNECT_RETRIES } else { 0 });
        }
        let process = &mut self.processes[index];
        if !quiet {
            let own = process.engine.members().get(&process.node);
            let epoch = process.engine.own().epoch;
            assert!(
                own.is_some_and(
                    |own| (own.state == MemberState::Alive || own.records.node.leaving) && own.epoch == epoch
                ),
                "n{index} sees itself as {own:?}"
            );
        }
        let deadline = process.engine.next_deadline();
        if process.wake.is_none_or(|wake| deadline < wake) {
            process.wake = Some(deadline);
            self.enqueue(deadline, index, Input::Wake(deadline));
        }
    }

    fn dial_seeds(&mut self, index: usize) {
        let seed = self.processes[0].address;
        if index != 0 && self.can_reach(index, 0) && self.listeners.contains_key(&seed) {
            self.dial(index, 0);
        }
        if let Some(saved) = self.saved_neighbour(index).filter(|saved| self.can_reach(index, *saved)) {
            self.dial(index, saved);
        }
    }

    pub(super) fn can_reach(&self, from: usize, to: usize) -> bool {
        let (from, to) = (&self.processes[from], &self.processes[to]);
        from.running && to.running && from.island == to.island
    }

    fn there_and_back(&mut self) -> Duration {
        self.links.trip(&mut self.rng) + self.links.trip(&mut self.rng)
    }

    /// One attempt of a dial that the engine has started.
    fn connect(&mut self, from: usize, to: usize, retries: u32) {
        let there = &self.processes[to];
        let node = there.node.clone();
        if retries == 0 {
            self.processes[from].engine.dial_failed(self.now, &node);
        } else if self.can_reach(from, to) {
            self.dial(from, to);
        } else if there.refuses && there.island == self.processes[from].island {
            let trip = self.there_and_back();
            self.enqueue(self.now + trip, from, Input::Refused { node });
        } else {
            self.enqueue(
                self.now + Duration::from_secs(1),
                from,
                Input::Connecting { to, retries: retries - 1 },
            );
        }
    }

    /// Opens a connection, unless there is one. The first frames arrive after the handshake.
    fn dial(&mut self, from: usize, to: usize) {
        if self.links.is_open(from, to) {
            return;
        }
        self.tally.dials += 1;
        let ready = self.links.open(self.now, from, to, &mut self.rng);
        self.enqueue(ready, from, Input::Connected { with: to });
        self.enqueue(ready, to, Input::Connected { with: from });
    }

    /// Sends over the open connection, or asks for a dial.
    fn send(&mut self, from: usize, to: &NodeId, address: SocketAddr, message: Kind) {
        assert_ne!(*to, self.processes[from].node, "an engine sends to itself");
        let number = number(to);
        let is_open = self.links.is_open(from, number);
        let engine = &mut self.processes[from].engine;
        if is_open {
            engine.record_message(self.now, to);
        }
        if !is_open || engine.is_stream_silent(self.now, to) {
            engine.send_after_dial(self.now, to.clone(), address, message.clone());
        }
        if !is_open {
            return;
        }
        let message = GossipMessage { kind: Some(message) };
        self.encoded.clear();
        message.encode(&mut self.encoded).expect("a Vec takes everything");
        self.mix(short_hash(&self.encoded));
        let sent = &mut self.processes[from].sent;
        sent.frames += 1;
        sent.bytes += self.encoded.len() as u64;
        if !self.can_reach(from, number) {
            // The sender waits for an acknowledgement that does not come.
            return self.links.close(from, number);
        }
        let (Some(kind), Some(arrival)) =
            (message.kind, self.links.carry(self.now, from, number, &mut self.rng))
        else {
            return;
        };
        let input = Input::Message { from, message: Box::new(kind) };
        if arrival.twice {
            self.enqueue(arrival.at, number, input.clone());
        }
        self.enqueue(arrival.at, number, input);
    }

    fn enqueue(&mut self, at: MonotonicTime, to: usize, input: Input) {
        self.queue.push(at, (to, input));
    }
}
