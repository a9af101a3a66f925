//! The active view: the few members that a node stays in touch with.
//!
//! News, comparisons and probes only go to them, so that n nodes keep n log n connections instead of n². They are a uniform
//! sample of the members, of the size given by [`fan_out`]: each newcomer replaces one of them with the probability that a fresh
//! sample would contain it (reservoir sampling, Vitter 1985). If members were chosen in the order in which they come, every node
//! would choose the earliest members, and no node the latest. A directed random graph of that degree reaches all nodes with the
//! same probability as pushes to as many fresh random members. One neighbour is replaced every [`ROTATE_DELAY`], so that no
//! unlucky draw lasts.
//!
//! While many nodes join, most of the sample is soon replaced, and each neighbour costs a handshake. So a node then takes only a
//! few, and makes up for the pushes that it misses by comparing often.
//!
//! `stretch` lengthens an interval while this node's timers fire late, as on a busy host.

use crate::{engine::context::Context, membership::LifeId};
use p2p_types::{MonotonicTime, NodeId};
use rand::{RngExt as _, seq::IteratorRandom as _};
use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

/// The interval at which one neighbour is replaced.
const ROTATE_DELAY: Duration = Duration::from_secs(120);
/// The interval at which the present sample takes effect.
const REDRAW_DELAY: Duration = Duration::from_secs(3);
/// How long the sample waits after the cluster has grown by an eighth. A busy machine waits longer, or the handshakes of
/// the first nodes would delay the rest, whose wait would then end too.
const GROWTH_DELAY: Duration = Duration::from_secs(6);
/// The number of neighbours that a node takes during that wait.
const FAN_OUT_WHILE_GROWING: usize = 3;
/// A cluster of up to this many members never waits: half of its members are in any sample.
const SMALL_CLUSTER: usize = 16;
/// How long a newly connected node also receives news: others may not have chosen it as a neighbour yet.
const GUEST_TIME: Duration = Duration::from_secs(10);
/// The maximum number of guests; the newest guests stay.
const GUESTS: usize = 4;

/// A newly connected node, which receives news for [`GUEST_TIME`] even if it is no neighbour.
#[derive(Debug)]
struct Guest {
    node: NodeId,
    until: MonotonicTime,
}

/// The active view. Its sample follows each change of the members, but takes effect only at intervals.
#[derive(Debug, Default)]
pub(crate) struct Neighbours {
    /// The current neighbours.
    chosen: Vec<NodeId>,
    /// The next neighbours: the sample, which takes effect at `apply_sample_at`.
    sample: Vec<NodeId>,
    apply_sample_at: MonotonicTime,
    /// Newly connected nodes, oldest first.
    guests: VecDeque<Guest>,
    /// All members that have been considered for the sample.
    population: BTreeSet<NodeId>,
    rotate_at: MonotonicTime,
    /// The number of members from which growth is measured.
    size_before_growth: usize,
    /// The end of the wait after the cluster last grew by an eighth.
    growing_until: Option<MonotonicTime>,
}

impl Neighbours {
    /// The number of members.
    pub(crate) fn count(&self) -> usize {
        self.population.len()
    }

    /// Whether the cluster has just grown. Pushes may then have missed this node, because nodes had few neighbours.
    pub(crate) fn grew_recently(&self, now: MonotonicTime) -> bool {
        self.growing_until.is_some_and(|until| now < until + GROWTH_DELAY)
    }

    /// Starts the wait for growth if the cluster has grown by an eighth. `missing` is as for [`Self::apply_sample`].
    fn detect_growth(&mut self, cx: &Context, now: MonotonicTime, missing: usize) {
        let members = self.population.len();
        self.size_before_growth = self.size_before_growth.min(members);
        let has_grown = members > self.size_before_growth + self.size_before_growth / 8;
        if has_grown && members + missing > SMALL_CLUSTER {
            self.size_before_growth = members;
            // The wait is `GROWTH_DELAY`, or on a busy host four stretched intervals.
            self.apply_sample_at = now + 4 * cx.membership.stretch(GROWTH_DELAY / 4);
            self.growing_until = Some(self.apply_sample_at);
        }
    }

    /// Lets the sample take effect if that is due, and fills free slots from it in any case. `missing` is the number of known
    /// members whose records have not arrived.
    fn apply_sample(&mut self, cx: &Context, now: MonotonicTime, missing: usize) {
        self.detect_growth(cx, now, missing);
        let members = self.population.len();
        if now >= self.apply_sample_at && self.chosen != self.sample {
            self.apply_sample_at = now + cx.membership.stretch(REDRAW_DELAY);
            self.chosen.clone_from(&self.sample);
        }
        let is_growing = self.growing_until.is_some_and(|until| now < until);
        // A newcomer has only its seed. If all newcomers stayed with the seed, or took the first members of its snapshot, those
        // nodes would be overloaded. So a newcomer waits for the records of half of the members, and then replaces the seed from
        // its sample.
        if is_growing && self.chosen.len() == 1 {
            if missing > members {
                return;
            }
            self.chosen.clear();
        }
        let slots = if is_growing { FAN_OUT_WHILE_GROWING } else { fan_out(members) };
        for node in &self.sample {
            if self.chosen.len() < slots && !self.chosen.contains(node) {
                self.chosen.push(node.clone());
            }
        }
    }

    /// The present lives of the neighbours.
    pub(crate) fn chosen(&self, cx: &Context) -> Vec<LifeId> {
        if cx.membership.has_left() {
            return Vec::new();
        }
        lives(cx, self.chosen.iter())
    }

    /// The present lives of the guests that are no neighbours.
    pub(crate) fn guests(&self, cx: &Context) -> Vec<LifeId> {
        lives(cx, self.guests.iter().map(|guest| &guest.node).filter(|node| !self.chosen.contains(node)))
    }

    /// The recipients of news: the neighbours and the guests.
    pub(crate) fn audience(&self, cx: &Context) -> Vec<LifeId> {
        [self.chosen(cx), self.guests(cx)].concat()
    }

    /// Makes `node`, which has just connected, a guest.
    pub(crate) fn add_guest(&mut self, now: MonotonicTime, node: &NodeId) {
        self.guests.retain(|guest| guest.node != *node);
        self.guests.push_back(Guest { node: node.clone(), until: now + GUEST_TIME });
        if self.guests.len() > GUESTS {
            self.guests.pop_front();
        }
    }

    /// Updates the sample after a member has appeared, disappeared or changed.
    pub(crate) fn update(&mut self, cx: &mut Context, node: &NodeId) {
        let is_eligible = cx.gossips_with(node);
        let was_eligible = self.population.contains(node);
        if is_eligible && !was_eligible {
            self.add_to_population(cx, node);
        } else if was_eligible && !is_eligible {
            self.population.remove(node);
            self.chosen.retain(|chosen| chosen != node);
            self.sample.retain(|other| other != node);
        }
    }

    /// Draws a new member into the sample with the probability that a fresh sample would contain it.
    fn add_to_population(&mut self, cx: &mut Context, node: &NodeId) {
        self.population.insert(node.clone());
        if self.sample.len() < fan_out(self.population.len()) {
            self.sample.push(node.clone());
            return;
        }
        let slot = cx.rng.random_range(0..self.population.len());
        if slot < self.sample.len() {
            self.sample[slot] = node.clone();
        }
    }

    /// Whether the active view changes now although no member has.
    pub(crate) fn is_change_due(&self, now: MonotonicTime) -> bool {
        let guest_leaves = self.guests.front().is_some_and(|guest| now >= guest.until);
        guest_leaves || now >= self.rotate_at || (now >= self.apply_sample_at && self.chosen != self.sample)
    }

    /// Fills free slots, regularly replaces a neighbour, and passes the neighbours to failure detection, which probes them.
    /// `missing` is as for [`Self::apply_sample`].
    pub(crate) fn refill(&mut self, cx: &mut Context, now: MonotonicTime, missing: usize) {
        let wanted = fan_out(self.population.len());
        if now >= self.rotate_at {
            self.rotate_at = now + ROTATE_DELAY;
            if self.sample.len() >= wanted {
                self.sample.swap_remove(cx.rng.random_range(0..self.sample.len()));
            }
        }
        if self.sample.len() < wanted.min(self.population.len()) {
            let others = self.population.iter().filter(|node| !self.sample.contains(node));
            let more = others.cloned().sample(&mut cx.rng, wanted - self.sample.len());
            self.sample.extend(more);
        }
        self.guests.retain(|guest| now < guest.until);
        self.apply_sample(cx, now, missing);
        cx.membership.set_neighbours(self.chosen(cx), self.guests(cx));
    }
}

fn lives<'a>(cx: &Context, nodes: impl Iterator<Item = &'a NodeId>) -> Vec<LifeId> {
    nodes.filter_map(|node| cx.membership.life_of(node).cloned()).collect()
}

/// The number of random members to which a change is pushed, and to which each of them passes it on once. With ln(n) + c of
/// them, all n members hear of it with probability exp(-exp(-c)) (Eugster et al. 2004, "Epidemic information dissemination
/// in distributed systems"). With log2(n) + 4, c is about 4 or more: 98 % at n = 16, 99.8 % at n = 1,000.
pub(crate) fn fan_out(members: usize) -> usize {
    members.max(1).ilog2() as usize + 4
}
