//! The engine: membership, records and revocations of one node as one state machine.
//!
//! [`Engine`] takes frames, the time and news about connections, and leaves [`Effect`]s to carry out and [`Event`]s to log.
//! The caller runs one engine in one task:
//!
//! 1. Feed it: [`Engine::receive`], [`Engine::connected`], [`Engine::refused`], [`Engine::publish`] …
//! 2. Call [`Engine::tick`] when [`Engine::next_deadline`] is due.
//! 3. After either, call [`Engine::settle`], drain effects and events, and take the [`View`] if it has changed.
//!
//! The owner of a change signs a new state and pushes it at once to its neighbours, a few random members. Each of them
//! offers the version of what was new to it, after [`PUSH_DELAY`], and a node requests it from the first that does. What
//! pushes miss is repaired by exchanging digests with a neighbour at the gossip interval, and with the first peer when joining.

mod accusation;
mod agreement;
mod ban;
mod effect;
mod evidence;
mod gone;
mod hello;
mod interval;
mod members;
mod neighbours;
mod output;
mod own;
mod pace;
mod patience;
mod policy;
mod revoke;
mod shape;
mod states;
#[cfg(test)]
mod tests;
mod throttle;
mod view;
mod wanted;

pub use effect::{Effect, Event, FrameError};
pub use evidence::{EVIDENCE_LIMIT, EVIDENCE_PER_MEMBER, Evidence};
pub use hello::{HelloMismatch, PROTOCOL_MAX, PROTOCOL_MIN, Peer, hello, negotiate};
pub use interval::IntervalSettings;
#[doc(hidden)]
pub use policy::HeldPolicy;
pub use shape::{MessageError, decode};
#[doc(hidden)]
pub use throttle::Throttle;
pub use view::{MemberView, View};

use interval::AdaptiveInterval;
use neighbours::Neighbours;

use crate::{
    ClusterId, Epoch, Moment, NodeId,
    membership::{Identity, Membership},
    record::{Hash, Keyring, OwnRecords, Store, Version},
    revocation::{Bans, Segments},
    snapshots::Snapshots,
};
use p2p_proto::v1::gossip_message::Kind;
use rand::{SeedableRng, rngs::StdRng, seq::IteratorRandom as _};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

/// How long changes are gathered before they are pushed.
pub const PUSH_DELAY: Duration = Duration::from_millis(20);
/// The interval between pushes while changes keep coming. Neighbours push at different times, so news still travels much faster.
const PUSH_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between attempts to reach anybody while this node is alone.
const LONELY_PAUSE: Duration = Duration::from_secs(1);
/// The interval between dials of seeds that are not members. They never stop, so that any partition heals.
const SEED_PAUSE: Duration = Duration::from_secs(30);
/// The interval between requests for records that have not arrived by themselves.
const MISSING_PAUSE: Duration = Duration::from_millis(500);
/// It doubles up to this while none arrives: the response may be large, and on its way.
const MISSING_PAUSE_MAX: Duration = Duration::from_secs(2);
/// The maximum number of bytes of owner states in a message.
const CHUNK_BYTES: usize = 256 * 1024;
/// The configuration of an [`Engine`].
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The cluster.
    pub cluster: ClusterId,
    /// The interval between digest exchanges.
    pub interval: IntervalSettings,
    /// How to store a member's view: `Arc::new`, unless many engines in one process show the same members.
    pub keep: fn(MemberView) -> Arc<MemberView>,
    /// The maximum number of pieces of evidence; normally [`EVIDENCE_LIMIT`].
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
    config: EngineConfig,
    keyring: Arc<dyn Keyring + Send + Sync>,
    rng: StdRng,
    membership: Membership,
    store: Store,
    own: OwnRecords,
    sequence: u64,
    /// The last state that this life has published.
    own_state: Option<Version>,
    /// The newest state in this node's name that others have sent.
    own_heard: Option<Version>,
    /// Owners whose newest state is still to be pushed, with the peer that sent it.
    unpushed: BTreeMap<NodeId, Option<NodeId>>,
    push_at: Option<Moment>,
    pushes: Throttle,
    wanted: wanted::Wanted<NodeId, Version>,
    interval: AdaptiveInterval,
    exchange_at: Moment,
    exchanges: usize,
    seeds_at: Moment,
    missing_at: Moment,
    missing_asked: u32,
    /// The present pause between such requests.
    missing_pause: Duration,
    /// The states of which each peer was just sent many, and when that began.
    snapshots: BTreeMap<NodeId, (Moment, BTreeSet<Hash>)>,
    neighbours: Neighbours,
    roll: Option<members::Roll>,
    /// When each peer was last sent a member list.
    listed: BTreeMap<NodeId, Moment>,
    agreement: agreement::Agreement,
    /// Owners whose start failure detection does not know yet, and since when their records are here.
    unmet: BTreeMap<NodeId, Moment>,
    /// Members that are down or have left.
    gone: gone::Gone,
    view: Snapshots<View>,
    /// Whether `view` has changed since it was last taken.
    outdated: bool,
    /// Nodes whose entry in `view` may have changed.
    dirty: BTreeSet<NodeId>,
    /// Owners that are not shown yet, with the time when they will be.
    hidden: BTreeMap<NodeId, Moment>,
    /// The earliest of these times.
    hidden_until: Option<Moment>,
    /// Active members whose present records are missing.
    lacking: BTreeSet<NodeId>,
    /// This node's own life as shown in `view`.
    shown: Option<Identity>,
    purge_at: Moment,
    evidence: evidence::EvidenceLog,
    conflicts: VecDeque<Moment>,
    slowed_until: Moment,
    /// The time from which a stopped rival ends the silence again.
    resumes_at: Moment,
    /// The highest epoch of this node that a peer's hello has mentioned, or that a refused state makes necessary.
    told_epoch: Option<Epoch>,
    /// The time from which an unproven later life of this node is believed again.
    believes_at: Moment,
    patience: patience::Patience,
    pace: pace::Pace,
    answers: pace::Pace,
    renewals: u64,
    policy: policy::Replica,
    revocations: Segments,
    bans: Bans,
    /// The starts of members that are not expected back, with the expiry of their notices.
    forgotten: BTreeMap<(NodeId, crate::Epoch), u64>,
    spread: revoke::Spread,
    effects: VecDeque<Effect>,
    events: VecDeque<Event>,
}

impl Engine {
    /// An engine for the life `own`, without other members or records.
    pub fn new(
        config: EngineConfig,
        own: Identity,
        unix_ms: u64,
        keyring: Arc<dyn Keyring + Send + Sync>,
        mut rng: StdRng,
    ) -> Self {
        let membership_rng = StdRng::from_rng(&mut rng);
        let evidence = evidence::EvidenceLog::new(config.evidence);
        Self {
            membership: Membership::new(own, unix_ms, membership_rng),
            store: Store::new(config.cluster.clone()),
            revocations: Segments::new(config.cluster.clone()),
            policy: policy::Replica::default(),
            bans: Bans::default(),
            forgotten: BTreeMap::new(),
            spread: revoke::Spread::default(),
            interval: AdaptiveInterval::new(config.interval),
            config,
            keyring,
            rng,
            own: OwnRecords::default(),
            sequence: 0,
            own_state: None,
            own_heard: None,
            unpushed: BTreeMap::new(),
            push_at: None,
            pushes: Throttle::new(PUSH_INTERVAL),
            wanted: wanted::Wanted::default(),
            exchange_at: Moment::default(),
            exchanges: 0,
            seeds_at: Moment::default(),
            missing_at: Moment::default(),
            missing_asked: 0,
            missing_pause: MISSING_PAUSE,
            snapshots: BTreeMap::new(),
            neighbours: Neighbours::default(),
            roll: None,
            listed: BTreeMap::new(),
            agreement: agreement::Agreement::default(),
            unmet: BTreeMap::new(),
            gone: gone::Gone::default(),
            view: Snapshots::default(),
            outdated: false,
            dirty: BTreeSet::new(),
            hidden: BTreeMap::new(),
            hidden_until: None,
            lacking: BTreeSet::new(),
            shown: None,
            purge_at: Moment::default(),
            evidence,
            conflicts: VecDeque::new(),
            slowed_until: Moment::default(),
            resumes_at: Moment::default(),
            told_epoch: None,
            believes_at: Moment::default(),
            patience: patience::Patience::default(),
            pace: pace::Pace::of_owners(),
            answers: pace::Pace::of_answers(),
            renewals: 0,
            effects: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// The present life of this node.
    pub fn own(&self) -> &Identity {
        self.membership.own()
    }

    /// All members, including this node, as of the last [`Self::settle`].
    pub fn members(&self) -> &BTreeMap<NodeId, Arc<MemberView>> {
        &self.view.current().members
    }

    /// Whether the view has changed since the last call of [`Self::view`].
    pub fn view_changed(&self) -> bool {
        self.outdated
    }

    /// The present view as a shared snapshot, which is replaced at each change.
    pub fn view(&mut self) -> &Arc<View> {
        self.outdated = false;
        self.view.current()
    }

    /// A hash of all records, equal at nodes that hold the same ones.
    pub fn records_hash(&mut self) -> [u8; 16] {
        self.store.hash(self.keyring.as_ref())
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
    pub fn differs_for(&self, now: Moment) -> Duration {
        self.agreement.differs_for(now)
    }

    /// How often this node woke too late to judge others, because it or its machine is busy.
    pub fn times_late(&self) -> u64 {
        self.membership.times_late()
    }

    /// How well this node itself keeps up, from 0 (healthy) to 8: [`Membership::local_health`].
    pub fn local_health(&self) -> u8 {
        self.membership.local_health()
    }

    /// Counts a received frame that never reaches [`Self::receive`] towards the load, such as a hello, a trust bundle or a
    /// kind that only newer releases know.
    pub fn received_elsewhere(&mut self) {
        self.interval.count(None);
    }

    /// The highest known epoch of `node`, to be mentioned in the hello to it.
    pub fn known_epoch(&self, node: &NodeId) -> Option<Epoch> {
        let record = self.store.version(node).map(|(epoch, _)| epoch);
        let life = self.membership.get(node).map(|(life, _)| life.epoch);
        record.max(life)
    }

    /// The time when [`Self::tick`] must be called next.
    pub fn next_deadline(&self) -> Moment {
        let (missing, spread) = (self.missing_deadline(), self.spread.next_deadline());
        [self.membership.next_deadline(), self.push_at, missing, spread, self.hidden_until]
            .into_iter()
            .chain([self.wanted.next_deadline(), self.policy.wanted.next_deadline()])
            .flatten()
            .chain([self.exchange_at, self.seeds_at])
            .chain((!self.membership.has_left()).then(|| self.interval.next_deadline()))
            .min()
            .unwrap_or_default()
    }

    /// Handles a new gossip stream with `peer`: announces this node and compares records.
    pub fn connected(&mut self, now: Moment, peer: &Peer) {
        if self.membership.has_left() || self.is_banned(&peer.identity.node) {
            return;
        }
        self.introduce_policy(peer);
        // What was sent over an earlier stream may be lost.
        self.snapshots.remove(&peer.identity.node);
        self.told_epoch = self.told_epoch.max(peer.known_epoch);
        let node = &peer.identity.node;
        let known = self.membership.get(node).is_some_and(|(life, _)| *life == peer.identity);
        if !known || !self.membership.is_active(node) {
            self.membership.announce(now, peer.identity.clone());
            let digest = Kind::Digest(self.store.opening(self.keyring.as_ref()));
            self.send(peer.identity.node.clone(), peer.identity.address, digest);
            self.send_list(&peer.identity);
            self.compare_revocations(&peer.identity.node);
            self.welcome(now, node);
        }
    }

    /// Handles a refused connection: no process listens at the node's address.
    pub fn refused(&mut self, now: Moment, node: &NodeId) {
        self.membership.refused(now, node);
    }

    /// Processes a message from `peer`, the node named in the connection's certificate.
    pub fn receive(
        &mut self,
        now: Moment,
        unix_ms: u64,
        peer: &NodeId,
        message: Kind,
    ) -> Result<(), FrameError> {
        self.interval.count(Some(&message));
        if self.membership.has_left() {
            return Ok(());
        }
        if self.is_banned(peer) {
            return Err(FrameError::Evicted(peer.clone()));
        }
        let proven = |node: &NodeId| self.store.get(node).is_some();
        match message {
            Kind::Membership(packet) => self.membership.receive(now, unix_ms, peer, &packet, proven)?,
            Kind::MemberList(part) => self.membership.take_list(now, unix_ms, peer, &part, proven)?,
            Kind::Accusation(accusation) => self.receive_accusation(now, peer, &accusation)?,
            Kind::States(states) => self.receive_states(now, unix_ms, peer, states)?,
            Kind::Digest(digest) => {
                let mut found = self.store.compare(&digest, self.keyring.as_ref());
                for owner in std::mem::take(&mut found.purged_there) {
                    self.gone.forgotten_by(peer, &owner);
                }
                // A digest without ranges only concerns members.
                if !digest.ranges.is_empty() {
                    self.agreement.compared(now, self.agrees(&found));
                }
                self.compare_members(now, peer, &digest);
                self.answer(now, peer, found.newer_here);
                self.request(peer, &Vec::from_iter(found.newer_there));
                self.send_ranges(peer, found.ranges);
            }
            Kind::StatesRequest(request) => {
                let owners: BTreeSet<NodeId> =
                    request.owners.iter().filter_map(|owner| owner.parse().ok()).collect();
                self.answer(now, peer, owners);
            }
            Kind::Revocations(segments) => self.receive_revocations(now, unix_ms, peer, segments)?,
            Kind::RevocationPositions(positions) => self.receive_positions(now, unix_ms, peer, &positions),
            Kind::Policy(offer) => self.receive_policy(now, unix_ms, peer, offer),
            Kind::Hello(_) => return Err(FrameError::Unexpected("hello")),
            // The caller handles these, since it has the roots.
            Kind::TrustBundle(_) => return Err(FrameError::Unexpected("trust bundle")),
        }
        Ok(())
    }

    /// Processes everything that is due at `now`.
    pub fn tick(&mut self, now: Moment) {
        self.membership.tick(now);
        self.interval.tick(now);
        self.spread_revocations(now);
        if self.push_at.is_some_and(|at| at <= now) {
            self.push(now);
        }
        for (peer, owners) in self.wanted.take_due(now) {
            self.request(&peer, &owners);
        }
        for peer in self.policy.wanted.take_due(now).keys() {
            self.send_stamp(peer);
        }
        if self.exchange_at <= now {
            self.exchange_at = now + self.interval.current();
            self.exchange(now);
        }
        if self.seeds_at <= now {
            self.look_for_others(now);
        }
        if self.missing_deadline().is_some_and(|at| at <= now) {
            self.missing_pause = (2 * self.missing_pause).min(MISSING_PAUSE_MAX);
            self.missing_at = now + self.missing_pause;
            self.membership.warm_up(now);
            self.ask_for_missing();
        }
        if self.hidden_until.is_some_and(|until| until <= now) {
            let shown = self.hidden.extract_if(.., |_, until| *until <= now);
            self.dirty.extend(shown.map(|(node, _)| node));
            self.hidden_until = self.hidden.values().min().copied();
        }
    }

    fn look_for_others(&mut self, now: Moment) {
        let lonely = self.membership.active_count() == 0;
        self.seeds_at = now + if lonely { LONELY_PAUSE } else { SEED_PAUSE };
        self.act(Effect::DialSeeds);
        if lonely {
            // foca is silent while it knows no living member. Lost members may be back.
            let lost: Vec<Identity> =
                self.membership.lives().map(|(life, _)| life.clone()).sample(&mut self.rng, 3);
            for life in lost {
                self.membership.announce(now, life);
            }
        }
    }

    /// Updates the view from membership and records. Call it after every input.
    pub fn settle(&mut self, now: Moment, unix_ms: u64) {
        self.defend_own_id(now, unix_ms);
        self.date_revocations(now, unix_ms);
        while let Some((to, packet)) = self.membership.next_packet() {
            self.send(to.node.clone(), to.address, Kind::Membership(packet));
        }
        self.send_accusations();
        if self.membership.renewals() > self.renewals {
            self.renewals = self.membership.renewals();
            self.note(Event::Renewed);
        }
        self.keep_findings(now, unix_ms);
        self.update_members(now, unix_ms);
        self.purge(now);
    }
}
