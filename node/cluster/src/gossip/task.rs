//! The event loop that drives the engine.

mod admins;
mod backlog;
mod links;
mod revocations;
mod rival;
mod seeds;
mod trust;

use super::{
    events::log,
    frame::Outgoing,
    handle::{BundleTaken, Command, Gossip},
    inbox::Inbox,
    keyring::NodeKeyring,
    metrics::GossipMetrics,
    revoke::Revoking,
    zones::Zones,
};
use backlog::Backlog;
use links::PeerLinks;
use p2p_config::SeedAddress;
use p2p_core::{
    ClusterId, Epoch, Moment, NodeId, Role,
    gossip::{
        Effect, Engine, EngineConfig, Event, Evidence, FrameError, HeldPolicy, IntervalSettings, Throttle,
        View,
    },
    membership::Identity,
};
use p2p_identity::{Anchors, IdentityStore};
use p2p_peer::PeerPool;
use p2p_persist::GossipFile;
use p2p_proto::v1::{MemberState, gossip_message::Kind};
use p2p_runtime::telemetry::Metrics;
pub(crate) use p2p_runtime::unix_ms;
use rand::SeedableRng as _;
use revocations::Batches;
use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

/// Commands that may wait for the task. When the queue is full, stream readers wait, which slows down their peers.
const COMMANDS: usize = 1024;
/// Minimum pause between published views, so that watchers run less often while many members change at once.
const VIEW_PAUSE: Duration = Duration::from_millis(20);
/// The interval between views while members keep changing.
const VIEW_INTERVAL: Duration = Duration::from_millis(100);
/// How much longer a view is held back while states wait, so that a snapshot appears at once.
const BACKLOG_HOLD: Duration = Duration::from_millis(200);
/// Commands handled before timers run: all that are waiting, so that no probe fails whose answer is already queued.
const BATCH: usize = COMMANDS;
/// Evidence that may wait for a subscriber; a slower one is told how much it missed.
const EVIDENCE_QUEUE: usize = 1024;

/// What gossip needs to start.
#[derive(Debug)]
pub struct GossipSetup {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The identity of this start of the node.
    pub own: Identity,
    /// Certificates.
    pub identity: Arc<IdentityStore>,
    /// The trust bundle in force.
    pub anchors: Arc<Anchors>,
    /// Connections to other nodes.
    pub pool: Arc<PeerPool>,
    /// Addresses at which to look for other nodes.
    pub seeds: Vec<SeedAddress>,
    /// Pause between digest exchanges.
    pub interval: IntervalSettings,
    /// Messages larger than this many bytes are compressed for peers that support it; `None` disables compression.
    pub compression: Option<usize>,
    /// The maximum number of peers with an open stream.
    pub links_max: usize,
    /// Whether there may be other members. If so, the last addresses of lost ones are dialled like seeds, one at a time while
    /// live members are known.
    pub may_have_peers: bool,
    /// The file that stores the epoch, and the members' addresses.
    pub file: Arc<GossipFile>,
    /// The revocations and their storage.
    pub revoking: Revoking,
}

/// Starts the task.
pub fn spawn(setup: GossipSetup, metrics: &Metrics) -> (Gossip, tokio::task::JoinHandle<()>) {
    let (commands, receiver) = mpsc::channel(COMMANDS);
    let (view_sender, view) = watch::channel(Arc::default());
    let (coordinators_sender, coordinators) = watch::channel(Arc::default());
    let (own_sender, own) = watch::channel(setup.own.clone());
    let (twin_sender, twin_noticed) = watch::channel(None);
    let (compared_sender, revocations_compared) = watch::channel(false);
    let (knows_sender, knows_members) = watch::channel(false);
    let (policy_sender, policy) = watch::channel(Default::default());
    let start = Instant::now();
    let metrics = metrics.register(|registry| {
        registry.register_collector(Box::new(Zones { view: view.clone(), start }));
        GossipMetrics::register(registry, setup.links_max)
    });
    let seeds = watch::Sender::new(setup.seeds.clone());
    let gossip = Gossip {
        commands: commands.clone(),
        view,
        coordinators,
        own,
        cluster: setup.cluster.clone(),
        inbox: Inbox::new(commands.clone(), metrics.clone()),
        pool: setup.pool.clone(),
        twin_noticed,
        seeds: seeds.subscribe(),
        saved_members: setup.file.members().into(),
        revocations_compared,
        knows_members,
        policy,
    };
    let config = EngineConfig::new(setup.cluster.clone(), setup.interval);
    let keyring = Arc::new(NodeKeyring(setup.identity.clone()));
    let rng = rand::rngs::StdRng::from_rng(&mut rand::rng());
    let engine = Engine::new(config, setup.own.clone(), unix_ms(), keyring, rng);
    let mut task = Task {
        engine,
        start,
        commands,
        inbox: gossip.inbox.clone(),
        view: view_sender,
        coordinators: coordinators_sender,
        own: own_sender,
        twin: twin_sender,
        admins: admins::RevokedAdmins::default(),
        revocations_compared: compared_sender,
        knows_members: knows_sender,
        policy: policy_sender,
        seeds_dialled: false,
        redial_at: start,
        backlog: Backlog::default(),
        backlog_since: Instant::now(),
        links: HashMap::new(),
        dialling: HashMap::new(),
        seeds_running: false,
        seeds,
        probing_rival: false,
        complaints: HashSet::new(),
        estranged: HashSet::new(),
        idle_at: Instant::now(),
        show_at: Instant::now(),
        views: Throttle::new(VIEW_INTERVAL),
        leaving: false,
        batches: Batches::default(),
        taking_bundle: false,
        bundle_refused: None,
        repair_at: Instant::now(),
        warnings: p2p_runtime::log::Throttle::new(),
        evidence: broadcast::Sender::new(EVIDENCE_QUEUE),
        metrics,
        setup,
    };
    // Before the first call is served.
    task.load_revocations();
    (gossip, tokio::spawn(task.run(receiver)))
}

struct Task {
    engine: Engine,
    start: Instant,
    setup: GossipSetup,
    commands: mpsc::Sender<Command>,
    inbox: Inbox,
    view: watch::Sender<Arc<View>>,
    coordinators: watch::Sender<Arc<View>>,
    own: watch::Sender<Identity>,
    /// When another live process was last found using this node's id.
    twin: watch::Sender<Option<SystemTime>>,
    admins: admins::RevokedAdmins,
    policy: watch::Sender<(HeldPolicy, bool)>,
    revocations_compared: watch::Sender<bool>,
    knows_members: watch::Sender<bool>,
    seeds_dialled: bool,
    /// When to look for absent coordinators next.
    redial_at: Instant,
    backlog: Backlog,
    /// Since when `backlog` has not been empty.
    backlog_since: Instant,
    links: HashMap<NodeId, PeerLinks>,
    /// Messages waiting for a dial in progress.
    dialling: HashMap<NodeId, VecDeque<Outgoing>>,
    seeds_running: bool,
    seeds: watch::Sender<Vec<SeedAddress>>,
    probing_rival: bool,
    /// Seeds that were already warned about. Cleared when one answers.
    complaints: HashSet<String>,
    /// Peers already reported as not gossiping with this node, until they do. No more than there are members.
    estranged: HashSet<NodeId>,
    idle_at: Instant,
    /// When the view may next be published.
    show_at: Instant,
    views: Throttle,
    leaving: bool,
    batches: Batches,
    /// Whether a received trust bundle is being processed.
    taking_bundle: bool,
    /// Why the last one was refused, if it was.
    bundle_refused: Option<String>,
    repair_at: Instant,
    warnings: p2p_runtime::log::Throttle,
    /// For subscribers to the evidence about members.
    evidence: broadcast::Sender<Arc<Evidence>>,
    metrics: GossipMetrics,
}

impl Task {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut trust = self.setup.anchors.subscribe();
        let mut relinks = self.setup.pool.relays().relinks();
        loop {
            let deadline = self.engine.next_deadline();
            let deadline = self.tidy_deadline().map_or(deadline, |tidy| deadline.min(tidy));
            let mut wake = (self.start + deadline.elapsed()).min(self.repair_at);
            if self.engine.view_changed() {
                wake = wake.min(self.show_at);
            }
            if self.is_coordinator_absent() {
                wake = wake.min(self.redial_at);
            }
            let command = tokio::select! {
                command = commands.recv() => command,
                changed = trust.changed() => {
                    // Never an error: the setup holds the sender.
                    if changed.is_ok() {
                        self.push_bundle();
                        self.tidy_soon();
                    }
                    None
                }
                Ok(node) = relinks.recv() => {
                    // The next message dials anew.
                    self.hang_up(&node);
                    None
                }
                () = tokio::time::sleep_until(wake.into()) => None,
                // The streams' tasks run first.
                () = tokio::task::yield_now(), if !self.backlog.is_empty() => None,
            };
            let mut left = None;
            let mut next = command;
            for _ in 0..BATCH {
                let Some(command) = next else { break };
                left = self.handle(command).or(left);
                next = commands.try_recv().ok();
            }
            if let Some(command) = next {
                left = self.handle(command).or(left);
            }
            self.verify_slice();
            self.advance().await;
            if let Some(done) = left {
                self.links.clear();
                self.save_revocations().await;
                if done.send(()).is_err() {
                    p2p_runtime::debug!("nobody is waiting for the leave to finish");
                }
                return;
            }
        }
    }

    fn now(&self) -> Moment {
        Moment::at(self.start.elapsed())
    }

    fn verify_slice(&mut self) {
        for (peer, message) in self.backlog.take_slice() {
            self.receive(&peer, message);
        }
    }

    fn receive(&mut self, peer: &NodeId, message: Kind) {
        self.heard(peer);
        if let Err(error) = self.engine.receive(self.now(), unix_ms(), peer, message) {
            self.refused(peer, &error);
        }
    }

    /// Runs due timers and carries out the engine's effects.
    async fn advance(&mut self) {
        let now = self.now();
        self.repair_bundle();
        self.engine.tick(now);
        self.tidy_revocations();
        self.engine.settle(now, unix_ms());
        while let Some(effect) = self.engine.next_effect() {
            match effect {
                Effect::Send { to, address, message } => self.send(to, address, message),
                Effect::DialSeeds => self.dial_seeds(),
                Effect::PersistEpoch(epoch) => self.persist(epoch).await,
                Effect::Revoked { segment, entries, signed_at } => self.revoked(segment, &entries, signed_at),
                Effect::Banned(banned) => self.banned(banned),
            }
        }
        self.give_receipts();
        self.make_good();
        self.close_idle();
        self.watch_rival();
        self.redial_coordinators();
        while let Some(event) = self.engine.next_event() {
            self.metrics.event(&event);
            log(&event, self.engine.members(), &self.warnings);
            if event == Event::DuplicateNode {
                self.twin.send_replace(Some(SystemTime::now()));
            }
            if let Event::Evidence(evidence) = event
                && self.evidence.send(evidence).is_err()
            {
                p2p_runtime::trace!("nobody follows the members");
            }
        }
        self.show_policy();
        self.show();
        if !*self.knows_members.borrow() && self.backlog.is_empty() && !self.engine.view_changed() {
            self.knows_members.send_replace(self.engine.knows_members());
        }
        let own = self.engine.own();
        self.own.send_if_modified(|known| {
            let changed = known != own;
            known.clone_from(own);
            changed
        });
        self.metrics.interval(self.engine.interval(), self.engine.load());
        let engine = &self.engine;
        self.metrics.health(engine.differs_for(now), engine.times_late(), engine.local_health());
        self.metrics.links.set(i64::try_from(self.links.len()).unwrap_or(i64::MAX));
    }

    fn show_policy(&self) {
        let seeds_failed = self.seeds_dialled && self.links.is_empty() && self.dialling.is_empty();
        self.policy.send_if_modified(|shown| {
            let changed = shown.0 != *self.engine.policy() || shown.1 != seeds_failed;
            if changed {
                *shown = (self.engine.policy().clone(), seeds_failed);
            }
            changed
        });
    }

    /// Publishes the view if it has changed and the pause is over.
    fn show(&mut self) {
        let now = Instant::now();
        let is_held = !self.backlog.is_empty() && now < self.backlog_since + BACKLOG_HOLD;
        if now < self.show_at || is_held || !self.engine.view_changed() {
            return;
        }
        self.views.count(self.now());
        self.show_at = (now + VIEW_PAUSE).max(self.start + self.views.due().elapsed());
        let (view, before) = (self.engine.view().clone(), self.view.borrow().clone());
        for change in view.changes(&before) {
            self.metrics.member(change.before.map(Arc::as_ref), change.now.map(Arc::as_ref));
            let has_left = change.now.is_some_and(|member| member.state == MemberState::Left);
            if has_left && *change.node != self.engine.own().node {
                self.leave_relay(change.node);
            }
            if change.now.is_none() {
                self.estranged.remove(change.node);
            }
            if change.before.into_iter().chain(change.now).any(|member| member.role() == Role::Coordinator) {
                self.coordinators.send_modify(|coordinators| {
                    let members = &mut Arc::make_mut(coordinators).members;
                    match change.now.filter(|member| member.role() == Role::Coordinator) {
                        Some(member) => members.insert(change.node.clone(), member.clone()),
                        None => members.remove(change.node),
                    };
                });
            }
        }
        self.view.send_replace(view);
    }

    /// Handles one command. Returns the waiter if the task is to end.
    fn handle(&mut self, command: Command) -> Option<oneshot::Sender<()>> {
        let now = self.now();
        match command {
            Command::Linked(link) => self.linked(link),
            Command::Dialled { node, result } => self.dialled(&node, result),
            Command::SeedAnswered(connection) => self.seed_answered(connection),
            Command::SeedsDone => (self.seeds_running, self.seeds_dialled) = (false, true),
            Command::SetSeeds(seeds) => self.set_seeds(seeds),
            Command::Moved(address) => {
                self.links.clear();
                self.engine.move_to(now, address);
            }
            Command::AdoptPolicy { revision, done } => {
                self.engine.adopt_policy(revision);
                self.show_policy();
                answer(done, ());
            }
            Command::RivalProbed { listens } => self.rival_probed(listens),
            Command::BundleTaken(taken) => self.bundle_taken(&taken),
            Command::ReceivedUnknown => self.engine.received_elsewhere(),
            Command::Received { peer, message: Kind::TrustBundle(bundle), .. } => {
                self.engine.received_elsewhere();
                self.bundle_received(peer, bundle);
            }
            Command::Received { peer, message, room } if self.backlog.takes(&message) => {
                if self.backlog.is_empty() {
                    self.backlog_since = Instant::now();
                }
                while self.backlog.is_full() {
                    self.verify_slice();
                }
                self.backlog.push(peer, message, room);
            }
            Command::Received { peer, message, .. } => self.receive(&peer, message),
            Command::Unlinked { peer, id, broke } => self.unlinked(&peer, id, broke),
            Command::Publish { records, done } => {
                answer(done, self.engine.publish(now, unix_ms(), *records));
            }
            Command::AnnounceLeaving { done } => {
                self.leaving = true;
                answer(done, self.engine.announce_leaving(now, unix_ms()));
            }
            Command::Revoke { what, done } => self.revoke(what, done),
            Command::Orphaned { left_behind, done } => {
                answer(done, self.engine.orphaned_revocations(&left_behind));
            }
            Command::Bans { done } => answer(done, self.engine.bans().clone()),
            Command::Kept { made, waiters, result } => self.kept(made, waiters, result),
            Command::Enforce { peer, segments, done, .. } => self.enforce(&peer, segments, done),
            Command::Why { node, done } => answer(done, self.engine.evidence(&node)),
            Command::Watch { done } => answer(done, (self.engine.timeline(), self.evidence.subscribe())),
            Command::Leave { done } => {
                self.leaving = true;
                self.engine.leave(now);
                return Some(done);
            }
        }
        None
    }

    /// Reports a refused frame of `peer`. Every one is counted, but warnings are rate-limited so that no peer can fill the log.
    fn refused(&mut self, peer: &NodeId, error: &FrameError) {
        self.metrics.refused(error.reason());
        // Frames are still in flight when a member is evicted.
        if !matches!(error, FrameError::Evicted(_))
            && let Some(count) = self.warnings.admit((peer, std::mem::discriminant(error)))
        {
            p2p_runtime::warn!(peer.id = %peer, %error, count, "gossip frame refused");
        } else {
            p2p_runtime::debug!(peer.id = %peer, %error, "gossip frame refused");
        }
    }

    async fn persist(&mut self, epoch: Epoch) {
        if let Err(error) = self.setup.file.raise(epoch) {
            p2p_runtime::error!(%error, %epoch, "the new epoch could not be stored; a restart may have to raise it again");
        }
    }
}

fn answer<T>(to: oneshot::Sender<T>, value: T) {
    if to.send(value).is_err() {
        p2p_runtime::debug!("nobody is waiting for gossip's answer");
    }
}
