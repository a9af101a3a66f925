//! The steps that the inputs of [`Membership`] are made of. Each step passes what one part has found to the parts that it
//! concerns.
//!
//! They come in this order: timers and probes, suspicions and verdicts, what members are sent, and foca's output.
//!
//! foca (`swim`) is the library that implements SWIM, and its *mirror* is this node's index of foca's members, in which a *tag*
//! is the number that stands for a node. A member is *active* while it is alive or suspect, and *lost* once it is down. A
//! *verdict* is the statement that a life is down, and *hearsay* is a suspicion known only from gossip. A suspect *refutes* a
//! suspicion with a higher incarnation, and a verdict by a *renewal*: it goes on as a later life. `health` scores how well this
//! node itself keeps up, and `lag` measures how late its timers fire.

use super::{
    CORRECTIONS_PER_PACKET, LifeId, Membership, PROBE_PERIOD, Reason,
    evidence::Cause,
    packet::Packet,
    probe::{PROBE_SLACK, ProbeResult},
    settings::{self, PROBE_RTT},
    suspicion::{OVERSLEPT, Suspicion},
    takes_turn_for_lost,
};
use foca::{Header, Identity as _, Member, Message, State, Timer};
use p2p_types::{id::NodeId, time::MonotonicTime};
use std::time::Duration;

impl Membership {
    /// [`PROBE_PERIOD`], or longer while this node's timers fire late.
    pub(super) fn probe_period(&self) -> Duration {
        settings::probe_period(self.lag.probe_timeout())
    }

    /// Measures how late this tick is, so that no member is blamed for this node's own delay.
    pub(super) fn allow_for_lateness(&mut self, now: MonotonicTime) {
        self.lag.set_joining(self.prober.members_while_warming_up().unwrap_or_default());
        let Some(due) = self.next_deadline() else { return };
        if now < due {
            return;
        }
        let late = now.since(due);
        // Suspects gain time because this node is busy. If it did not run at all (`OVERSLEPT`), they also gain the whole delay,
        // since their refutations may be waiting to be read.
        let gained = self.lag.record(late);
        self.suspicions.add_busy_time(gained);
        if late >= OVERSLEPT {
            self.suspicions.add_slept_time(late);
        }
        // The response to the probe in progress may be waiting to be read, so that probe proves nothing.
        if late >= PROBE_SLACK {
            self.prober.discard_probe();
            self.health.record_late_tick(self.active_count() > 0);
        }
    }

    /// Fires one of foca's timers. Announcements to lost members go out only if it is this node's turn.
    pub(super) fn fire_timer(&mut self, now: MonotonicTime, timer: Timer<LifeId>) {
        let mut is_skipped = false;
        if matches!(timer, Timer::PeriodicAnnounceDown(_)) {
            let alive = self.active_count();
            let lost = self.swim.others().count() - alive;
            is_skipped = !takes_turn_for_lost(lost, alive, &mut self.rng);
        }
        self.swim.handle_timer(timer);
        if is_skipped {
            // Discarding the output drops the announcements, but sets the next timer.
            self.swim.take_output(now, |delay| delay);
        }
        self.dispatch_output(now);
    }

    /// Takes the next step of the probe in progress if it is due, and starts the next probe.
    pub(super) fn probe(&mut self, now: MonotonicTime) {
        match self.prober.step(now, &self.swim, &mut self.outbox, &mut self.rng) {
            None => return,
            Some(ProbeResult::Inconclusive) => {}
            Some(ProbeResult::Acknowledged) => {
                self.health.improve();
                self.lag.relax();
            }
            Some(ProbeResult::Failed { member, helpers }) => self.probe_failed(now, &member, helpers),
        }
        self.notify_suspects(|suspicion| suspicion.needs_ping(now));
        self.prober.begin(now, self.lag.probe_timeout(), &self.swim, &mut self.outbox, &mut self.rng);
    }

    /// Suspects a `member` that has responded neither to this node nor to the `helpers`, unless the fault may lie here.
    fn probe_failed(&mut self, now: MonotonicTime, member: &Member<LifeId>, helpers: Vec<NodeId>) {
        let node = &member.id().node;
        // A probe that still waits for its dial is no evidence.
        if self.dials.awaits_dial(now, node, PROBE_RTT) {
            return;
        }
        self.health.worsen();
        // This node seems cut off itself, so every member would fail its probe.
        if self.isolation.is_assumed(now) {
            return;
        }
        self.suspect_or_confirm(now, member, Reason::ProbeFailed { last_rtt: self.rtt(node).get(), helpers });
        self.suspicions.record_failed_probe(now, node);
    }

    /// Records a packet that may be the response to a probe.
    pub(super) fn record_probe_response(&mut self, now: MonotonicTime, header: &Header<LifeId>) {
        let peer = &header.src.node;
        if let Some(rtt) = self.prober.received(now, header) {
            let is_first = self.rtts.record(now, peer, rtt);
            // Later times reach the view by themselves; see `Rtt`.
            if is_first {
                self.swim.mirror.mark_changed(peer.clone());
            }
        }
        if matches!(header.message, Message::Ack(_)) {
            self.suspicions.record_ack(now, &header.src);
        }
    }

    /// Suspects an active `member`, or confirms that it is suspect.
    pub(super) fn suspect_or_confirm(&mut self, now: MonotonicTime, member: &Member<LifeId>, reason: Reason) {
        if member.state() == State::Suspect {
            self.findings.confirm(now, member, reason);
        } else {
            self.suspect(now, Member::new(member.id().clone(), member.incarnation(), State::Suspect), reason);
        }
    }

    /// Applies and gossips a suspicion that rests on this node's own `reason`.
    pub(super) fn suspect(&mut self, now: MonotonicTime, suspect: Member<LifeId>, reason: Reason) {
        let is_gossiped = true;
        self.apply_update(now, suspect, &Cause::Own(reason), is_gossiped);
    }

    /// Defers the `verdict` that `peer` has reported, and treats its member as a suspect for now. The member is queried if a
    /// stream is open, and refutes the verdict for all nodes by a renewal.
    pub(super) fn defer_verdict(&mut self, now: MonotonicTime, peer: &NodeId, verdict: Member<LifeId>) {
        let Some(known) = self.swim.mirror.active(&verdict.id().node).cloned() else { return };
        if known.id() != verdict.id() {
            return;
        }
        let life = known.id();
        if known.state() == State::Alive {
            let suspect = Member::new(life.clone(), known.incarnation(), State::Suspect);
            let is_gossiped = false;
            self.apply_update(now, suspect, &Cause::Packet(peer.clone()), is_gossiped);
        }
        if self.suspicions.defer(now, &life.node, peer) {
            self.query_about_verdict(now, verdict);
        }
    }

    /// Sends a member the `verdict` on it, and requests a response.
    fn query_about_verdict(&mut self, now: MonotonicTime, verdict: Member<LifeId>) {
        let life = verdict.id().clone();
        self.send_updates(&life, vec![verdict]);
        // The member may have renewed itself, and an announcement is the only message to which a later life responds.
        self.swim.announce(life);
        self.dispatch_output(now);
    }

    /// Applies a state of a member that this node has decided on, and gossips it if `is_gossiped`.
    pub(super) fn apply_update(
        &mut self,
        now: MonotonicTime,
        member: Member<LifeId>,
        cause: &Cause,
        is_gossiped: bool,
    ) {
        let tag = member.id().addr();
        self.swim.apply(vec![member], is_gossiped);
        self.dispatch_output(now);
        self.record_changes(now, cause, |other| other == tag);
    }

    /// Declares suspects down whose time has run out. If no message has arrived in all that time, this node may be cut off
    /// itself. It then does not gossip the verdict, and drops the verdict in [`Self::record_contact`].
    pub(super) fn expire_suspicions(&mut self, now: MonotonicTime) {
        // 1. Send silent suspects the verdicts that others have reported, so that they can refute them.
        for verdict in self.suspicions.take_unrefuted_verdicts(now) {
            self.query_about_verdict(now, verdict);
        }
        // 2. Give more time to suspects that have had no chance: their ping still waits for its dial, or this node has heard
        //    nobody, and its link may have returned since the last ping.
        self.suspicions.postpone_hearsay(now, |node| self.dials.awaits_dial(now, node, PROBE_PERIOD));
        let to_ping = self.suspicions.take_final_pings(now, self.isolation.last_contact());
        if !to_ping.is_empty() {
            self.notify_suspects(|suspicion| to_ping.contains(&suspicion.identity.node));
        }
        // 3. Declare the remaining suspects down.
        for suspicion in self.suspicions.take_due(now) {
            let accusers = suspicion.accusers.len();
            let reason = Reason::RanOut { after: now.since(suspicion.since), accusers };
            let is_gossiped = self.isolation.record_verdict(&suspicion.identity, suspicion.since);
            let cause = match &suspicion.verdict {
                Some(verdict) => Cause::Packet(verdict.reporter.clone()),
                None => Cause::Own(reason),
            };
            self.apply_update(now, suspicion.update(State::Down), &cause, is_gossiped);
        }
    }

    /// Records that a message from `peer` has arrived. Verdicts from the silence before are dropped, since this node may have
    /// been cut off.
    pub(super) fn record_contact(&mut self, now: MonotonicTime, peer: &NodeId) {
        self.refusals.record_contact(peer);
        self.dials.record_contact(peer);
        let previous_contact = self.isolation.last_contact();
        for life in self.isolation.record_contact(now) {
            self.swim.handle_timer(Timer::RemoveDown(life));
            self.dispatch_output(now);
        }
        // Suspects could not refute while this node heard nobody, so they get their time again, and are notified.
        if self.suspicions.restart_after_silence(now, previous_contact) {
            self.notify_suspects(|_| true);
        }
    }

    /// The updates for the `sender` of a packet: that it is suspected here, and the `refutations` that it has missed.
    pub(super) fn corrections_for(
        &self,
        sender: &LifeId,
        refutations: Vec<Member<LifeId>>,
    ) -> Vec<Member<LifeId>> {
        let mut corrections = Vec::new();
        if let Some(suspicion) = self.suspicions.of(sender) {
            corrections.push(suspicion.update(State::Suspect));
        }
        corrections.extend(refutations);
        corrections.truncate(CORRECTIONS_PER_PACKET);
        corrections
    }

    /// Sends `updates` to one member. The packet also refutes any suspicion of this node.
    pub(super) fn send_updates(&mut self, to: &LifeId, updates: Vec<Member<LifeId>>) {
        let mut packet = Packet::new(self.swim.own(), to, Message::Gossip, updates);
        // Without this refutation, two nodes that suspect each other would exchange their suspicions at the speed of the network.
        packet.header.src_incarnation = self.health.incarnation(self.own());
        self.outbox.send(packet);
    }

    /// Pings the `wanted` suspects with the suspicion, so that they can refute it. It is possible that no other node has notified
    /// them.
    fn notify_suspects(&mut self, wanted: impl Fn(&Suspicion) -> bool) {
        for suspicion in self.suspicions.sample(wanted, &mut self.rng) {
            let updates = vec![suspicion.update(State::Suspect)];
            self.outbox.send(Packet::new(self.swim.own(), &suspicion.identity, Message::Ping(0), updates));
        }
    }

    /// Makes foca resume probing and gossiping, which it stops when its identity changes until somebody talks to the new
    /// one. If the few packets that announce it are lost, nobody does. An empty update makes it resume at once.
    pub(super) fn resume_foca(&mut self, now: MonotonicTime) {
        let is_gossiped = true;
        self.swim.apply(Vec::new(), is_gossiped);
        self.sync_all_members(now, &Cause::Maintenance);
    }

    /// [`Self::dispatch_output`] after an input that may have changed any member.
    pub(super) fn sync_all_members(&mut self, now: MonotonicTime, cause: &Cause) {
        self.dispatch_output(now);
        self.record_changes(now, cause, |_| true);
    }

    /// Records what `cause` has changed, for the nodes whose tags satisfy `is_affected`.
    pub(super) fn record_changes(
        &mut self,
        now: MonotonicTime,
        cause: &Cause,
        is_affected: impl Fn(u64) -> bool,
    ) {
        let count = self.active_count();
        self.swim.update_mirror(is_affected, |before, member| {
            let life = member.id();
            if let Some(before) = before {
                let has_refuted =
                    before.id() == life && before.state() == State::Suspect && member.state() == State::Alive;
                if has_refuted {
                    self.prober.record_refutation(now, &life.node);
                }
                // A member that has just renewed itself is busy answering all who have queried it. A probe would fail and start
                // the next suspicion, so its probes are suspended for a while.
                let has_renewed = before.id().epoch == life.epoch && before.id().generation < life.generation;
                if has_renewed {
                    self.prober.spare(now, &life.node, count);
                }
            }
            self.suspicions.sync_one(now, count, member);
            self.findings.record_change(now, cause, before, member);
        });
    }

    /// Passes foca's output to the parts: its packets, the members that are down, and this node's renewals. Probing runs only
    /// while there is another member.
    pub(super) fn dispatch_output(&mut self, now: MonotonicTime) {
        let output = self.swim.take_output(now, |delay| self.lag.stretch(delay));
        for (to, packet) in output.packets {
            let Ok(header) = Packet::header_of(&packet) else { continue };
            self.health.record_sent(&header.src, header.src_incarnation);
            // Only gossip can go to any member, so only gossip is redirected to the neighbours.
            if header.message == Message::Gossip {
                self.outbox.send_gossip(to, packet);
            } else {
                self.outbox.send_encoded(to, packet);
            }
        }
        for life in output.down {
            self.rtts.forget(&life.node);
            self.refusals.forget(&life.node);
        }
        for _ in 0..output.renewals {
            self.renewals.record(now);
            self.health.worsen();
        }
        if self.active_count() == 0 {
            self.prober.stop();
            self.health.reset();
        } else {
            self.prober.schedule(now, self.swim.active_count(), &self.lag, &mut self.rng);
        }
        if output.renewals > 0 {
            self.prober.discard_probe();
            self.resume_foca(now);
            // Nobody listened to the previous life.
            self.notify_suspects(|_| true);
        }
    }
}
