//! A running node, and its background tasks.

use super::{
    parts::Parts,
    publish::{self, Publisher, keep_rotating},
    ready,
    reload::{LiveConfig, ReloadError},
    start::Membership,
    stop::Stop,
    upkeep,
};
use crate::{
    diagnose::node::ports::check_ports,
    rpc::insight::export_findings,
    server::{Server, listener::BoundListeners, resume::handover::ParkedSockets},
};
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use p2p_auth::{token, token::SignerFile};
use p2p_cluster::{
    enrol::CaRenewer,
    gossip::{MemberSaver, SharedExpectations},
};
use p2p_config::{Config, ConfigErrors, ReloadReport};
use p2p_gossip::{engine::View, record::RecordRefusal};
use p2p_peer::PeerPool;
use p2p_proxy::{
    limit::Limits,
    registry::{Absence, ActiveInstancesFile, Registry},
};
use p2p_telemetry::Metrics;
use p2p_transport::shutdown::Shutdown;
use p2p_types::{NodeId, Role};
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{sync::watch, task::JoinHandle};

/// Interval at which idle clients of the rate limits and idle connections to other nodes are dropped.
const EVICTION_INTERVAL: Duration = Duration::from_secs(20);
/// Interval at which the registry learns of members that the view lacks.
const ABSENCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a start waits for the view to show this node.
const OWN_VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts of a running node.
#[derive(Debug)]
pub(super) struct NodeHandles {
    pub(super) parts: Parts,
    pub(super) membership: Membership,
    /// The current configuration, and the parts that follow it.
    pub(super) live_config: LiveConfig,
    pub(super) publisher: Arc<Publisher>,
    /// The members' addresses, saved for the next start; `None` for a stand-alone node.
    pub(super) memory: Option<MemberSaver>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) shutdown: Shutdown,
    pub(super) server: Arc<Server>,
    pub(super) listening: SocketAddr,
}

/// A running node. Dropping it does not stop it; [`Self::shutdown`] does.
#[derive(Debug)]
pub struct Node {
    handles: NodeHandles,
    server_task: JoinHandle<()>,
    background: FuturesUnordered<JoinHandle<()>>,
}

impl Node {
    /// Publishes the node and starts its background tasks.
    pub(super) async fn start(
        handles: NodeHandles,
        server_task: JoinHandle<()>,
        renewal: Option<BoxFuture<'static, ()>>,
        ca_renewer: CaRenewer,
    ) -> Result<Self, RecordRefusal> {
        let publisher = handles.publisher.clone();
        let Parts { local, registry, upstreams, limits, .. } = &handles.parts;
        let gossip = &local.gossip;
        ready::upstreams(upstreams).await;
        publisher.publish().await?;
        // Renewal starts first: if the certificate has expired since it was loaded, the publication waits for its successor.
        let renewing = renewal.map(tokio::spawn);
        // The view follows a moment later. A node that has started should list itself, and not with the record of its last stop.
        let own = publisher.identity.current().spiffe().name.clone();
        let mut view = gossip.view();
        let listed =
            view.wait_for(|view| view.members.get(&own).is_some_and(|member| !member.records.node.stopping));
        tokio::time::timeout(OWN_VIEW_TIMEOUT, listed).await.ok();
        let mut background: FuturesUnordered<_> = [
            tokio::spawn(upkeep::follow_trust(publisher.clone())),
            tokio::spawn(ca_renewer.run()),
            tokio::spawn(handles.live_config.follow_source_address()),
            tokio::spawn(gossip.expected_members().clone().run()),
            tokio::spawn(follow_cluster(registry.clone(), gossip.pool().clone(), gossip.view())),
            tokio::spawn(publish::follow_services(publisher.clone())),
            tokio::spawn(forget_idle(limits.clone(), gossip.pool().clone())),
            tokio::spawn(super::trim::keep_heap_small(handles.server.call_threads())),
            tokio::spawn(upkeep::watch_files(publisher.clone())),
        ]
        .into_iter()
        .collect();
        if let Some(files) = p2p_identity::public::PublicFiles::of(&handles.live_config.config()) {
            background.push(tokio::spawn(upkeep::watch_public(files, publisher.identity.clone())));
        }
        background.extend(renewing);
        if local.is_coordinator() {
            // A retirement is the signed statement that `p2pctl leave` has stopped a member.
            background.push(tokio::spawn(gossip.clone().sign_retirements()));
        }
        let autosave = handles.live_config.config().state_autosave_interval;
        if let Some(memory) = handles.memory.clone() {
            background.push(tokio::spawn(memory.run(autosave)));
        }
        Ok(Self { handles, server_task, background })
    }

    /// The address on which the node accepts connections.
    #[doc(hidden)]
    pub fn listening(&self) -> SocketAddr {
        self.handles.listening
    }

    /// The address that it advertises to others; for an outbound-only node, the one on which it listens.
    pub(crate) fn advertised(&self) -> SocketAddr {
        self.handles
            .publisher
            .advertised()
            .filter(|address| *address != p2p_types::address::OUTBOUND_ONLY)
            .unwrap_or(self.handles.listening)
    }

    /// The node's metrics.
    #[doc(hidden)]
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.handles.metrics
    }

    /// Starts to follow the cluster's keys for verifying access tokens. The node also publishes the *orphaned* keys, which their
    /// coordinator no longer publishes, for nodes that start later.
    pub(super) fn follow_signers(&mut self, file: SignerFile) {
        let verifier = self.handles.parts.auth.verifier().clone();
        let identity = self.handles.publisher.identity.clone();
        let view = self.handles.parts.local.gossip.coordinators();
        let orphaned = publish::follow_orphaned_signers(self.handles.publisher.clone(), verifier.clone());
        self.background.push(tokio::spawn(orphaned));
        self.background.push(tokio::spawn(token::follow(verifier, identity, view, file)));
    }

    /// Starts to enforce the cluster's policy, and waits until the node knows it and the routes.
    pub(super) async fn follow_policy(&mut self) {
        let Membership { policy, wait, .. } = &self.handles.membership;
        self.background.push(tokio::spawn(policy.clone().run(*wait)));
        self.background.push(tokio::spawn(publish::follow_policy(self.handles.publisher.clone())));
        let Parts { local, registry, .. } = &self.handles.parts;
        tokio::join!(policy.started(), ready::cluster(&local.gossip, registry, policy, *wait));
        registry.start_choosing();
    }

    /// Starts to serve clients.
    pub(super) async fn open(&self, listeners: BoundListeners, parked: ParkedSockets) {
        let NodeHandles { parts, live_config, metrics, membership, .. } = &self.handles;
        tokio::spawn(export_findings(parts.statistics(), parts.shutdown.clone(), metrics));
        tokio::spawn(check_ports(parts.local.clone(), parts.shutdown.clone()));
        live_config.open(listeners, parked).await;
        tokio::spawn(live_config.clone().follow_policy(membership.policy.enforcement_status()));
        tokio::spawn(live_config.clone().retry_unavailable(parts.shutdown.clone()));
    }

    /// Starts to keep relays, or to follow the host's address.
    pub(super) fn stay_reachable(&mut self, config: Config) {
        let NodeHandles { listening, publisher, .. } = &self.handles;
        self.background.push(tokio::spawn(super::address::stay_reachable(
            config,
            *listening,
            publisher.clone(),
            publisher.gossip.clone(),
        )));
    }

    /// Starts to save the names of the cluster's services.
    pub(super) fn remember_services(&mut self, known: p2p_proxy::registry::KnownServices) {
        self.background.push(tokio::spawn(known.follow(self.handles.parts.registry.clone())));
    }

    /// Starts to save the active instances that this node chooses, and to look for their nodes.
    pub(super) fn follow_active_instances(&mut self, file: ActiveInstancesFile) {
        let Parts { local, registry, .. } = &self.handles.parts;
        let expected = local.gossip.expected_members().clone();
        self.background.push(tokio::spawn(file.follow(registry.clone())));
        self.background.push(tokio::spawn(follow_absences(registry.clone(), expected)));
    }

    /// On a coordinator, creates and publishes the keys that sign access tokens, and starts to rotate them.
    pub(super) async fn rotate_signers(&mut self) -> Result<(), RecordRefusal> {
        let publisher = self.handles.publisher.clone();
        if publisher.identity.current().spiffe().role != Role::Coordinator {
            return Ok(());
        }
        match publisher.rotate_signers().await {
            Ok(false) => {}
            // New signers must be published.
            Ok(true) => publisher.publish().await?,
            Err(error) => tracing::warn!(error, "this coordinator cannot issue access tokens"),
        }
        self.background.push(tokio::spawn(keep_rotating(publisher)));
        Ok(())
    }

    /// Applies the configuration returned by `load` and the current certificate files, as far as a running node can.
    /// New connections and calls use them; open ones continue.
    ///
    /// # Errors
    ///
    /// The configuration or a file that it names is invalid. Nothing has changed then.
    #[doc(hidden)]
    pub async fn reload(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<ReloadReport, ReloadError> {
        self.handles.live_config.reload(load).await
    }

    /// Reports what [`Self::reload`] would change.
    ///
    /// # Errors
    ///
    /// Same as [`Self::reload`].
    pub(crate) async fn preview_reload(
        &self,
        load: impl FnOnce() -> Result<Config, ConfigErrors> + Send + 'static,
    ) -> Result<ReloadReport, ReloadError> {
        self.handles.live_config.preview(load).await
    }

    /// The current configuration: the initial configuration, with the changes made by reloads.
    #[doc(hidden)]
    pub fn config(&self) -> Config {
        self.handles.live_config.config()
    }

    /// Whether gossip, the node's only source of knowledge about others, responds within `timeout`.
    pub(super) async fn is_responsive(&self, timeout: Duration) -> bool {
        let gossip = &self.handles.parts.local.gossip;
        let own = self.handles.publisher.identity.current().spiffe().name.clone();
        // Any request to the gossip task would do; only its response matters.
        tokio::time::timeout(timeout, gossip.evidence(own)).await.is_ok()
    }

    /// Waits until an essential task has ended, which is a bug, and returns its name. The node should then be restarted.
    pub(crate) async fn broken(&mut self) -> &'static str {
        tokio::select! {
            // Other tasks end with gossip, so it is checked first.
            biased;
            _ended = &mut self.handles.membership.task => "gossip",
            _ended = &mut self.server_task => "server",
            () = self.handles.membership.writer_ended.ended() => "revocation storage",
            () = any_task_ended(&mut self.background) => "upkeep",
        }
    }

    /// Makes [`Self::shutdown`] leave the node's TCP connections to the next process.
    pub(super) fn plan_restart(&self) {
        self.handles.server.parking().plan_restart();
    }

    /// Stops the node gracefully: in about a second if it is idle, and within 2.5 × `shutdown_grace` + 3 s.
    pub async fn shutdown(self) {
        self.handles.live_config.begin_stop();
        Stop::new(&self.handles).run(self.server_task, self.background).await;
    }
}

/// Waits until one of `tasks` has ended, whether by a panic or not. All of them should run as long as the node.
async fn any_task_ended(tasks: &mut FuturesUnordered<JoinHandle<()>>) {
    match tasks.next().await {
        Some(_ended) => {}
        None => std::future::pending().await,
    }
}

/// Keeps the registry's endpoints, and the connections to them, in sync with the cluster. The registry also learns how members
/// are reached: not at all (`unreachable`), through a relay although they accept connections (`detours`), or directly although
/// they are outbound-only (`on_lan`).
async fn follow_cluster(registry: Arc<Registry>, pool: Arc<PeerPool>, mut view: watch::Receiver<Arc<View>>) {
    let mut unreachable = pool.unreachable();
    let mut detours = pool.relays().detours();
    let mut on_lan = pool.relays().on_lan();
    loop {
        let current_view = view.borrow_and_update().clone();
        pool.follow(&current_view);
        let unreachable_nodes = unreachable.borrow_and_update().clone();
        registry.set_detoured(detours.borrow_and_update().keys().cloned().collect());
        registry.set_on_lan(on_lan.borrow_and_update().keys().cloned().collect());
        registry.update_with_unreachable(current_view, unreachable_nodes);
        let changed = tokio::select! {
            changed = view.changed() => changed,
            changed = unreachable.changed() => changed,
            changed = detours.changed() => changed,
            changed = on_lan.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Tells the registry what has become of the nodes of active instances that the view lacks, as after a power cut of all hosts.
async fn follow_absences(registry: Arc<Registry>, expected: Arc<SharedExpectations>) {
    loop {
        tokio::time::sleep(ABSENCE_INTERVAL).await;
        if !expected.is_booting() {
            registry.update_absences(|node| absence_of(node, &expected));
        }
    }
}

fn absence_of(node: &NodeId, expected: &SharedExpectations) -> Option<Absence> {
    expected.with(|members, view| {
        if view.members.contains_key(node) {
            return None;
        }
        Some(if members.get(node).is_some() { Absence::Down } else { Absence::Dismissed })
    })
}

async fn forget_idle(limits: Arc<Limits>, pool: Arc<PeerPool>) {
    loop {
        tokio::time::sleep(EVICTION_INTERVAL).await;
        limits.evict_idle().await;
        pool.close_idle();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::NodeBuilder;
    use p2p_config::Config;
    use std::assert_matches;

    /// A coordinator that has created its own certificates.
    async fn node(home: &tempfile::TempDir) -> Node {
        let home = home.path().display();
        let yaml = format!(
            "node_id: n1\ncoordinator_mode: true\nport: 0\nbind_address: 127.0.0.1\n\
             ssl_cert_file: {home}/cert.pem\nssl_key_file: {home}/key.pem\n\
             state_directory: {home}/state\n"
        );
        let config = Config::from_yaml(&yaml, "test").expect("valid");
        NodeBuilder::new(config).start().await.expect("started")
    }

    #[tokio::test]
    async fn a_part_that_ends_while_the_node_runs_is_noticed_whichever_it_is() {
        for part in ["gossip", "server", "upkeep"] {
            let home = tempfile::tempdir().expect("a directory");
            let mut node = node(&home).await;
            let idle = tokio::time::timeout(Duration::from_millis(50), node.broken()).await;
            assert!(idle.is_err(), "{idle:?} has ended");
            let task = match part {
                "gossip" => &node.handles.membership.task,
                "server" => &node.server_task,
                _ => node.background.iter().last().expect("upkeep"),
            };
            task.abort();
            let broken = tokio::time::timeout(Duration::from_secs(10), node.broken()).await;
            assert_eq!(broken.expect("noticed"), part);
            node.shutdown().await;
        }
    }

    #[tokio::test]
    async fn an_interrupted_publication_does_not_undo_a_later_one() {
        let home = tempfile::tempdir().expect("a directory");
        let node = node(&home).await;
        let publisher = &node.handles.publisher;
        let mut views = publisher.gossip.view();
        // Tokio interrupts a task after 128 operations, so each await is the last one in some round.
        for spent in 120..=128 {
            tokio::task::yield_now().await;
            for _ in 0..spent {
                tokio::task::consume_budget().await;
            }
            let mut earlier = Box::pin(publisher.publish());
            assert!(futures_util::FutureExt::now_or_never(&mut earlier).is_none());
            tokio::task::yield_now().await;

            let zone = format!("zone-{spent}");
            let later = publisher.set_zone_and_labels(zone.clone(), p2p_config::Labels::default());
            tokio::try_join!(biased; later, earlier).expect("published");
            let published =
                views.wait_for(|view| view.members.values().any(|member| member.records.node.zone == zone));
            assert_matches!(
                tokio::time::timeout(OWN_VIEW_TIMEOUT, published).await,
                Ok(Ok(_)),
                "{zone} was lost"
            );
        }
    }
}
