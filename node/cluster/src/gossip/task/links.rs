//! Gossip streams with other nodes: opening, closing and sending.
//!
//! A *link* is the sending half of a stream. The engine names the peers to send to; its *active view* is the few members that it
//! probes regularly. Most dials wait for the engine's *budget* of dials, and only urgent dials bypass it. An *outbound-only* peer
//! has no public address, and is reached through another member, its *relay*, or on a shared LAN.
//!
//! A stream is *silent* if its peer has owed a response for a probe period; a new dial then *replaces* it. To *introduce* this
//! node is to report the peer to the engine as connected, which then announces this node to it and compares records.

use crate::gossip::{
    command::{Command, Commands},
    frame::Outgoing,
    link::{DialFailure, Link, LinkError, Urgency},
    metrics::{FrameSize, GossipMetrics},
    outbox::Capacity,
    setup::GossipSetup,
    skew,
    stream::Streams,
};
use p2p_auth::revocation::LiveConnections;
use p2p_gossip::{
    engine::{Engine, HelloMismatch},
    membership::Dial,
};
use p2p_peer::{BackgroundDial, DialError, PeerPool};
use p2p_proto::v1::{MemberState, gossip_message::Kind};
use p2p_types::{MonotonicTime, NodeId, address::OUTBOUND_ONLY};
use std::{
    collections::{HashMap, HashSet, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

/// The maximum number of streams with one peer. There is a stream each way when both sides dial at once.
const LINKS_PER_PEER: usize = 3;
/// How long an idle stream stays open. Peers in an active view are probed more often than that.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The delay between checks for idle streams.
const IDLE_DELAY: Duration = Duration::from_secs(15);
/// The delay between introductions to a seed that has not responded. The seed may be busy with hundreds of introductions.
const INTRODUCTION_DELAY: Duration = Duration::from_secs(10);
/// The delay between searches for outbound-only peers on this node's own network.
const LAN_DELAY: Duration = Duration::from_secs(1);
/// The delay between dials of a peer whose release is too old. Such a peer accepts each stream, dials back, and logs the refusal.
const TOO_OLD_DELAY: Duration = Duration::from_secs(30);

/// The streams with one peer.
struct PeerLinks {
    links: VecDeque<Link>,
    /// When the last frame was sent or received.
    last_used: Instant,
    /// When this node introduced itself, if no frame has arrived since.
    introduced: Option<Instant>,
}

impl Default for PeerLinks {
    fn default() -> Self {
        Self { links: VecDeque::new(), last_used: Instant::now(), introduced: None }
    }
}

/// How the dial has ended that was to replace a silent stream.
#[derive(Clone, Copy)]
enum Replacement {
    Opened,
    /// The dial has failed, and the peer is still silent.
    Failed,
    /// The dial has failed, but the peer has responded meanwhile.
    Unneeded,
}

impl PeerLinks {
    fn close_replaced(&mut self, replacement: Replacement) {
        match replacement {
            // The peer may be replacing a stream, too, so the streams that the peer has opened stay.
            Replacement::Opened => self.links.retain(|link| !link.dialled),
            Replacement::Failed => self.links.clear(),
            Replacement::Unneeded => {}
        }
    }
}

pub(super) struct Links {
    open: HashMap<NodeId, PeerLinks>,
    /// The dials in progress.
    dialling: HashSet<(NodeId, Urgency)>,
    /// The peers whose refusal to gossip has been logged as a warning, until a stream with them opens. Bounded by the number of
    /// members.
    refusing_peers: HashSet<NodeId>,
    /// When [`Self::close_idle`] is due.
    next_idle_check: Instant,
    /// When [`Self::prefer_lan`] is due.
    next_lan_check: Instant,
    is_leaving: bool,
    peers_max: usize,
    compression: Option<usize>,
    pool: Arc<PeerPool>,
    live: LiveConnections,
    streams: Streams,
    commands: Commands,
    metrics: GossipMetrics,
}

impl Links {
    pub(super) fn new(
        setup: &GossipSetup,
        streams: Streams,
        commands: Commands,
        metrics: GossipMetrics,
    ) -> Self {
        Self {
            open: HashMap::new(),
            dialling: HashSet::new(),
            refusing_peers: HashSet::new(),
            next_idle_check: Instant::now(),
            next_lan_check: Instant::now(),
            is_leaving: false,
            peers_max: setup.links_max,
            compression: setup.compression,
            pool: setup.pool.clone(),
            live: setup.revoking.table.live().clone(),
            streams,
            commands,
            metrics,
        }
    }

    /// The peers with an open stream.
    pub(super) fn peers(&self) -> impl ExactSizeIterator<Item = &NodeId> {
        self.open.keys()
    }

    /// Introduces this node to a seed that has responded at `address`.
    pub(super) fn introduce(
        &mut self,
        engine: &mut Engine,
        now: MonotonicTime,
        node: &NodeId,
        address: SocketAddr,
    ) {
        let Some(entry) = self.open.get_mut(node) else {
            return self.dial(engine, now, node.clone(), address);
        };
        if let Some(link) = entry.links.back()
            && entry.introduced.is_none_or(|at| at.elapsed() >= INTRODUCTION_DELAY)
        {
            entry.introduced = Some(Instant::now());
            engine.connected(now, &link.peer);
        }
    }

    /// Whether no stream is open, and none is being dialled.
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.dialling.is_empty()
    }

    /// From now on, neither a message nor a broken stream causes a dial.
    pub(super) fn stop_dialling(&mut self) {
        self.is_leaving = true;
    }

    pub(super) fn close_all(&mut self) {
        self.open.clear();
    }

    /// Drops what is remembered of a node that is no longer a member.
    pub(super) fn forget(&mut self, node: &NodeId) {
        self.refusing_peers.remove(node);
    }

    /// Stores a stream that has opened, and reports its peer to the engine as connected.
    pub(super) fn add_link(&mut self, engine: &mut Engine, now: MonotonicTime, link: Link) {
        let node = link.peer.identity.node.clone();
        if engine.is_banned(&node) {
            return engine.dial_failed(now, &node);
        }
        // A dial can end after `close_via_relay` has run. Its stream would keep the relay from stopping.
        let relay = link.via.as_ref().and_then(|relay| engine.members().get(relay));
        if relay.is_some_and(|relay| relay.state == MemberState::Left) {
            return engine.dial_failed(now, &node);
        }
        p2p_types::debug!(peer.id = %node, peer.address = %link.peer.identity.address, "gossip stream open");
        self.refusing_peers.remove(&node);
        self.evict_if_full(&node);
        let peer = link.peer.clone();
        // A peer whose clock agrees with this node's is evidence that this node's clock is right.
        if link
            .clock_skew
            .is_some_and(|seconds| seconds.abs() <= p2p_gossip::revocation::MAX_SKEW.as_secs_f64())
        {
            engine.confirm_clock(now, p2p_identity::UnixTime::now().as_secs());
        }
        let entry = self.open.entry(node.clone()).or_default();
        entry.last_used = Instant::now();
        // Streams to another process of that node are dead, or lead to a duplicate.
        let instance = link.peer.identity.instance;
        entry.links.retain(|older| older.peer.identity.instance == instance);
        entry.links.push_back(link);
        if entry.links.len() > LINKS_PER_PEER {
            entry.links.pop_front();
        }
        let clocks = self.open.values().filter_map(|entry| entry.links.back()?.clock_skew);
        self.metrics.skew.set(skew::median(clocks.collect()));
        // The peer's hello has bypassed the engine, but is part of its load.
        engine.count_unhandled_frame();
        engine.connected(now, &peer);
    }

    /// Closes the streams of the least recently used peer if there are too many.
    fn evict_if_full(&mut self, newcomer: &NodeId) {
        if self.open.len() < self.peers_max || self.open.contains_key(newcomer) {
            return;
        }
        let idle = self.open.iter().min_by_key(|(_, entry)| entry.last_used).map(|(node, _)| node.clone());
        if let Some(idle) = idle {
            self.open.remove(&idle);
        }
    }

    /// Closes all streams with `node`.
    pub(super) fn close(&mut self, node: &NodeId) {
        self.open.remove(node);
    }

    /// Closes the streams through a relay that has left, whose stop would wait for them. The pool cannot name them all: it has
    /// forgotten a connection whose other end learned of the stop first, and sent a GOAWAY.
    pub(super) fn close_via_relay(&mut self, relay: &NodeId) {
        self.open.retain(|_, entry| {
            entry.links.retain(|link| link.via.as_ref() != Some(relay));
            !entry.links.is_empty()
        });
    }

    /// Records that a frame has arrived from `peer`.
    pub(super) fn record_activity(&mut self, peer: &NodeId) {
        if let Some(entry) = self.open.get_mut(peer) {
            entry.introduced = None;
            entry.last_used = Instant::now();
        }
    }

    /// Closes idle streams that this side opened, such as streams with members that have left the active view or were only
    /// contacted once.
    pub(super) fn close_idle(&mut self) {
        let now = Instant::now();
        if now < self.next_idle_check {
            return;
        }
        self.next_idle_check = now + IDLE_DELAY;
        for entry in self.open.values_mut().filter(|entry| now.duration_since(entry.last_used) >= IDLE_MAX) {
            entry.links.retain(|link| !link.dialled);
        }
        self.open.retain(|_, entry| !entry.links.is_empty());
    }

    /// Opens a direct stream to outbound-only peers on this node's own network. The stream that such a peer has opened may lead
    /// through a relay, and end with the uplink.
    pub(super) fn prefer_lan(&mut self, engine: &mut Engine, moment: MonotonicTime) {
        let now = Instant::now();
        if now < self.next_lan_check || self.is_leaving {
            return;
        }
        self.next_lan_check = now + LAN_DELAY;
        let mut due = Vec::new();
        for (node, entry) in &self.open {
            // Without this condition, the two ends would keep an idle stream open for each other.
            let is_in_use = now.duration_since(entry.last_used) < IDLE_DELAY;
            let is_outbound_only = entry.links.iter().all(|link| link.peer.identity.address == OUTBOUND_ONLY);
            if !is_in_use
                || !is_outbound_only
                || !engine.members().get(node).is_some_and(|member| member.serves())
            {
                continue;
            }
            // The pool also starts a search if it does not know yet.
            let is_on_lan = self.pool.probe_on_lan(node);
            let has_direct_stream = entry.links.iter().any(|link| link.dialled && link.via.is_none());
            if is_on_lan && !has_direct_stream {
                due.push(node.clone());
            }
        }
        for node in due {
            self.dial(engine, moment, node, OUTBOUND_ONLY);
        }
    }

    /// Removes the stream `id` with `peer`, which has ended. `broke` is false if the peer has closed it.
    pub(super) fn remove_link(
        &mut self,
        engine: &mut Engine,
        now: MonotonicTime,
        peer: &NodeId,
        id: u64,
        broke: bool,
    ) {
        let Some(entry) = self.open.get_mut(peer) else { return };
        entry.links.retain(|link| link.id != id);
        if !entry.links.is_empty() {
            return;
        }
        self.open.remove(peer);
        // If the last stream of a live member broke, dial at once: a refused connection is evidence. If the peer closed the
        // stream, it did so to free a slot for another node; dialling again would evict another peer, which would do the same.
        if !broke || self.is_leaving {
            return;
        }
        if let Some(member) = engine.members().get(peer)
            && member.serves()
            && let Some(address) = member.address
        {
            self.dial(engine, now, peer.clone(), address);
        }
    }

    /// Sends over an open stream, or else leaves the message with the engine until a dial succeeds.
    pub(super) fn send(
        &mut self,
        engine: &mut Engine,
        now: MonotonicTime,
        to: NodeId,
        address: SocketAddr,
        message: Kind,
    ) {
        // The engine gives port 0 for a node whose address it does not know.
        let may_dial = address.port() != 0;
        if !self.open.contains_key(&to) {
            let is_queued = may_dial && engine.send_after_dial(now, to, address, message);
            if !is_queued {
                self.metrics.dropped.inc();
            }
            return;
        }
        if may_dial {
            engine.record_message(now, &to);
            if engine.is_stream_silent(now, &to) {
                // A copy goes over the stream that replaces the silent stream.
                engine.send_after_dial(now, to.clone(), address, message.clone());
            }
        }
        self.send_linked(&to, Outgoing::of(message));
    }

    /// Sends over an open stream, compressed if that is enabled and the peer supports it. Compression runs inline: the
    /// engine's largest message takes well below a millisecond.
    pub(super) fn send_linked(&mut self, to: &NodeId, outgoing: Outgoing) {
        let Some(entry) = self.open.get_mut(to) else { return };
        entry.last_used = Instant::now();
        // A stream may break before its link is stored; the next frame then dials anew.
        while entry.links.pop_back_if(|link| link.frames.is_closed()).is_some() {}
        let mut sent = false;
        if let Some(link) = entry.links.back_mut() {
            match link.frames.check_capacity(Instant::now()) {
                Capacity::Free => {
                    let label = outgoing.label;
                    let threshold = if link.peer.lz4 { self.compression } else { None };
                    // From here on, a frame is lost only with its stream.
                    let frame = outgoing.seal(threshold, link.history.as_mut());
                    self.metrics.count_frame("sent", label, &FrameSize::of(&frame));
                    sent = link.frames.send(frame);
                }
                Capacity::Stalled => {
                    p2p_types::warn!(peer.id = %to, "the peer has stopped reading gossip; closing its connections");
                    self.metrics.count_refusal("stalled");
                    entry.links.clear();
                    // Closing the connections frees their queues.
                    self.live.close_node_connections(to);
                }
                Capacity::Full => {}
            }
        }
        if entry.links.is_empty() {
            self.open.remove(to);
        }
        if !sent {
            self.metrics.dropped.inc();
        }
    }

    /// Dials at once, outside the budget.
    pub(super) fn dial(
        &mut self,
        engine: &mut Engine,
        now: MonotonicTime,
        node: NodeId,
        address: SocketAddr,
    ) {
        if self.was_just_refused(&node) {
            return;
        }
        engine.dial_started(now, node.clone(), address);
        self.spawn_dial(engine, Dial { node, address, seeks_relay: true }, Urgency::Urgent);
    }

    /// Starts the dials that the budget allows.
    pub(super) fn dial_within_budget(&mut self, engine: &mut Engine, now: MonotonicTime) {
        while let Some(dial) = engine.next_dial(now) {
            if self.is_leaving || self.was_just_refused(&dial.node) {
                engine.dial_failed(now, &dial.node);
            } else if self.open.contains_key(&dial.node) {
                self.spawn_dial(engine, dial, Urgency::Replacement);
            } else {
                self.spawn_dial(engine, dial, Urgency::Background);
            }
        }
    }

    fn was_just_refused(&self, node: &NodeId) -> bool {
        self.streams.too_old.was_refused_within(node, TOO_OLD_DELAY)
    }

    /// Spawns a dial, unless the same kind of dial of `node` is in progress. It ends with [`Command::Dialled`].
    fn spawn_dial(&mut self, engine: &Engine, Dial { node, address, seeks_relay }: Dial, urgency: Urgency) {
        if !self.dialling.insert((node.clone(), urgency)) {
            return;
        }
        let own = engine.own().clone();
        let known_epoch = engine.known_epoch(&node);
        let pool = self.pool.clone();
        let streams = self.streams.clone();
        let commands = self.commands.clone();
        tokio::spawn(async move {
            let connection = match urgency {
                Urgency::Urgent => pool.get(&node, address).await,
                Urgency::Background | Urgency::Replacement => {
                    let replaces = urgency == Urgency::Replacement;
                    pool.get_in_background(
                        &node,
                        address,
                        BackgroundDial { seeks_relay, replaces_silent: replaces },
                    )
                    .await
                }
            };
            let result = match connection {
                Err(error) => Err(DialFailure::Dial(error)),
                Ok(connection) => {
                    let opened = streams.open(connection.clone(), &own, known_epoch).await;
                    if matches!(opened, Err(LinkError::NoHello { .. })) {
                        // The pooled connection may have died while it was idle.
                        pool.discard(&connection);
                    }
                    opened.map_err(DialFailure::Link)
                }
            };
            commands.send(Command::Dialled { node, urgency, result }).await;
        });
    }

    /// Handles the end of a dial. A replacement also closes the streams that it replaces.
    pub(super) fn finish_dial(
        &mut self,
        engine: &mut Engine,
        now: MonotonicTime,
        node: &NodeId,
        urgency: Urgency,
        result: Result<Link, DialFailure>,
    ) {
        self.dialling.remove(&(node.clone(), urgency));
        if urgency == Urgency::Replacement
            && let Some(entry) = self.open.get_mut(node)
        {
            let replacement = if result.is_ok() {
                Replacement::Opened
            } else if engine.is_stream_silent(now, node) {
                Replacement::Failed
            } else {
                Replacement::Unneeded
            };
            entry.close_replaced(replacement);
            self.open.retain(|_, entry| !entry.links.is_empty());
        }
        match result {
            Ok(link) => self.add_link(engine, now, link),
            Err(failure) => {
                engine.dial_failed(now, node);
                self.report_failure(node, &failure);
                if let DialFailure::Dial(error) = failure
                    && matches!(*error, DialError::Refused { .. })
                {
                    engine.refused(now, node);
                }
            }
        }
    }

    /// Counts and logs a failed dial. A peer whose release is too old gets a warning each time, and a peer that responds but
    /// refuses to gossip gets one warning. A peer that is stopping or cannot be reached gets a debug line.
    fn report_failure(&mut self, node: &NodeId, failure: &DialFailure) {
        if matches!(failure, DialFailure::Link(LinkError::Mismatch(_) | LinkError::NoHello { .. })) {
            self.metrics.count_refusal("hello");
        }
        if let DialFailure::Link(LinkError::Mismatch(error @ HelloMismatch::TooOld { .. })) = failure {
            p2p_types::warn!(peer.id = %node, %error, "gossip stream refused");
            return;
        }
        if let DialFailure::Link(error) = failure {
            let is_stopping = matches!(error, LinkError::Stream { status, .. } if status.code() == tonic::Code::Unavailable);
            if is_stopping {
                p2p_types::debug!(peer.id = %node, error = %failure, "peer not available");
                return;
            }
            // The peer has responded, but will not gossip with this node. That does not resolve itself, so it gets one warning.
            if self.refusing_peers.insert(node.clone()) {
                p2p_types::warn!(peer.id = %node, %error, "the peer does not gossip with this node");
                return;
            }
        }
        p2p_types::debug!(peer.id = %node, error = %failure, "peer not reached");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::outbox::outbox;
    use p2p_gossip::{engine::Peer, membership::Life};
    use p2p_types::Epoch;

    fn link(dialled: bool) -> Link {
        let node = "peer".parse().unwrap();
        let life = Life { node, epoch: Epoch(1), generation: 0, instance: 0, address: OUTBOUND_ONLY };
        let peer = Peer { identity: life.into(), protocol: 1, known_epoch: None, lz4: false };
        let (frames, _) = outbox();
        let (_drop_guard, _) = tokio::sync::oneshot::channel();
        Link { id: 0, peer, frames, history: None, clock_skew: None, dialled, via: None, _drop_guard }
    }

    /// Of a stream that this node has dialled and one that it has accepted, whether each that remains was dialled.
    fn remaining(replacement: Replacement) -> Vec<bool> {
        let mut entry = PeerLinks { links: [link(true), link(false)].into(), ..PeerLinks::default() };
        entry.close_replaced(replacement);
        entry.links.iter().map(|link| link.dialled).collect()
    }

    #[test]
    fn a_stream_that_has_recovered_outlasts_a_failed_replacement() {
        assert_eq!(remaining(Replacement::Unneeded), [true, false]);
        assert_eq!(remaining(Replacement::Opened), [false]);
        assert!(remaining(Replacement::Failed).is_empty());
    }
}
