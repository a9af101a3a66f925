//! The faults of a run and its last events, stored unformatted and only printed if the run fails.

use crate::{ALONE, run_alone, secs, world::World};
use p2p_gossip::engine::Event;
use p2p_types::NodeId;
use std::{collections::VecDeque, env, fmt, time::Duration};

/// The number of events that a failed run prints, and of messages and actions of the simulator. These are limited separately: the
/// former would displace everything else, and the latter are needed in full to follow the run.
const EVENTS: usize = 60;
const MESSAGES: usize = 20;
const ACTIONS: usize = 500;

/// Something that happened to a node. Nodes are identified by their number.
pub enum Happening {
    Message {
        kind: &'static str,
        from: usize,
        to: usize,
    },
    Met {
        own: usize,
        other: usize,
    },
    Refused {
        own: usize,
        by: NodeId,
    },
    Event {
        own: usize,
        event: Box<Event>,
    },
    /// An action of the simulator.
    Action(String),
}

impl fmt::Display for Happening {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Message { kind, from, to } => write!(out, "{kind} n{from} > n{to}"),
            Self::Met { own, other } => write!(out, "n{own} meets n{other}"),
            Self::Refused { own, by } => write!(out, "n{own} is refused by {by}"),
            Self::Event { own, event } => write!(out, "n{own}: {event:?}"),
            Self::Action(action) => out.write_str(action),
        }
    }
}

#[derive(Default)]
pub struct Tail {
    /// Each with a sequence number.
    events: VecDeque<(u64, Duration, Happening)>,
    messages: VecDeque<(u64, Duration, Happening)>,
    actions: VecDeque<(u64, Duration, Happening)>,
    happened: u64,
}

impl Tail {
    pub fn push(&mut self, at: Duration, happening: Happening) {
        self.happened += 1;
        let (queue, limit) = match happening {
            Happening::Message { .. } => (&mut self.messages, MESSAGES),
            Happening::Action(_) => (&mut self.actions, ACTIONS),
            Happening::Met { .. } | Happening::Refused { .. } | Happening::Event { .. } => {
                (&mut self.events, EVENTS)
            }
        };
        if queue.len() >= limit {
            queue.pop_front();
        }
        queue.push_back((self.happened, at, happening));
    }
}

impl fmt::Display for Tail {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all: Vec<_> = self.events.iter().chain(&self.messages).chain(&self.actions).collect();
        all.sort_by_key(|(number, ..)| *number);
        all.into_iter().try_for_each(|(_, at, happening)| writeln!(out, "  {at:?} {happening}"))
    }
}

#[test]
fn a_failed_run_prints_its_seed_its_faults_and_its_last_events() {
    if env::var_os(ALONE).is_some() {
        let mut world = World::of(12, 42);
        world.record(Happening::Action("the first fault".to_owned()));
        world.run(secs(10));
        world.record(Happening::Action("the last fault".to_owned()));
        panic!("on purpose");
    }
    let failed = run_alone("tail::a_failed_run_prints_its_seed_its_faults_and_its_last_events");
    let printed = String::from_utf8_lossy(&failed.stderr);
    let tail = printed.split_once("seed 42, at 10s; its faults and last events:\n").map(|(_, tail)| tail);
    let lines: Vec<&str> = tail.unwrap_or_default().lines().take_while(|line| !line.is_empty()).collect();
    assert_eq!(lines.len(), MESSAGES + EVENTS + 2, "{printed}");
    assert_eq!((lines[0], lines[lines.len() - 1]), ("  0ns the first fault", "  10s the last fault"));
}
