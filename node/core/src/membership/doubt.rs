//! How members become suspect, and how they are declared down.

use super::{
    EVIDENCE_PAUSE, LifeId, Membership,
    evidence::{Cause, Reason},
    suspicion::Suspicion,
};
use crate::{id::NodeId, time::Moment};
use foca::{Identity as _, Member, Message, State, Timer};
use rand::seq::IteratorRandom as _;

/// The number of members that a refused node tells directly.
const ACCUSATION_FAN_OUT: usize = 4;

/// The maximum number of suspects that are told at once: as many as a node probes.
const SUSPECTS_TOLD: usize = 16;

/// The last time that a member refused a connection from this node.
pub(super) struct Refusal {
    at: Moment,
    life: LifeId,
    /// Whether the member has sent anything to this node since.
    spoke: bool,
}

/// The report of a refused connection, as sent to other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accusation {
    /// The life that refused the connection.
    pub life: LifeId,
    /// The incarnation in which it is suspected; a higher one has refuted it.
    pub incarnation: u16,
}

impl Membership {
    /// Handles a refused connection: no process listens at the peer's address. An alive member becomes suspect at once; it
    /// may refute as usual. If it does, but sends nothing to this node itself, a firewall lies between the two. From then
    /// on, probes decide, which others help with; otherwise the member would be suspected everywhere, again and again.
    pub fn refused(&mut self, now: Moment, node: &NodeId) {
        let active = self.mirror.active(node);
        let Some((life, incarnation, state)) = active.map(|m| (m.id().clone(), m.incarnation(), m.state()))
        else {
            return;
        };
        if self.is_silent(now) {
            return;
        }
        if let Some(last) = self.evidence.get(node) {
            let has_refuted = state == State::Alive && last.life == life;
            if now.since(last.at) < EVIDENCE_PAUSE || (has_refuted && !last.spoke) {
                return;
            }
        }
        self.evidence.insert(node.clone(), Refusal { at: now, life: life.clone(), spoke: false });
        let reason = Reason::Refused { address: life.address };
        if state == State::Suspect {
            self.confirm(now, node, reason);
        } else {
            self.suspect(now, Member::new(life.clone(), incarnation, State::Suspect), reason);
        }
        let own = self.own().node.clone();
        if self.suspicions.accuse(now, &life, incarnation, &own) {
            self.accuse(&Accusation { life, incarnation });
        }
    }

    /// Handles a report by `peer`, an active member, that another member refused its connection. Hearsay does not count:
    /// each accuser must report over its own connection.
    pub fn accused(&mut self, now: Moment, peer: &NodeId, accusation: &Accusation) {
        if self.is_silent(now) {
            return;
        }
        self.hear(now, peer);
        let Accusation { life, incarnation } = accusation;
        let Some(member) = self.mirror.active(&life.node) else { return };
        let speaks_of_it = member.id() == life && member.incarnation() == *incarnation;
        if !speaks_of_it || life.node == *peer || !self.is_active(peer) {
            return;
        }
        let reason = Reason::RefusedOther { by: peer.clone(), address: life.address };
        if member.state() == State::Alive {
            self.suspect(now, Member::new(life.clone(), *incarnation, State::Suspect), reason);
            self.suspicions.accuse(now, life, *incarnation, peer);
        } else if self.suspicions.accuse(now, life, *incarnation, peer) {
            self.confirm(now, &life.node, reason);
        }
    }

    /// Ends the present life of an evicted member, which nobody monitors any more. If it is readmitted, it must come back as
    /// a new life.
    pub fn expel(&mut self, now: Moment, node: &NodeId) {
        if let Some((life, incarnation)) =
            self.mirror.active(node).map(|member| (member.id().clone(), member.incarnation()))
        {
            let down = Member::new(life, incarnation, State::Down);
            self.decide(now, down, &Cause::Upkeep, true);
        }
    }

    /// Records evidence that agrees with the present state of `node`.
    pub(super) fn confirm(&mut self, now: Moment, node: &NodeId, reason: Reason) {
        if let Some(member) = self.mirror.get(node) {
            self.witness.confirm(now, member, reason);
        }
    }

    pub(super) fn suspect(&mut self, now: Moment, suspect: Member<LifeId>, reason: Reason) {
        self.decide(now, suspect, &Cause::Own(reason), true);
    }

    /// Applies this node's own verdict on a member, and gossips it if `is_told`.
    fn decide(&mut self, now: Moment, member: Member<LifeId>, cause: &Cause, is_told: bool) {
        let tag = member.id().addr();
        let result = self.foca.apply_many([member].into_iter(), is_told, &mut self.runtime);
        self.carry_on(now, result);
        self.compare(now, cause, |other| other == tag);
    }

    /// Tells a few members that this node was refused. Since every refused node does so, enough members learn of it, and the
    /// first one whose timeout ends tells all.
    fn accuse(&mut self, accusation: &Accusation) {
        let others = self.foca.iter_members().map(Member::id).filter(|id| id.node != accusation.life.node);
        let told: Vec<LifeId> = others.cloned().sample(&mut self.rng, ACCUSATION_FAN_OUT);
        self.accusations.extend(told.into_iter().map(|to| (to, accusation.clone())));
    }

    pub(super) fn watch(&mut self, now: Moment) {
        self.suspicions.watch(now, self.foca.num_members(), self.foca.iter_members());
    }

    /// Declares suspects down whose time has run out. If nobody has spoken to this node in all that time, it may be cut off
    /// itself: it then tells nobody, and drops the verdict in [`Self::hear`].
    pub(super) fn expire_suspicions(&mut self, now: Moment) {
        let asked = self.suspicions.ask_last(now, self.heard_at);
        if !asked.is_empty() {
            self.tell_suspects(|suspicion| asked.contains(&suspicion.identity.node));
        }
        for suspicion in self.suspicions.take_due(now) {
            let accusers = suspicion.accusers.len();
            let reason = Reason::RanOut { after: now.since(suspicion.since), accusers };
            let has_heard = self.heard_at >= suspicion.since;
            if !has_heard {
                self.presumed.push(suspicion.identity.clone());
            }
            let down = Member::new(suspicion.identity, suspicion.incarnation, State::Down);
            self.decide(now, down, &Cause::Own(reason), has_heard);
        }
    }

    /// Records that `peer` speaks to this node. Verdicts from the silence before are dropped, since others know better.
    pub(super) fn hear(&mut self, now: Moment, peer: &NodeId) {
        if let Some(refusal) = self.evidence.get_mut(peer) {
            refusal.spoke = true;
        }
        for life in std::mem::take(&mut self.presumed) {
            self.handle_timer(now, Timer::RemoveDown(life));
        }
        let last = std::mem::replace(&mut self.heard_at, now);
        if self.suspicions.heard(now, last) {
            self.tell_suspects(|_| true);
        }
    }

    /// Tells the `wanted` suspects that they are suspected here, and asks for an answer: nobody else may have told them.
    pub(super) fn tell_suspects(&mut self, wanted: impl Fn(&Suspicion) -> bool) {
        let suspects = self.suspicions.0.values().filter(|suspicion| wanted(suspicion));
        let suspects = suspects.sample(&mut self.rng, SUSPECTS_TOLD).into_iter();
        let suspects = suspects.map(|suspicion| (suspicion.identity.clone(), suspicion.incarnation));
        for (life, incarnation) in suspects.collect::<Vec<_>>() {
            let suspect = Member::new(life.clone(), incarnation, State::Suspect);
            self.write_to(&life, Message::Ping(0), vec![suspect]);
        }
    }

    /// Tells a suspect about the suspicion, with the same update that others receive.
    pub(super) fn tell_suspect(&mut self, life: LifeId) {
        let Some(suspicion) = self.suspicions.of(&life) else {
            return;
        };
        let suspect = Member::new(life.clone(), suspicion.incarnation, State::Suspect);
        self.write_to(&life, Message::Gossip, vec![suspect]);
    }
}
