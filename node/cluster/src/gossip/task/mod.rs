//! The event loop that drives the engine. It routes commands and effects to the parts in `task/`, which own their state.
//!
//! The *engine* is the gossip protocol without I/O, and an *effect* is I/O that it asks for. A *link* is the sending half of a
//! stream to a peer. A *state* is the signed records of one node; states wait in the *backlog*, so that probes need not wait
//! behind their signatures. A *duplicate* is another process with this node's id. A *bundle* is the signed trust bundle.

mod admins;
mod backlog;
mod clock;
mod duplicate;
mod links;
mod publisher;
mod revocations;
mod seeds;
mod trust;

use super::{
    command::{Command, Commands, respond},
    events::log,
    handle::Gossip,
    inbox::Inbox,
    keyring::NodeKeyring,
    metrics::GossipMetrics,
    setup::GossipSetup,
    stream::Streams,
    zones::Zones,
};
use backlog::Backlog;
use clock::Clock;
use duplicate::DuplicateProbe;
use futures_util::future::BoxFuture;
use links::Links;
use p2p_gossip::engine::{Effect, Engine, EngineConfig, FrameError};
use p2p_identity::Anchors;
use p2p_peer::{PeerConnection, PeerPool};
use p2p_persist::GossipFile;
use p2p_proto::v1::gossip_message::Kind;
use p2p_telemetry::Metrics;
use p2p_types::{Epoch, MonotonicTime, NodeId, Role, address::OUTBOUND_ONLY, unix::unix_ms};
use publisher::Publisher;
use rand::SeedableRng as _;
use revocations::Enforcer;
use seeds::Seeds;
use std::{sync::Arc, time::Instant};
use tokio::sync::{mpsc, oneshot};
use trust::Bundles;

/// Commands that may wait for the task. When the queue is full, stream readers wait, which slows down their peers.
const COMMANDS: usize = 1024;
/// Commands handled before timers run: all that are waiting, so that no probe fails whose response is already queued.
const BATCH: usize = COMMANDS;

/// Builds the task, and enforces the stored revocations. No other node hears of this one until the caller spawns the task.
pub fn build(setup: GossipSetup, metrics: &Metrics) -> (Gossip, BoxFuture<'static, ()>) {
    let start = Instant::now();
    let clock = Clock::since(start);
    let publisher = Publisher::new(setup.own.clone(), clock);
    let published = publisher.subscribe();
    metrics.register_collector(Zones { view: published.view.clone(), start });
    let metrics = GossipMetrics::register(metrics, setup.links_max);
    let (commands, receiver) = Commands::channel(COMMANDS);
    let inbox = Inbox::new(metrics.clone());
    let streams = Streams::new(setup.cluster.clone(), inbox.clone(), commands.clone());
    let config = EngineConfig::new(setup.cluster.clone(), setup.interval);
    let keyring = Arc::new(NodeKeyring(setup.identity.clone()));
    let rng = rand::rngs::StdRng::from_rng(&mut rand::rng());
    let cluster = setup.cluster.clone();
    let pool = setup.pool.clone();
    let anchors = setup.anchors.clone();
    let expected_members = super::SharedExpectations::new(&setup, published.view.clone());
    let is_meant_to_join = setup.may_have_peers && setup.identity.current().spiffe().role == Role::Worker;
    let mut task = Task {
        engine: Engine::new(config, setup.own.clone(), unix_ms(), keyring, rng),
        clock,
        backlog: Backlog::default(),
        links: Links::new(&setup, streams.clone(), commands.clone(), metrics.clone()),
        seeds: Seeds::new(&setup, published.coordinators.clone(), commands.clone()),
        duplicate_probe: DuplicateProbe::default(),
        bundles: Bundles::new(anchors.clone(), commands.clone(), metrics.clone()),
        publisher,
        file: setup.file.clone(),
        enforcer: Enforcer::new(setup, clock, commands.clone(), metrics.clone()),
        commands: commands.clone(),
        warnings: p2p_types::log::Throttle::new(),
        metrics,
    };
    let gossip = Gossip {
        commands,
        view: published.view,
        coordinators: published.coordinators,
        own: published.own,
        cluster,
        inbox,
        streams,
        pool: pool.clone(),
        duplicate_id_noticed: published.duplicate_id_noticed,
        seeds: task.seeds.subscribe(),
        expected_members,
        is_meant_to_join,
        saved_members: task.file.members().into(),
        revocations_compared: task.enforcer.compared(),
        knows_members: published.knows_members,
        policy: published.policy,
        refusal_lines: Arc::default(),
    };
    if gossip.has_nobody_to_dial() {
        p2p_types::warn!(
            "this worker has no coordinator_addresses, and stays alone until another node dials it"
        );
    }
    // The stored revocations must be enforced before the first call is served.
    task.enforcer.load(&mut task.engine);
    (gossip, Box::pin(task.run(receiver, anchors, pool)))
}

struct Task {
    engine: Engine,
    clock: Clock,
    backlog: Backlog,
    links: Links,
    seeds: Seeds,
    duplicate_probe: DuplicateProbe,
    bundles: Bundles,
    enforcer: Enforcer,
    publisher: Publisher,
    file: Arc<GossipFile>,
    commands: Commands,
    warnings: p2p_types::log::Throttle,
    metrics: GossipMetrics,
}

impl Task {
    /// Runs until the node leaves. Each turn waits for a command or a deadline, handles the queued commands, verifies some of
    /// the states that wait, and advances the engine.
    async fn run(
        mut self,
        mut commands: mpsc::Receiver<Command>,
        anchors: Arc<Anchors>,
        pool: Arc<PeerPool>,
    ) {
        let mut trust = anchors.subscribe();
        let mut relinks = pool.relays().relinks();
        loop {
            let wake = self.next_deadline();
            let command = tokio::select! {
                command = commands.recv() => command,
                changed = trust.changed() => {
                    // `changed` is never an error, since `anchors` holds the sender.
                    if changed.is_ok() {
                        self.bundles.push(&mut self.links);
                        self.enforcer.tidy_soon();
                    }
                    None
                }
                Ok(node) = relinks.recv() => {
                    // The connection to `node` is silent, or no longer the best. The next message dials anew.
                    self.links.close(&node);
                    None
                }
                () = tokio::time::sleep_until(wake.into()) => None,
                // While states wait to be verified, the loop goes on at once, but lets the streams' tasks run first.
                () = tokio::task::yield_now(), if !self.backlog.is_empty() => None,
            };
            let leave_waiter = match command {
                Some(first) => self.handle_batch(first, &mut commands),
                None => None,
            };
            self.verify_slice();
            self.advance();
            if let Some(done) = leave_waiter {
                self.links.close_all();
                self.enforcer.save(&mut self.engine).await;
                return respond(done, ());
            }
        }
    }

    fn next_deadline(&self) -> Instant {
        let deadlines = [
            self.enforcer.next_deadline().map(|due| self.clock.instant(due)),
            Some(self.bundles.next_deadline()),
            self.publisher.next_deadline(&self.engine),
            self.seeds.next_deadline(),
        ];
        deadlines.into_iter().flatten().fold(self.clock.instant(self.engine.next_deadline()), Instant::min)
    }

    /// Handles `first`, and up to [`BATCH`] commands that wait behind it. Returns the waiter if the task is to end.
    fn handle_batch(
        &mut self,
        first: Command,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Option<oneshot::Sender<()>> {
        let mut leave_waiter = self.handle(first);
        for _ in 0..BATCH {
            let Ok(command) = commands.try_recv() else { break };
            if let Some(done) = self.handle(command) {
                leave_waiter = Some(done);
            }
        }
        leave_waiter
    }

    /// Handles one command. Returns the waiter if the task is to end.
    fn handle(&mut self, command: Command) -> Option<oneshot::Sender<()>> {
        let now = self.clock.now();
        let engine = &mut self.engine;
        match command {
            Command::Linked(link) => self.links.add_link(engine, now, link),
            Command::Dialled { node, urgency, result } => {
                self.links.finish_dial(engine, now, &node, urgency, result)
            }
            Command::SeedResponded(connection) => self.seed_responded(&connection),
            Command::SeedsDone => self.seeds.round_ended(),
            Command::SetSeeds(seeds) => self.seeds.replace(engine, seeds),
            Command::Moved(address) => {
                self.links.close_all();
                engine.move_to(now, address);
            }
            Command::AdoptPolicy { revision, done } => {
                engine.adopt_policy(revision);
                self.publish_policy();
                respond(done, ());
            }
            Command::DuplicateProbed { listens } => {
                self.duplicate_probe.finished();
                if !listens {
                    engine.duplicate_stopped(now);
                }
            }
            Command::BundleProcessed(outcome) => self.bundles.finish(&outcome),
            // These two kinds of frames bypass the engine, but count towards the load that it measures.
            Command::ReceivedUnknown => engine.count_unhandled_frame(),
            Command::Received { peer, message: Kind::TrustBundle(bundle), .. } => {
                engine.count_unhandled_frame();
                self.bundles.receive(peer, bundle);
            }
            Command::Received { peer, message, permit } if self.backlog.must_queue(&message) => {
                while self.backlog.is_full() {
                    self.verify_slice();
                }
                self.backlog.push(peer, message, permit);
            }
            Command::Received { peer, message, .. } => self.receive(&peer, message),
            Command::Unlinked { peer, id, broke } => self.links.remove_link(engine, now, &peer, id, broke),
            Command::Publish { records, done } => {
                respond(done, engine.publish(now, unix_ms(), *records));
            }
            Command::AnnounceLeaving { done } => {
                // An outbound-only node keeps dialling, since nobody could notify it that the provider or relay of a held call is
                // back.
                if engine.own().address != OUTBOUND_ONLY {
                    self.stop_dialling();
                }
                respond(done, self.engine.announce_leaving(now, unix_ms()));
            }
            Command::Revoke { request, done } => self.enforcer.revoke(engine, request, done),
            Command::Orphaned { left_behind, done } => {
                respond(done, engine.orphaned_revocations(&left_behind));
            }
            Command::Bans { done } => respond(done, engine.bans().clone()),
            Command::StoredRevocations { segments, waiters, result } => {
                self.enforcer.batch_stored(engine, segments, waiters, result)
            }
            Command::Enforce { peer, segments, done, .. } => {
                let all_accepted = engine.enforce(now, unix_ms(), &peer, segments).unwrap_or_else(|error| {
                    self.report_refusal(&peer, &error);
                    false
                });
                self.enforcer.owe_receipt(done, all_accepted);
            }
            Command::GetEvidence { node, done } => respond(done, engine.evidence(&node)),
            Command::Watch { done } => respond(done, (engine.timeline(), self.publisher.follow_evidence())),
            Command::Leave { done } => {
                self.stop_dialling();
                self.engine.leave(now);
                return Some(done);
            }
        }
        None
    }

    /// Introduces the node that has responded at a seed, unless that is this node itself.
    fn seed_responded(&mut self, connection: &PeerConnection) {
        if connection.node == self.engine.own().node {
            return;
        }
        self.seeds.record_response();
        self.links.introduce(&mut self.engine, self.clock.now(), &connection.node, connection.address);
    }

    fn stop_dialling(&mut self) {
        self.links.stop_dialling();
        self.seeds.stop_dialling();
    }

    /// Passes the next slice of the backlog to the engine, which verifies its signatures.
    fn verify_slice(&mut self) {
        for (peer, message) in self.backlog.take_slice() {
            self.receive(&peer, message);
        }
    }

    fn receive(&mut self, peer: &NodeId, message: Kind) {
        self.links.record_activity(peer);
        if let Err(error) = self.engine.receive(self.clock.now(), unix_ms(), peer, message) {
            self.report_refusal(peer, &error);
        }
    }

    /// Ends a turn of the loop: runs due timers, carries out the engine's effects, and publishes the result.
    fn advance(&mut self) {
        let now = self.clock.now();
        // 1. Run the timers: resend the bundle to peers that lag, tick the engine, and drop expired revocations. `settle` then
        //    updates the engine's view.
        self.bundles.repair(&self.engine, &mut self.links);
        self.engine.tick(now);
        self.enforcer.tidy(&mut self.engine);
        self.engine.settle(now, unix_ms());
        // 2. Carry out the effects, and start the dials that they need.
        while let Some(effect) = self.engine.next_effect() {
            self.carry_out(now, effect);
        }
        self.links.dial_within_budget(&mut self.engine, now);
        // 3. The effects have enforced the new revocations, so their senders get a receipt. Publish whether a peer has sent all
        //    its revocations, which replace any that were lost on disk.
        self.enforcer.give_receipts();
        self.enforcer.record_comparison(&self.engine);
        // 4. Maintain connections: close idle links, bypass relays on the local network, check whether a duplicate still runs,
        //    and look for absent coordinators.
        self.links.close_idle();
        self.links.prefer_lan(&mut self.engine, now);
        if let Some(address) = self.engine.duplicate_address(self.clock.now()) {
            self.duplicate_probe.start(address, &self.commands);
        }
        self.seeds.redial_coordinators(&self.engine);
        // 5. Publish the results. The view may be held back for the backlog, so that states that have arrived together appear at
        //    once.
        while let Some(event) = self.engine.next_event() {
            self.metrics.count_event(&event);
            log(&event, self.engine.members(), &self.warnings);
            self.publisher.publish_event(event);
        }
        self.publish_policy();
        if !self.backlog.holds_view() {
            self.publisher.publish_view(&mut self.engine, &mut self.links, &self.metrics);
        }
        let engine = &self.engine;
        if self.backlog.is_empty() {
            self.publisher.publish_progress(engine);
        }
        self.publisher.publish_own(engine);
        self.metrics.record_interval(engine.interval(), engine.load());
        self.metrics.record_health(engine.differs_for(now), engine.times_late(), engine.local_health());
        self.metrics.links.set(i64::try_from(self.links.peers().len()).unwrap_or(i64::MAX));
    }

    fn carry_out(&mut self, now: MonotonicTime, effect: Effect) {
        match effect {
            Effect::Send { to, address, message } => {
                self.links.send(&mut self.engine, now, to, address, message)
            }
            Effect::DialSeeds => self.seeds.dial(&self.engine),
            Effect::PersistEpoch(epoch) => self.persist_epoch(epoch),
            Effect::Revoked { segment, entries, signed_at } => {
                self.enforcer.enforce_segment(segment, &entries, signed_at)
            }
            Effect::Banned(banned) => {
                banned.iter().for_each(|node| self.links.close(node));
                self.enforcer.enforce_bans(&mut self.engine, banned);
            }
        }
    }

    fn publish_policy(&self) {
        let seeds_failed = self.seeds.has_dialled() && self.links.is_empty();
        self.publisher.publish_policy(&self.engine, seeds_failed);
    }

    /// Reports a refused frame of `peer`. Every frame is counted, but warnings are rate-limited so that no peer can fill the log.
    fn report_refusal(&mut self, peer: &NodeId, error: &FrameError) {
        self.metrics.count_refusal(error.reason());
        // Frames are still in flight when a member is evicted.
        if !matches!(error, FrameError::Evicted(_))
            && let Some(count) = self.warnings.admit((peer, std::mem::discriminant(error)))
        {
            p2p_types::warn!(peer.id = %peer, %error, count, "gossip frame refused");
        } else {
            p2p_types::debug!(peer.id = %peer, %error, "gossip frame refused");
        }
    }

    fn persist_epoch(&self, epoch: Epoch) {
        if let Err(error) = self.file.raise(epoch) {
            p2p_types::error!(%error, %epoch, "the new epoch could not be stored; a restart may have to raise it again");
        }
    }
}
