//! The steps of a start, in their order. [`NodeBuilder`](super::NodeBuilder) takes them.

use super::{
    built_in, certificate, copy,
    error::StartError,
    listen::{Port, listen_locally, security},
    listeners::AllListeners,
    node::{Node, NodeHandles},
    parts::Parts,
    preflight::{self, Prepared},
    publish::Publisher,
    reload::{LiveConfig, Reloadable},
    state::{self, StoredState, is_incomplete, seeds},
    taken_ports::TakenPorts,
    upkeep,
};
use crate::{
    gateway::Gateway,
    local_node::LocalNode,
    rpc::{active_log::ActiveLog, system::NodeFacts},
    server::{
        CallThreads, LocalSocket, Server, ServerLimits, Stack, listener::BoundListeners,
        resume::handover::ParkedSockets, stack::StackSetup,
    },
};
use arc_swap::ArcSwap;
use futures_util::{FutureExt as _, future::BoxFuture};
use p2p_auth::{
    Auth, PolicyState,
    audit::Audit,
    records::RecordStore,
    revocation::{RevocationWriter, Revocations, StoredRevocations, WriterEnd},
    token::{AccessToken, Issuer, Signers, TokenRefusal, Verifier, signers::Chain},
};
use p2p_cluster::{
    enrol::{
        CaMetrics, CaRenewer, Enrolment, EnrolmentSetup, IssuePolicy, JoinSource, RenewalMetrics, Renewer,
        Rotation, RotationFile, TokenStore,
    },
    gossip,
    gossip::{Gossip, GossipSetup, MemberSaver, RevocationSetup, RevokeRequest},
    policy::{Enforcer, PolicyFile, PolicyStore, PolicyWait},
};
use p2p_config::{Config, ReloadSource, RunningConfig, SeedAddress, advertise};
use p2p_gossip::{engine::IntervalSettings, membership::Life};
use p2p_identity::{Anchors, AnchorsFile, IdentityFiles, IdentityStore, UnixTime, configured};
use p2p_peer::PeerPool;
use p2p_persist::{GossipFile, StateDirectory, WriteMetrics, marks};
use p2p_proxy::{
    insight::Insight,
    limit::Limits,
    registry::{LocalService, Registry},
    router::Router,
    upstream::{ServiceFile, Upstreams},
};
use p2p_telemetry::{Metrics, trace, trace::Tracer};
use p2p_transport::shutdown::{Shutdown, ShutdownWatch};
use p2p_types::{ClusterId, NodeId, SpiffeId, Subject};
use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Instant, SystemTime},
};
use tokio::{sync::watch, task::JoinHandle};
use tonic::body::Body;

/// Runs the preflight, and locks and reads the state directory. An issue of the preflight does not fail the start here: an
/// essential part fails later, when it is opened.
pub(super) async fn open_state(
    config: &Config,
    may_join: bool,
    accept_state_loss: bool,
) -> Result<(Prepared, StoredState), StartError> {
    let owned_config = config.clone();
    let (prepared, mut state) = tokio::task::spawn_blocking(move || {
        let prepared = preflight::prepare(&owned_config, &owned_config, &[]);
        prepared.log_warnings();
        // If the certificate is unusable, a first start fails before it creates the state directory.
        if !may_join && !owned_config.state_directory.exists() {
            configured::usable(&owned_config, &IdentityFiles::of(&owned_config), UnixTime::now())?;
        }
        // A join removes the mark of a copy.
        if !certificate::will_join(&owned_config, may_join) {
            copy::check_mark(&owned_config)?;
        }
        state::open(&owned_config).map(|state| (prepared, state))
    })
    .await??;
    // Only a coordinator has had keys that sign access tokens. Other nodes would refuse a worker under its name.
    if !config.coordinator_mode && state.tokens.has_signed() {
        return Err(StartError::WasCoordinator { node: config.node_id.clone() });
    }
    state.stored_revocations.incomplete = is_incomplete(&state.stored_revocations, accept_state_loss);
    Ok((prepared, state))
}

/// The node's sockets, and the threads that will serve them.
pub(super) struct Ports {
    pub(super) port: Port,
    listening: SocketAddr,
    local: Option<LocalSocket>,
    threads: CallThreads,
    shutdown: Shutdown,
    watch: ShutdownWatch,
}

impl Ports {
    /// Binds the port, opens the local socket, and starts the call threads. This step comes before the certificate: the port
    /// determines the address to advertise. A coordinator dials it at a join, so it is then opened at once.
    pub(super) async fn bind(config: &Config, is_daemon: bool, will_join: bool) -> Result<Self, StartError> {
        let address = SocketAddr::new(config.bind_address, config.port);
        let port = Port::bind(address)?;
        if will_join {
            port.open()?;
        }
        let listening = port.address;
        let local = config.listen_socket.as_deref().map(listen_locally).transpose()?;
        let default_threads = if is_daemon { CallThreads::default_count() } else { 0 };
        let (shutdown, watch) = Shutdown::new();
        let threads = config.call_threads.map_or(default_threads, |threads| threads as usize);
        let threads = CallThreads::start(threads, &watch).await.map_err(|error| StartError::Listen {
            address: listening,
            error: io::Error::new(error.kind(), format!("cannot start {threads} call_threads: {error}")),
        })?;
        Ok(Self { port, listening, local, threads, shutdown, watch })
    }
}

/// The identity, addresses and connections of a node that is starting, which all later steps need.
pub(super) struct StartingNode {
    /// The configuration of the start, with the join token's coordinators as seeds if it names none.
    config: Config,
    /// The configuration as reloads change it.
    current_config: watch::Sender<Config>,
    /// The errors of the parts that the node runs without.
    unavailable: watch::Sender<Vec<String>>,
    /// The listeners of the cluster's policy.
    declared: watch::Sender<Vec<p2p_config::declared::DeclaredListener>>,
    /// The version of the policy that `declared` stems from.
    declared_version: watch::Sender<u64>,
    host_status: watch::Sender<p2p_config::HostStatus>,
    identity: Arc<IdentityStore>,
    anchors: Arc<Anchors>,
    id: SpiffeId,
    cluster: ClusterId,
    /// Whether the node can never have peers.
    is_standalone: bool,
    /// Whether this start has joined, so that no other host can have the node's key.
    has_joined: bool,
    /// The coordinators that its join token has named.
    join_seeds: Vec<SeedAddress>,
    listening: SocketAddr,
    advertised: Vec<SocketAddr>,
    revocations: Arc<Revocations>,
    pool: Arc<PeerPool>,
    metrics: Arc<Metrics>,
    renewals: RenewalMetrics,
    audit: Arc<Audit>,
    shutdown: ShutdownWatch,
}

/// Gossip, and the parts that follow it.
#[derive(Debug)]
pub(super) struct Membership {
    gossip: Gossip,
    pub(super) task: JoinHandle<()>,
    file: Arc<GossipFile>,
    pub(super) writer_ended: WriterEnd,
    pub(super) policy: Arc<PolicyStore>,
    pub(super) wait: PolicyWait,
}

impl Membership {
    /// Whether the node knows a seed or a member to dial.
    pub(super) fn has_cluster(&self) -> bool {
        !matches!(self.wait, PolicyWait::No)
    }
}

impl StartingNode {
    /// Loads the certificates. Without a certificate, the node joins if it was given a token.
    pub(super) async fn identify(
        mut config: Config,
        join: Option<JoinSource>,
        ports: &Ports,
        tokens: &mut TokenStore,
        anchors: AnchorsFile,
        writes: &WriteMetrics,
    ) -> Result<Self, StartError> {
        if config.outbound_only {
            p2p_transport::connect::allow_proxy();
        }
        let has_joined = certificate::will_join(&config, join.is_some());
        let source = join.or_else(|| config.join_token_file.clone().map(JoinSource::File));
        let metrics = Arc::new(Metrics::default());
        metrics.register("state_writes", "Writes of state files and journals, by result; after a failure, check the disk of state_directory", writes.metric());
        let audit = Audit::open(config.audit_log.as_ref(), &metrics)?;
        let renewals = RenewalMetrics::register(&metrics);
        let identity = certificate::obtain(&config, source, ports.listening, tokens, &renewals).await?;
        if let Some(files) = p2p_identity::public::PublicFiles::of(&config) {
            identity.set_public(&files.load()?);
        }
        let identity = Arc::new(identity);
        let anchors = Anchors::new(anchors, identity.clone());
        let current_identity = identity.current();
        let current_config = watch::Sender::new(config.clone());
        config.coordinator_addresses = seeds(&config, &tokens.coordinators());
        let revocations = Revocations::new(&metrics);
        let peers_max = config.peer_connections_max.get() as usize;
        Ok(Self {
            pool: Arc::new(PeerPool::new(identity.clone(), revocations.clone(), peers_max, &metrics)),
            revocations,
            id: current_identity.spiffe().clone(),
            cluster: current_identity.cluster_id().clone(),
            is_standalone: current_identity.is_standalone() || !config.https_enabled,
            has_joined,
            join_seeds: tokens.coordinators(),
            listening: ports.listening,
            advertised: advertise::addresses(&config, ports.listening).await,
            shutdown: ports.watch.clone(),
            unavailable: watch::Sender::default(),
            declared: watch::Sender::default(),
            declared_version: watch::Sender::default(),
            host_status: watch::Sender::default(),
            config,
            current_config,
            identity,
            anchors,
            metrics,
            renewals,
            audit,
        })
    }

    /// Makes the state this node's, now that its certificate has proved its name.
    pub(super) async fn claim_state(&self, directory: StateDirectory) -> Result<GossipFile, StartError> {
        let config = self.config.clone();
        Ok(tokio::task::spawn_blocking(move || state::claim(&config, &directory)).await??)
    }

    pub(super) fn is_coordinator(&self) -> bool {
        self.config.coordinator_mode
    }

    fn address(&self) -> SocketAddr {
        self.advertised.first().copied().unwrap_or(self.listening)
    }

    fn seeds(&self) -> &[SeedAddress] {
        if self.is_standalone { &[] } else { &self.config.coordinator_addresses }
    }

    /// Builds what carries calls: the registry, authentication and the router.
    pub(super) async fn build_data_plane(
        &self,
        Ports { threads, .. }: &Ports,
        known_signers: &[Chain],
        records: Option<Arc<RecordStore>>,
    ) -> DataPlane {
        let Self { config, identity, id, cluster, revocations, pool, metrics, .. } = self;
        // With call threads, this runtime's connections carry only gossip, so peers can keep them off their own call threads.
        if threads.main().is_some() {
            pool.reserve_for_gossip();
        }
        super::buffers::start(config, metrics);
        metrics.observe_runtimes(threads.runtimes());
        let registry = Arc::new(Registry::new(id.name.clone(), metrics));
        let revoked = revocations.clone();
        let check_revoked = move |token: &AccessToken| revocation_refusal(token, &revoked);
        let verifier = Arc::new(Verifier::new(Signers::default(), Box::new(check_revoked), metrics));
        verifier.signers().restore(known_signers, &identity.current().trust(), UnixTime::now());
        let auth = Auth::new(verifier, revocations.clone(), metrics).of_cluster(cluster);
        let auth = Arc::new(auth.with_records(records));
        let insight = Arc::new(Insight::new(id.name.clone(), metrics));
        let tracer = Tracer::start(trace::Settings::from_environment(), id, metrics).await;
        let router = Router::new(
            registry.clone(),
            pool.clone(),
            auth.clone(),
            insight.clone(),
            tracer.clone(),
            config,
            metrics,
        );
        DataPlane { router: Arc::new(router), registry, auth, insight, tracer }
    }

    /// Starts gossip unless another process holds the node's name, and enforces the stored policy. Calls `become_visible` just before
    /// other nodes can hear of this one.
    pub(super) async fn start_gossip(
        &self,
        data_plane: &DataPlane,
        file: GossipFile,
        writer: RevocationWriter,
        stored_revocations: StoredRevocations,
        policy: PolicyFile,
        become_visible: impl FnOnce() -> Result<(), StartError>,
    ) -> Result<Membership, StartError> {
        let Self { config, identity, metrics, .. } = self;
        let file = Arc::new(file);
        let knows_members = !file.members().is_empty();
        // How long a node without a stored policy waits to learn whether there is one. A node that has just joined can be sure
        // that a member exists; any other node gives up once its seeds have failed.
        let wait = if self.is_standalone || (self.seeds().is_empty() && !knows_members) {
            PolicyWait::No
        } else if !self.join_seeds.is_empty() && !knows_members {
            PolicyWait::ForMember
        } else {
            PolicyWait::ForSeeds
        };
        let own = Life {
            node: self.id.name.clone(),
            epoch: file.epoch(),
            generation: 0,
            instance: rand::random(),
            address: self.address(),
        };
        let writer_ended = writer.end();
        let setup = GossipSetup {
            cluster: self.cluster.clone(),
            own: own.into(),
            identity: identity.clone(),
            anchors: self.anchors.clone(),
            pool: self.pool.clone(),
            seeds: self.seeds().to_vec(),
            interval: IntervalSettings::new(
                config.gossip_interval_min,
                config.gossip_interval_current,
                config.gossip_interval_max,
            ),
            compression: config
                .gossip_compression_enabled
                .then_some(usize::try_from(config.gossip_compression_threshold).unwrap_or(usize::MAX)),
            links_max: config.peer_connections_max.get() as usize,
            may_have_peers: !self.is_standalone,
            file: file.clone(),
            revoking: RevocationSetup {
                table: self.revocations.clone(),
                writer,
                stored: stored_revocations,
                autosave: config.state_autosave_interval,
            },
        };
        let (gossip, task) = gossip::build(setup, metrics);
        // The stored bans are in force now, so an evicted coordinator cannot pose as the holder of the name.
        if !self.is_standalone && !self.has_joined {
            copy::check_name_is_free(config, identity, self.seeds(), &file.members()).await?;
        }
        become_visible()?;
        let task = tokio::spawn(task);
        let enforcer =
            Box::new(PolicyEnforcer { registry: data_plane.registry.clone(), auth: data_plane.auth.clone() });
        let revocations = self.revocations.clone();
        let policy =
            PolicyStore::new(policy, identity.clone(), gossip.clone(), enforcer, revocations, metrics).await;
        Ok(Membership { gossip, task, file, writer_ended, policy, wait })
    }

    /// Builds enrolment, whose handovers of ids go into gossip's revocation log.
    fn enrolment(&self, membership: &Membership, tokens: TokenStore) -> Arc<Enrolment> {
        let Self { config, identity, advertised, revocations, metrics, .. } = self;
        let gossip = &membership.gossip;
        let revoker = gossip.clone();
        let runtime = tokio::runtime::Handle::current();
        // A handover gives a worker's id to a new host, and voids the certificates of its earlier holders.
        let hand_over = move |node: &NodeId, held_since: u64| {
            let revoked = revoker.revoke(RevokeRequest::HandOver { node: node.clone(), held_since });
            runtime.block_on(revoked).map(drop)
        };
        let issuing = EnrolmentSetup {
            identity: identity.clone(),
            store: tokens,
            view: gossip.view(),
            advertised: advertised.clone(),
            revocations: revocations.clone(),
            hand_over: Box::new(hand_over),
            policy: IssuePolicy {
                ttl: config.enrolled_certificate_ttl,
                recover_window: config.recover_window,
            },
        };
        let enrolment = Enrolment::new(issuing, metrics);
        enrolment.set_coordinator_ca_ttl(config.coordinator_ca_ttl);
        enrolment.start_replication(gossip.clone(), membership.has_cluster());
        enrolment
    }

    /// Builds the remaining parts that the stack, the gateway and the built-in services use.
    pub(super) fn build_parts(
        &self,
        DataPlane { router, registry, auth, insight, tracer }: DataPlane,
        membership: &Membership,
        tokens: TokenStore,
        rotation: RotationFile,
        services: ServiceFile,
        reload_source: Option<ReloadSource>,
    ) -> Parts {
        let Self { config, identity, anchors, revocations, metrics, .. } = self;
        let gossip = &membership.gossip;
        let enrolment = self.enrolment(membership, tokens);
        let revoked = revocations.clone();
        let revoked_before = move |subject: &Subject| revoked.subject_before(subject.as_str());
        let issuer = Issuer::new(
            identity.clone(),
            enrolment.clone(),
            auth.verifier().clone(),
            Box::new(revoked_before),
        );
        let issuer = Arc::new(issuer.with_signer_ttl(config.token_signer_ttl));
        // Before a rotation drops the old root, this coordinator *inherits* the revocations of the coordinators that are left
        // behind: it signs them again, since nodes that join later could not verify them.
        let inheriting_gossip = gossip.clone();
        let runtime = tokio::runtime::Handle::current();
        let inherit =
            move |left_behind: &BTreeSet<NodeId>| runtime.block_on(inheriting_gossip.inherit(left_behind));
        let rotation =
            Rotation::new(rotation, identity.clone(), anchors.clone(), gossip.view(), Box::new(inherit));
        rotation.follow(gossip.expected_members().clone());
        let allows_remote_upstreams = config.register_remote_upstreams;
        let limits = Arc::new(Limits::new(config, metrics));
        Parts {
            facts: NodeFacts {
                node: self.id.name.clone(),
                cluster: self.cluster.clone(),
                role: self.id.role,
                epoch: membership.file.epoch(),
                started: SystemTime::now(),
                started_at: Instant::now(),
            },
            local: LocalNode {
                id: self.id.name.clone(),
                role: self.id.role,
                gossip: gossip.clone(),
                revocations: revocations.clone(),
            },
            upstreams: Upstreams::new(
                registry.clone(),
                identity.clone(),
                services,
                allows_remote_upstreams,
                metrics,
            ),
            active_log: ActiveLog::start(&registry),
            limits,
            audit: self.audit.clone(),
            enrolment,
            issuer,
            rotation,
            router,
            registry,
            auth,
            insight,
            tracer,
            shutdown: self.shutdown.clone(),
            running: RunningConfig::new(self.current_config.subscribe(), reload_source)
                .with_unavailable(self.unavailable.subscribe())
                .with_declared(self.declared.subscribe(), self.declared_version.subscribe())
                .with_host_status(self.host_status.subscribe()),
        }
    }

    /// Builds the request stack, and installs the program's `services` and the built-in ones.
    pub(super) fn build_stack(
        &self,
        parts: &Parts,
        membership: &Membership,
        mut services: Vec<LocalService>,
    ) -> Result<Arc<Stack>, StartError> {
        let Self { config, metrics, .. } = self;
        let gateway = Gateway {
            local: parts.local.clone(),
            auth: parts.auth.clone(),
            shutdown: parts.shutdown.clone(),
            statistics: parts.statistics(),
            event_sources: parts.event_sources(),
            generic: parts.generic_calls(),
            max_message_bytes: config.rpc_max_message_bytes as usize,
            metrics: metrics.clone(),
            metrics_require_auth: ArcSwap::from_pointee(config.metrics_require_auth),
            scrapers: Default::default(),
        };
        let setup = StackSetup {
            router: parts.router.clone(),
            registry: parts.registry.clone(),
            auth: parts.auth.clone(),
            insight: parts.insight.clone(),
            tracer: parts.tracer.clone(),
            gateway,
            limits: parts.limits.clone(),
            audit: parts.audit.clone(),
            shutdown: parts.shutdown.clone(),
        };
        let stack = Stack::new(setup, config.rpc_stream_idle_timeout, metrics);
        let built_in = built_in::services(parts, config, membership.policy.clone(), stack.in_flight.clone())?;
        services.extend(built_in);
        parts.registry.install(services)?;
        Ok(Arc::new(stack))
    }

    /// Applies the configuration, accepts other nodes, and publishes this one.
    pub(super) async fn serve_peers(
        &self,
        ports: Ports,
        parts: Parts,
        stack: Arc<Stack>,
        membership: Membership,
        prepared: Prepared,
        taken_ports: TakenPorts,
    ) -> Result<(Node, BoundListeners), StartError> {
        let Self { config, identity, anchors, metrics, .. } = self;
        let listener = ports.port.into_listener()?;
        // 1. Build the server, the publisher of this node's records, and the handles that a reload needs.
        let server = Server::new(
            ports.threads,
            stack.clone(),
            security(config, identity, &self.cluster),
            self.revocations.clone(),
            ServerLimits::from(config),
            parts.local.gossip.view(),
            metrics,
        );
        let policy_status = membership.policy.enforcement_status();
        let publisher =
            Publisher::new(config, identity, anchors, &parts, &self.advertised, policy_status, metrics);
        if config.outbound_only {
            super::address::follow_local_address(self.listening, &publisher);
        }
        let state_directory = config.state_directory.clone();
        let read_marks =
            move || (marks::is_ephemeral(&state_directory), marks::has_joined_as_permanent(&state_directory));
        let (joined_ephemeral, has_joined_as_permanent) = tokio::task::spawn_blocking(read_marks).await?;
        let reloadable = Reloadable {
            joined_ephemeral,
            has_joined_as_permanent,
            local: parts.local.clone(),
            auth: parts.auth.clone(),
            upstreams: parts.upstreams.clone(),
            insight: parts.insight.clone(),
            limits: parts.limits.clone(),
            join_seeds: self.join_seeds.clone(),
            stack: stack.clone(),
            server: server.clone(),
            listeners: Arc::new(AllListeners::new(
                parts.auth.clone(),
                parts.upstreams.clone(),
                server.clone(),
                self.declared.clone(),
                self.declared_version.clone(),
                taken_ports,
                super::host::HostSetup::new(server.clone(), self.host_status.clone()),
            )),
            publisher: publisher.clone(),
        };
        let live_config =
            LiveConfig::new(self.current_config.clone(), self.unavailable.clone(), reloadable, metrics);
        // 2. Apply the configuration. The listeners are only bound here; `serve_clients` opens them.
        let listeners = live_config.start(prepared).await?;
        // 3. Accept peer streams and connections.
        if config.peer_stream_enabled && !self.is_standalone {
            let registry = parts.registry.clone();
            let is_unary = Arc::new(move |path: &str| registry.is_unary(path));
            let streams = self.pool.streams();
            streams.switch_on(calls_of_peers(stack), is_unary, self.address(), self.shutdown.clone());
        }
        let server_task = tokio::spawn(server.clone().run(listener, ports.local, ports.watch));
        // 4. Hand the background tasks to the node: the renewal of certificates, and `memory`, which saves the members'
        //    addresses.
        let renewal = if self.is_standalone { None } else { Some(self.renewal(&parts, &publisher)) };
        let ca_renewer = self.ca_renewer(&parts.local.gossip);
        let memory = if self.is_standalone {
            None
        } else {
            let memory =
                MemberSaver::new(membership.file.clone(), self.id.name.clone(), parts.local.gossip.view());
            Some(memory.with_lan(self.pool.relays().on_lan()))
        };
        let handles = NodeHandles {
            memory,
            parts,
            membership,
            live_config,
            publisher,
            metrics: metrics.clone(),
            shutdown: ports.shutdown,
            server,
            listening: self.listening,
        };
        Ok((Node::start(handles, server_task, renewal, ca_renewer).await?, listeners))
    }

    /// Waits for the policy and the routes, and then opens the listeners.
    pub(super) async fn serve_clients(
        self,
        node: &mut Node,
        listeners: BoundListeners,
        parked: ParkedSockets,
    ) {
        if !self.is_standalone {
            node.stay_reachable(self.config);
        }
        node.follow_policy().await;
        node.open(listeners, parked).await;
        tracing::info!(
            node = %self.id.name,
            cluster = %self.cluster,
            role = %self.id.role,
            address = %self.listening,
            advertised = %node.advertised(),
            "listening"
        );
    }

    /// The task that renews the node's certificate.
    fn renewal(&self, parts: &Parts, publisher: &Arc<Publisher>) -> BoxFuture<'static, ()> {
        let renewer = Renewer {
            identity: self.identity.clone(),
            pool: self.pool.clone(),
            view: parts.local.gossip.view(),
            seeds: self.config.coordinator_addresses.clone(),
            names: certificate::names(&self.config, &self.advertised),
            ttl: self.config.enrolled_certificate_ttl,
        };
        upkeep::renew(publisher.clone(), renewer, self.renewals.clone(), parts.enrolment.clone()).boxed()
    }

    fn ca_renewer(&self, gossip: &Gossip) -> CaRenewer {
        CaRenewer {
            identity: self.identity.clone(),
            anchors: self.anchors.clone(),
            pool: self.pool.clone(),
            view: gossip.view(),
            metrics: CaMetrics::register(&self.metrics),
        }
    }
}

/// Why a token with a valid signature is refused: revocations may be missing, or a revocation covers the token or its lineage.
/// The lineage is the chain of tokens with which it was issued.
fn revocation_refusal(token: &AccessToken, revocations: &Revocations) -> Option<TokenRefusal> {
    if revocations.is_incomplete() {
        return Some(TokenRefusal::StateLost);
    }
    for (holder, issued_at, signer) in token.lineage() {
        if revocations.is_revoked(holder, issued_at, signer) {
            return Some(TokenRefusal::Revoked);
        }
    }
    None
}

/// The parts that handle calls.
pub(super) struct DataPlane {
    router: Arc<Router>,
    pub(super) registry: Arc<Registry>,
    auth: Arc<Auth>,
    insight: Arc<Insight>,
    tracer: Tracer,
}

/// Applies the cluster's policy to the calls of this node.
#[derive(Debug)]
struct PolicyEnforcer {
    registry: Arc<Registry>,
    auth: Arc<Auth>,
}

impl Enforcer for PolicyEnforcer {
    fn enforce(&self, state: PolicyState) {
        // The registry comes first: once `auth` admits calls, no call may go to a provider that the policy excludes.
        self.registry.set_policy(state.policy().cloned());
        self.auth.set_cluster_policy(state);
    }
}

/// Handles calls that arrive over peer streams with the same stack as all others.
fn calls_of_peers(stack: Arc<Stack>) -> p2p_peer::stream::Service {
    Arc::new(move |connection, request| {
        let stack = stack.clone();
        Box::pin(async move { stack.respond(connection, request).await.map(Body::new) })
    })
}
