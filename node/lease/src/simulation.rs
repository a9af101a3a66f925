//! Several deploys of one service with their nodes, in virtual time. `LEASE_SEEDS=FIRST..END` chooses the seeds.
//!
//! Records arrive late, and requests and responses get lost or arrive late. Hosts are cut off, nodes restart or crash, p2pctl is
//! killed, and admins drain. A deploy that fails is rolled back. The invariants are those of `docs/design/deploys.md`.

use crate::{
    Competitors, Effect, LEASE_TTL, Lease, LeaseTable, Presence, Request, Stage, Start, Step, Subject, Turn,
    competitors::ABSENCE_MAX,
};
use p2p_proto::v1::{DeployLease, LeaseAction, LeasePhase, LeaseResponse};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(250);
/// Times are in ticks.
const SECOND: u32 = 4;
const TTL: u32 = 15 * SECOND;
/// The default of `--wait`.
const WAIT: u32 = 120 * SECOND;
const FAULTS_END: u32 = 40 * SECOND;
const HOSTS: usize = 3;
const API: &str = "api";

/// An error says which invariant is broken.
type Checked = Result<(), &'static str>;

fn require(holds: bool, invariant: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(invariant) }
}

#[derive(Default)]
struct Host {
    table: LeaseTable,
    /// When its node stopped, and when it starts again.
    outage: Option<(u32, u32)>,
    started: u32,
    cut_until: u32,
    /// Its record at each tick.
    records: Vec<Vec<DeployLease>>,
    /// The tick of the record that it has of each host.
    copies: [Option<usize>; HOSTS],
    /// The number of the event that has stored a drain.
    stored_drain: Option<u32>,
    /// The failed leases that it must publish, with the tick of the failure.
    failures: Vec<(u64, u32)>,
}

/// What p2pctl does next.
#[derive(Clone, Copy, PartialEq)]
enum Task {
    Claim,
    Drain,
    StartCommand,
    Yield,
    EndDrain,
    Judge,
    End,
    Gone,
}

struct Deploy {
    id: u64,
    host: usize,
    is_bad: bool,
    is_rollback: bool,
    step: Step,
    task: Task,
    /// When the task is due, or when p2pctl has gone.
    due: u32,
    first_response: Option<u32>,
    /// The number of the event that has last created its lease.
    claimed: u32,
}

struct World {
    rng: SmallRng,
    epoch: Instant,
    tick: u32,
    /// Orders claims and stored drains within a tick.
    events: u32,
    hosts: [Host; HOSTS],
    deploys: Vec<Deploy>,
    /// Requests that arrive late: the tick, the deploy and the request.
    late: Vec<(u32, usize, LeaseAction, LeasePhase)>,
    /// If the only fault is one short blip, no two commands may overlap.
    has_only_blip: bool,
}

impl World {
    fn run(seed: u64) -> Checked {
        let mut world = Self {
            rng: SmallRng::seed_from_u64(seed),
            epoch: Instant::now(),
            tick: 0,
            events: 0,
            hosts: Default::default(),
            deploys: Vec::new(),
            late: Vec::new(),
            has_only_blip: seed.is_multiple_of(4),
        };
        let latest_start = world.rng.random_range(1..15 * SECOND);
        for index in 0..world.rng.random_range(2..=4) {
            let due = 2 * SECOND + world.rng.random_range(0..latest_start);
            world.add_deploy(index % HOSTS, due, false);
        }
        while world
            .deploys
            .iter()
            .any(|deploy| deploy.task != Task::Gone || world.tick < deploy.due + 2 * TTL)
        {
            require(world.tick < 600 * SECOND, "every deploy ends")?;
            world.inject_faults();
            world.run_nodes()?;
            for index in 0..world.deploys.len() {
                world.run_deploy(index)?;
            }
            world.tick += 1;
        }
        Ok(())
    }

    fn now(&self) -> Instant {
        self.epoch + TICK * self.tick
    }

    fn add_deploy(&mut self, host: usize, due: u32, is_rollback: bool) {
        self.deploys.push(Deploy {
            id: self.rng.random(),
            host,
            is_bad: !is_rollback && self.rng.random_bool(0.4),
            is_rollback,
            step: Step::default(),
            task: Task::Claim,
            due,
            first_response: None,
            claimed: 0,
        });
    }

    fn inject_faults(&mut self) {
        let (tick, host) = (self.tick, &mut self.hosts[self.rng.random_range(0..HOSTS)]);
        if self.has_only_blip {
            if tick == 2 * SECOND {
                host.cut_until = tick + self.rng.random_range(0..10 * SECOND);
            }
            return;
        }
        if tick >= FAULTS_END || host.outage.is_some() {
            return;
        }
        match self.rng.random_range(0..200) {
            0 | 1 => host.cut_until = tick + self.rng.random_range(1..25 * SECOND),
            2 | 3 => host.outage = Some((tick, tick + self.rng.random_range(1..30 * SECOND))),
            4 => {
                host.outage = Some((tick, tick + self.rng.random_range(1..30 * SECOND)));
                host.table = LeaseTable::default();
                host.failures.clear();
            }
            5 => {
                let index = self.rng.random_range(0..self.deploys.len());
                let deploy = &mut self.deploys[index];
                if deploy.task != Task::Gone {
                    (deploy.task, deploy.due) = (Task::Gone, tick);
                }
            }
            6 | 7 => {
                // An admin enables the instance, and drains it anew.
                self.events += 1;
                host.stored_drain = Some(self.events);
                host.table.record_state_change(API);
            }
            _ => {}
        }
    }

    fn are_in_touch(&self, one: usize, other: usize) -> bool {
        [one, other]
            .iter()
            .all(|&at| self.hosts[at].outage.is_none() && self.hosts[at].cut_until <= self.tick)
    }

    fn run_nodes(&mut self) -> Checked {
        let (tick, now) = (self.tick, self.now());
        for host in &mut self.hosts {
            if host.outage.is_some_and(|(_, end)| end <= tick) {
                let resume = |old: &Lease| {
                    Lease::new(old.subject.clone(), old.published, old.older_drains.clone(), now)
                };
                host.table = LeaseTable::resume(host.table.leases().iter().map(resume).collect(), now);
                (host.outage, host.started, host.copies) = (None, tick, [None; HOSTS]);
            }
            if host.outage.is_none() {
                host.table.expire(now);
            }
            let record = host.table.covering(API, API);
            for &(id, at) in &host.failures {
                let is_published = record.iter().any(|lease| lease.id == id);
                require(is_published || tick >= at + TTL, "3: a failure stays published")?;
            }
            for lease in record.iter().filter(|lease| lease.phase() == LeasePhase::Draining) {
                let is_abandoned = self.deploys.iter().any(|deploy| {
                    let since = deploy.due.max(host.started);
                    deploy.id == lease.id && deploy.task == Task::Gone && tick >= since + 20 * SECOND
                });
                require(!is_abandoned || host.outage.is_some(), "4: nothing stays drained")?;
            }
            host.records.push(record);
        }
        for (from, to) in (0..HOSTS).flat_map(|from| (0..HOSTS).map(move |to| (from, to))) {
            if from != to && self.are_in_touch(from, to) {
                let copy = (self.hosts[from].records.len() - 1).checked_sub(self.rng.random_range(0..3));
                self.hosts[to].copies[from] = self.hosts[to].copies[from].max(copy);
            }
        }
        for (_, index, action, reached) in self.late.extract_if(.., |late| late.0 <= tick).collect::<Vec<_>>()
        {
            self.serve(index, action, reached)?;
        }
        Ok(())
    }

    /// The other hosts that the node `at` knows, with their leases.
    fn view(&self, at: usize) -> Vec<(usize, Presence, &[DeployLease])> {
        let mut view = Vec::new();
        for (other, host) in self.hosts.iter().enumerate() {
            let Some(copy) = self.hosts[at].copies[other] else { continue };
            let absence = host.outage.map(|(since, _)| Presence::Absent(TICK * (self.tick - since)));
            view.push((other, absence.unwrap_or(Presence::Present), &host.records[copy][..]));
        }
        view
    }

    /// What the node of a deploy does with a request.
    fn serve(
        &mut self,
        index: usize,
        action: LeaseAction,
        reached: LeasePhase,
    ) -> Result<Option<LeaseResponse>, &'static str> {
        let (id, at, now) = (self.deploys[index].id, self.deploys[index].host, self.now());
        if self.hosts[at].outage.is_some() {
            return Ok(None);
        }
        let mut competitors = Competitors::default();
        let mut local = self.hosts[at].table.covering(API, API);
        local.retain(|lease| lease.id != id);
        competitors.add_local("here", &local);
        for (other, presence, leases) in self.view(at) {
            competitors.add_host("there", presence, leases);
            competitors.has_silent_host |= action == LeaseAction::Claim
                && presence == Presence::Present
                && !self.are_in_touch(at, other);
        }
        let host = &mut self.hosts[at];
        let names = vec![API.to_owned()];
        let subject = Subject { upstreams: names.iter().cloned().collect(), names, ..Subject::default() };
        let drained = host.stored_drain.iter().map(|_| API.to_owned()).collect();
        let request = Request { id, action, reached, subject, drained };
        let is_new = host.table.renew(&request, &competitors, now);
        let outcome = host.table.act(&request, &competitors, now);
        self.events += 1;
        if is_new {
            self.deploys[index].claimed = self.events;
        }
        if let Some(Effect::Enable(upstreams)) = &outcome.effect {
            let is_older = host.stored_drain.is_some_and(|event| event < self.deploys[index].claimed);
            require(upstreams.contains(API) == is_older, "a deploy ends exactly the older drains")?;
            host.stored_drain.take_if(|_| is_older);
            host.table.record_state_change(API);
        }
        if outcome.effect == Some(Effect::StoreDrain) && host.stored_drain.is_none() {
            host.stored_drain = Some(self.events);
        }
        let is_held = local.iter().any(|lease| lease.phase() != LeasePhase::Failed);
        if matches!(action, LeaseAction::Fail | LeaseAction::FailAndDrain) && !is_held {
            host.failures.push((id, self.tick));
        }
        if is_new && !local.is_empty() {
            require(outcome.lease.is_some_and(|lease| lease.ticket == 0), "3: a repair goes first")?;
        }
        Ok(Some(LeaseResponse {
            phase: outcome.lease.unwrap_or_default().phase,
            is_new,
            has_turn: outcome.has_turn,
            rivals: competitors.rivals(outcome.lease),
            ..LeaseResponse::default()
        }))
    }

    /// Sends a request of a deploy. Returns the response, if one arrives.
    fn send(&mut self, index: usize, action: LeaseAction) -> Result<Option<LeaseResponse>, &'static str> {
        let reached = self.deploys[index].step.reached_phase();
        // Every other deploy goes through a coordinator, and so shares the blips of its host.
        let at = self.deploys[index].host;
        if !self.has_only_blip && index % 2 == 1 && !self.are_in_touch(at, at) {
            return Ok(None);
        }
        match self.rng.random_range(0..if self.has_only_blip { 1 } else { 40 }) {
            1 => Ok(None),
            2 => self.serve(index, action, reached).map(|_| None),
            3 => {
                self.late.push((self.tick + self.rng.random_range(1..3 * SECOND), index, action, reached));
                Ok(None)
            }
            _ => self.serve(index, action, reached),
        }
    }

    fn run_deploy(&mut self, index: usize) -> Checked {
        let Deploy { task, due, .. } = self.deploys[index];
        if !matches!(task, Task::Claim | Task::End | Task::Gone)
            && self.tick.is_multiple_of(2 * SECOND)
            && let Some(response) = self.send(index, LeaseAction::Renew)?
            && task == Task::EndDrain
        {
            require(response.phase() != LeasePhase::Claimed, "2: a running command's instance is drained")?;
        }
        if task == Task::Gone || self.tick < due {
            return Ok(());
        }
        let action = match task {
            Task::Claim => LeaseAction::Claim,
            Task::Drain => LeaseAction::Drain,
            Task::StartCommand => LeaseAction::Renew,
            Task::Yield => LeaseAction::Release,
            Task::EndDrain => LeaseAction::Watch,
            Task::Judge => LeaseAction::Check,
            Task::End | Task::Gone => self.deploys[index].step.end_action(),
        };
        let (task, delay) = match self.send(index, action)? {
            Some(response) => self.next_task(index, &response)?,
            None if task == Task::EndDrain => {
                return require(self.tick < due + WAIT, "a deploy goes on once its host is back");
            }
            None if TICK * (self.tick - due) < LEASE_TTL => return Ok(()),
            None if task == Task::End => (Task::Gone, 0),
            None => (Task::End, 0),
        };
        let deploy = &mut self.deploys[index];
        (deploy.task, deploy.due) = (task, self.tick + delay);
        if task == Task::Gone && deploy.step.stage != Stage::Passed && !deploy.is_rollback {
            let (host, due) = (deploy.host, self.tick + self.rng.random_range(0..SECOND));
            self.add_deploy(host, due, true);
        }
        Ok(())
    }

    /// What p2pctl does after `response`, and how much later.
    fn next_task(&mut self, index: usize, response: &LeaseResponse) -> Result<(Task, u32), &'static str> {
        let deploy = &mut self.deploys[index];
        deploy.first_response.get_or_insert(self.tick);
        let has_lease = response.phase() != LeasePhase::Unspecified;
        Ok(match deploy.task {
            Task::Claim => match deploy.step.judge_turn(response) {
                Turn::Go => (Task::Drain, self.rng.random_range(0..SECOND)),
                Turn::Wait(_) => (Task::Claim, SECOND / 2),
                Turn::Stop(_) => (Task::End, 0),
            },
            Task::Drain if response.phase() == LeasePhase::Draining => (Task::StartCommand, SECOND),
            Task::Drain | Task::Yield => (Task::Claim, 0),
            Task::StartCommand | Task::EndDrain if !has_lease => (Task::End, 0),
            Task::StartCommand => match deploy.step.judge_start(response) {
                Start::Go => {
                    self.check_start(index)?;
                    self.deploys[index].step.stage = Stage::Restarting;
                    (Task::EndDrain, self.rng.random_range(1..20 * SECOND))
                }
                Start::Lapsed => (Task::Claim, 0),
                Start::Yield(_) => (Task::Yield, 0),
                Start::Stop(_) => (Task::End, 0),
            },
            Task::EndDrain => {
                deploy.step.stage = Stage::Watching;
                (Task::Judge, self.rng.random_range(0..5 * SECOND))
            }
            Task::Judge => {
                deploy.step.stage = if deploy.is_bad { Stage::Rejected } else { Stage::Passed };
                (Task::End, 0)
            }
            Task::End | Task::Gone => (Task::Gone, 0),
        })
    }

    /// Checks that a deploy may start its command now.
    fn check_start(&self, index: usize) -> Checked {
        let deploy = &self.deploys[index];
        for (other, presence, leases) in self.view(deploy.host) {
            if matches!(presence, Presence::Absent(time) if time >= ABSENCE_MAX) {
                continue;
            }
            for lease in leases {
                let is_active = matches!(lease.phase(), LeasePhase::Draining | LeasePhase::Watched);
                require(!is_active, "1: no command starts beside a known drain or watch")?;
                let failure = self.hosts[other].failures.iter().find(|(id, _)| *id == lease.id);
                let was_waiting = failure.is_some_and(|&(_, at)| Some(at) > deploy.first_response);
                require(
                    lease.phase() != LeasePhase::Failed || !was_waiting,
                    "3: a failure stops those that wait",
                )?;
            }
        }
        let is_alone = self.deploys.iter().all(|other| !matches!(other.task, Task::EndDrain | Task::Judge));
        require(is_alone || !self.has_only_blip, "a short blip lets no two commands run at once")
    }
}

#[test]
fn every_seed_keeps_the_lease_invariants() {
    let seeds = std::env::var("LEASE_SEEDS").unwrap_or_else(|_| "0..500".to_owned());
    let (first, end) = seeds.split_once("..").expect("LEASE_SEEDS is FIRST..END");
    let mut broken = std::collections::BTreeMap::<_, Vec<u64>>::new();
    for seed in first.parse().expect("a number")..end.parse().expect("a number") {
        if let Err(invariant) = World::run(seed) {
            broken.entry(invariant).or_default().push(seed);
        }
    }
    for seeds in broken.values_mut() {
        seeds.truncate(5);
    }
    assert!(broken.is_empty(), "the first seeds that break each invariant: {broken:?}");
}
