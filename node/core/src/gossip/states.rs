//! How records spread: pushed when they are new, compared with a neighbour, and requested if they are missing.

use super::{CHUNK_BYTES, Engine, Event, FrameError, MISSING_PAUSE, PUSH_DELAY, PUSH_INTERVAL};
use crate::{
    Moment, NodeId,
    membership::epoch_above,
    record::{Hash, Heading, MAX_RANGES, Merge, Refusal, entry, hash_of, read_entry},
};
use p2p_proto::v1::{
    Digest, DigestEntry, DigestRange, OwnerState, OwnerStates, StatesRequest, gossip_message::Kind,
};
use prost::Message as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The feature in a node's record that says that it takes versions in place of states.
pub(super) const VERSIONS_FEATURE: &str = "versions";
/// The maximum number of versions in a message.
const VERSIONS_PER_MESSAGE: usize = 2048;
/// The maximum number of owners that are asked directly for their own missing records at once.
const MISSING_AT_ONCE: usize = 8;
/// The maximum number of owners whose records a neighbour is asked for at once.
const MISSING_ASKED: usize = 256;
/// Every so many requests, the owners themselves are asked.
const MISSING_FROM_OWNERS: u32 = 10;
/// Up to this many states in an answer are passed on like pushed ones; if there are more, none is.
const REPAIRED_PASSED_ON: usize = 4;
/// How long a peer is not sent the states of a snapshot again. Both ends of a new stream begin a comparison, and a peer asks
/// again while they are on their way.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(3);
/// After comparing with neighbours for this long without hearing of a member, a node compares with one that it has just been
/// connected to. Its records of the neighbours may lack the relays through which they can be reached.
const NEIGHBOURS_SILENT: Duration = Duration::from_secs(3);
/// The number of refused states after which the rest of a message is ignored.
pub(super) const REFUSED_OF_ONE: usize = 64;
/// The maximum number of digest ranges in a message.
const RANGES_PER_MESSAGE: usize = MAX_RANGES;

impl Engine {
    /// # Errors
    ///
    /// If this peer's states were refused so often that they are ignored for now.
    pub(super) fn receive_states(
        &mut self,
        now: Moment,
        unix_ms: u64,
        peer: &NodeId,
        states: OwnerStates,
    ) -> Result<(), FrameError> {
        // A few missing states are news that a push has lost; many are a snapshot, which the others have.
        let pass_on = !states.answer || states.states.len() <= REPAIRED_PASSED_ON;
        let mut refused = 0;
        for state in states.states {
            if self.patience.is_spent(now, peer) {
                return Err(FrameError::Flood { peer: peer.clone(), what: "bad records" });
            }
            if !self.patience.is_fresh() && self.patience.knows(now, &self.hash_of(&state)) {
                continue;
            }
            match self.merge_state(state.clone(), unix_ms) {
                Ok(Merge::Known(_)) => {}
                Ok(Merge::New(owner)) => {
                    if owner == self.own().node {
                        self.own_heard = self.store.full_version(&owner);
                    }
                    if let Some(stored) = self.store.get(&owner)
                        && !stored.view.not_granted.is_empty()
                    {
                        let services = stored.view.not_granted.clone();
                        self.note(Event::NotGranted { owner: owner.clone(), services });
                    }
                    if self.lacking.contains(&owner) {
                        self.await_missing(now);
                    }
                    self.seen(now, &owner);
                    self.dirty.insert(owner.clone());
                    let held = self.store.full_version(&owner);
                    if self.wanted.arrived(now, &owner, |offered| Some(*offered) > held) || pass_on {
                        self.unpushed.insert(owner, Some(peer.clone()));
                        self.push_by((now + PUSH_DELAY).max(self.pushes.due()));
                    }
                }
                Err(refusal) => {
                    if let Refusal::Role { owner, epoch } = &refusal
                        && *owner == self.own().node
                    {
                        // Nodes that heard of it before they heard of us ignore what we publish, until that is newer.
                        self.told_epoch = self.told_epoch.max(Some(epoch_above(*epoch)));
                    }
                    let again = self.patience.refused(now, peer, self.hash_of(&state));
                    self.note(Event::Refused { from: peer.clone(), refusal, again });
                    refused += 1;
                    if refused >= REFUSED_OF_ONE {
                        break;
                    }
                }
            }
        }
        self.receive_versions(now, peer, &states.versions);
        Ok(())
    }

    fn receive_versions(&mut self, now: Moment, peer: &NodeId, versions: &[DigestEntry]) {
        let mut owners = Vec::new();
        for (owner, version) in versions.iter().take(VERSIONS_PER_MESSAGE).filter_map(read_entry) {
            let is_news = Some(version) > self.store.full_version(&owner) && !self.is_banned(&owner);
            if is_news && self.wanted.offered(now, &owner, peer, version) {
                owners.push(owner);
            }
        }
        self.request(peer, &owners);
    }

    /// The hash of the whole state. The hash used in comparisons does not cover its signature and records, which may be
    /// someone else's.
    fn hash_of(&self, state: &OwnerState) -> Hash {
        hash_of(&state.encode_to_vec(), self.keyring.as_ref())
    }

    /// Notes that records of an owner have arrived. If failure detection does not know its present start yet, it will in a
    /// moment.
    pub(super) fn seen(&mut self, now: Moment, owner: &NodeId) {
        let started = self.store.get(owner).map(|owner| owner.epoch);
        let known = self.membership.get(owner).map(|(life, _)| life.epoch);
        if known < started {
            self.unmet.insert(owner.clone(), now);
        }
    }

    pub(super) fn merge_state(&mut self, state: OwnerState, unix_ms: u64) -> Result<Merge, Refusal> {
        let heading = Heading::peek(&state, &self.config.cluster)?;
        if self.is_banned(&heading.owner) {
            return Err(Refusal::Evicted { owner: heading.owner });
        }
        self.store.take(heading, state, unix_ms, self.keyring.as_ref())
    }

    /// Schedules a push at `at`, unless one is due earlier.
    pub(super) fn push_by(&mut self, at: Moment) {
        self.push_at = Some(self.push_at.map_or(at, |due| due.min(at)));
    }

    /// Pushes new states to neighbours and guests, except to the sender: this node's own whole, since nobody has it yet, and of
    /// the others their versions. If another owner publishes without end, its newest state waits until it is due.
    pub(super) fn push(&mut self, now: Moment) {
        let is_due =
            |owner: &NodeId, from: &mut Option<NodeId>| from.is_none() || self.pace.due(owner) <= now;
        let unpushed: BTreeMap<_, _> = self.unpushed.extract_if(.., is_due).collect();
        if !unpushed.is_empty() {
            self.pushes.count_as(now, self.membership.stretch(PUSH_INTERVAL));
        }
        self.push_at = self.unpushed.keys().map(|owner| self.pace.due(owner).max(self.pushes.due())).min();
        for owner in unpushed.keys() {
            let bytes = self.store.get(owner).map_or(0, |owner| owner.state.encoded_len());
            self.pace.count(now, owner, bytes);
        }
        for target in self.neighbours().into_iter().chain(self.guests()) {
            let features = self.store.get(&target.node).map(|owner| &owner.view.node.features);
            let takes_versions = features.into_iter().flatten().any(|feature| feature == VERSIONS_FEATURE);
            let (mut whole, mut versions) = (Vec::new(), Vec::new());
            for (owner, from) in unpushed.iter().filter(|(owner, _)| **owner != target.node) {
                match from {
                    Some(from) if *from == target.node => {}
                    Some(_) if takes_versions => {
                        versions.extend(self.store.get(owner).map(|held| entry(owner, held.version())));
                    }
                    Some(_) | None => whole.push(owner.clone()),
                }
            }
            self.send_states(&target.node, &whole, false);
            for versions in versions.chunks(VERSIONS_PER_MESSAGE).map(<[_]>::to_vec) {
                self.send_known(
                    &target.node,
                    Kind::States(OwnerStates { versions, ..OwnerStates::default() }),
                );
            }
        }
    }

    pub(super) fn exchange(&mut self, now: Moment) {
        let waited = self.awaits_life_for(now);
        if waited.is_some() || self.neighbours.grew_recently(now) {
            self.compare_soon(now);
        }
        let guests =
            Some(self.guests()).filter(|guests| !guests.is_empty() && waited > Some(NEIGHBOURS_SILENT));
        let peers = guests.unwrap_or_else(|| self.neighbours());
        // In turn: chance may pass over the only one that can be reached for many seconds.
        self.exchanges = self.exchanges.wrapping_add(1);
        if let Some(peer) = self.exchanges.checked_rem(peers.len()).map(|turn| &peers[turn]) {
            let members = self.roll_hash();
            let digest = Digest { members, ..self.store.digest(self.keyring.as_ref()) };
            self.send(peer.node.clone(), peer.address, Kind::Digest(digest));
            // Also without any: whoever has missed the first revocation would never ask.
            self.send_positions(&peer.node, true);
            self.offer_policy(&peer.node);
        }
    }

    /// Requests the records of active members that have not arrived by themselves: usually all from one neighbour, and
    /// regularly some from their owners. They are chosen at random, so that a few that never answer do not hold up the
    /// others.
    pub(super) fn ask_for_missing(&mut self) {
        let missing = self.lacking.iter().cloned().sample(&mut self.rng, MISSING_ASKED);
        for node in &missing {
            self.store.readmit(node);
        }
        self.missing_asked += 1;
        match self.neighbours().choose(&mut self.rng).cloned() {
            Some(neighbour) if !self.missing_asked.is_multiple_of(MISSING_FROM_OWNERS) => {
                self.request(&neighbour.node, &missing);
            }
            Some(_) | None => {
                for node in missing.iter().take(MISSING_AT_ONCE) {
                    self.request(node, std::slice::from_ref(node));
                }
            }
        }
    }

    /// Gives missing records time to arrive by themselves.
    pub(super) fn await_missing(&mut self, now: Moment) {
        (self.missing_at, self.missing_pause) = (now + MISSING_PAUSE, MISSING_PAUSE);
    }

    pub(super) fn forget_snapshots(&mut self, now: Moment) {
        self.snapshots.retain(|_, (at, _)| now.since(*at) < SNAPSHOT_PAUSE);
    }

    pub(super) fn missing_deadline(&self) -> Option<Moment> {
        (!self.lacking.is_empty()).then_some(self.missing_at)
    }

    /// Sends `to` the states of `owners`, or as many as it may receive for now.
    pub(super) fn answer(&mut self, now: Moment, to: &NodeId, mut owners: BTreeSet<NodeId>) {
        // The peer would refuse these, and stop listening to this node if there are many.
        owners.retain(|owner| {
            !self.gone.is_untrusted(now, owner, || self.store.verifies(owner, self.keyring.as_ref()))
        });
        self.forget_snapshots(now);
        let sent = self.snapshots.get(to).map(|(_, sent)| sent);
        let held = owners.into_iter().filter_map(|owner| Some((self.store.get(&owner)?, owner)));
        let mut held: Vec<_> =
            held.filter(|(state, _)| sent.is_none_or(|sent| !sent.contains(&state.hash))).collect();
        held.truncate(self.answers.grant(now, to, held.iter().map(|(state, _)| state.state.encoded_len())));
        if held.len() > REPAIRED_PASSED_ON {
            let (_, sent) = self.snapshots.entry(to.clone()).or_insert_with(|| (now, BTreeSet::new()));
            sent.extend(held.iter().map(|(state, _)| state.hash));
        }
        let owners: Vec<NodeId> = held.into_iter().map(|(_, owner)| owner).collect();
        self.send_states(to, &owners, true);
    }

    pub(super) fn send_states(&mut self, to: &NodeId, owners: &[NodeId], answer: bool) {
        let new = || OwnerStates { answer, ..OwnerStates::default() };
        let mut chunk = new();
        let mut bytes = 0;
        let mut chunks = Vec::new();
        for owner in owners.iter().filter_map(|owner| self.store.get(owner)) {
            let size = owner.state.encoded_len();
            if bytes + size > CHUNK_BYTES && !chunk.states.is_empty() {
                chunks.push(std::mem::replace(&mut chunk, new()));
                bytes = 0;
            }
            bytes += size;
            chunk.states.push(owner.state.clone());
        }
        if !chunk.states.is_empty() {
            chunks.push(chunk);
        }
        for chunk in chunks {
            self.send_known(to, Kind::States(chunk));
        }
    }

    pub(super) fn send_ranges(&mut self, to: &NodeId, ranges: Vec<DigestRange>) {
        let mut ranges = ranges.into_iter().peekable();
        while ranges.peek().is_some() {
            let ranges = ranges.by_ref().take(RANGES_PER_MESSAGE).collect();
            self.send_known(to, Kind::Digest(Digest { ranges, ..Digest::default() }));
        }
    }

    pub(super) fn request(&mut self, from: &NodeId, owners: &[NodeId]) {
        if !owners.is_empty() {
            let owners = owners.iter().map(NodeId::to_string).collect();
            self.send_known(from, Kind::StatesRequest(StatesRequest { owners }));
        }
    }
}
