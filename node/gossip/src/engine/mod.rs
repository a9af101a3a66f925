//! The engine: membership, records and revocations of one node as one state machine.
//!
//! [`Engine`] takes frames, the time and news about connections, and leaves [`Effect`]s to carry out and [`Event`]s to log.
//! The caller runs one engine in one task:
//!
//! 1. Feed it: [`Engine::receive`], [`Engine::connected`], [`Engine::refused`], [`Engine::publish`] …
//! 2. Call [`Engine::tick`] when [`Engine::next_deadline`] is due.
//! 3. After either, call [`Engine::settle`], drain effects and events, and take the [`View`] if it has changed.
//!
//! The owner of a change signs a new state and pushes it at once to its neighbours, a few random members. After `PUSH_DELAY`,
//! each neighbour offers the new version to its own neighbours. A node that lacks the state requests it from the first peer that
//! offers it. What pushes miss is repaired by exchanging digests with a neighbour at the gossip interval, and with the first peer
//! when joining.
//!
//! The engine itself only routes: each input goes to the part that owns the state for it, and what a part finds goes on to
//! the parts that it concerns. A part has private fields, and borrows the rest from the `context`.
//!
//! | part | what it decides |
//! |---|---|
//! | `spread/` | how records and the policy reach every node |
//! | `members/` | whom this node talks to, and what its [`View`] has of each member |
//! | `revoke/` | how revocations are signed, spread and dropped, and who is evicted |
//! | `limits/` | how much work a peer can cause |
//! | [`expected`] `expectations` `retirement` | what is saved of a member, which members a node expects, and when a coordinator retires one |
//! | `hello` `effect` `output` `view` | what the engine and its caller exchange |
//!
//! Six files track members or records that are present or absent:
//!
//! | file | question | what it holds | until |
//! |---|---|---|---|
//! | `members/roster` | What is each member's state now? | the [`View`], made from failure detection and records | the member is forgotten |
//! | `members/gone` | When is a member forgotten? | the members of the view that are down or have left | they return, or a day has passed |
//! | `expectations` | Who should be there, even if the view lacks it? | the expected members, also across restarts; the caller updates them from the view | they are retired or evicted |
//! | [`expected`] | What is saved of such a member? | the entries of `expectations`, as written to disk | |
//! | `spread/missing` | Which members lack records here? | members that failure detection has heard of, and whose records must be requested | the records arrive, or the member is down |
//! | `spread/wanted` | From whom is a newer version requested? | the requests for states, or for a policy, that peers have offered | the version arrives, or no offer is left |
//!
//! `Membership::member_list` is different: it is the list of active members as text, whose hash `members/lists` compares.
//!
//! A *state* is the signed records of one node, its owner. A *segment* is a signed run of a coordinator's numbered revocations,
//! and a node's *positions* say which numbers it has. A *stamp* identifies a version of the policy. A *claim* is a peer's
//! unproven word that this node has had some epoch. Others follow only the latest epoch, so `defence` may then take a higher one.
//! A *guest* is a newly connected node, which gets news for a while although it is no neighbour.

mod context;
mod effect;
pub mod expectations;
pub mod expected;
mod hello;
mod limits;
mod members;
mod output;
pub mod retirement;
mod revoke;
mod spread;
#[cfg(test)]
mod tests;
mod view;

pub use effect::{Effect, Event, FrameError};
pub use hello::{HelloMismatch, Peer, hello, negotiate};
pub use limits::{
    shape::{MessageError, decode},
    throttle::Throttle,
};
pub(crate) use members::evidence::EVIDENCE_LIMIT;
pub use members::evidence::Evidence;
pub use spread::{interval::IntervalSettings, policy::PolicyVersions};
pub use view::{MemberView, View};

use context::Context;
use limits::{error_budget::ErrorBudget, pace::Pace};
use members::{
    accusation,
    defence::Defence,
    discovery::Discovery,
    evidence::EvidenceLog,
    gone::Gone,
    neighbours::Neighbours,
    roster::{Roster, Transition},
};
use revoke::{Revocations, ban::Evictions};
use spread::{
    anti_entropy::AntiEntropy, dissemination::Dissemination, interval::AdaptiveInterval, missing::Missing,
    own::OwnState, policy,
};

use crate::{
    membership::{Dial, Life, LifeId, Membership},
    policy::Revision,
    record::{Keyring, OwnRecords, RecordRefusal, Store},
    revocation::{Bans, SegmentRefusal},
};
use bytes::Bytes;
use p2p_proto::v1::{
    MemberState, OwnerStates, Revocation, RevocationPositions, RevocationSegment, RevocationSegments,
    gossip_message::Kind,
};
use p2p_types::{ClusterId, Epoch, MonotonicTime, NodeId};
use rand::{SeedableRng, rngs::StdRng};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

/// How long changes are gathered before they are pushed.
pub(crate) const PUSH_DELAY: Duration = Duration::from_millis(20);
/// The interval between two runs of `Engine::purge`, which forgets gone members and stale state about peers.
const PURGE_DELAY: Duration = Duration::from_secs(60);
/// Longer than any process lives after it has left its cluster.
const NEVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The configuration of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The cluster.
    pub cluster: ClusterId,
    /// The interval between digest exchanges.
    pub interval: IntervalSettings,
    /// How to store a member's view: `Arc::new`, unless many engines in one process have the same members.
    pub keep: fn(MemberView) -> Arc<MemberView>,
    /// The maximum number of pieces of evidence; normally `EVIDENCE_LIMIT`.
    pub evidence: usize,
}

impl EngineConfig {
    /// The configuration of an ordinary node.
    pub fn new(cluster: ClusterId, interval: IntervalSettings) -> Self {
        Self { cluster, interval, keep: Arc::new, evidence: EVIDENCE_LIMIT }
    }
}

/// The gossip of one node. See the module documentation.
pub struct Engine {
    cx: Context,
    own: OwnState,
    defence: Defence,
    discovery: Discovery,
    neighbours: Neighbours,
    dissemination: Dissemination,
    anti_entropy: AntiEntropy,
    interval: AdaptiveInterval,
    missing: Missing,
    roster: Roster,
    gone: Gone,
    evidence: EvidenceLog,
    revocations: Revocations,
    policy: policy::Replica,
    /// The renewals of this node's identity that were reported.
    renewals: u64,
    purge_at: MonotonicTime,
}

/// The main loop: inputs, timers and outputs.
impl Engine {
    /// An engine for the life `own`, without other members or records.
    pub fn new(
        config: EngineConfig,
        own: LifeId,
        unix_ms: u64,
        keyring: Arc<dyn Keyring + Send + Sync>,
        mut rng: StdRng,
    ) -> Self {
        let membership = Membership::new(own, unix_ms, StdRng::from_rng(&mut rng));
        let cx = Context {
            cluster: config.cluster.clone(),
            keyring,
            rng,
            membership,
            store: Store::new(config.cluster.clone()),
            evictions: Evictions::default(),
            error_budget: ErrorBudget::default(),
            responses: Pace::of_responses(),
            output: output::Output::default(),
        };
        Self {
            cx,
            own: OwnState::default(),
            defence: Defence::default(),
            discovery: Discovery::default(),
            neighbours: Neighbours::default(),
            dissemination: Dissemination::new(),
            anti_entropy: AntiEntropy::default(),
            interval: AdaptiveInterval::new(config.interval),
            missing: Missing::new(),
            roster: Roster::new(config.keep),
            gone: Gone::default(),
            evidence: EvidenceLog::new(config.evidence),
            revocations: Revocations::new(config.cluster),
            policy: policy::Replica::default(),
            renewals: 0,
            purge_at: MonotonicTime::default(),
        }
    }

    /// Handles a new gossip stream with `peer`: announces this node and compares records.
    pub fn connected(&mut self, now: MonotonicTime, peer: &Peer) {
        let cx = &mut self.cx;
        let node = &peer.identity.node;
        let queued = cx.membership.dials.connected(node);
        if cx.membership.has_left() || cx.is_banned(node) {
            return;
        }
        for message in queued {
            cx.send(&peer.identity, message);
        }
        self.policy.introduce(cx, peer, self.roster.view());
        self.anti_entropy.connected(node);
        self.defence.record_claim(peer.known_epoch);
        let is_known_life = cx.membership.life_of(node).is_some_and(|life| *life == peer.identity);
        // A peer that is already active in this life needs no introduction.
        if !is_known_life || !cx.membership.is_active(node) {
            cx.membership.announce(now, peer.identity.clone());
            AntiEntropy::compare_with_new_peer(cx, &peer.identity);
            self.revocations.compare(cx, node);
            self.neighbours.add_guest(now, node);
            self.roster.mark_dirty(node.clone());
        }
    }

    /// Handles a refused connection: no process listens at the node's address.
    pub fn refused(&mut self, now: MonotonicTime, node: &NodeId) {
        self.cx.membership.refused(now, node);
    }

    /// Processes a message from `peer`, the node named in the connection's certificate.
    pub fn receive(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        message: Kind,
    ) -> Result<(), FrameError> {
        let cx = &mut self.cx;
        self.interval.count_frame(Some(&message));
        if cx.membership.has_left() {
            return Ok(());
        }
        if cx.is_banned(peer) {
            return Err(FrameError::Evicted(peer.clone()));
        }
        let has_records = |node: &NodeId| cx.store.get(node).is_some();
        match message {
            Kind::Membership(packet) => {
                let members = &self.roster.view().members;
                let is_departing =
                    |node: &NodeId| members.get(node).is_some_and(|member| member.state == MemberState::Left);
                cx.membership.receive_with_departures(
                    now,
                    unix_ms,
                    peer,
                    &packet,
                    has_records,
                    is_departing,
                )?;
            }
            Kind::MemberList(part) => cx.membership.receive_list(now, unix_ms, peer, &part, has_records)?,
            Kind::Accusation(accusation) => accusation::receive(cx, now, peer, &accusation)?,
            Kind::States(states) => self.receive_states(now, unix_ms, peer, states)?,
            Kind::Digest(digest) => self.anti_entropy.receive(cx, now, peer, &digest, &mut self.gone),
            Kind::StatesRequest(request) => {
                let owners = request.owners.iter().filter_map(|owner| owner.parse().ok()).collect();
                self.anti_entropy.respond(cx, now, peer, owners, &mut self.gone);
            }
            Kind::Revocations(segments) => {
                // The peer responds to our positions with the segments that we lack. After a refusal, it would send the refused
                // segments again without end, so the positions are sent only if all were accepted.
                if self.receive_revocations(now, unix_ms, peer, segments)? {
                    self.revocations.send_positions(&mut self.cx, peer);
                }
            }
            Kind::RevocationPositions(theirs) => {
                self.revocations.receive_positions(cx, now, unix_ms, peer, &theirs)
            }
            Kind::Policy(offer) => self.policy.receive(cx, now, unix_ms, peer, offer, &self.neighbours),
            Kind::Hello(_) => return Err(FrameError::Unexpected("hello")),
            // The caller handles trust bundles, since it has the roots.
            Kind::TrustBundle(_) => return Err(FrameError::Unexpected("trust bundle")),
        }
        Ok(())
    }

    /// Stores the states from `peer`, and notifies the other parts of the owners whose state is new.
    fn receive_states(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        states: OwnerStates,
    ) -> Result<(), FrameError> {
        let received = self.dissemination.receive(&mut self.cx, now, unix_ms, peer, states);
        for owner in received.owners {
            if owner == *self.cx.node() {
                self.defence.record_own_state(&self.cx);
            }
            self.missing.record_arrival(&self.cx, now, &owner);
            self.roster.record_arrival(&self.cx, now, owner);
        }
        self.defence.record_claim(received.own_epoch);
        match received.error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Merges segments from `peer`, and puts the evictions among them into effect. Returns whether all were accepted.
    fn receive_revocations(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        segments: RevocationSegments,
    ) -> Result<bool, FrameError> {
        let accepted = self.revocations.receive(&mut self.cx, now, unix_ms, peer, segments);
        if self.cx.apply_evictions() {
            // What others have sent about the readmitted nodes in the meantime was refused here, and is not sent again.
            self.anti_entropy.compare_soon(&self.cx, now);
        }
        accepted
    }

    /// Counts a received frame that never reaches [`Self::receive`] towards the load, such as a hello, a trust bundle or a
    /// kind that only newer releases know.
    pub fn count_unhandled_frame(&mut self) {
        self.interval.count_frame(None);
    }

    /// The time when [`Self::tick`] must be called next.
    pub fn next_deadline(&self) -> MonotonicTime {
        let deadlines = [
            self.cx.membership.next_deadline(),
            (!self.cx.membership.has_left()).then(|| self.interval.next_deadline()),
            self.cx.membership.dials.next_deadline(),
            self.revocations.next_deadline(),
            self.dissemination.next_deadline(),
            self.policy.next_deadline(),
            Some(self.anti_entropy.next_deadline()),
            Some(self.discovery.next_deadline()),
            self.missing.next_deadline(),
            self.roster.next_deadline(),
        ];
        deadlines.into_iter().flatten().min().unwrap_or_default()
    }

    /// Processes everything that is due at `now`.
    pub fn tick(&mut self, now: MonotonicTime) {
        let cx = &mut self.cx;
        cx.membership.tick(now);
        self.interval.tick(now);
        self.revocations.tick(cx, now, &self.neighbours);
        self.dissemination.tick(cx, now, &self.neighbours);
        self.policy.tick(cx, now);
        if self.anti_entropy.next_deadline() <= now {
            self.anti_entropy.reschedule(now + self.interval.current());
            let detection_wait = self.roster.longest_wait_for_detection(now);
            if let Some(peer) = self.anti_entropy.exchange(cx, now, &self.neighbours, detection_wait) {
                // Both are sent even if this node has no revocation or policy. Otherwise a node that has missed the first would
                // never request it.
                self.revocations.exchange_positions(cx, &peer);
                self.policy.send_stamp(cx, &peer);
            }
        }
        self.discovery.tick(cx, now);
        self.missing.tick(cx, now, &self.neighbours);
        self.roster.tick(now);
    }

    /// Updates the view from membership and records. Call it after every input.
    pub fn settle(&mut self, now: MonotonicTime, unix_ms: u64) {
        // 1. Take a higher epoch if others know a later life of this node.
        if self.defence.raise_epoch(&mut self.cx, now, unix_ms, &self.own) {
            self.begin_epoch(now, unix_ms);
        }
        let cx = &mut self.cx;
        self.revocations.clock().advance(now, unix_ms / 1000);
        // 2. Pass on the output of failure detection: packets, reports of refused connections, renewals and evidence.
        while let Some((to, packet)) = cx.membership.next_packet() {
            cx.send(&to, Kind::Membership(packet));
        }
        accusation::send(cx);
        if cx.membership.renewals() > self.renewals {
            self.renewals = cx.membership.renewals();
            cx.output.push_event(Event::Renewed);
        }
        self.evidence.add_findings(cx, now, unix_ms, self.roster.view());
        // 3. Update the view, and forget what is due.
        self.update_members(now, unix_ms);
        self.purge(now);
    }

    /// Notifies each part of the members that have changed.
    fn update_members(&mut self, now: MonotonicTime, unix_ms: u64) {
        let cx = &mut self.cx;
        let changed = self.roster.take_dirty(cx, now);
        if changed.is_empty() && !self.neighbours.is_change_due(now) {
            return;
        }
        let members_before = self.neighbours.count();
        let missing_before = self.missing.count();
        for node in changed {
            if cx.is_banned(&node) {
                cx.membership.expel(now, &node);
            }
            // The member has changed, so a dial that has failed before may work now.
            cx.membership.dials.retry_soon(&node);
            self.neighbours.update(cx, &node);
            self.missing.update(cx, &node);
            let Some(Transition { from, to }) = self.roster.update(cx, now, unix_ms, &node) else { continue };
            match to {
                MemberState::Down | MemberState::Left => {
                    let was_known_alive = from.is_some();
                    self.gone.add(now, node.clone(), was_known_alive)
                }
                MemberState::Alive | MemberState::Suspect | MemberState::Unspecified => {
                    self.gone.remove(&node)
                }
            }
            self.evidence.add_change(cx, unix_ms, &node, from, to);
            cx.output.push_event(Event::Member { node, from, to });
        }
        self.neighbours.refill(cx, now, self.missing.count());
        if self.neighbours.count() > members_before {
            self.anti_entropy.compare_soon(cx, now);
        }
        if missing_before == 0 && self.missing.count() > 0 {
            // The missing records are most likely on their way.
            self.missing.postpone(cx, now);
        }
    }

    /// Once per [`PURGE_DELAY`], drops what the parts no longer need, and forgets the members that have been gone long enough.
    fn purge(&mut self, now: MonotonicTime) {
        if now < self.purge_at {
            return;
        }
        self.purge_at = now + PURGE_DELAY;
        self.cx.error_budget.prune(now);
        self.cx.responses.prune(now);
        self.cx.membership.dials.prune(now);
        self.cx.membership.forget_unverified(now);
        self.dissemination.prune(now);
        self.anti_entropy.prune(now);
        for node in self.gone.take_due(now) {
            self.forget(node);
        }
    }

    /// Forgets everything that `node` has published.
    fn forget(&mut self, node: NodeId) {
        self.cx.store.purge(&node, self.cx.keyring.as_ref());
        self.cx.membership.forget_rtt(&node);
        self.roster.remove(node);
    }

    /// Takes the next effect to carry out.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.cx.output.next_effect()
    }

    /// Takes the next event to log.
    pub fn next_event(&mut self) -> Option<Event> {
        self.cx.output.next_event()
    }
}

/// The budget for dials. A caller that uses it reports each message over an open stream with [`Self::record_message`], gives
/// [`Self::send_after_dial`] each message whose stream is missing or silent, and drains [`Self::next_dial`] after the effects.
impl Engine {
    /// Queues `message` until [`Self::connected`], if it is worth a dial. Returns false if too many wait already.
    pub fn send_after_dial(
        &mut self,
        now: MonotonicTime,
        to: NodeId,
        address: SocketAddr,
        message: Kind,
    ) -> bool {
        self.cx.membership.request_dial(now, to, address, message)
    }

    /// Records a message to `to` over an open stream. A member that is in doubt or down owes a response from then on.
    pub fn record_message(&mut self, now: MonotonicTime, to: &NodeId) {
        self.cx.membership.record_message(now, to);
    }

    /// Whether the stream with `node` should be replaced, because that node has owed a response for a probe period.
    pub fn is_stream_silent(&self, now: MonotonicTime, node: &NodeId) -> bool {
        self.cx.membership.is_stream_silent(now, node)
    }

    /// Takes the next dial that the budget allows.
    pub fn next_dial(&mut self, now: MonotonicTime) -> Option<Dial> {
        self.cx.membership.next_dial(now)
    }

    /// Records a dial that does not wait for the budget, so that messages wait for it instead of causing a second dial.
    pub fn dial_started(&mut self, now: MonotonicTime, node: NodeId, address: SocketAddr) {
        self.cx.membership.dials.record_start(now, node, address);
    }

    /// Drops the messages that have waited for a dial, and starts a backoff.
    pub fn dial_failed(&mut self, now: MonotonicTime, node: &NodeId) {
        self.cx.membership.dials.failed(now, node, &mut self.cx.rng);
    }
}

/// This node: its life and its records.
impl Engine {
    /// The present life of this node.
    pub fn own(&self) -> &LifeId {
        self.cx.membership.own()
    }

    /// Publishes this node's records as a new state that replaces the previous state. Once a node is leaving, it stays so
    /// whatever changes in the meantime. Unchanged records make no new state, because every member would have to verify it.
    pub fn publish(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        records: OwnRecords,
    ) -> Result<(), RecordRefusal> {
        if self.own.publish(&mut self.cx, now, unix_ms, records)? {
            self.roster.mark_dirty(self.cx.node().clone());
            self.dissemination.published(&self.cx, now);
        }
        Ok(())
    }

    /// Publishes this node's records again after its epoch was raised.
    fn begin_epoch(&mut self, now: MonotonicTime, unix_ms: u64) {
        self.own.restart_sequence();
        if let Err(refusal) = self.publish(now, unix_ms, self.own.records().clone()) {
            self.cx.output.push_event(Event::Refused {
                from: self.cx.node().clone(),
                refusal,
                is_repeated: false,
            });
        }
        if self.cx.membership.active_count() == 0 {
            // The earlier announcement was for a previous life, which nobody accepts.
            self.discovery.reschedule(now);
        }
    }

    /// Continues at another address, as a new life. Connections made from the old address are the caller's to replace.
    pub fn move_to(&mut self, now: MonotonicTime, address: SocketAddr) {
        let own = Life { address, generation: self.own().generation + 1, ..Life::clone(self.own()) };
        self.cx.membership.supersede(now, own.into());
        self.discovery.reschedule(now);
        for neighbour in self.neighbours.chosen(&self.cx) {
            self.cx.membership.announce(now, neighbour);
        }
    }

    /// The address of the duplicate process, which uses this node's id and to which this process yields. The caller watches it,
    /// and calls [`Self::duplicate_stopped`].
    pub fn duplicate_address(&self, now: MonotonicTime) -> Option<SocketAddr> {
        self.defence.duplicate_address(&self.cx, now, &self.own)
    }

    /// Takes this node's id back at once, because [`Self::duplicate_address`] accepts no connections. That happens at most once a
    /// minute, since two live processes may just be unable to reach each other.
    pub fn duplicate_stopped(&mut self, now: MonotonicTime) {
        if self.duplicate_address(now).is_some() {
            self.defence.resume(&mut self.cx, now);
        }
    }

    /// Announces that this node is shutting down: it appears as left and receives no new calls.
    pub fn announce_leaving(&mut self, now: MonotonicTime, unix_ms: u64) -> Result<(), RecordRefusal> {
        let mut records = self.own.records().clone();
        records.node.leaving = true;
        self.publish(now, unix_ms, records)
    }

    /// Ends this node's membership. Call it last, because the engine responds to nothing afterwards.
    pub fn leave(&mut self, now: MonotonicTime) {
        self.dissemination.flush(&mut self.cx, now, &self.neighbours);
        self.cx.membership.leave(now);
        self.anti_entropy.reschedule(now + NEVER);
        self.discovery.reschedule(now + NEVER);
        self.missing.clear();
    }
}

/// The members, and how well this node keeps up with them.
impl Engine {
    /// All members, including this node, as of the last [`Self::settle`].
    pub fn members(&self) -> &BTreeMap<NodeId, Arc<MemberView>> {
        &self.roster.view().members
    }

    /// Whether the view has changed since the last call of [`Self::view`].
    pub fn view_changed(&self) -> bool {
        self.roster.has_changed()
    }

    /// The present view as a shared snapshot, which is replaced at each change.
    pub fn view(&mut self) -> &Arc<View> {
        self.roster.take_view()
    }

    /// Whether the view has another live member, and all live members that this node has heard of.
    pub fn knows_members(&self) -> bool {
        self.missing.count() == 0 && self.roster.is_complete(&self.cx)
    }

    /// The highest known epoch of `node`, to be mentioned in the hello to it.
    pub fn known_epoch(&self, node: &NodeId) -> Option<Epoch> {
        let record = self.cx.store.version(node).map(|(epoch, _)| epoch);
        let life = self.cx.membership.life_of(node).map(|life| life.epoch);
        record.max(life)
    }

    /// The evidence about `node`, oldest first: at most `EVIDENCE_PER_MEMBER` pieces.
    pub fn evidence(&self, node: &NodeId) -> Vec<Arc<Evidence>> {
        self.evidence.about(node)
    }

    /// The evidence about all members, oldest first: at most `EVIDENCE_LIMIT` pieces.
    pub fn timeline(&self) -> Vec<Arc<Evidence>> {
        self.evidence.all()
    }

    /// A hash of all records, equal at nodes that have the same records.
    #[cfg(feature = "testing")]
    pub fn records_hash(&mut self) -> [u8; 16] {
        self.cx.store.hash(self.cx.keyring.as_ref())
    }

    /// The present interval between digest exchanges.
    pub fn interval(&self) -> Duration {
        self.interval.current()
    }

    /// The number of gossip frames received per second, on which the interval depends.
    pub fn load(&self) -> f64 {
        self.interval.load()
    }

    /// How long this node's records have differed from those of every node that compared.
    pub fn differs_for(&self, now: MonotonicTime) -> Duration {
        self.anti_entropy.differs_for(now)
    }

    /// How often this node woke too late to judge others, because it or its machine is busy.
    pub fn times_late(&self) -> u64 {
        self.cx.membership.times_late()
    }

    /// How well this node itself keeps up, from 0 (healthy) to 8: `Membership::local_health`.
    pub fn local_health(&self) -> u8 {
        self.cx.membership.local_health()
    }
}

/// The policy.
impl Engine {
    /// This node's version of the policy, and what it knows of other versions.
    pub fn policy(&self) -> &PolicyVersions {
        self.policy.state()
    }

    /// Takes a version that needs no verification, because this node has signed or stored it, and spreads it if it is newer.
    pub fn adopt_policy(&mut self, new: Arc<Revision>) {
        self.policy.adopt(&mut self.cx, new, &self.neighbours);
    }
}

/// Evictions.
impl Engine {
    /// Whether a coordinator has evicted the node.
    pub fn is_banned(&self, node: &NodeId) -> bool {
        self.cx.is_banned(node)
    }

    /// All evicted nodes.
    pub fn banned(&self) -> &BTreeSet<NodeId> {
        self.bans().banned()
    }

    /// All statements by coordinators about evictions and reassigned ids.
    pub fn bans(&self) -> &Bans {
        self.cx.evictions.bans()
    }

    /// The counter for an eviction or readmission that overrules all earlier statements about `node`.
    pub fn next_ban_counter(&self, node: &NodeId) -> u64 {
        self.bans().next_counter(node)
    }

    /// Verifies again what another node publishes, and forgets it if the keyring no longer trusts it because the node's id
    /// was reassigned.
    pub fn verify_again(&mut self, node: &NodeId) {
        if node != self.cx.node() && !self.cx.store.verifies(node, self.cx.keyring.as_ref()) {
            self.forget(node.clone());
        }
    }
}

/// Revocations.
impl Engine {
    /// Signs `entries` in this coordinator's name and stores them. They spread once [`Self::push_revocations`] reports that
    /// they are on disk. `chain` is the certificate chain of the keyring's key.
    pub fn revoke(
        &mut self,
        unix_ms: u64,
        entries: Vec<Revocation>,
        chain: &[Bytes],
    ) -> Result<Vec<Arc<RevocationSegment>>, SegmentRefusal> {
        self.revocations.sign(&mut self.cx, unix_ms, entries, chain)
    }

    /// Sends segments made by [`Self::revoke`] to others, except segments that were signed again under other numbers in the
    /// meantime.
    pub fn push_revocations(&mut self, now: MonotonicTime, segments: Vec<Arc<RevocationSegment>>) {
        self.revocations.release(&self.cx, now, segments);
    }

    /// Merges segments and applies them before it returns, for an eviction whose caller waits for that. Returns whether all
    /// segments were accepted.
    ///
    /// # Errors
    ///
    /// If this peer's segments were refused so often that they are ignored for now.
    pub fn enforce(
        &mut self,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        segments: RevocationSegments,
    ) -> Result<bool, FrameError> {
        // Segments from another node came in a frame, which adds to the load. For other segments, `peer` is this node itself.
        if peer != self.cx.node() {
            self.count_unhandled_frame();
        }
        self.receive_revocations(now, unix_ms, peer, segments)
    }

    /// What this coordinator must also revoke before a root is dropped: the revocations of coordinators that are gone or
    /// `left_behind`, which nodes that join later could not verify.
    pub fn orphaned_revocations(&mut self, left_behind: &BTreeSet<NodeId>) -> Vec<Revocation> {
        self.revocations.orphaned(&mut self.cx, left_behind)
    }

    /// Drops expired revocations. At a coordinator, also folds its small segments, and signs again what others would refuse
    /// because it was signed with another certificate or while the clock was ahead. Call it about every half minute, and
    /// save all segments to disk if it returns true.
    pub fn prune_revocations(&mut self, now: MonotonicTime, unix_ms: u64, chain: Option<&[Bytes]>) -> bool {
        self.revocations.prune(&mut self.cx, now, unix_ms, chain)
    }

    /// All segments, to be saved on disk.
    pub fn revocation_segments(&self) -> Vec<Arc<RevocationSegment>> {
        self.revocations.segments().iter().cloned().collect()
    }

    /// The number of stored revocations.
    #[cfg(test)]
    pub(crate) fn revocation_count(&self) -> usize {
        self.revocations.segments().entries()
    }

    /// What this node has seen of every log, to be saved on disk.
    pub fn revocation_positions(&self) -> RevocationPositions {
        let reply_wanted = false;
        self.revocations.positions(reply_wanted)
    }

    /// Whether a peer that lacks nothing has sent all of its revocations since this node started, and all of it was accepted.
    pub fn has_compared_revocations(&self) -> bool {
        self.revocations.has_compared()
    }

    /// Restores what [`Self::revocation_positions`] returned. Call it before loading the segments.
    pub fn load_revocation_positions(&mut self, positions: &RevocationPositions) {
        self.revocations.load_positions(positions);
    }

    /// Restores segments that this node had verified and saved. Returns what they revoke, and why some were skipped.
    pub fn load_revocations(
        &mut self,
        segments: Vec<RevocationSegment>,
    ) -> (Vec<Revocation>, Vec<SegmentRefusal>) {
        self.revocations.load(&mut self.cx, segments)
    }

    /// Records that this node has lost revocations from its disk, or is new and has never received them. Until a peer that lacks
    /// nothing has sent everything, this node marks its positions as incomplete, so that nodes with losses do not rely on it.
    pub fn mark_revocations_incomplete(&mut self) {
        self.revocations.mark_incomplete();
    }

    /// The time that has verifiably passed: the wall clock's `unix_s`, unless it has jumped ahead since the first call.
    /// Revocations that expired by a clock that is corrected later would be lost for good: here, and everywhere once a
    /// coordinator has folded and signed its log. If the jump itself was a correction, revocations are merely retained longer,
    /// until the next start.
    pub fn expiry_time(&mut self, now: MonotonicTime, unix_s: u64) -> u64 {
        self.revocations.clock().expiry_time(now, unix_s)
    }

    /// Measures time from the newest stored signature, until [`Self::confirm_clock`]: the wall clock may have been ahead from the
    /// start. Call it once the stored revocations are restored; later calls have no effect.
    pub fn doubt_clock(&mut self, now: MonotonicTime, unix_s: u64) {
        self.revocations.doubt_clock(now, unix_s);
    }

    /// Records that another host's clock agrees with `unix_s`, which ends [`Self::doubt_clock`].
    pub fn confirm_clock(&mut self, now: MonotonicTime, unix_s: u64) {
        self.revocations.clock().confirm(now, unix_s);
    }
}
