//! Membership and failure detection: SWIM by `foca`, driven without I/O.
//!
//! [`Membership`] takes packets, the time and evidence from connections, and leaves packets to send in an outbox. It runs
//! foca's timers and adds what foca leaves to its driver:
//!
//! - A packet is refused unless its source is the node that the connection has proved. Statements about nodes whose records are
//!   not here yet have to wait for those records (`unverified`).
//! - **Probes go to the active view**, not to random members; `probe` says why.
//! - **Every node times suspicions itself**, not only the prober. foca's own `ChangeSuspectToDown` timer is dropped: in foca
//!   2.0.0 it ends in a `TurnUndead` to the healthy member even if the suspicion was refuted in time.
//! - **A node that has only heard of a suspicion waits twice as long** as a node whose own probe has failed, and both ping the
//!   suspect before they declare it down. A response, however late, starts the time again.
//! - Updates are sent more often than with `Config::new_lan`, whose counts measurably leave nodes behind in clusters of 16
//!   to 128 nodes.
//! - A refused dial makes its target suspect at once, and the refused members report that to others: the more of them there are,
//!   the less time the suspect has (`settings` has the figures). Only reports over the refused member's own connection are
//!   accepted.
//! - Time during which this node did not run is added to its suspects' time.
//! - **Members that this node declares down while it hears from nobody are not gossiped as down**, and the verdict is dropped
//!   with the first message that arrives. The node was cut off itself, and its return would otherwise have living members
//!   declared down.
//! - **Another node's verdict waits until its member has had time to refute here.** It may come from beyond a partition.
//! - **Hearsay opens no connection at once**, and a dial that has not started is no evidence against anybody.
//! - **News for an earlier life of this process is accepted.** Two members that renew at once would otherwise ignore each other.
//! - **A suspect that sends a packet is notified of the suspicion**, so that it can refute. foca notifies it only while the news
//!   is fresh, which may be over after an interruption of a few seconds.
//! - **Later lives of this node itself never reach foca**, which would declare them down in response: two processes with one id
//!   would then kill each other as fast as the network allows. `Membership::usurper` returns such a life, and the caller decides.
//! - This node renews itself at most once per `RENEWAL_DELAY`, whoever declares it down, and however.
//!
//! A *life* is one identity of a node ([`Life`]). A life that was declared down stays down, so the node *renews* itself: it goes
//! on as a later life. A *verdict* is the statement that a life is down, and *hearsay* is a suspicion known only from gossip.
//!
//! A suspect *refutes* by announcing a higher *incarnation*, a counter within its life. `TurnUndead` is foca's message that tells
//! a node that it was declared down. The *active view* consists of the *neighbours*, the few members that this node stays in
//! touch with. *Guests* are newly connected nodes, which get news for a while although they are no neighbours.
//!
//! Papers: SWIM (Das, Gupta, Motivala 2002) for probes, suspicion and piggybacked dissemination; Lifeguard (Dadgar et
//! al. 2018) for how confirmations shorten a suspicion. As in Lifeguard, a node that does not keep up gives its probes more
//! time, but it goes by its late timers (`lag`): failed probes would also slow it down when many members have really failed.
//!
//! This file has the queries and inputs of [`Membership`], and `steps` has what the inputs are made of. The other files are
//! the parts, which own their state:
//!
//! | file | contents |
//! |---|---|
//! | `swim` `mirror` `timers` | foca; the index of its members; its timers |
//! | `review` `receive` `unverified` | how a packet differs from what is known; what foca may see of it; statements that wait for records |
//! | `lists` | the lists of members that nodes exchange |
//! | `probe` `rtt` | whom this node probes; how long the responses take |
//! | `suspicion` `refusals` `evidence` | the time that suspects have; refused connections; why a member's state has changed |
//! | `renewals` `isolation` `health` `lag` | this node itself: its later lives, whether it is cut off, whether it keeps up |
//! | `participation` | whether this node is suspended, or has left |
//! | `outbox` `packet` `identity` | what is sent to whom, and its encoding |
//! | `dials` | which messages are worth a new connection, and when |
//! | `settings` | the times and counts |

mod dials;
mod evidence;
mod health;
mod identity;
mod isolation;
mod lag;
mod lists;
mod mirror;
mod outbox;
mod packet;
mod participation;
mod probe;
mod receive;
mod refusals;
mod renewals;
mod review;
mod rtt;
pub(crate) mod settings;
mod steps;
mod suspicion;
mod swim;
#[cfg(test)]
mod tests;
mod timers;
mod unverified;

pub use dials::{Dial, takes_turn_for_lost};
pub(crate) use evidence::Finding;
pub use evidence::Reason;
pub use identity::{Life, LifeId};
pub(crate) use lists::MAX_LIST_PART;
pub(crate) use receive::PacketError;
pub(crate) use refusals::Accusation;
pub use rtt::Rtt;
pub(crate) use settings::{MAX_PACKET, PROBE_PERIOD};
pub(crate) use swim::Liveness;

use bytes::Bytes;
use dials::{DialReason, Dials};
use evidence::{Cause, FindingQueue};
use foca::{Member, Message, State};
use health::LocalHealth;
use isolation::Isolation;
use lag::Lag;
use outbox::Outbox;
use p2p_proto::v1::gossip_message::Kind;
use p2p_types::{
    id::{Epoch, NodeId},
    time::MonotonicTime,
};
use packet::Packet;
use participation::Participation;
use probe::Prober;
use rand::{SeedableRng as _, rngs::StdRng};
use receive::Arrival;
use refusals::Refusals;
use renewals::Renewals;
use review::Review;
use rtt::Rtts;
use settings::PROBE_RTT;
use std::{collections::BTreeSet, net::SocketAddr, time::Duration};
use suspicion::Suspicions;
use swim::Swim;
use unverified::Unverified;

/// The minimum time between two refused dials that are accepted as evidence against the same life.
const EVIDENCE_DELAY: Duration = Duration::from_secs(10);
/// The minimum time between two renewals caused by others, by `TurnUndead` or by news that this life is down. If a later life of
/// this node is known, a renewal is rejected again at once, and without a delay the two messages would chase each other.
pub(crate) const RENEWAL_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of known lives, including lives that are down. Lives of further nodes are ignored.
pub const MAX_LIVES: usize = 16_384;
/// The number of members in a packet that corrects a peer: as many as always fit, however long their names are.
const CORRECTIONS_PER_PACKET: usize = 8;
/// The maximum number of correcting packets per part of a list. The rest follows with the next comparison of members.
const MAX_CORRECTION_PACKETS: usize = 8;

/// Failure detection for one node. The module documentation lists what it adds to foca.
pub struct Membership {
    swim: Swim,
    unverified: Unverified,
    has_whole_list: bool,
    prober: Prober,
    rtts: Rtts,
    suspicions: Suspicions,
    refusals: Refusals,
    findings: FindingQueue,
    renewals: Renewals,
    isolation: Isolation,
    health: LocalHealth,
    lag: Lag,
    outbox: Outbox,
    pub(crate) dials: Dials,
    rng: StdRng,
    participation: Participation,
}

/// Queries and outputs.
impl Membership {
    /// This node's present life. Its generation grows with each renewal.
    pub(crate) fn own(&self) -> &LifeId {
        self.swim.own()
    }

    /// How often this node has renewed its identity because others had declared it down.
    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.count()
    }

    /// A later life of this node itself that others know: this node's disk or clock was set back, or another process holds the
    /// same certificate.
    pub(crate) fn usurper(&self) -> Option<&LifeId> {
        self.renewals.usurper(self.own())
    }

    /// Whether [`Self::leave`] was called.
    pub(crate) fn has_left(&self) -> bool {
        self.participation.has_left()
    }

    /// Lifeguard's local health score, from 0 for a healthy node to 8. Each failed probe, each tick that was late and each
    /// suspicion that this node had to refute adds 1, and each acknowledged probe subtracts 1.
    pub(crate) fn local_health(&self) -> u8 {
        self.health.score()
    }

    /// How often [`Self::tick`] was called too late to judge others by their responses.
    pub(crate) fn times_late(&self) -> u64 {
        self.health.times_late()
    }

    /// `interval`, or longer while this node's timers fire late.
    pub(crate) fn stretch(&self, interval: Duration) -> Duration {
        self.lag.stretch(interval)
    }

    /// Records that a timer has fired this `late` at a node that knows no member, and so has no timers here.
    pub(crate) fn record_lag(&mut self, late: Duration) {
        self.lag.record(late);
    }

    /// The known life of each other node, including lives that are down.
    pub(crate) fn lives(&self) -> impl Iterator<Item = (&LifeId, Liveness)> {
        self.swim.others().map(|member| (member.id(), member.state().into()))
    }

    /// The known life of another node, and its liveness.
    pub(crate) fn get(&self, node: &NodeId) -> Option<(&LifeId, Liveness)> {
        self.swim.mirror.get(node).map(|member| (member.id(), member.state().into()))
    }

    /// Like [`Self::get`], without the liveness.
    pub(crate) fn life_of(&self, node: &NodeId) -> Option<&LifeId> {
        self.swim.mirror.get(node).map(Member::id)
    }

    /// The nodes whose life, address or liveness has changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<NodeId> {
        self.swim.mirror.take_changed()
    }

    /// Members other than this node that are alive or suspect; none once this node has left.
    pub(crate) fn active(&self) -> impl Iterator<Item = &LifeId> {
        let active = self.swim.others().filter(|member| !self.has_left() && member.state() != State::Down);
        active.map(Member::id)
    }

    /// Whether the node is alive or suspect.
    pub(crate) fn is_active(&self, node: &NodeId) -> bool {
        !self.has_left() && self.swim.mirror.active(node).is_some()
    }

    /// The number of active members, not counting this node.
    pub(crate) fn active_count(&self) -> usize {
        self.swim.active_count()
    }

    /// The round-trip time of the last acknowledged probe of another node. The returned value keeps itself up to date.
    pub(crate) fn rtt(&self, node: &NodeId) -> Rtt {
        self.rtts.get(node)
    }

    /// All active members as text, including this node. Two nodes that know the same members return the same text.
    pub(crate) fn member_list(&self) -> String {
        lists::as_text(self.active().chain([self.own()]).collect())
    }

    /// A number that changes whenever another node's line in [`Self::member_list`] may have changed.
    pub(crate) fn member_list_version(&self) -> u64 {
        self.swim.mirror.version()
    }

    /// The list of all active members except `to`, in as many parts as necessary. foca responds to a newcomer with one packet,
    /// some 40 members, and leaves the rest to chance.
    pub fn list_for(&mut self, to: &LifeId) -> Vec<Bytes> {
        lists::encode(&self.swim, to)
    }

    /// Whether another node has sent its whole list of members. Every live member has then been mentioned.
    pub(crate) fn has_whole_list(&self) -> bool {
        self.has_whole_list
    }

    /// Whether others have mentioned `node`, and its records are still missing.
    pub(crate) fn awaits_records(&self, node: &NodeId) -> bool {
        self.unverified.contains(node)
    }

    /// Takes the next packet to send, with its recipient.
    pub fn next_packet(&mut self) -> Option<(LifeId, Bytes)> {
        self.outbox.pop()
    }

    /// Takes the next accusation to send, with its recipient.
    pub(crate) fn next_accusation(&mut self) -> Option<(LifeId, Accusation)> {
        self.refusals.next_accusation()
    }

    /// Takes the next piece of evidence, which has changed or confirmed the state of a member.
    pub(crate) fn next_finding(&mut self) -> Option<Finding> {
        self.findings.next_finding()
    }

    /// The time when [`Self::tick`] must be called next.
    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        let deadlines = [self.swim.timers.next(), self.suspicions.next(), self.prober.next()];
        let due = deadlines.into_iter().flatten().min()?;
        Some(self.participation.fires_at(due))
    }
}

/// Inputs.
impl Membership {
    /// Failure detection for the life `own`, which knows no other member yet. `_unix_ms` is unused, because the wall-clock time
    /// is passed with each packet.
    pub fn new(own: LifeId, _unix_ms: u64, mut rng: StdRng) -> Self {
        let own_rng = StdRng::from_rng(&mut rng);
        Self {
            swim: Swim::new(own, rng),
            unverified: Unverified::default(),
            has_whole_list: false,
            prober: Prober::default(),
            rtts: Rtts::default(),
            suspicions: Suspicions::default(),
            refusals: Refusals::default(),
            findings: FindingQueue::default(),
            renewals: Renewals::default(),
            isolation: Isolation::default(),
            health: LocalHealth::default(),
            lag: Lag::default(),
            outbox: Outbox::default(),
            dials: Dials::default(),
            rng: own_rng,
            participation: Participation::default(),
        }
    }

    /// Processes everything that is due at `now`.
    pub(crate) fn tick(&mut self, now: MonotonicTime) {
        if self.participation.is_inactive(now) {
            return;
        }
        self.allow_for_lateness(now);
        if self.participation.end_suspension() {
            // Silence during the suspension proves nothing, so every suspect gets its time anew.
            self.suspicions.clear();
            self.prober.discard_probe();
            self.suspicions.sync_all(now, self.swim.active_count(), self.swim.active());
        }
        while let Some(timer) = self.swim.timers.pop_due(now) {
            self.fire_timer(now, timer);
        }
        self.probe(now);
        self.expire_suspicions(now);
    }

    /// Processes a packet from `peer`, the node named in the connection's certificate. Statements about nodes without signed
    /// records here (`has_records`) wait for `Self::apply_unverified`.
    pub fn receive(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        packet: &[u8],
        has_records: impl Fn(&NodeId) -> bool,
    ) -> Result<(), PacketError> {
        self.receive_with_departures(now, unix_ms, peer, packet, has_records, |_| false)
    }

    /// `receive` for a caller that knows which members have announced that they leave (`is_departing`). A verdict on such a
    /// member applies at once, since the member will not refute it.
    pub(crate) fn receive_with_departures(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        packet: &[u8],
        has_records: impl Fn(&NodeId) -> bool,
        is_departing: impl Fn(&NodeId) -> bool,
    ) -> Result<(), PacketError> {
        if self.participation.is_inactive(now) {
            return Ok(());
        }
        // Decode the packet, and check its source.
        let arrival = Arrival { now, unix_ms, peer, has_records: &has_records };
        let mut decoded = Packet::read(packet)?;
        let readdressed = receive::readdress(&mut decoded, self.own())?;
        let packet = readdressed.as_deref().unwrap_or(packet);
        let src = decoded.header.src.clone();
        arrival.check_source(&src, &self.swim.mirror)?;
        self.record_contact(now, peer);
        if self.swim.free_capacity() == 0 && self.get(peer).is_none() {
            return Err(PacketError::Refused("the member list is full".into()));
        }
        let may_renew = self.renewals.may_renew(now, self.own());
        if matches!(decoded.header.message, Message::TurnUndead) && !may_renew {
            return Ok(());
        }

        // Handle the parts of the packet that foca does not.
        self.record_probe_response(now, &decoded.header);
        self.renewals.look_for_usurper(self.swim.own(), unix_ms, &decoded.members);
        let incarnation = self.health.incarnation(self.own());
        let review = Review::of(&decoded, &arrival, &self.swim, &self.suspicions, incarnation, is_departing);

        // Let foca apply what it may see.
        let visible = arrival.filter_packet(
            decoded,
            packet,
            &review.withheld,
            may_renew,
            &mut self.swim,
            &mut self.unverified,
        )?;
        let result = self.swim.receive(&visible);
        self.dispatch_output(now);
        if !review.news.is_empty() {
            self.record_changes(now, &Cause::Packet(peer.clone()), |tag| review.news.contains(&tag));
        }

        // Query the subjects of early verdicts, and correct the sender.
        for verdict in review.early_verdicts {
            self.defer_verdict(now, peer, verdict);
        }
        let corrections = self.corrections_for(&src, review.missed_refutations);
        if review.owes_refutation || !corrections.is_empty() {
            self.send_updates(&src, corrections);
        }
        result.map_err(|error| PacketError::Refused(error.to_string()))
    }

    /// Processes a part of another node's list. A list is old news and is not passed on. Its suspects are taken as alive, since
    /// they may have refuted by now, and a refutation is not repeated. If the list contains a life that is down here, the peer
    /// has missed that verdict and is notified, because it might never learn of it otherwise. Nodes without records wait, as in
    /// [`Self::receive`].
    pub(crate) fn receive_list(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        part: &[u8],
        has_records: impl Fn(&NodeId) -> bool,
    ) -> Result<(), PacketError> {
        if self.participation.is_inactive(now) {
            return Ok(());
        }
        let arrival = Arrival { now, unix_ms, peer, has_records: &has_records };
        let Packet { header, members } = Packet::read_up_to(part, MAX_LIST_PART)?;
        arrival.check_source(&header.src, &self.swim.mirror)?;
        self.record_contact(now, peer);
        self.renewals.look_for_usurper(self.swim.own(), unix_ms, &members);
        // A part that is not full is the last of its list.
        self.has_whole_list |= members.len() < lists::LIST_PART;
        let verdicts = lists::missed_verdicts(&members, &self.swim.mirror);
        let new = arrival.filter_list(&members, &mut self.swim, &mut self.unverified);
        let is_gossiped = false;
        self.swim.apply(new, is_gossiped);
        self.sync_all_members(now, &Cause::Packet(peer.clone()));
        for packet in verdicts.chunks(CORRECTIONS_PER_PACKET).take(MAX_CORRECTION_PACKETS) {
            self.send_updates(&header.src, packet.to_vec());
        }
        Ok(())
    }

    /// Records of `nodes` have arrived: applies the waiting statements about them.
    pub(crate) fn apply_unverified<'a>(
        &mut self,
        now: MonotonicTime,
        nodes: impl Iterator<Item = &'a NodeId>,
    ) {
        for (source, members) in self.unverified.take(nodes, self.swim.free_capacity()) {
            self.swim.apply(members, source.is_gossip);
            self.sync_all_members(now, &Cause::Packet(source.reporter));
        }
    }

    /// Forgets nodes whose records have not arrived in time.
    pub(crate) fn forget_unverified(&mut self, now: MonotonicTime) {
        self.unverified.expire(now, &mut self.swim.mirror);
    }

    /// Forgets the round-trip time of a node that has left the view.
    pub(crate) fn forget_rtt(&mut self, node: &NodeId) {
        self.rtts.forget(node);
    }

    /// Handles a refused connection: no process listens at the peer's address. An alive member becomes suspect at once; it may
    /// refute as usual. If it does, but sends nothing to this node itself, a firewall lies between the two. From then on, only
    /// probes decide, including the indirect probes through others; otherwise the member would be suspected everywhere, again and
    /// again.
    pub(crate) fn refused(&mut self, now: MonotonicTime, node: &NodeId) {
        let Some(member) = self.swim.mirror.active(node).cloned() else { return };
        if self.participation.is_inactive(now) || !self.refusals.record(now, &member) {
            return;
        }
        self.suspect_or_confirm(now, &member, Reason::Refused { address: member.id().address });
        if self.suspicions.accuse(now, member.id(), member.incarnation(), &self.swim.own().node) {
            let accusation = Accusation { life: member.id().clone(), incarnation: member.incarnation() };
            self.refusals.accuse(&accusation, self.prober.observed(&self.swim), &mut self.rng);
        }
    }

    /// Handles a report by `peer`, an active member, that another member refused its connection. Hearsay is not accepted: each
    /// accuser must report over its own connection.
    pub(crate) fn receive_accusation(&mut self, now: MonotonicTime, peer: &NodeId, accusation: &Accusation) {
        if self.participation.is_inactive(now) {
            return;
        }
        self.record_contact(now, peer);
        let Accusation { life, incarnation } = accusation;
        let Some(member) = self.swim.mirror.active(&life.node) else { return };
        let is_current_incarnation = member.id() == life && member.incarnation() == *incarnation;
        if !is_current_incarnation || life.node == *peer || !self.is_active(peer) {
            return;
        }
        let reason = Reason::RefusedOther { reporter: peer.clone(), address: life.address };
        if member.state() == State::Alive {
            self.suspect(now, Member::new(life.clone(), *incarnation, State::Suspect), reason);
            self.suspicions.accuse(now, life, *incarnation, peer);
        } else if self.suspicions.accuse(now, life, *incarnation, peer) {
            self.findings.confirm(now, member, reason);
        }
    }

    /// Ends the present life of an evicted member, which nobody probes any more. If it is readmitted, it must come back as a new
    /// life.
    pub(crate) fn expel(&mut self, now: MonotonicTime, node: &NodeId) {
        if let Some(member) = self.swim.mirror.active(node) {
            let down = Member::new(member.id().clone(), member.incarnation(), State::Down);
            let is_gossiped = true;
            self.apply_update(now, down, &Cause::Maintenance, is_gossiped);
        }
    }

    /// Sets the recipients of news, which otherwise goes to random members. Each new connection costs both ends a handshake, and
    /// a few permanent connections spread news as far. Neighbours are also probed, guests are not.
    pub(crate) fn set_neighbours(&mut self, neighbours: Vec<LifeId>, guests: Vec<LifeId>) {
        self.outbox.set_audience(neighbours.iter().cloned().chain(guests).collect());
        self.prober.set_neighbours(neighbours);
    }

    /// Delays the first probe, unless it was sent already: this node is still getting to know its cluster.
    pub(crate) fn warm_up(&mut self, now: MonotonicTime) {
        self.prober.warm_up(now, self.swim.active_count(), &self.lag, &mut self.rng);
    }

    /// Assumes that this node is cut off `until` then, so that failed probes are no evidence against their targets.
    pub(crate) fn assume_cut_off(&mut self, until: MonotonicTime) {
        self.isolation.assume_until(until);
    }

    /// Neither sends nor accepts anything until `until`, and keeps all members as they are. While another process holds this
    /// node's id, others respond to that process, so their silence means nothing.
    pub(crate) fn suspend(&mut self, until: MonotonicTime) {
        self.participation.suspend(until);
        self.outbox.clear();
        self.refusals.clear_accusations();
    }

    /// Announces this node to `life`, which responds with a list of members. A lost announcement is not repeated; callers retry
    /// until `Self::active_count` grows.
    pub fn announce(&mut self, now: MonotonicTime, life: LifeId) {
        if !self.participation.is_inactive(now) {
            self.swim.announce(life);
            self.sync_all_members(now, &Cause::Maintenance);
        }
    }

    /// Replaces this node's identity with `own`, a later life.
    pub(crate) fn supersede(&mut self, now: MonotonicTime, own: LifeId) {
        if !self.has_left() {
            self.prober.discard_probe();
            self.swim.change_identity(own);
            self.sync_all_members(now, &Cause::Maintenance);
            self.resume_foca(now);
        }
    }

    /// Tells the cluster that this life ends. After that, this instance ignores all input.
    pub(crate) fn leave(&mut self, now: MonotonicTime) {
        if !self.has_left() {
            self.swim.leave();
            self.sync_all_members(now, &Cause::Maintenance);
            self.participation.leave();
            self.swim.timers.clear();
            self.suspicions.clear();
            self.prober.stop();
        }
    }
}

/// Dials. [`crate::engine::Engine`] explains the caller's part.
impl Membership {
    /// Queues `message` for a dial to `node`, if there is a reason to dial. Returns false if too many messages wait already.
    pub(crate) fn request_dial(
        &mut self,
        now: MonotonicTime,
        node: NodeId,
        address: SocketAddr,
        message: Kind,
    ) -> bool {
        let dial_reason = self.dial_reason(now, &node);
        self.dials.request(now, node, address, dial_reason, message)
    }

    /// Starts the most urgent dial that the budget allows.
    pub(crate) fn next_dial(&mut self, now: MonotonicTime) -> Option<Dial> {
        // `dial_reason` borrows all of `self`, but reads nothing of the dials.
        let mut dials = std::mem::take(&mut self.dials);
        let dial = dials.next(now, self.probe_period(), |node| self.dial_reason(now, node));
        self.dials = dials;
        dial
    }

    /// Records a message to `node` over an open stream. A member that is in doubt or down owes a response from then on.
    pub(crate) fn record_message(&mut self, now: MonotonicTime, node: &NodeId) {
        let is_in_doubt = matches!(self.dial_reason(now, node), Some(DialReason::Suspect | DialReason::Lost));
        if is_in_doubt && self.get(node).is_some() {
            self.dials.record_request(now, node);
        }
    }

    /// Whether `node` has owed a response on its stream for a probe period.
    pub(crate) fn is_stream_silent(&self, now: MonotonicTime, node: &NodeId) -> bool {
        let Some(since) = self.dials.awaiting_response_since(node) else { return false };
        now.since(since) >= self.probe_period()
    }

    /// Why `node` is worth a dial, if it is. The first reason that applies is returned, which need not be the most urgent.
    fn dial_reason(&self, now: MonotonicTime, node: &NodeId) -> Option<DialReason> {
        if self.has_left() {
            return None;
        }
        let suspicion = self.suspicions.by_node.get(node);
        if suspicion.is_some_and(|suspicion| suspicion.is_worth_a_dial(now)) {
            return Some(DialReason::Suspect);
        }
        if !self.is_active(node) {
            return Some(DialReason::Lost);
        }
        if self.prober.is_probing(node) {
            return Some(DialReason::Probe);
        }
        if self.prober.observes(node) {
            return Some(DialReason::Neighbour);
        }
        // Dials for other messages multiply in a partition or on a starved host. This node's own health reveals both.
        let is_healthy = self.health.score() == 0 && self.lag.probe_timeout() == PROBE_RTT;
        if is_healthy && suspicion.is_none() && !self.prober.has_just_refuted(node) {
            return Some(DialReason::Other);
        }
        None
    }
}

/// The epoch to take when others know a later life of this node, with the epoch `known`.
pub(crate) fn epoch_above(known: Epoch) -> Epoch {
    Epoch(known.0.saturating_add(1))
}
