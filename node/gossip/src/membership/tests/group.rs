//! A few failure detectors in virtual time, with a latency of one millisecond between them.

use super::{
    super::{LifeId, Liveness, Membership},
    anybody,
};
use crate::testing::{START_MS, life, node};
use bytes::Bytes;
use p2p_types::{MonotonicTime, NodeId};
use rand::{SeedableRng, rngs::StdRng};
use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

const LATENCY: Duration = Duration::from_millis(1);

pub(super) struct Group {
    pub(super) now: MonotonicTime,
    pub(super) nodes: Vec<Membership>,
    /// Nodes that neither send nor receive.
    pub(super) muted: BTreeSet<usize>,
    in_flight: VecDeque<(MonotonicTime, usize, LifeId, Bytes)>,
}

/// The failure detector of a life that knows no others.
pub(super) fn without_members(own: LifeId) -> Membership {
    let rng = StdRng::seed_from_u64(u64::from(own.instance));
    Membership::new(own, START_MS, rng)
}

impl Group {
    /// n0, n1, …, all known to each other.
    pub(super) fn joined(count: u16) -> Self {
        let mut group = Self {
            now: MonotonicTime::default(),
            nodes: Vec::new(),
            muted: BTreeSet::new(),
            in_flight: VecDeque::new(),
        };
        for index in 0..count {
            group.join(life(&format!("n{index}"), 0, 1000 + index));
        }
        group.run(Duration::from_secs(2));
        let all = usize::from(count) - 1;
        assert!(group.nodes.iter().all(|node| node.active_count() == all), "all have joined");
        group
    }

    pub(super) fn join(&mut self, own: LifeId) {
        let mut node = without_members(own);
        if let Some(first) = self.nodes.first() {
            node.announce(self.now, first.own().clone());
        }
        self.nodes.push(node);
        self.collect();
    }

    /// The state of `name` in the view of node `index`.
    pub(super) fn sees(&self, index: usize, name: &str) -> Option<Liveness> {
        let name: NodeId = node(name);
        self.nodes[index].lives().find(|(life, _)| life.node == name).map(|(_, liveness)| liveness)
    }

    pub(super) fn renewals(&self) -> u64 {
        self.nodes.iter().map(Membership::renewals).sum()
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until `done`, but at most for `limit`. Returns the time taken.
    pub(super) fn until(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let started = self.now;
        while !done(self) {
            assert!(self.step(started + limit), "not within {limit:?}");
        }
        self.now.since(started)
    }

    /// Processes the next event, if it is due before `end`.
    fn step(&mut self, end: MonotonicTime) -> bool {
        self.collect();
        let timer = self.nodes.iter().filter_map(Membership::next_deadline).min();
        let arrival = self.in_flight.front().map(|(at, ..)| *at);
        let Some(next) = [timer, arrival].into_iter().flatten().min().filter(|next| *next <= end) else {
            return false;
        };
        self.now = self.now.max(next);
        if arrival == Some(next) {
            if let Some((_, from, to, packet)) = self.in_flight.pop_front() {
                self.deliver(from, &to, &packet);
            }
        } else {
            for node in &mut self.nodes {
                node.tick(self.now);
            }
        }
        true
    }

    fn deliver(&mut self, from: usize, to: &LifeId, packet: &[u8]) {
        let peer = self.nodes[from].own().node.clone();
        let proves = |life: &LifeId| life.address == to.address && life.node == to.node;
        let target = self.nodes.iter().position(|node| proves(node.own()));
        if let Some(target) = target.filter(|target| !self.muted.contains(target)) {
            self.nodes[target].receive(self.now, START_MS, &peer, packet, anybody).expect("a good packet");
        }
    }

    /// Puts everything that the nodes want to send in flight.
    pub(super) fn collect(&mut self) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            while let Some((to, packet)) = node.next_packet() {
                if !self.muted.contains(&index) {
                    self.in_flight.push_back((self.now + LATENCY, index, to, packet));
                }
            }
        }
    }
}
