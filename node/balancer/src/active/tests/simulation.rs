//! Failovers of a database on three hosts, as entry nodes see them that restart and get delayed records. A tick is one health
//! interval.

use super::{Choice, Status, decide, instance, observation};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

const HOSTS: usize = 3;
const ENTRY_NODES: usize = 4;
/// The ticks until a silent host is declared down.
const DETECTION: usize = 10;
/// The most ticks by which a record is late.
const DELAY_MAX: usize = 3;
/// The ticks within which every entry node learns of an event.
const SETTLING: usize = 15;

#[derive(Clone, Copy, Default)]
struct Host {
    is_primary: bool,
    /// For how many ticks it has been off or cut off.
    silent_for: Option<usize>,
    /// For how many ticks it has seen another healthy instance beside its own.
    together_for: usize,
}

/// A host as the cluster sees it.
#[derive(Clone)]
struct Record {
    status: Status,
    healthy_together: Vec<usize>,
}

#[derive(Clone, Default)]
struct EntryNode {
    choice: Option<Choice>,
    /// For each host, the tick of the latest record that has arrived.
    received: [usize; HOSTS],
    /// For each host, the tick until which the node has no record, after a restart.
    unknown_until: [usize; HOSTS],
}

impl EntryNode {
    fn active(&self) -> Option<usize> {
        let choice = self.choice.as_ref()?;
        (0..HOSTS).find(|host| instance(*host) == choice.active)
    }

    fn follow(&mut self, history: &[Vec<Record>], rng: &mut StdRng) {
        let now = history.len() - 1;
        let restarts = rng.random_bool(0.02);
        let mut statuses = Vec::new();
        let mut together = Vec::new();
        for (host, _) in history[now].iter().enumerate() {
            if restarts {
                self.unknown_until[host] = now + rng.random_range(0..=DELAY_MAX);
            }
            let arrived = now.saturating_sub(rng.random_range(0..=DELAY_MAX));
            self.received[host] = self.received[host].max(arrived);
            if now < self.unknown_until[host] {
                statuses.push(Status::Unknown);
                continue;
            }
            let record = &history[self.received[host]][host];
            statuses.push(record.status);
            if self.active() == Some(host) {
                together.clone_from(&record.healthy_together);
            }
        }
        decide(&mut self.choice, &observation(&statuses, &together));
    }
}

struct World {
    seed: u64,
    rng: StdRng,
    hosts: [Host; HOSTS],
    /// The host that was promoted last.
    primary: usize,
    history: Vec<Vec<Record>>,
    entry_nodes: Vec<EntryNode>,
}

impl World {
    fn new(seed: u64) -> Self {
        let standby = Record { status: Status::Failing, healthy_together: Vec::new() };
        Self {
            seed,
            rng: StdRng::seed_from_u64(seed),
            hosts: [Host::default(); HOSTS],
            primary: 0,
            history: vec![vec![standby; HOSTS]],
            entry_nodes: vec![EntryNode::default(); ENTRY_NODES],
        }
    }

    fn publish(&mut self) {
        let before = self.history.last().unwrap().clone();
        let mut records = before.clone();
        for (index, host) in self.hosts.iter_mut().enumerate() {
            let record = &mut records[index];
            if let Some(ticks) = &mut host.silent_for {
                *ticks += 1;
                if *ticks > DETECTION {
                    record.status = Status::Away;
                }
                continue;
            }
            record.status = if host.is_primary { Status::Healthy } else { Status::Failing };
            let healthy: Vec<_> = (0..HOSTS)
                .filter(|other| *other == index || before[*other].status == Status::Healthy)
                .collect();
            host.together_for = if host.is_primary && healthy.len() > 1 { host.together_for + 1 } else { 0 };
            record.healthy_together = if host.together_for > 2 { healthy } else { Vec::new() };
        }
        self.history.push(records);
    }

    /// Lets `ticks` pass. An entry node may only ever move to the latest primary.
    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.publish();
            for entry_node in &mut self.entry_nodes {
                let before = entry_node.active();
                entry_node.follow(&self.history, &mut self.rng);
                let after = entry_node.active();
                assert!(after == before || after == Some(self.primary), "seed {}: went back", self.seed);
            }
        }
    }

    fn run_up_to(&mut self, most: usize) {
        let ticks = self.rng.random_range(0..=most);
        self.run(ticks);
    }

    /// Waits until everybody must have moved to the latest primary.
    fn settle(&mut self) {
        self.run(DETECTION + SETTLING);
        for entry_node in &self.entry_nodes {
            assert_eq!(entry_node.active(), Some(self.primary), "seed {}", self.seed);
        }
    }

    fn promote(&mut self, host: usize) {
        self.hosts[host].is_primary = true;
        self.primary = host;
        self.settle();
    }

    /// The primary is lost and replaced, and returns as a second primary.
    fn fail_over(&mut self, successor: usize) {
        let old = self.primary;
        self.hosts[old].silent_for = Some(0);
        self.run_up_to(2 * DETECTION);
        self.promote(successor);
        self.hosts[old].silent_for = None;
        // After a reboot, unlike after a partition, its check fails until the database has started.
        if self.rng.random() {
            self.hosts[old].is_primary = false;
            self.run_up_to(5);
            self.hosts[old].is_primary = true;
        }
        self.settle();
    }

    /// The primary fails its check for a while, or is out of reach.
    fn interrupt(&mut self) {
        let before = self.hosts[self.primary];
        if self.rng.random() {
            self.hosts[self.primary].is_primary = false;
        } else {
            self.hosts[self.primary].silent_for = Some(0);
        }
        self.run_up_to(2 * DETECTION);
        self.hosts[self.primary] = before;
        self.settle();
    }
}

#[test]
fn entry_nodes_follow_each_promotion_and_never_go_back() {
    for seed in 0..40 {
        let mut world = World::new(seed);
        world.promote(0);
        for _ in 0..6 {
            let old = world.primary;
            let successor = (old + world.rng.random_range(1..HOSTS)) % HOSTS;
            if world.rng.random_bool(0.3) {
                world.hosts[old].is_primary = false;
                world.run_up_to(3);
                world.promote(successor);
            } else {
                world.fail_over(successor);
            }
            world.interrupt();
            // The operator makes the old primary a standby.
            world.hosts[old].is_primary = false;
            world.settle();
        }
    }
}
