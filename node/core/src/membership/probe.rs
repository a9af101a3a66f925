//! Probing: which members are probed, and what follows from their answers.
//!
//! One member of the active view is probed per [`PROBE_PERIOD`], each once before any twice. foca would probe random
//! members: n nodes would then hold n² connections open, each with its handshakes and pings, and everybody would dial
//! everybody while a cluster starts. Views are uniform samples, so each member is in about as many views as its own has
//! places, and somebody probes it every second, as in SWIM. As Rapid (Suresh et al. 2018) found, a few fixed observers
//! notice a crash as well as random ones. A member that is in nobody's view (one of 60,000 at 128 members, with log2(n) + 4
//! places) is noticed when views change, and by the connections that it had opened itself.
//!
//! The packets are foca's own; foca answers them and forwards indirect probes.

use super::{
    LifeId, Membership, PROBE_PERIOD,
    evidence::Reason,
    packet::Packet,
    settings::{HELPERS, PROBE_RTT},
};
use crate::{id::NodeId, time::Moment};
use foca::{Header, Member, Message, State};
use rand::{
    RngExt as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use std::time::Duration;

/// The delay before a node's first probe after it has met the last newcomer, per tenfold of the cluster. It has connections to
/// open and records to check, and if many nodes start at once, the others are as busy. Refused dials count from the start.
const WARM_UP: Duration = Duration::from_secs(3);
/// How long after the first member further ones delay the first probe.
const WARM_UP_MAX: Duration = Duration::from_secs(60);

/// A node that wakes this late is busy, or its machine is. It then discards the probe in progress, since the answer may be
/// waiting to be read.
pub(super) const PROBE_SLACK: Duration = Duration::from_millis(100);

#[derive(Clone)]
struct Current {
    target: LifeId,
    /// The incarnation that was probed; a higher one has spoken in the meantime.
    incarnation: u16,
    number: u8,
    sent: Moment,
    /// The members that were asked to probe it, too, once the time for a direct answer had passed.
    helpers: Option<Vec<LifeId>>,
    answered: bool,
}

/// The probe in progress, and the order of the next ones.
#[derive(Default)]
pub(super) struct Prober {
    current: Option<Current>,
    /// The members still to be probed in this round, last one first. It is refilled when it is empty.
    round: Vec<NodeId>,
    number: u8,
    next_at: Option<Moment>,
    /// Until the first probe: when the first member was met, and how many are known.
    warming: Option<(Moment, usize)>,
}

impl Prober {
    /// The time of the next step.
    pub(super) fn next(&self) -> Option<Moment> {
        let waiting = self.current.as_ref().filter(|probe| !probe.answered && probe.helpers.is_none());
        waiting.map(|probe| probe.sent + PROBE_RTT).into_iter().chain(self.next_at).min()
    }

    /// Processes the header of a received packet. Returns the round-trip time if it is the direct answer.
    pub(super) fn received(&mut self, now: Moment, header: &Header<LifeId>) -> Option<Duration> {
        let current = self.current.as_mut()?;
        match &header.message {
            Message::Ack(number) if *number == current.number && header.src == current.target => {
                current.answered = true;
                Some(now.since(current.sent))
            }
            Message::ForwardedAck { origin, probe_number } => {
                let asked = current.helpers.iter().flatten().any(|helper| *helper == header.src);
                current.answered |= asked && *probe_number == current.number && *origin == current.target;
                None
            }
            Message::Ack(_)
            | Message::Ping(_)
            | Message::PingReq { .. }
            | Message::IndirectPing { .. }
            | Message::IndirectAck { .. }
            | Message::Announce
            | Message::Feed
            | Message::Gossip
            | Message::Broadcast
            | Message::TurnUndead => None,
        }
    }

    /// Discards the probe in progress: silence proves nothing about its target.
    pub(super) fn clear(&mut self) {
        self.current = None;
    }
}

impl Membership {
    /// Schedules the first probe once there is another member, at a random offset within the period.
    pub(super) fn schedule_probes(&mut self, now: Moment) {
        if self.active_count() == 0 {
            self.prober = Prober::default();
            self.health.forget();
            return;
        }
        if self.prober.next_at.is_none() {
            self.prober.warming = Some((now, 0));
        }
        if self.prober.warming.is_some_and(|(_, known)| self.active_count() > known) {
            self.warm_up(now);
        }
    }

    /// Delays the first probe, unless that was sent: this node is still getting to know its cluster.
    pub(crate) fn warm_up(&mut self, now: Moment) {
        let Some((began, _)) = self.prober.warming.filter(|(began, _)| now.since(*began) < WARM_UP_MAX)
        else {
            return;
        };
        let members = self.active_count();
        self.prober.warming = Some((began, members));
        let delay = WARM_UP * members.max(10).ilog10() + PROBE_PERIOD.mul_f64(self.rng.random());
        self.prober.next_at = Some(now + delay);
    }

    /// Takes the next step of the probe in progress if it is due, and starts the next probe.
    pub(super) fn probe(&mut self, now: Moment) {
        if self.prober.next().is_none_or(|due| due > now) {
            return;
        }
        if self.prober.next_at.is_none_or(|at| at > now) {
            self.ask_helpers();
            return;
        }
        (self.prober.next_at, self.prober.warming) = (Some(now + PROBE_PERIOD), None);
        match self.prober.current.take() {
            Some(Current { answered: true, .. }) => self.health.better(),
            Some(Current { target, incarnation, helpers: Some(helpers), .. }) => {
                let helpers = helpers.into_iter().map(|helper| helper.node.clone()).collect();
                self.probe_failed(now, &target, incarnation, helpers);
            }
            Some(Current { helpers: None, .. }) | None => {}
        }
        self.tell_suspects(|suspicion| suspicion.is_asked(now));
        if let Some(target) = self.next_target() {
            self.prober.number = self.prober.number.wrapping_add(1);
            let number = self.prober.number;
            self.write_to(target.id(), Message::Ping(number), Vec::new());
            self.prober.current = Some(Current {
                target: target.id().clone(),
                incarnation: target.incarnation(),
                number,
                sent: now,
                helpers: None,
                answered: false,
            });
        }
    }

    fn next_target(&mut self) -> Option<Member<LifeId>> {
        if self.prober.round.is_empty() {
            self.prober.round = self.observed().iter().map(|life| life.node.clone()).collect();
            self.prober.round.shuffle(&mut self.rng);
        }
        let observed = self.observed();
        while let Some(node) = self.prober.round.pop() {
            // Members that have left the view in the meantime are observed by others.
            let member = self.mirror.active(&node).filter(|_| observed.iter().any(|life| life.node == node));
            if let Some(member) = member {
                return Some(member.clone());
            }
        }
        None
    }

    /// The members that this node probes: its active view, or all members as long as it has none.
    fn observed(&self) -> Vec<LifeId> {
        match self.neighbours.is_empty() {
            true => self.active().cloned().collect(),
            false => self.neighbours.clone(),
        }
    }

    fn ask_helpers(&mut self) {
        let Some(Current { target, number, .. }) = self.prober.current.clone() else { return };
        let mut others = self.observed();
        others.retain(|life| life.node != target.node);
        let helpers: Vec<LifeId> = others.sample(&mut self.rng, HELPERS).cloned().collect();
        for helper in &helpers {
            let request = Message::PingReq { target: target.clone(), probe_number: number };
            self.write_to(helper, request, Vec::new());
        }
        if let Some(current) = &mut self.prober.current {
            current.helpers = Some(helpers);
        }
    }

    fn probe_failed(&mut self, now: Moment, target: &LifeId, incarnation: u16, helpers: Vec<NodeId>) {
        let same = |member: &&Member<LifeId>| member.id() == target && member.incarnation() == incarnation;
        let Some(state) = self.mirror.active(&target.node).filter(same).map(Member::state) else { return };
        self.health.worse();
        if now < self.cut_off_until {
            return;
        }
        let reason = Reason::ProbeFailed { last_rtt: self.rtt(&target.node).get(), helpers };
        if state == State::Suspect {
            self.confirm(now, &target.node, reason);
        } else {
            self.suspect(now, Member::new(target.clone(), incarnation, State::Suspect), reason);
        }
        self.suspicions.witness(now, &target.node);
    }

    /// Sends a packet that was not created by foca.
    pub(super) fn write_to(&mut self, to: &LifeId, message: Message<LifeId>, members: Vec<Member<LifeId>>) {
        let header = Header {
            src: self.foca.identity().clone(),
            // The lowest incarnation, which overrides nothing that others know of this node.
            src_incarnation: 0,
            dst: to.clone(),
            message,
        };
        match (Packet { header, members }).write(&mut self.codec) {
            Ok(packet) => self.outbox.push_back((to.clone(), packet)),
            Err(error) => debug_assert!(false, "a packet was not encoded: {error}"),
        }
    }
}
