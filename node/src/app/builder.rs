//! Start-up, in order.

use super::{
    certificate,
    error::StartError,
    listen::{listen, listen_locally, security},
    node::{Node, NodeParts},
    preflight,
    publish::Publisher,
    reload::{Live, LiveParts},
    state::{self, is_incomplete, seeds},
};
use crate::{
    audit::Audit,
    auth::{Auth, PolicyState},
    config::{Config, ReloadSource, Running, advertise},
    enrol::{
        CaKeeper, CaMetrics, Enrolment, IssuePolicy, Issuing, JoinSource, RenewalMetrics, Renewer, Rotation,
    },
    gateway::Gateway,
    gossip::{self, GossipSetup, Memory, Revoke, Revoking},
    identity::{Anchors, UnixTime},
    limit::Limits,
    peer::{self, PeerPool},
    registry::{LocalService, Registry, ServiceError},
    revocation::Revocations,
    router::Router,
    rpc::{self, NodeFacts, Parts},
    schema::Schema,
    server::{CallThreads, Server, ServerLimits, Stack},
    shutdown::Shutdown,
    telemetry::{
        Metrics,
        trace::{self, Tracer},
    },
    token::{AccessToken, Issuer, Signers, TokenRefusal, Verifier},
    upstream::Upstreams,
};
use bytes::Bytes;
use http::{Request, Response};
use http_body::Body as HttpBody;
use p2p_cluster::policy::{Enforcer, PolicyKeeper, Wait};
use p2p_core::{NodeId, Subject, gossip::IntervalSettings, membership::Life};
use std::{
    collections::BTreeSet,
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Instant, SystemTime},
};
use tokio::sync::watch;
use tonic::{body::Body, server::NamedService};
use tower::Service;

/// Builds a node from a configuration and the services that the program itself implements.
#[derive(Debug)]
pub struct NodeBuilder {
    config: Config,
    services: Vec<LocalService>,
    join: Option<JoinSource>,
    accept_state_loss: bool,
    reload_source: Option<ReloadSource>,
}

impl NodeBuilder {
    /// A node with the built-in services.
    pub fn new(config: Config) -> Self {
        Self { config, services: Vec::new(), join: None, accept_state_loss: false, reload_source: None }
    }

    /// The configuration of the node.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The source of a join token, for a node that has no certificate yet. The default is `join_token_file`.
    pub fn join_with(mut self, source: Option<JoinSource>) -> Self {
        self.join = source;
        self
    }

    /// Accepts access tokens even if revocations on disk were lost and no other node has sent them again.
    pub fn accept_state_loss(mut self, accept: bool) -> Self {
        self.accept_state_loss = accept;
        self
    }

    /// Lets admins request reloads of the configuration from `source`.
    pub(super) fn reload_from(mut self, source: ReloadSource) -> Self {
        self.reload_source = Some(source);
        self
    }

    /// Adds a tonic service, described by an encoded `FileDescriptorSet` with all its imports. Every node of the cluster
    /// routes calls to it, from any caller that has proved to belong to the cluster.
    ///
    /// # Errors
    ///
    /// The descriptors do not contain the service, it has too many methods, or its name is reserved.
    pub fn add_service<S, B>(mut self, service: S, descriptors: &[u8]) -> Result<Self, ServiceError>
    where
        S: Service<Request<Body>, Response = Response<B>, Error = Infallible>
            + NamedService
            + Clone
            + Send
            + Sync
            + 'static,
        S::Future: Send + 'static,
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let schema = Arc::new(Schema::decode(Bytes::copy_from_slice(descriptors))?);
        let service = LocalService::new(service, schema)?;
        if service.name.is_reserved() {
            return Err(ServiceError::Reserved(service.name));
        }
        self.services.push(service);
        Ok(self)
    }

    /// Whether call threads would carry all calls of this node as a daemon. Tunnels to an outbound-only node share its
    /// connections for gossip.
    pub(super) fn keeps_calls_off_main_runtime(&self) -> bool {
        self.services.is_empty() && self.config.call_threads != Some(0) && !self.config.outbound_only
    }

    /// Starts the node. It serves once this returns; finding the other nodes continues in the background.
    ///
    /// # Errors
    ///
    /// Each error says what to do about it. Nothing is left running.
    pub async fn start(self) -> Result<Node, StartError> {
        self.start_announcing(&AtomicBool::default()).await
    }

    /// Sets `is_visible` before other nodes can hear of this one. From then on, each wait is bounded.
    pub(super) async fn start_announcing(self, is_visible: &AtomicBool) -> Result<Node, StartError> {
        let Self { mut config, mut services, join, accept_state_loss, reload_source } = self;
        let (started, started_at) = (SystemTime::now(), Instant::now());

        if config.outbound_only {
            p2p_transport::connect::allow_proxy();
        }

        // 1. Preflight; state directory, lock, epoch. All blocking. What a node cannot run without fails when it is opened.
        let wanted = config.clone();
        let (prepared, mut state) = tokio::task::spawn_blocking(move || {
            let prepared = preflight::prepare(&wanted, &wanted, &[]);
            prepared.log_warnings();
            state::open(&wanted).map(|state| (prepared, state))
        })
        .await??;
        if !config.coordinator_mode && state.tokens.has_signed() {
            return Err(StartError::WasCoordinator { node: config.node_id });
        }
        state.kept.incomplete = is_incomplete(&state.kept, accept_state_loss);

        // 2. The port: it determines the address to advertise, and a coordinator connects to it when we join.
        let listener = listen(SocketAddr::new(config.bind_address, config.port)).await?;
        let listening = listener.local_addr().map_err(|error| StartError::Listen {
            address: SocketAddr::new(config.bind_address, config.port),
            error,
        })?;

        let local = config.listen_socket.as_deref().map(listen_locally).transpose()?;

        // Compiled-in services may block, or rely on work stealing; an embedding program has chosen its runtime.
        let is_daemon = reload_source.is_some() && services.is_empty();
        let default_threads = if is_daemon { CallThreads::default_count() } else { 0 };
        let (shutdown, watch) = Shutdown::new();
        let threads = config.call_threads.map_or(default_threads, |threads| threads as usize);
        let threads = CallThreads::start(threads, &watch).await.map_err(|error| StartError::Listen {
            address: listening,
            error: io::Error::new(error.kind(), format!("cannot start {threads} call_threads: {error}")),
        })?;

        // 3. Certificates. Without one, the node joins if it was given a token.
        let source = join.or_else(|| config.join_token_file.clone().map(JoinSource::File));
        let metrics = Arc::new(Metrics::default());
        metrics.register(|registry| state.writes.register(registry));
        let audit = Audit::open(config.audit_log.as_ref(), &metrics)?;
        let renewals = metrics.register(RenewalMetrics::register);
        let identity = certificate::obtain(&config, source, listening, &mut state.tokens, &renewals).await?;
        if let Some(files) = p2p_identity::public::PublicFiles::of(&config) {
            identity.set_public(&files.load()?);
        }
        let identity = Arc::new(identity);
        let anchors = Anchors::new(state.anchors, identity.clone());
        let present = identity.current();
        let (own_id, cluster) = (present.spiffe().clone(), present.cluster_id().clone());
        let alone = present.stands_alone() || !config.https_enabled;
        let (in_force, running) = watch::channel(config.clone());
        let (unavailable, errors) = watch::channel(Vec::new());
        config.coordinator_addresses = seeds(&config, &state.tokens);
        let advertised = advertise::addresses(&config, listening).await;
        is_visible.store(true, Ordering::Relaxed);

        // 4. Connections to other nodes, the registry, routing.
        let peers_max = config.peer_connections_max.get() as usize;
        let revocations = Revocations::new(&metrics);
        let pool = Arc::new(PeerPool::new(identity.clone(), revocations.clone(), peers_max, &metrics));
        if threads.main().is_some() {
            pool.reserve_for_gossip();
        }
        super::buffers::start(&config, &metrics);
        metrics.observe_runtimes(threads.runtimes());
        let registry = Arc::new(Registry::new(own_id.name.clone(), &metrics));
        let revoked = revocations.clone();
        let objection = move |token: &AccessToken| {
            let lost = revoked.is_incomplete().then_some(TokenRefusal::StateLost);
            let taken_back = || {
                let mut lineage = token.lineage();
                lineage.any(|(holder, issued_at, signer)| revoked.is_revoked(holder, issued_at, signer))
            };
            lost.or_else(|| taken_back().then_some(TokenRefusal::Revoked))
        };
        let verifier = Arc::new(Verifier::new(Signers::default(), Box::new(objection), &metrics));
        let (signer_file, known_signers) = state.signers;
        verifier.signers().restore(&known_signers, &present.trust(), UnixTime::now());
        let auth = Arc::new(Auth::new(verifier.clone(), revocations.clone(), &metrics).of_cluster(&cluster));
        let max_message_bytes = config.rpc_max_message_bytes as usize;
        let tracer = Tracer::start(trace::Settings::from_environment(), &own_id, &metrics).await;
        let router = Arc::new(Router::new(
            registry.clone(),
            pool.clone(),
            auth.clone(),
            config.rpc_default_timeout,
            max_message_bytes,
            tracer.clone(),
            &metrics,
        ));

        // 5. Gossip. It has no peers yet; a stand-alone node never will.
        let gossip_file = Arc::new(state.gossip_file);
        let epoch = gossip_file.epoch();
        let own = Life {
            node: own_id.name.clone(),
            epoch,
            generation: 0,
            instance: rand::random(),
            address: advertised.first().copied().unwrap_or(listening),
        };
        let seeds = if alone { Vec::new() } else { config.coordinator_addresses.clone() };
        let has_cluster = !alone && (!seeds.is_empty() || !gossip_file.members().is_empty());
        let has_just_joined = !state.tokens.coordinators().is_empty() && gossip_file.members().is_empty();
        let wait = match (has_cluster, has_just_joined) {
            (false, _) => Wait::No,
            (true, false) => Wait::ForSeeds,
            (true, true) => Wait::ForMember,
        };
        state.known_services.restore(&registry, has_cluster && !config.coordinator_mode);
        let facts = Arc::new(NodeFacts {
            node: own_id.name.clone(),
            cluster: cluster.clone(),
            role: own_id.role,
            epoch,
            started,
            started_at,
            seeds: seeds.len(),
        });
        let keeper_ended = state.keeper.end();
        let setup = GossipSetup {
            cluster: cluster.clone(),
            own: own.into(),
            identity: identity.clone(),
            anchors: anchors.clone(),
            pool: pool.clone(),
            seeds,
            interval: IntervalSettings::new(
                config.gossip_interval_min,
                config.gossip_interval_current,
                config.gossip_interval_max,
            ),
            compression: config
                .gossip_compression_enabled
                .then_some(usize::try_from(config.gossip_compression_threshold).unwrap_or(usize::MAX)),
            links_max: peers_max,
            may_have_peers: !alone,
            file: gossip_file.clone(),
            revoking: Revoking {
                table: revocations.clone(),
                keeper: state.keeper,
                kept: state.kept,
                autosave: config.state_autosave_interval,
            },
        };
        let (gossip, gossip_task) = gossip::spawn(setup, &metrics);
        let (file, revoked) = (state.policy, revocations.clone());
        let enforcer = Box::new(DataPlane(router.clone()));
        let policy =
            PolicyKeeper::new(file, identity.clone(), gossip.clone(), enforcer, revoked, &metrics).await;

        // 6. Services, the gateway, the stack, the server.
        let (teller, runtime) = (gossip.clone(), tokio::runtime::Handle::current());
        let hand_over = move |node: &NodeId, held_since: u64| {
            let told = teller.revoke(Revoke::HandOver { node: node.clone(), held_since });
            runtime.block_on(told).map(drop)
        };
        let issuing = Issuing {
            identity: identity.clone(),
            store: state.tokens,
            view: gossip.view(),
            advertised: advertised.clone(),
            revocations: revocations.clone(),
            hand_over: Box::new(hand_over),
            policy: IssuePolicy {
                ttl: config.enrolled_certificate_ttl,
                recover_window: config.recover_window,
            },
        };
        let enrolment = Enrolment::new(issuing, &metrics);
        enrolment.set_coordinator_ca_ttl(config.coordinator_ca_ttl);
        enrolment.follow(gossip.clone(), has_cluster);
        let revoked = revocations.clone();
        let revoked_before = move |subject: &Subject| revoked.subject_before(subject.as_str());
        let issuer =
            Issuer::new(identity.clone(), enrolment.clone(), verifier.clone(), Box::new(revoked_before));
        let issuer = Arc::new(issuer.with_signer_ttl(config.token_signer_ttl));
        let (heir, runtime) = (gossip.clone(), tokio::runtime::Handle::current());
        let inherit = move |left_behind: &BTreeSet<NodeId>| runtime.block_on(heir.inherit(left_behind));
        let rotation = Rotation::new(
            state.rotation,
            identity.clone(),
            anchors.clone(),
            gossip.view(),
            Box::new(inherit),
        );
        let remote = config.register_remote_upstreams;
        let (services_file, traces) = (state.services, tracer.clone());
        let upstreams =
            Upstreams::new(registry.clone(), identity.clone(), services_file, remote, traces, &metrics);
        let limits = Arc::new(Limits::new(&config, &metrics));
        let parts = Parts {
            facts,
            limits: limits.clone(),
            audit: audit.clone(),
            gossip: gossip.clone(),
            enrolment: enrolment.clone(),
            issuer: issuer.clone(),
            rotation,
            router: router.clone(),
            upstreams: upstreams.clone(),
            revocations: revocations.clone(),
            streams: pool.streams().clone(),
            shutdown: watch.clone(),
            max_message_bytes,
            running: Running::new(running, reload_source).with_unavailable(errors),
        };
        services.extend(rpc::built_in(&parts)?);
        services.push(rpc::policy::service(&parts, policy.clone())?);
        registry.install(services)?;
        let export_findings = rpc::insight::export_findings(parts.clone(), &metrics);
        let gateway = Gateway::new(parts, metrics.clone(), config.metrics_require_auth);
        let stack = Arc::new(Stack::new(
            router,
            gateway,
            limits.clone(),
            audit.clone(),
            config.rpc_stream_idle_timeout,
            watch.clone(),
            &metrics,
        ));
        let security = security(&config, &identity, &cluster);
        let server_limits = ServerLimits::from(&config);
        let server = Server::on_threads(
            threads,
            stack.clone(),
            security,
            revocations.clone(),
            server_limits,
            gossip.view(),
            &metrics,
        );

        let ca_keeper = CaKeeper {
            identity: identity.clone(),
            anchors: anchors.clone(),
            pool: pool.clone(),
            view: gossip.view(),
            metrics: metrics.register(CaMetrics::register),
        };

        // 7. Apply the configuration, then serve, and publish the node to the cluster.
        let renewer = Renewer {
            identity: identity.clone(),
            pool: pool.clone(),
            view: gossip.view(),
            seeds: config.coordinator_addresses.clone(),
            names: certificate::names(&config, &advertised),
            ttl: config.enrolled_certificate_ttl,
        };
        let spoken_of = (config.zone.clone(), config.labels.clone());
        let publisher = Publisher::new(
            (identity, issuer.clone(), anchors.clone()),
            gossip.clone(),
            registry.clone(),
            (advertised.clone(), config.relay_enabled),
            spoken_of,
            policy.standing(),
            &metrics,
        );
        let publisher = Arc::new(publisher);
        let insight = stack.insight().clone();
        let live = Live::new(
            in_force,
            unavailable,
            LiveParts {
                limits: limits.clone(),
                auth,
                upstreams: upstreams.clone(),
                stack: stack.clone(),
                server: server.clone(),
                publisher: publisher.clone(),
            },
            &metrics,
        );
        let listeners = live.start(prepared).await?;
        if config.peer_stream_enabled && !alone {
            let address = advertised.first().copied().unwrap_or(listening);
            let registry = registry.clone();
            let is_unary = Arc::new(move |path: &str| registry.is_unary(path));
            pool.streams().switch_on(calls_of_peers(stack.clone()), is_unary, address, watch.clone());
        }
        let server_task = tokio::spawn(server.clone().run(listener, local, watch.clone()));
        let mut node = Node::start(NodeParts {
            insight,
            live: live.clone(),
            publisher,
            renewer: Some((renewer, renewals, enrolment)).filter(|_| !alone),
            ca_keeper,
            memory: (!alone).then(|| Memory::new(gossip_file, own_id.name.clone(), gossip.view())),
            gossip,
            gossip_task,
            keeper_ended,
            registry,
            upstreams,
            pool,
            limits,
            audit,
            tracer,
            metrics,
            shutdown,
            server_task,
            listening,
        })
        .await?;
        node.follow_signers(verifier, signer_file);
        node.remember_services(state.known_services);
        node.rotate_signers().await?;
        if !alone {
            node.stay_reachable(config);
        }
        node.follow_policy(policy, wait).await;
        server.set_ready();
        server.open_listeners(listeners);
        tokio::spawn(export_findings);
        tokio::spawn(live.retry_unavailable(watch));
        tracing::info!(
            node = %own_id.name,
            cluster = %cluster,
            role = %own_id.role,
            address = %listening,
            advertised = %node.advertised(),
            "listening"
        );
        Ok(node)
    }
}

#[derive(Debug)]
struct DataPlane(Arc<Router>);

impl Enforcer for DataPlane {
    fn enforce(&self, state: PolicyState) {
        // Providers first: a node that opens must not send a call to one that the policy excludes.
        self.0.registry().set_policy(state.policy().cloned());
        self.0.auth().set_cluster_policy(state);
    }
}

/// Handles calls that arrive over peer streams with the same stack as all others.
fn calls_of_peers(stack: Arc<Stack>) -> peer::stream::Service {
    Arc::new(move |connection, request| {
        let stack = stack.clone();
        Box::pin(async move { stack.answer(connection, request).await.map(Body::new) })
    })
}
