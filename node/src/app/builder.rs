//! Start-up, in order.

use super::{
    certificate,
    error::StartError,
    node::Node,
    start::{self, Ports, StartingNode},
};
use crate::server::resume::handover::ParkedSockets;
use bytes::Bytes;
use http::{Request, Response};
use http_body::Body as HttpBody;
use p2p_cluster::enrol::JoinSource;
use p2p_config::{Config, ReloadSource};
use p2p_proxy::registry::{LocalService, ServiceError};
use p2p_schema::Schema;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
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
    parked: ParkedSockets,
}

impl NodeBuilder {
    /// A node with the built-in services.
    pub fn new(config: Config) -> Self {
        Self {
            config,
            services: Vec::new(),
            join: None,
            accept_state_loss: false,
            reload_source: None,
            parked: ParkedSockets::default(),
        }
    }

    /// The configuration of the node.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The source of a join token, for a node that has no certificate yet. The default is `join_token_file`.
    #[doc(hidden)]
    pub fn join_with(mut self, source: Option<JoinSource>) -> Self {
        self.join = source;
        self
    }

    /// Accepts admin certificates and access tokens even if revocations on disk were lost and no other node has sent them again.
    #[doc(hidden)]
    pub fn accept_state_loss(mut self, accept: bool) -> Self {
        self.accept_state_loss = accept;
        self
    }

    /// Lets admins request reloads of the configuration from `source`.
    pub(super) fn reload_from(mut self, source: ReloadSource) -> Self {
        self.reload_source = Some(source);
        self
    }

    /// Resumes the TCP connections that the previous process has `parked`.
    pub(super) fn resume(self, parked: ParkedSockets) -> Self {
        Self { parked, ..self }
    }

    /// Adds a tonic service, described by an encoded `FileDescriptorSet` with all its imports. Every node of the cluster
    /// routes calls to it, from any caller that has proved to belong to the cluster.
    ///
    /// # Errors
    ///
    /// The descriptors do not contain the service, it has too many methods, or its name is reserved.
    pub fn add_service<S, B>(mut self, service: S, descriptors: &[u8]) -> Result<Self, ServiceError>
    where
        S: Service<Request<Body>, Response = Response<B>, Error = !>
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

    /// Starts the node, and sets `is_visible` before other nodes can hear of it. From then on, a stop must let the start finish,
    /// since a member that exits without leaving looks as if it had crashed. Each later wait is bounded.
    pub(super) async fn start_announcing(self, is_visible: &AtomicBool) -> Result<Node, StartError> {
        let Self { config, services, join, accept_state_loss, reload_source, parked } = self;
        // Only a daemon gets call threads by default. Compiled-in services may block, or rely on work stealing; an embedding
        // program has chosen its runtime.
        let is_daemon = reload_source.is_some() && services.is_empty();

        // 1. Read the state, bind the ports, and load or obtain the certificate. The ports come first, because a coordinator
        //    dials back at a join. The state is claimed once the certificate has proved the node's name.
        let (prepared, mut state) = start::open_state(&config, join.is_some(), accept_state_loss).await?;
        let will_join = certificate::will_join(&config, join.is_some());
        let ports = Ports::bind(&config, is_daemon, will_join).await?;
        let starting =
            StartingNode::identify(config, join, &ports, &mut state.tokens, state.anchors, &state.writes)
                .await?;
        let gossip_file = starting.claim_state(state.directory).await?;

        // 2. Build the parts. A worker of a cluster cannot tell yet which services exist, so `restore` makes it refuse unknown
        //    services with UNAVAILABLE instead of UNIMPLEMENTED until it has met another node. A copy of a running host stops
        //    before its gossip starts.
        let data_plane = starting.build_data_plane(&ports, &state.known_signers, state.records).await;
        state.active_instances.restore(&data_plane.registry);
        let become_visible = || {
            ports.port.open()?;
            is_visible.store(true, Ordering::Relaxed);
            Ok(())
        };
        let membership = starting
            .start_gossip(
                &data_plane,
                gossip_file,
                state.revocation_writer,
                state.stored_revocations,
                state.policy,
                become_visible,
            )
            .await?;
        state
            .known_services
            .restore(&data_plane.registry, membership.has_cluster() && !starting.is_coordinator());
        let parts = starting.build_parts(
            data_plane,
            &membership,
            state.tokens,
            state.rotation,
            state.services,
            reload_source,
        );
        let stack = starting.build_stack(&parts, &membership, services)?;
        // 3. Accept other nodes, and publish this one.
        let (mut node, listeners) =
            starting.serve_peers(ports, parts, stack, membership, prepared, state.taken_ports).await?;

        // 4. Keep the token signers and the known services up to date, and create a coordinator's own signers. Then wait for the
        //    policy and the routes, and open the listeners.
        node.follow_signers(state.signers);
        node.remember_services(state.known_services);
        node.follow_active_instances(state.active_instances);
        node.rotate_signers().await?;
        starting.serve_clients(&mut node, listeners, parked).await;
        Ok(node)
    }
}
