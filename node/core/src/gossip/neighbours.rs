//! The active view: the few members that a node stays in touch with.
//!
//! News, comparisons and probes only go to them, so that n nodes keep n log n connections instead of n². They are a uniform
//! sample of the members, of the size given by [`fan_out`]: each newcomer replaces one of them with the probability that a
//! fresh sample would contain it (reservoir sampling, Vitter 1985). If members were chosen in the order in which they come,
//! everybody would choose those that joined first, and nobody the last ones. A directed random graph of that degree reaches
//! all nodes with the same probability as pushes to as many fresh random members. One neighbour is replaced every
//! [`ROTATE_PAUSE`], so that no unlucky draw lasts.
//!
//! While many nodes join, most of the sample is soon replaced, and each neighbour costs a handshake. So a node then takes only a
//! few, and makes up for the pushes that it misses by comparing often.

use super::Engine;
use crate::{Moment, NodeId, membership::Identity};
use rand::{RngExt as _, seq::IteratorRandom as _};
use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

/// The interval at which one neighbour is replaced.
const ROTATE_PAUSE: Duration = Duration::from_secs(120);
/// The interval at which the present sample takes effect.
const REDRAW_PAUSE: Duration = Duration::from_secs(3);
/// How long the sample waits after the cluster has grown by an eighth. If it is too short for a busy machine, the handshakes of
/// the first nodes delay the rest, whose wait then ends too.
const GROWTH_PAUSE: Duration = Duration::from_secs(6);
/// The number of neighbours that a node takes during that wait.
const FAN_OUT_WHILE_GROWING: usize = 3;
/// A cluster of up to this many never waits: half of its members are in any sample.
const SMALL_CLUSTER: usize = 16;
/// How long a newly connected node also receives news: others may not have chosen it as a neighbour yet.
const GUEST_TIME: Duration = Duration::from_secs(10);
/// The maximum number of guests; the latest ones stay.
const GUESTS: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Neighbours {
    chosen: Vec<NodeId>,
    /// The present sample, which takes effect at `redraw_at`.
    drawn: Vec<NodeId>,
    redraw_at: Moment,
    /// Newly connected nodes, and until when they are guests.
    guests: VecDeque<(NodeId, Moment)>,
    /// All members that have been considered for the sample.
    met: BTreeSet<NodeId>,
    rotate_at: Moment,
    /// The number of members from which growth is measured.
    size: usize,
    /// When they last grew by an eighth.
    grew_at: Option<Moment>,
}

impl Neighbours {
    /// The number of members.
    pub(super) fn count(&self) -> usize {
        self.met.len()
    }

    fn grew_within(&self, now: Moment, time: Duration) -> bool {
        self.grew_at.is_some_and(|at| now.since(at) < time)
    }

    /// If so, pushes may have missed this node, because nodes had few neighbours.
    pub(super) fn grew_recently(&self, now: Moment) -> bool {
        self.grew_within(now, 2 * GROWTH_PAUSE)
    }

    /// Lets the sample take effect, as far as it is due. `expected` members are known, but their records are not here yet.
    fn choose(&mut self, now: Moment, expected: usize) {
        let members = self.met.len();
        self.size = self.size.min(members);
        if members + expected > SMALL_CLUSTER && members > self.size + self.size / 8 {
            self.size = members;
            self.grew_at = Some(now);
            self.redraw_at = now + GROWTH_PAUSE;
        }
        if now >= self.redraw_at && self.chosen != self.drawn {
            self.redraw_at = now + REDRAW_PAUSE;
            self.chosen.clone_from(&self.drawn);
        }
        let places =
            if self.grew_within(now, GROWTH_PAUSE) { FAN_OUT_WHILE_GROWING } else { fan_out(members) };
        for node in &self.drawn {
            if self.chosen.len() < places && !self.chosen.contains(node) {
                self.chosen.push(node.clone());
            }
        }
    }
}

impl Engine {
    /// The present lives of the members that receive news.
    pub(super) fn neighbours(&self) -> Vec<Identity> {
        if self.membership.has_left() {
            return Vec::new();
        }
        let chosen = self.neighbours.chosen.iter();
        chosen.filter_map(|node| self.membership.get(node).map(|(life, _)| life.clone())).collect()
    }

    /// The guests, which receive news in addition to the neighbours.
    pub(super) fn guests(&self) -> Vec<Identity> {
        let Neighbours { chosen, guests, .. } = &self.neighbours;
        let guests = guests.iter().filter(|(node, _)| !chosen.contains(node));
        guests.filter_map(|(node, _)| self.membership.get(node).map(|(life, _)| life.clone())).collect()
    }

    /// Makes `node`, which has just connected, a guest.
    pub(super) fn welcome(&mut self, now: Moment, node: &NodeId) {
        let guests = &mut self.neighbours.guests;
        guests.retain(|(guest, _)| guest != node);
        guests.push_back((node.clone(), now + GUEST_TIME));
        if guests.len() > GUESTS {
            guests.pop_front();
        }
        self.dirty.insert(node.clone());
    }

    /// Updates the sample after a member has appeared, disappeared or changed.
    pub(super) fn look_at_neighbour(&mut self, node: &NodeId) {
        let takes_part = self.membership.is_active(node) && !self.is_banned(node);
        match (takes_part, self.neighbours.met.contains(node)) {
            (true, false) => {
                self.neighbours.met.insert(node.clone());
                self.consider(node);
            }
            (false, true) => {
                self.neighbours.met.remove(node);
                self.neighbours.chosen.retain(|chosen| chosen != node);
                self.neighbours.drawn.retain(|drawn| drawn != node);
            }
            (true, true) | (false, false) => {}
        }
    }

    fn consider(&mut self, node: &NodeId) {
        let (met, wanted) = (self.neighbours.met.len(), fan_out(self.neighbours.met.len()));
        let drawn = &mut self.neighbours.drawn;
        if drawn.len() < wanted {
            drawn.push(node.clone());
        } else if let Some(place) = drawn.get_mut(self.rng.random_range(0..met)) {
            *place = node.clone();
        }
    }

    /// Whether the active view changes now although no member has.
    pub(super) fn rotates(&self, now: Moment) -> bool {
        let Neighbours { chosen, drawn, redraw_at, rotate_at, guests, .. } = &self.neighbours;
        let guest_leaves = guests.front().is_some_and(|(_, until)| now >= *until);
        guest_leaves || now >= *rotate_at || (now >= *redraw_at && chosen != drawn)
    }

    /// Fills missing places, and regularly replaces a neighbour.
    pub(super) fn keep_neighbours(&mut self, now: Moment) {
        let wanted = fan_out(self.neighbours.met.len());
        if now >= self.neighbours.rotate_at {
            self.neighbours.rotate_at = now + ROTATE_PAUSE;
            if self.neighbours.drawn.len() >= wanted {
                let gone = self.rng.random_range(0..self.neighbours.drawn.len());
                self.neighbours.drawn.swap_remove(gone);
            }
        }
        if self.neighbours.drawn.len() < wanted.min(self.neighbours.met.len()) {
            let Neighbours { drawn, met, .. } = &mut self.neighbours;
            let others = met.iter().filter(|node| !drawn.contains(node));
            let more = others.cloned().sample(&mut self.rng, wanted - drawn.len());
            drawn.extend(more);
        }
        self.neighbours.guests.retain(|(_, until)| now < *until);
        self.neighbours.choose(now, self.lacking.len());
        let (neighbours, guests) = (self.neighbours(), self.guests());
        self.membership.set_neighbours(neighbours, guests);
    }
}

/// The number of random members to which a change is pushed, and to which each of them passes it on once. With ln(n) + c of
/// them, all n members hear of it with probability exp(-exp(-c)) (Eugster et al. 2004, "Epidemic information dissemination
/// in distributed systems"). With log2(n) + 4, c is about 4 or more: 98 % at n = 16, 99.8 % at n = 1,000.
pub(super) fn fan_out(members: usize) -> usize {
    members.max(1).ilog2() as usize + 4
}
