//! Clusters in which all nodes know each other from the start. It takes a hundred million introductions until 10,000 nodes
//! have met one by one, which says nothing about how they behave afterwards.

use crate::{
    keyring::{Opened, cluster},
    world::{Process, World},
};
use p2p_gossip::{
    engine::{Effect, hello, negotiate},
    membership::Life,
};
use p2p_proto::v1::{OwnerStates, gossip_message::Kind};
use p2p_types::{MonotonicTime, NodeId};
use std::thread;

/// The number of states per message.
const STATES_PART: usize = 256;

impl World {
    /// `count` nodes that know each other and hold each other's records.
    pub fn acquainted(count: usize, seed: u64) -> Self {
        let mut world = Self::of(count, seed);
        let (now, unix_ms) = (world.now, world.unix_ms(0));
        let (hub, others) = world.processes.split_first_mut().expect("a few nodes");
        for newcomer in others.iter_mut() {
            introduce(newcomer, hub, now, unix_ms);
        }
        let states = states(&world.opened);
        learn(hub, now, unix_ms, &others[0].node, &states);
        let news = [lists(hub, now, unix_ms), states].concat();
        let from = hub.node.clone();
        let share = count.div_ceil(thread::available_parallelism().map_or(1, usize::from));
        thread::scope(|scope| {
            for some in others.chunks_mut(share) {
                let learn = |process: &mut Process| {
                    learn(process, now, unix_ms, &from, &news);
                    sent(process, now, unix_ms, &from);
                };
                scope.spawn(move || some.iter_mut().for_each(learn));
            }
        });
        world.begin_anew();
        world
    }
}

/// Introduces two nodes to each other, without telling anybody else.
fn introduce(newcomer: &mut Process, to: &mut Process, now: MonotonicTime, unix_ms: u64) {
    let theirs = hello(&cluster(), to.engine.own(), None);
    let peer = negotiate(&cluster(), &newcomer.node, &to.node, &theirs).expect("of one release");
    newcomer.engine.connected(now, &peer);
    deliver_to(newcomer, to, now, unix_ms);
    deliver_to(to, newcomer, now, unix_ms);
}

fn deliver_to(from: &mut Process, to: &mut Process, now: MonotonicTime, unix_ms: u64) {
    let mut news = sent(from, now, unix_ms, &to.node);
    news.retain(|message| matches!(message, Kind::Membership(_)));
    learn(to, now, unix_ms, &from.node, &news);
}

/// The member lists that a node sends to one that it has just met.
fn lists(of: &mut Process, now: MonotonicTime, unix_ms: u64) -> Vec<Kind> {
    let unknown = Life { node: "stranger".parse().expect("a node id"), ..(**of.engine.own()).clone() };
    let theirs = hello(&cluster(), &unknown.clone().into(), None);
    let peer = negotiate(&cluster(), &of.node, &unknown.node, &theirs).expect("of one release");
    of.engine.connected(now, &peer);
    let mut lists = sent(of, now, unix_ms, &unknown.node);
    lists.retain(|message| matches!(message, Kind::MemberList(_)));
    lists
}

/// The messages from a node to `other`; all others are lost.
fn sent(process: &mut Process, now: MonotonicTime, unix_ms: u64, other: &NodeId) -> Vec<Kind> {
    let engine = &mut process.engine;
    engine.settle(now, unix_ms);
    while engine.next_event().is_some() {}
    let effects = std::iter::from_fn(|| engine.next_effect());
    let to_other = |effect| match effect {
        Effect::Send { to, message, .. } => (to == *other).then_some(message),
        Effect::DialSeeds | Effect::PersistEpoch(_) | Effect::Revoked { .. } | Effect::Banned(_) => None,
    };
    effects.filter_map(to_other).collect()
}

/// All published records, as a node sends them to one that has none.
fn states(opened: &Opened) -> Vec<Kind> {
    let opened = opened.lock().expect("nobody panicked");
    let all: Vec<_> = opened.values().map(|owner| owner.state.clone()).collect();
    let part =
        |part: &[_]| Kind::States(OwnerStates { states: part.to_vec(), answer: true, versions: Vec::new() });
    all.chunks(STATES_PART).map(part).collect()
}

fn learn(process: &mut Process, now: MonotonicTime, unix_ms: u64, from: &NodeId, news: &[Kind]) {
    for message in news {
        process.engine.receive(now, unix_ms, from, message.clone()).expect("good news");
    }
    process.engine.settle(now, unix_ms);
}
