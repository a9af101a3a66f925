//! A running node, and its background tasks.

use super::{
    parts::Parts,
    publish::{self, Publisher, keep_rotating},
    ready,
    reload::{Live, ReloadError},
    start::Membership,
    stop::Stop,
    upkeep,
};
use crate::{
    diagnose::node::ports::check_ports,
    rpc::insight::export_findings,
    server::{Server, listener::Bound, resume::handover::Sockets},
};
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use p2p_auth::{token, token::SignerFile};
use p2p_cluster::{enrol::CaRenewer, gossip::Memory};
use p2p_config::{Config, ConfigErrors, ReloadReport};
use p2p_gossip::{engine::View, record::Refusal};
use p2p_peer::PeerPool;
use p2p_proxy::{limit::Limits, registry::Registry};
use p2p_telemetry::Metrics;
use p2p_transport::shutdown::Shutdown;
use p2p_types::Role;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tokio::{sync::watch, task::JoinHandle};

/// Interval at which idle clients of the rate limits and idle connections to other nodes are dropped.
const EVICTION_DELAY: Duration = Duration::from_secs(20);
/// How long a start waits for the view to show this node.
const OWN_VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts of a running node.
#[derive(Debug)]
pub(super) struct NodeHandles {
    pub(super) parts: Parts,
    pub(super) membership: Membership,
    /// The configuration in force, and the parts that follow it.
    pub(super) live: Live,
    pub(super) publisher: Arc<Publisher>,
    /// The members' addresses, saved for the next start; `None` for a stand-alone node.
    pub(super) memory: Option<Memory>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) shutdown: Shutdown,
    pub(super) server: Arc<Server>,
    pub(super) listening: SocketAddr,
}

/// A running node. Dropping it does not stop it; [`Self::shutdown`] does.
#[derive(Debug)]
pub struct Node {
    context: NodeHandles,
    server_task: JoinHandle<()>,
    background: FuturesUnordered<JoinHandle<()>>,
}

impl Node {
    /// Publishes the node and starts its background tasks.
    pub(super) async fn start(
        context: NodeHandles,
        server_task: JoinHandle<()>,
        renewal: Option<BoxFuture<'static, ()>>,
        ca_renewer: CaRenewer,
    ) -> Result<Self, Refusal> {
        let publisher = context.publisher.clone();
        let Parts { local, registry, upstreams, limits, .. } = &context.parts;
        let gossip = &local.gossip;
        ready::upstreams(upstreams).await;
        publisher.publish().await?;
        // Renewal starts first: if the certificate has expired since it was loaded, the publication waits for its successor.
        let renewing = renewal.map(tokio::spawn);
        // The view follows a moment later. A node that has started should list itself, and not with the record of its last stop.
        let (own, mut view) = (publisher.identity.current().spiffe().name.clone(), gossip.view());
        let listed =
            view.wait_for(|view| view.members.get(&own).is_some_and(|member| !member.records.node.stopping));
        tokio::time::timeout(OWN_VIEW_TIMEOUT, listed).await.ok();
        let mut background: FuturesUnordered<_> = [
            tokio::spawn(upkeep::follow_trust(publisher.clone())),
            tokio::spawn(ca_renewer.run()),
            tokio::spawn(context.live.follow_source_address()),
            tokio::spawn(gossip.expected_members().clone().keep()),
            tokio::spawn(follow_cluster(registry.clone(), gossip.pool().clone(), gossip.view())),
            tokio::spawn(publish::follow_services(publisher.clone())),
            tokio::spawn(forget_idle(limits.clone(), gossip.pool().clone())),
            tokio::spawn(super::trim::keep_heap_small(context.server.call_threads())),
            tokio::spawn(upkeep::watch_files(publisher.clone())),
        ]
        .into_iter()
        .collect();
        let public = p2p_identity::public::PublicFiles::of(&context.live.config());
        background.extend(
            public.map(|files| tokio::spawn(upkeep::watch_public(files, publisher.identity.clone()))),
        );
        background.extend(renewing);
        if local.is_coordinator() {
            background.push(tokio::spawn(gossip.clone().sign_retirements()));
        }
        let autosave = context.live.config().state_autosave_interval;
        let memory = context.memory.clone();
        background.extend(memory.map(|memory| tokio::spawn(memory.keep(autosave))));
        Ok(Self { context, server_task, background })
    }

    /// The address on which the node accepts connections.
    #[doc(hidden)]
    pub fn listening(&self) -> SocketAddr {
        self.context.listening
    }

    /// The address that it advertises to others; for an outbound-only node, the one on which it listens.
    pub(crate) fn advertised(&self) -> SocketAddr {
        self.context
            .publisher
            .advertised()
            .filter(|address| *address != p2p_types::address::OUTBOUND_ONLY)
            .unwrap_or(self.context.listening)
    }

    /// The node's metrics.
    #[doc(hidden)]
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.context.metrics
    }

    /// Starts to follow the cluster's keys for verifying access tokens.
    pub(super) fn follow_signers(&mut self, file: SignerFile) {
        let verifier = self.context.parts.auth.verifier().clone();
        let (identity, view) =
            (self.context.publisher.identity.clone(), self.context.parts.local.gossip.coordinators());
        let orphaned = publish::follow_orphaned_signers(self.context.publisher.clone(), verifier.clone());
        self.background.push(tokio::spawn(orphaned));
        self.background.push(tokio::spawn(token::follow(verifier, identity, view, file)));
    }

    /// Starts to enforce the cluster's policy, and waits until the node knows it and the routes.
    pub(super) async fn follow_policy(&mut self) {
        let Membership { policy, wait, .. } = &self.context.membership;
        self.background.push(tokio::spawn(policy.clone().run(*wait)));
        self.background.push(tokio::spawn(publish::follow_policy(self.context.publisher.clone())));
        let Parts { local, registry, .. } = &self.context.parts;
        tokio::join!(policy.started(), ready::cluster(&local.gossip, registry, policy, *wait));
    }

    /// Starts to serve clients.
    pub(super) async fn open(&self, listeners: Bound, parked: Sockets) {
        let NodeHandles { parts, live, metrics, membership, .. } = &self.context;
        tokio::spawn(export_findings(parts.statistics(), parts.shutdown.clone(), metrics));
        tokio::spawn(check_ports(parts.local.clone(), parts.shutdown.clone()));
        live.open(listeners, parked).await;
        tokio::spawn(live.clone().follow_policy(membership.policy.standing()));
        tokio::spawn(live.clone().retry_unavailable(parts.shutdown.clone()));
    }

    /// Starts to keep relays, or to follow the host's address.
    pub(super) fn stay_reachable(&mut self, config: Config) {
        let NodeHandles { listening, publisher, .. } = &self.context;
        self.background.push(tokio::spawn(super::address::stay_reachable(
            config,
            *listening,
            publisher.clone(),
            publisher.gossip.clone(),
        )));
    }

    /// Starts to save the names of the cluster's services.
    pub(super) fn remember_services(&mut self, known: p2p_proxy::registry::KnownServices) {
        self.background.push(tokio::spawn(known.follow(self.context.parts.registry.clone())));
    }

    /// On a coordinator, creates and publishes the keys that sign access tokens, and starts to rotate them.
    pub(super) async fn rotate_signers(&mut self) -> Result<(), Refusal> {
        let publisher = self.context.publisher.clone();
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
        self.context.live.reload(load).await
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
        self.context.live.preview(load).await
    }

    /// The configuration in force: that of the start, with the changes made by reloads.
    #[doc(hidden)]
    pub fn config(&self) -> Config {
        self.context.live.config()
    }

    /// Whether gossip, the node's only source of knowledge about others, answers within `patience`.
    pub(super) async fn answers(&self, patience: Duration) -> bool {
        let gossip = &self.context.parts.local.gossip;
        let own = self.context.publisher.identity.current().spiffe().name.clone();
        tokio::time::timeout(patience, gossip.why(own)).await.is_ok()
    }

    /// Waits until an essential task has ended, which is a bug, and returns its name. The node should then be restarted.
    pub(crate) async fn broken(&mut self) -> &'static str {
        tokio::select! {
            // Other tasks end with gossip, so it is checked first.
            biased;
            _ended = &mut self.context.membership.task => "gossip",
            _ended = &mut self.server_task => "server",
            () = self.context.membership.writer_ended.ended() => "revocation storage",
            () = one_ended(&mut self.background) => "upkeep",
        }
    }

    /// Makes [`Self::shutdown`] leave the node's TCP connections to the next process.
    pub(super) fn plan_restart(&self) {
        self.context.server.parking().plan_restart();
    }

    /// Stops the node gracefully: in about a second if it is idle, and within 2.5 × `shutdown_grace` + 3 s.
    pub async fn shutdown(self) {
        self.context.live.begin_stop();
        Stop::new(&self.context).run(self.server_task, self.background).await;
    }
}

/// Waits until one of `tasks` has ended, whether by a panic or not. All of them should run as long as the node.
async fn one_ended(tasks: &mut FuturesUnordered<JoinHandle<()>>) {
    match tasks.next().await {
        Some(_ended) => {}
        None => std::future::pending().await,
    }
}

/// Keeps the registry's endpoints, and the connections to them, in sync with the cluster.
async fn follow_cluster(registry: Arc<Registry>, pool: Arc<PeerPool>, mut view: watch::Receiver<Arc<View>>) {
    let (mut unreachable, mut detours) = (pool.unreachable(), pool.relays().detours());
    let mut on_lan = pool.relays().on_lan();
    loop {
        let now = view.borrow_and_update().clone();
        pool.follow(&now);
        let nodes = unreachable.borrow_and_update().clone();
        registry.set_detoured(detours.borrow_and_update().keys().cloned().collect());
        registry.set_on_lan(on_lan.borrow_and_update().keys().cloned().collect());
        registry.update_with_unreachable(now, nodes);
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

async fn forget_idle(limits: Arc<Limits>, pool: Arc<PeerPool>) {
    loop {
        tokio::time::sleep(EVICTION_DELAY).await;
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
                "gossip" => &node.context.membership.task,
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
        let publisher = &node.context.publisher;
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
            let shown =
                views.wait_for(|view| view.members.values().any(|member| member.records.node.zone == zone));
            assert_matches!(
                tokio::time::timeout(OWN_VIEW_TIMEOUT, shown).await,
                Ok(Ok(_)),
                "{zone} was lost"
            );
        }
    }
}
