//! Observations of a run: what each process sees, what must never happen, and counters.

use crate::{
    links::Traffic,
    tail::Happening,
    world::{Process, World},
};
use p2p_gossip::engine::Event;
use p2p_proto::v1::MemberState;
use p2p_types::{Epoch, NodeId};
use std::collections::BTreeMap;

/// Counters of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Members shown as down although they were running, reachable and not stalled.
    pub false_downs: u64,
    /// The false downs whose member is at the same site as the node that shows it.
    pub false_downs_at_site: u64,
    /// Members shown as down during a stall, although they were running and reachable.
    pub stalled_downs: u64,
    /// Identities renewed because others had declared them down.
    pub renewals: u64,
    pub refused: u64,
    pub dials: u64,
    pub events: u64,
}

/// The number of the process with this name.
pub fn number(node: &NodeId) -> usize {
    node.as_str()[1..].parse().expect("n and a number")
}

impl World {
    /// A hash of everything that has happened and of every byte that was sent.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    pub fn running(&self) -> impl Iterator<Item = (usize, &Process)> {
        self.processes.iter().enumerate().filter(|(_, process)| process.running)
    }

    /// The state of process `of` in the view of process `index`.
    pub fn state(&self, index: usize, of: usize) -> Option<MemberState> {
        self.processes[index].engine.members().get(&self.processes[of].node).map(|member| member.state)
    }

    /// The number of running processes that see `of` in `state`.
    pub fn seen(&self, of: usize, state: MemberState) -> usize {
        self.running().filter(|(index, _)| *index != of && self.state(*index, of) == Some(state)).count()
    }

    /// The number of members that a process sees alive with their present records.
    pub fn alive(&self, index: usize) -> usize {
        self.processes[index].engine.members().values().filter(|member| member.serves()).count()
    }

    pub fn running_count(&self) -> usize {
        self.running().count()
    }

    /// Whether every running process sees exactly the running ones as alive, and all hold the same records.
    pub fn agrees(&mut self) -> Result<(), String> {
        let count = self.running_count();
        let mut first = None;
        for index in 0..self.processes.len() {
            if !self.processes[index].running {
                continue;
            }
            let alive = self.alive(index);
            if alive != count {
                return Err(format!("n{index} sees {alive} of {count} alive"));
            }
            let hash = self.processes[index].engine.records_hash();
            if *first.get_or_insert(hash) != hash {
                return Err(format!("n{index} holds other records"));
            }
        }
        Ok(())
    }

    /// The traffic sent by all processes so far.
    pub fn traffic(&self) -> Traffic {
        let mut all = Traffic::default();
        for process in &self.processes {
            all.frames += process.sent.frames;
            all.bytes += process.sent.bytes;
        }
        all
    }

    /// The epochs that each process shows, for comparison with later ones.
    pub fn epochs(&self) -> Vec<BTreeMap<NodeId, Epoch>> {
        let of = |process: &Process| {
            process.engine.members().iter().map(|(node, member)| (node.clone(), member.epoch)).collect()
        };
        self.processes.iter().map(of).collect()
    }
    pub(super) fn happened(&mut self, index: usize, event: Event) {
        self.tally.events += 1;
        self.mark(30, index, 0);
        match &event {
            Event::Member { node, to: MemberState::Down, .. } => {
                let own = &self.processes[index];
                let other = &self.processes[number(node)];
                let lives = other.running && other.island == own.island;
                let stalled = other.stalled > self.now;
                self.tally.false_downs += u64::from(lives && !stalled);
                self.tally.false_downs_at_site += u64::from(lives && !stalled && other.site == own.site);
                self.tally.stalled_downs += u64::from(lives && stalled);
            }
            Event::Renewed => self.tally.renewals += 1,
            Event::Overflow => panic!("n{index} has dropped effects or events"),
            Event::DuplicateNode => panic!("n{index} sees another holder of its id, and there is none"),
            Event::Refused { refusal, .. } => panic!("n{index} refuses what honest nodes sent: {refusal}"),
            Event::Member { .. }
            | Event::RevocationsRefused { .. }
            | Event::RevocationsReissued
            | Event::Evicted
            | Event::Readmitted
            | Event::NotGranted { .. }
            | Event::Evidence(_)
            | Event::EpochRaised { .. } => {}
        }
        self.record(Happening::Event { own: index, event: Box::new(event) });
    }

    pub(super) fn mark(&mut self, code: u64, from: usize, to: usize) {
        let time = u64::try_from(self.now.elapsed().as_nanos()).expect("a short run");
        for word in [time, code, from as u64, to as u64] {
            self.mix(word);
        }
    }

    /// Mixes `word` into the fingerprint.
    pub(super) fn mix(&mut self, word: u64) {
        self.fingerprint = (self.fingerprint ^ word).wrapping_mul(0x0100_0000_01b3).rotate_left(23);
    }

    /// Records it in case the run fails.
    pub fn record(&mut self, happening: Happening) {
        self.tail.push(self.now.elapsed(), happening);
    }
}
