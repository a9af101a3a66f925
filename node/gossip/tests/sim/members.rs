//! Generated histories of joins, stops, crashes, retirements, lost disks and partitions, against a model: a node expects exactly
//! the permanent members of which it has seen a start that nobody has retired. n0 is the coordinator.

use crate::{
    converges,
    keyring::{cluster, records},
    revoked, secs,
    view::number,
    world::World,
};
use p2p_gossip::{
    engine::{Engine, expectations::Expectations, expected::ExpectedMembers, retirement::Retirements},
    revocation::Notice,
};
use p2p_proto::v1::{MemberState, RevocationBody};
use p2p_types::{Epoch, NodeId, Role, SpiffeId};
use prost::Message as _;
use rand::RngExt as _;
use std::collections::{BTreeMap, BTreeSet};

const HOSTS_MAX: usize = 9;

/// What a host keeps on its disk.
struct Host {
    expected: Expectations,
    /// The model of that: the last start of each permanent member that it has seen.
    seen: BTreeMap<usize, Epoch>,
}

impl Host {
    fn new() -> Self {
        Self { expected: Expectations::new(ExpectedMembers::new(), 0), seen: BTreeMap::new() }
    }
}

struct History {
    world: World,
    hosts: Vec<Host>,
    retirements: Retirements,
    /// The model: the last start of each member that was retired.
    retired: BTreeMap<usize, Epoch>,
}

fn is_ephemeral(index: usize) -> bool {
    index % 4 == 3
}

fn signed(engine: &Engine) -> impl Fn(&NodeId, Epoch) -> bool + use<> {
    let segments = engine.revocation_segments();
    let entries = segments
        .iter()
        .flat_map(|segment| RevocationBody::decode(&*segment.body).expect("a signed body").entries);
    let notices: Vec<_> = entries.filter_map(|entry| Notice::of(&entry)).collect();
    move |node, epoch| {
        notices
            .iter()
            .any(|notice| matches!(notice, Notice::Retire(name, last) if name == node && epoch <= *last))
    }
}

impl History {
    fn publish(&mut self, index: usize, leaving: bool, retired: bool) {
        let mut own = records(&self.world.processes[index].node, 1, 0);
        own.node.ephemeral = Some(is_ephemeral(index));
        own.node.leaving = leaving;
        own.node.retired = retired;
        self.world
            .with(index, |engine, now, unix_ms| engine.publish(now, unix_ms, own).expect("a valid record"));
    }

    fn join(&mut self) {
        let index = self.world.start_new();
        self.hosts.push(Host::new());
        self.publish(index, false, false);
    }

    fn start(&mut self, index: usize, has_disk: bool) {
        if has_disk {
            let saved = self.hosts[index].expected.to_save(&self.world.processes[index].node);
            self.hosts[index].expected = Expectations::new(saved, self.world.unix_ms(0));
            revoked::restart(&mut self.world, index);
        } else {
            self.hosts[index] = Host::new();
            self.world.restart(index);
        }
        self.publish(index, false, false);
    }

    fn stop(&mut self, index: usize, retired: bool) {
        self.publish(index, true, retired);
        self.run(2);
        self.world.with(index, |engine, now, _| engine.leave(now));
        self.world.crash(index, true);
    }

    fn sign(&mut self, notice: &Notice) {
        let id = SpiffeId::new(cluster(), Role::Coordinator, self.world.processes[0].node.clone());
        self.world.with(0, |engine, now, unix_ms| {
            let made = engine
                .revoke(unix_ms, vec![notice.entry(0)], &[id.to_string().into()])
                .expect("a coordinator");
            engine.push_revocations(now, made);
        });
    }

    /// As `p2pctl cluster forget`, which also retires a member that is only cut off.
    fn forget(&mut self, index: usize) {
        let reachable = (0..self.hosts.len()).filter(|other| self.world.can_reach(0, *other));
        if let Some(last) = reachable.filter_map(|other| self.hosts[other].seen.get(&index).copied()).max() {
            self.sign(&Notice::Retire(self.world.processes[index].node.clone(), last));
            self.retired.entry(index).and_modify(|known| *known = last.max(*known)).or_insert(last);
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.run(secs(1));
            let now = self.world.now;
            let unix_ms = self.world.unix_ms(0);
            for index in Vec::from_iter(self.world.running().map(|(index, _)| index)) {
                let engine = &mut self.world.processes[index].engine;
                let view = engine.view().clone();
                let is_signed = signed(engine);
                let host = &mut self.hosts[index];
                host.expected.update_from(&view, unix_ms, &is_signed);
                for (node, member) in view.members.iter().filter(|(node, _)| !is_ephemeral(number(node))) {
                    let last = host.seen.entry(number(node)).or_insert(member.epoch);
                    *last = member.epoch.max(*last);
                }
                if index == 0 {
                    self.retirements.due(now, &view, is_signed).iter().for_each(|notice| self.sign(notice));
                }
            }
        }
    }

    fn step(&mut self) {
        let count = self.hosts.len();
        let index = self.world.rng().random_range(0..count);
        let is_running = self.world.processes[index].running;
        let at_coordinator = self.world.state(0, index).filter(|_| self.world.processes[0].running);
        let is_served = at_coordinator == Some(MemberState::Alive) && self.world.can_reach(0, index);
        match self.world.rng().random_range(0..12) {
            0 if count < HOSTS_MAX => self.join(),
            1 | 2 if is_running => self.stop(index, false),
            3 if is_running => self.world.crash(index, index % 2 == 0),
            // A second retirement of one name is signed only after an hour.
            4 | 5 if index != 0 && is_served && !self.retired.contains_key(&index) => {
                self.stop(index, true);
                self.run(20);
                self.retired.insert(index, self.world.processes[index].engine.own().epoch);
            }
            6 | 7 if self.world.processes[0].running && !is_served && index != 0 => self.forget(index),
            8 => self.world.processes[index].island ^= 1,
            9 => {
                // A power cut, after which only the coordinator boots at once.
                Vec::from_iter(self.world.running().map(|(index, _)| index))
                    .into_iter()
                    .for_each(|index| self.world.crash(index, false));
                self.start(0, true);
            }
            10 if !is_running && index != 0 => self.start(index, false),
            _ if !is_running => self.start(index, true),
            _ => {}
        }
        let seconds = self.world.rng().random_range(1..20);
        self.run(seconds);
    }

    fn meet(&mut self) {
        self.world.processes.iter_mut().for_each(|process| process.island = 0);
        for index in 0..self.hosts.len() {
            if !self.world.processes[index].running && (index == 0 || self.world.rng().random_bool(0.5)) {
                self.start(index, true);
            }
        }
        self.run(90);
        converges(&mut self.world, secs(120));
        self.run(1);
    }

    /// Returns how many expected members are not running.
    fn check(&self) -> usize {
        let mut missing = 0;
        for (index, process) in self.world.running() {
            let host = &self.hosts[index];
            let expected: BTreeSet<_> = host.expected.to_save(&process.node).keys().map(number).collect();
            let seen = host
                .seen
                .iter()
                .filter(|(other, last)| **other != index && Some(*last) > self.retired.get(other));
            assert_eq!(expected, seen.map(|(other, _)| *other).collect(), "at n{index}");
            let running = self.world.running().filter(|(other, _)| *other != index && !is_ephemeral(*other));
            let running: BTreeSet<_> = running.map(|(other, _)| other).collect();
            assert!(expected.is_superset(&running), "n{index} would not miss one of {running:?}");
            missing += expected.len() - running.len();
        }
        missing
    }
}

#[test]
fn each_node_expects_the_permanent_members_that_nobody_has_retired() {
    let mut missing = 0;
    let mut retired = 0;
    for seed in 0..100 {
        let mut history = History {
            world: World::new(seed),
            hosts: Vec::new(),
            retirements: Retirements::default(),
            retired: BTreeMap::new(),
        };
        (0..5).for_each(|_| history.join());
        history.run(10);
        for _ in 0..3 {
            (0..15).for_each(|_| history.step());
            history.meet();
            missing += history.check();
        }
        retired += history.retired.len();
    }
    assert!(
        missing > 100 && retired > 100,
        "the histories are too tame: {missing} missing, {retired} retired"
    );
}
