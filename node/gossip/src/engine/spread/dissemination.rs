//! How new states spread: the owner pushes its state, the others offer its version, and whoever lacks it requests it.
//!
//! A *state* is the signed set of records that one node, its *owner*, publishes about itself. Several neighbours pass on the same
//! news, so offering only the version lets the state itself travel to each node once.
//!
//! Pushes go to the *audience*: the *neighbours*, the few members that this node stays in touch with, and the *guests*, newly
//! connected nodes that nobody may have chosen as a neighbour yet. Verifying a state takes time, so a peer that keeps sending
//! invalid ones spends its *error budget*, and is then ignored for a while.

use super::{
    states::{self, MAX_FORWARDED_REPAIRS},
    wanted::Wanted,
};
use crate::{
    engine::{
        Event, FrameError, PUSH_DELAY, Throttle, context::Context, limits::pace::Pace,
        members::neighbours::Neighbours,
    },
    membership::epoch_above,
    record::{Hash, Heading, Merge, RecordRefusal, Version, digest_entry, hash_of, read_digest_entry},
};
use p2p_proto::v1::{DigestEntry, OwnerState, OwnerStates, gossip_message::Kind};
use p2p_types::{Epoch, MonotonicTime, NodeId};
use prost::Message as _;
use std::{collections::BTreeMap, time::Duration};

/// The maximum number of versions in a message.
const VERSIONS_PER_MESSAGE: usize = 2048;
/// The number of refused states after which the rest of a message is ignored.
pub(crate) const MAX_REFUSALS_PER_MESSAGE: usize = 64;
/// The interval between pushes while changes keep coming. Neighbours push at different times, so news still travels much faster.
const PUSH_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Dissemination {
    /// Owners whose newest state is still to be pushed, with the peer that sent it; `None` if it was published here.
    unpushed: BTreeMap<NodeId, Option<NodeId>>,
    push_at: Option<MonotonicTime>,
    /// Limits how often this node pushes.
    push_throttle: Throttle,
    /// Limits how much is passed on for each owner.
    pace: Pace,
    wanted: Wanted<NodeId, Version>,
}

/// What a message of states has brought.
#[derive(Debug, Default)]
pub(crate) struct Received {
    /// The owners of the states that were new.
    pub(crate) owners: Vec<NodeId>,
    /// The epoch that this node must reach, because others have a state in its name with another role.
    pub(crate) own_epoch: Option<Epoch>,
    /// Set if the rest of the message was ignored, because the peer's states were refused so often.
    pub(crate) error: Option<FrameError>,
}

impl Dissemination {
    pub(crate) fn new() -> Self {
        Self {
            unpushed: BTreeMap::new(),
            push_at: None,
            push_throttle: Throttle::new(PUSH_INTERVAL),
            pace: Pace::of_owners(),
            wanted: Wanted::default(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<MonotonicTime> {
        self.push_at.into_iter().chain(self.wanted.next_deadline()).min()
    }

    /// Schedules the push of a state that this node has published.
    pub(crate) fn published(&mut self, cx: &Context, now: MonotonicTime) {
        self.unpushed.insert(cx.node().clone(), None);
        self.schedule_push(now);
    }

    /// Stores the states that are new and valid, and requests the versions that are offered and new.
    pub(crate) fn receive(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        unix_ms: u64,
        peer: &NodeId,
        message: OwnerStates,
    ) -> Received {
        // Pushed states are passed on. So is a response with a few states, which are news that a push has lost. A response with
        // many states is a snapshot, which the other nodes have already.
        let pass_on = !message.answer || message.states.len() <= MAX_FORWARDED_REPAIRS;
        let mut received = Received::default();
        let mut refused = 0;
        for state in message.states {
            if cx.error_budget.is_spent(now, peer) {
                received.error = Some(FrameError::Flood { peer: peer.clone(), excess: "bad records" });
                return received;
            }
            if was_just_refused(cx, now, &state) {
                continue;
            }
            match merge(cx, state.clone(), unix_ms) {
                Ok(Merge::Known(_)) => {}
                Ok(Merge::New(owner)) => {
                    let stored = cx.store.full_version(&owner);
                    let was_wanted =
                        self.wanted.record_arrival(now, &owner, |offered| Some(*offered) > stored);
                    if was_wanted || pass_on {
                        self.unpushed.insert(owner.clone(), Some(peer.clone()));
                        self.schedule_push((now + PUSH_DELAY).max(self.push_throttle.due()));
                    }
                    report_hidden_services(cx, &owner);
                    received.owners.push(owner);
                }
                Err(refusal) => {
                    received.own_epoch = received.own_epoch.max(own_epoch_required_by(cx, &refusal));
                    let is_repeated = cx.error_budget.record_refusal(now, peer, whole_hash(cx, &state));
                    cx.output.push_event(Event::Refused { from: peer.clone(), refusal, is_repeated });
                    refused += 1;
                    if refused >= MAX_REFUSALS_PER_MESSAGE {
                        break;
                    }
                }
            }
        }
        self.receive_versions(cx, now, peer, &message.versions);
        received
    }

    /// Requests from `peer` the offered versions that are new, unless a request for the same owner is in flight.
    fn receive_versions(
        &mut self,
        cx: &mut Context,
        now: MonotonicTime,
        peer: &NodeId,
        versions: &[DigestEntry],
    ) {
        let mut owners = Vec::new();
        for (owner, version) in versions.iter().take(VERSIONS_PER_MESSAGE).filter_map(read_digest_entry) {
            let is_news = Some(version) > cx.store.full_version(&owner) && !cx.is_banned(&owner);
            if is_news && self.wanted.record_offer(now, &owner, peer, version) {
                owners.push(owner);
            }
        }
        states::request(cx, peer, &owners);
    }

    /// Pushes what is due, and repeats the requests that have had no response.
    pub(crate) fn tick(&mut self, cx: &mut Context, now: MonotonicTime, neighbours: &Neighbours) {
        if self.push_at.is_some_and(|at| at <= now) {
            self.push(cx, now, neighbours);
        }
        for (peer, owners) in self.wanted.take_due(now) {
            states::request(cx, &peer, &owners);
        }
    }

    /// Pushes the waiting states one last time, before this node leaves.
    pub(crate) fn flush(&mut self, cx: &mut Context, now: MonotonicTime, neighbours: &Neighbours) {
        if self.push_at.is_some() {
            self.push(cx, now, neighbours);
        }
        self.push_at = None;
    }

    pub(crate) fn prune(&mut self, now: MonotonicTime) {
        self.pace.prune(now);
    }

    /// Schedules a push at `at`, unless one is due earlier.
    fn schedule_push(&mut self, at: MonotonicTime) {
        self.push_at = Some(self.push_at.map_or(at, |due| due.min(at)));
    }

    /// Pushes new states to neighbours and guests, except to the sender. This node's own state is sent whole, since nobody has it
    /// yet. Of other owners' states, only the versions are offered. If another owner publishes too often, its newest state waits
    /// until `pace` allows it.
    fn push(&mut self, cx: &mut Context, now: MonotonicTime, neighbours: &Neighbours) {
        let is_due =
            |owner: &NodeId, from: &mut Option<NodeId>| from.is_none() || self.pace.due(owner) <= now;
        let unpushed: BTreeMap<_, _> = self.unpushed.extract_if(.., is_due).collect();
        if !unpushed.is_empty() {
            // While this node's timers fire late, it is overloaded, and waits longer before the next push.
            self.push_throttle.count_as(now, cx.membership.stretch(PUSH_INTERVAL));
        }
        self.push_at =
            self.unpushed.keys().map(|owner| self.pace.due(owner).max(self.push_throttle.due())).min();
        for owner in unpushed.keys() {
            let bytes = cx.store.get(owner).map_or(0, |owner| owner.state.encoded_len());
            self.pace.charge(now, owner, bytes);
        }
        for target in neighbours.audience(cx) {
            push_to(cx, &target.node, &unpushed);
        }
    }
}

/// Pushes the states of the `unpushed` owners to `target`, except the target's own state and the states that came from it.
fn push_to(cx: &mut Context, target: &NodeId, unpushed: &BTreeMap<NodeId, Option<NodeId>>) {
    // A target of which this node has no records yet gets whole states.
    let takes_versions = cx.store.get(target).is_some();
    let mut whole = Vec::new();
    let mut versions = Vec::new();
    for (owner, sender) in unpushed {
        if owner == target || sender.as_ref() == Some(target) {
            continue;
        }
        let is_published_here = sender.is_none();
        if is_published_here || !takes_versions {
            whole.push(owner.clone());
        } else if let Some(stored) = cx.store.get(owner) {
            versions.push(digest_entry(owner, stored.version()));
        }
    }
    let is_response = false;
    states::send(cx, target, &whole, is_response);
    for chunk in versions.chunks(VERSIONS_PER_MESSAGE) {
        cx.send_to_node(
            target,
            Kind::States(OwnerStates { versions: chunk.to_vec(), ..OwnerStates::default() }),
        );
    }
}

/// Whether `state` was refused so recently that it is not verified again.
fn was_just_refused(cx: &Context, now: MonotonicTime, state: &OwnerState) -> bool {
    cx.error_budget.has_refused_states() && cx.error_budget.was_just_refused(now, &whole_hash(cx, state))
}

/// The epoch that this node must reach if a state in its name was refused for its role. Nodes that got that state before ours
/// ignore what we publish, until ours has a higher epoch.
fn own_epoch_required_by(cx: &Context, refusal: &RecordRefusal) -> Option<Epoch> {
    let RecordRefusal::Role { owner, epoch } = refusal else { return None };
    if owner == cx.node() { Some(epoch_above(*epoch)) } else { None }
}

/// Merges `state` into the store, unless its owner is evicted.
fn merge(cx: &mut Context, state: OwnerState, unix_ms: u64) -> Result<Merge, RecordRefusal> {
    let heading = Heading::peek(&state, &cx.cluster)?;
    if cx.is_banned(&heading.owner) {
        return Err(RecordRefusal::Evicted { owner: heading.owner });
    }
    cx.store.merge_with_heading(heading, state, unix_ms, cx.keyring.as_ref())
}

/// Reports the services that `owner` publishes although its certificate does not grant them.
fn report_hidden_services(cx: &mut Context, owner: &NodeId) {
    if let Some(stored) = cx.store.get(owner)
        && !stored.view.not_granted.is_empty()
    {
        cx.output.push_event(Event::NotGranted {
            owner: owner.clone(),
            services: stored.view.not_granted.clone(),
        });
    }
}

/// The hash by which a refused state is remembered. It covers the signature and the records, unlike the hash used in comparisons:
/// otherwise a copy with somebody else's signature or records would get the genuine state skipped.
fn whole_hash(cx: &Context, state: &OwnerState) -> Hash {
    hash_of(&state.encode_to_vec(), cx.keyring.as_ref())
}
