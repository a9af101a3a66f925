//! Membership and failure detection: SWIM by `foca`, driven without I/O.
//!
//! [`Membership`] takes packets, the time and evidence from connections, and leaves packets to send in an outbox. It runs
//! foca's timers and adds what foca leaves to its driver:
//!
//! - A packet is refused unless its source is the node that the connection has proved. Statements about nodes whose records
//!   are not here yet have to wait for these (`strangers`).
//! - **Probes go to the active view**, not to random members; `probe` says why.
//! - **Every node times suspicions itself**, not only the prober. foca's own `ChangeSuspectToDown` timer is dropped: in foca
//!   2.0.0 it ends in a `TurnUndead` to the healthy member even if the suspicion was refuted in time.
//! - **A node that has only heard of a suspicion waits twice as long** as one whose own probe has failed, and both ask the
//!   suspect before they give it up. An answer, however late, starts the time again.
//! - Updates are sent more often than with `Config::new_lan`, whose counts measurably leave nodes behind in clusters of 16
//!   to 128 nodes.
//! - A refused dial makes its target suspect at once, and the refused members tell others: the more of them there are, the
//!   less time the suspect has (`settings` has the figures). Only reports over the refused member's own connection count.
//! - Time during which this node did not run is added to its suspects' time.
//! - **Members that it gives up while it hears from nobody are not gossiped as down**, and the verdict is dropped with the
//!   first message that arrives. The node was cut off itself, and its return would otherwise have living members declared
//!   down.
//! - **A suspect that talks is told that it is suspected**, so that it can refute. foca tells it only while the news is
//!   fresh, which may be over after an interruption of a few seconds.
//! - **Later lives of this very node never reach foca**, which would declare them down in answer: two holders of one id
//!   would then kill each other as fast as the network allows. [`Membership::usurper`] returns such a life, and the caller
//!   decides.
//! - This node renews itself at most once per [`RENEWAL_PAUSE`], whoever declares it down, and however.
//!
//! Papers: SWIM (Das, Gupta, Motivala 2002) for probes, suspicion and piggybacked dissemination; Lifeguard (Dadgar et
//! al. 2018) for how confirmations shorten a suspicion. Lifeguard's local health multiplier is left out: in ten minutes with
//! 16 to 128 nodes, with stalls of 2 to 8 s or 5 % loss, slowing down a node's own probes prevented nothing. The score behind
//! it is kept for operators (`health`).

mod doubt;
mod evidence;
mod health;
mod identity;
mod known;
mod lag;
mod mirror;
mod packet;
mod probe;
mod receive;
mod rtt;
mod settings;
mod spread;
mod strangers;
mod suspicion;
#[cfg(test)]
mod tests;
mod timers;

pub use doubt::Accusation;
pub use evidence::{Finding, Reason};
pub use identity::{CodecError, Life, LifeId, LifeId as Identity};
pub use known::Liveness;
pub use receive::PacketError;
pub use rtt::Rtt;
pub use settings::{MAX_PACKET, PROBE_PERIOD, suspicion_timeout};
pub use spread::MAX_LIST_PART;

use crate::{
    id::Epoch,
    queue::{USUAL, take_first},
    tag::ByNode,
    time::Moment,
};
use bytes::Bytes;
use doubt::Refusal;
use evidence::{Cause, Witness};
use foca::{
    AccumulatingRuntime, Foca, Identity as _, Member, Message, NoCustomBroadcast, OwnedNotification, Timer,
};
use health::LocalHealth;
use identity::WireCodec;
use mirror::Mirror;
use probe::{PROBE_SLACK, Prober};
use rand::{SeedableRng as _, rngs::StdRng};
use settings::config;
use std::{collections::VecDeque, time::Duration};
use strangers::Strangers;
use suspicion::{OVERSLEPT, Suspicions};
use timers::Timers;

/// The minimum time between two refused dials that count as evidence against the same life.
const EVIDENCE_PAUSE: Duration = Duration::from_secs(10);
/// The minimum time between two renewals caused by others, by `TurnUndead` or by news that this life is down. If a later
/// life of this node is known, a renewal is rejected again at once, and without a pause the two messages would chase each
/// other.
pub const RENEWAL_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of known lives, including those that are down. Lives of further nodes are ignored.
pub const MAX_LIVES: usize = 16_384;

/// Failure detection for one node. The module documentation lists what it adds to foca.
pub struct Membership {
    foca: Foca<LifeId, WireCodec, StdRng, NoCustomBroadcast>,
    codec: WireCodec,
    /// The wall-clock time of the last received packet.
    unix_ms: u64,
    runtime: AccumulatingRuntime<LifeId>,
    timers: Timers,
    suspicions: Suspicions,
    /// When this node last heard from anybody.
    heard_at: Moment,
    /// Members declared down since then, only because they were silent.
    presumed: Vec<LifeId>,
    witness: Witness,
    prober: Prober,
    evidence: ByNode<Refusal>,
    rtts: ByNode<Rtt>,
    mirror: Mirror,
    strangers: Strangers,
    outbox: VecDeque<(LifeId, Bytes)>,
    /// The recipients of gossip that foca would send to random members.
    neighbours: Vec<LifeId>,
    /// Additional recipients of that gossip.
    guests: Vec<LifeId>,
    turn: usize,
    accusations: VecDeque<(LifeId, Accusation)>,
    rng: StdRng,
    renewals: u64,
    renewed_at: Option<Moment>,
    usurper: Option<LifeId>,
    held_until: Option<Moment>,
    /// Until when failed probes are put down to this node itself.
    pub(crate) cut_off_until: Moment,
    max_lives: usize,
    left: bool,
    times_late: u64,
    lag: lag::Lag,
    health: LocalHealth,
}

impl Membership {
    /// Failure detection for the life `own`, which knows no other member yet. `unix_ms` is the present time, which limits
    /// how far ahead epochs may lie.
    pub fn new(own: LifeId, unix_ms: u64, mut rng: StdRng) -> Self {
        let own_rng = StdRng::from_rng(&mut rng);
        Self {
            foca: Foca::new(own, config(1), rng, WireCodec),
            codec: WireCodec,
            unix_ms,
            runtime: AccumulatingRuntime::new(),
            timers: Timers::default(),
            suspicions: Suspicions::default(),
            heard_at: Moment::default(),
            presumed: Vec::new(),
            witness: Witness::default(),
            prober: Prober::default(),
            evidence: ByNode::default(),
            rtts: ByNode::default(),
            mirror: Mirror::default(),
            strangers: Strangers::default(),
            outbox: VecDeque::new(),
            neighbours: Vec::new(),
            guests: Vec::new(),
            turn: 0,
            accusations: VecDeque::new(),
            rng: own_rng,
            renewals: 0,
            renewed_at: None,
            usurper: None,
            held_until: None,
            cut_off_until: Moment::default(),
            max_lives: MAX_LIVES,
            left: false,
            times_late: 0,
            lag: lag::Lag::default(),
            health: LocalHealth::default(),
        }
    }

    /// This node's present life. Its generation grows with each renewal.
    pub fn own(&self) -> &LifeId {
        self.foca.identity()
    }

    /// How often this node has renewed its identity because others had declared it down.
    pub fn renewals(&self) -> u64 {
        self.renewals
    }

    /// Takes the next packet to send, with its recipient.
    pub fn next_packet(&mut self) -> Option<(LifeId, Bytes)> {
        take_first(&mut self.outbox)
    }

    /// Takes the next accusation to send, with its recipient.
    pub fn next_accusation(&mut self) -> Option<(LifeId, Accusation)> {
        self.accusations.pop_front()
    }

    /// Takes the next piece of evidence, which has changed or confirmed the state of a member.
    pub fn next_finding(&mut self) -> Option<Finding> {
        self.witness.next_finding()
    }

    /// A later life of this very node that others know: this node's disk or clock was set back, or another process holds the
    /// same certificate.
    pub fn usurper(&self) -> Option<&LifeId> {
        self.usurper.as_ref().filter(|life| life.supersedes(self.own()))
    }

    /// Whether [`Self::leave`] was called.
    pub fn has_left(&self) -> bool {
        self.left
    }

    /// The time when [`Self::tick`] must be called next.
    pub fn next_deadline(&self) -> Option<Moment> {
        let due =
            [self.timers.next(), self.suspicions.next(), self.prober.next()].into_iter().flatten().min();
        due.map(|due| self.held_until.map_or(due, |until| due.max(until)))
    }

    /// Neither sends nor accepts anything until `until`, and keeps all members as they are. While another process holds this
    /// node's id, others answer that process, so their silence means nothing.
    pub fn hold(&mut self, until: Moment) {
        self.held_until = Some(until);
        self.outbox.clear();
        self.accusations.clear();
    }

    fn is_silent(&self, now: Moment) -> bool {
        self.left || self.held_until.is_some_and(|until| now < until)
    }

    /// Announces this node to `life`, which answers with a list of members. A lost announcement is not repeated; callers
    /// retry until [`Self::active_count`] grows.
    pub fn announce(&mut self, now: Moment, life: LifeId) {
        if self.is_silent(now) {
            return;
        }
        let result = self.foca.announce(life, &mut self.runtime);
        self.settle(now, result, &Cause::Upkeep);
    }

    /// Replaces this node's identity with `own`, a later life.
    pub fn supersede(&mut self, now: Moment, own: LifeId) {
        if self.left {
            return;
        }
        self.prober.clear();
        let result = self.foca.change_identity(own, &mut self.runtime);
        self.settle(now, result, &Cause::Upkeep);
        self.reconnect(now);
    }

    /// Makes foca resume probing and gossiping, which it stops when its identity changes until somebody talks to the new
    /// one. If the few packets that announce it are lost, nobody does. An empty update makes it resume at once.
    fn reconnect(&mut self, now: Moment) {
        let result = self.foca.apply_many(std::iter::empty(), true, &mut self.runtime);
        self.settle(now, result, &Cause::Upkeep);
    }

    /// Tells the cluster that this life ends. After that, this instance ignores all input.
    pub fn leave(&mut self, now: Moment) {
        if !self.left {
            let result = self.foca.leave_cluster(&mut self.runtime);
            self.settle(now, result, &Cause::Upkeep);
            self.left = true;
            self.timers.clear();
            self.suspicions.clear();
            self.prober = Prober::default();
        }
    }

    /// How often [`Self::tick`] was called too late to judge others by their answers.
    pub fn times_late(&self) -> u64 {
        self.times_late
    }

    /// `interval`, or longer while this node's timers fire late.
    pub(crate) fn stretch(&self, interval: Duration) -> Duration {
        self.lag.stretch(interval)
    }

    /// Processes everything that is due at `now`.
    pub fn tick(&mut self, now: Moment) {
        if self.is_silent(now) {
            return;
        }
        let late = self.next_deadline().map(|due| now.since(due)).unwrap_or_default();
        if self.next_deadline().is_some_and(|due| due <= now) {
            self.suspicions.busy(self.lag.note(late));
        }
        if late >= OVERSLEPT {
            self.suspicions.woke(late);
        }
        if late >= PROBE_SLACK {
            self.times_late += 1;
            self.prober.clear();
            if self.active_count() > 0 {
                self.health.worse();
            }
        }
        if self.held_until.take().is_some() {
            self.suspicions.clear();
            self.prober.clear();
            self.watch(now);
        }
        while let Some(timer) = self.timers.pop_due(now) {
            self.handle_timer(now, timer);
        }
        self.probe(now);
        self.expire_suspicions(now);
    }

    fn handle_timer(&mut self, now: Moment, timer: Timer<LifeId>) {
        let forgotten = if let Timer::RemoveDown(life) = &timer { Some(life.node.clone()) } else { None };
        let result = self.foca.handle_timer(timer, &mut self.runtime);
        self.carry_on(now, result);
        // The node may have come back in the meantime.
        if let Some(node) = forgotten
            && self.others().all(|member| member.id().node != node)
        {
            self.mirror.forget(&node);
        }
    }

    /// Collects foca's output and ignores its error. Errors here concern single packets or timers (a probe cycle interrupted
    /// by a pause, a timer of a past connection state); the instance stays usable.
    fn carry_on(&mut self, now: Moment, _result: Result<(), foca::Error>) {
        self.drain(now);
    }

    /// Like [`Self::carry_on`], after an input that may have changed members.
    fn settle(&mut self, now: Moment, result: Result<(), foca::Error>, cause: &Cause) {
        self.carry_on(now, result);
        self.compare(now, cause, |_| true);
    }

    /// Records what `cause` has changed, for the nodes whose tags satisfy `concerns`.
    fn compare(&mut self, now: Moment, cause: &Cause, concerns: impl Fn(u64) -> bool) {
        let (own, count) = (self.foca.identity().addr(), self.foca.num_members());
        let concerned = |member: &&Member<LifeId>| member.id().addr() != own && concerns(member.id().addr());
        for member in self.foca.iter_membership_state().filter(concerned) {
            if let Some(change) = self.mirror.take_over(member) {
                self.suspicions.look_at(now, count, member);
                self.witness.note_change(now, cause, change.before.as_ref(), member);
            }
        }
    }

    fn drain(&mut self, now: Moment) {
        let own = self.foca.identity().node.clone();
        let was_long = self.runtime.backlog() > USUAL;
        while let Some((to, packet)) = self.runtime.to_send() {
            // foca announces itself to down members, which may include earlier lives of this very node.
            if to.node == own {
                continue;
            }
            let Ok(header) = self.codec.peek(&packet) else { continue };
            self.health.sent(header.src_incarnation);
            let (to, packet) = match header.message {
                Message::Gossip => self.readdress(to, packet),
                Message::Ack(_)
                | Message::Ping(_)
                | Message::PingReq { .. }
                | Message::IndirectPing { .. }
                | Message::IndirectAck { .. }
                | Message::ForwardedAck { .. }
                | Message::Announce
                | Message::Feed
                | Message::Broadcast
                | Message::TurnUndead => (to, packet),
            };
            self.outbox.push_back((to, packet));
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            match timer {
                Timer::ChangeSuspectToDown { .. }
                | Timer::ProbeRandomMember(_)
                | Timer::SendIndirectProbe { .. } => {}
                Timer::PeriodicAnnounce(_)
                | Timer::PeriodicAnnounceDown(_)
                | Timer::PeriodicGossip(_)
                | Timer::RemoveDown(_) => self.timers.set(now + self.stretch(after), timer),
            }
        }
        self.timers.rest(now, self.foca.updates_backlog() == 0);
        let (mut resize, mut rejoined) = (false, false);
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(_) => resize = true,
                OwnedNotification::MemberDown(id) => {
                    resize = true;
                    self.rtts.remove(&id.node);
                    self.evidence.remove(&id.node);
                }
                OwnedNotification::Rejoin(_) => {
                    self.renewals += 1;
                    self.renewed_at = Some(now);
                    self.health.worse();
                    rejoined = true;
                }
                // A later life has replaced an earlier one of the same node; `lives` shows the new one.
                OwnedNotification::Rename(..)
                | OwnedNotification::Active
                | OwnedNotification::Idle
                | OwnedNotification::Defunct => {}
            }
        }
        if was_long {
            // It is empty now, but would keep its memory.
            self.runtime = AccumulatingRuntime::new();
        }
        if resize {
            // Only counts and the suspicion timeout change, which foca allows at run time.
            if let Err(error) = self.foca.set_config(config(self.foca.num_members() + 1)) {
                debug_assert!(false, "foca refused a configuration: {error}");
            }
        }
        self.schedule_probes(now);
        if rejoined {
            self.prober.clear();
            self.reconnect(now);
            // Nobody listened to the previous life.
            self.tell_suspects(|_| true);
        }
    }
}

/// The epoch to take when others know a later life of this node, with the epoch `known`.
pub fn epoch_above(known: Epoch) -> Epoch {
    Epoch(known.0.saturating_add(1))
}
