//! Upstreams: processes behind this node, in any language, that provide services through it.
//!
//! | file or folder | what it holds |
//! |---|---|
//! | `mod` | [`Upstreams`], which leaves all work to the parts below |
//! | `definition` `state` | an upstream, configured or registered; what of it survives a restart |
//! | `change/` | what adds and removes upstreams: the configuration, and commands of admins |
//! | `hosting/` | all upstreams of the node, their health checks, and their entries in the registry |
//! | `lease/` | the leases with which deploys drain them |
//! | `schema/` | discovery and validation of an upstream's methods |
//! | `connection/` | the connections to it |
//! | `call/` | a call to it |
//! | `problem` `metrics` | everything that can be wrong with it; what is counted |
//!
//! ```text
//! configuration ┐                         ┌─ learn ─ check ─┐ (watch, one task for each)
//! RegisterService ┴─ Upstreams ── Upstream ┴── registry.host ┴─► published, routed, reflected like any service
//!                       └ service_state.json
//! ```
//!
//! The node passes bodies on as bytes. If a process gives invalid responses, its callers get a precise status, and nobody else
//! is affected.

mod call;
mod change;
mod connection;
mod definition;
mod hosting;
mod lease;
mod metrics;
mod problem;
mod schema;
mod state;

pub(crate) use call::{CallSlot, POSTGRES_LOGIN, QueueTicket, TicketPriority, Upstream, hang_up};
pub use call::{ConnectionGuard, StreamEnd, TcpInstance};
pub use change::{
    commands::{Registered, RegistrationTerms, Selector},
    dropped::KeptSettings,
};
pub(crate) use connection::http_client::{CLIENT_CONNECTION, CLOSED_CONNECTIONS, KEEPS_CONNECTION};
pub use connection::{client_certificate::read_client_certificate, source::NodeNetwork};
pub(crate) use definition::UpstreamId;
pub use definition::{Definition, LoadError, Settings};
pub use lease::{Deploy, LeaseCoverage, LeaseState, Leases};
pub(crate) use problem::Problem;
pub use state::ServiceFile;

use crate::registry::Registry;
use change::{commands::AdminCommands, configured::Configured};
use hosting::{Hosting, admission::Admission};
use p2p_identity::IdentityStore;
use p2p_proto::v1::{ServiceState, UpstreamInfo, WatchResult};
use p2p_telemetry::Metrics;
use p2p_transport::error::Fault;
use p2p_types::{NodeId, ServiceName};
use state::Store;
use std::{net::SocketAddr, path::PathBuf, sync::Arc};

/// The upstreams of a node.
#[derive(Debug)]
pub struct Upstreams {
    hosting: Arc<Hosting>,
    configured: Arc<Configured>,
    commands: AdminCommands,
    leases: Leases,
}

impl Upstreams {
    /// Starts without any upstream. `allow_remote` allows registrations to name other hosts.
    pub fn new(
        registry: Arc<Registry>,
        identity: Arc<IdentityStore>,
        file: ServiceFile,
        allow_remote: bool,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let admission = Admission::new(registry.clone(), identity, allow_remote);
        let hosting = Hosting::new(registry, admission, Store::new(file), metrics);
        let commands = AdminCommands::new(hosting.clone());
        let leases = Leases::start(hosting.clone(), commands.clone());
        Arc::new(Self { configured: Configured::new(hosting.clone()), commands, leases, hosting })
    }

    /// The leases of deploys.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Sets whether registrations may name other hosts. If not, existing registrations of other hosts are no longer served.
    pub fn allow_remote(&self, allow: bool) {
        self.hosting.admission.allow_remote(allow);
    }

    /// Sets the node's open listeners and its socket, at which no upstream is dialled.
    pub fn set_own_addresses(&self, listeners: Vec<SocketAddr>, socket: Option<PathBuf>) {
        self.hosting.own.set(listeners, socket);
    }

    /// Sets the facts from which the source address for servers on loopback is chosen. Each call also notices whether the host
    /// has gained or lost that address.
    pub fn follow_network(&self, network: NodeNetwork) {
        self.hosting.own.sources.follow(network);
    }

    /// By how many services the limit would be exceeded if the configuration had the entries `configured`.
    pub fn excess_with(&self, configured: &[Definition]) -> usize {
        self.configured.excess_with(configured)
    }

    /// The warnings about the services that `configured` would add to this node.
    pub fn warnings_of(&self, configured: &[Definition]) -> Vec<String> {
        change::new_provider::warnings(&self.configured.hosting, configured)
    }

    /// The warnings about configured databases that let the node in without a password. Asks each, for at most two seconds.
    pub async fn password_warnings(&self) -> Vec<String> {
        change::passwordless::configured_warnings(&self.hosting).await
    }

    /// Starts the configured and the registered upstreams: all of them at the start, later only the changed upstreams. Returns
    /// whether anything has changed. Unchanged upstreams and calls in flight are not affected.
    pub async fn reconfigure(&self, configured: Vec<Definition>) -> bool {
        self.configured.replace(configured).await
    }

    /// Discovers an upstream's methods, saves the registration to disk, and starts serving it. An instance that was drained or
    /// disabled before stays so.
    ///
    /// # Errors
    ///
    /// If the upstream is not allowed or unusable, or cannot be saved. Nothing has changed in that case.
    pub async fn add(&self, definition: Definition, terms: RegistrationTerms) -> Result<Registered, Fault> {
        self.commands.add(definition, terms).await
    }

    /// Removes registrations. Returns the number of calls still in flight, which finish.
    ///
    /// # Errors
    ///
    /// If there is no such registration, or the change cannot be saved.
    pub async fn delete(&self, selector: Selector, actor: String) -> Result<u32, Fault> {
        self.commands.delete(selector, actor).await
    }

    /// Enables, drains or disables upstreams. The state survives restarts. An upstream that is enabled again gets calls once a
    /// new check passes, and its failed watch is forgotten.
    ///
    /// # Errors
    ///
    /// If there is no such upstream, or the change cannot be saved.
    pub async fn change_state(
        &self,
        selector: Selector,
        state: ServiceState,
        actor: String,
    ) -> Result<(), Fault> {
        if state == ServiceState::Serving {
            change::failed_watches::forget(&self.hosting, &selector).await?;
        }
        self.commands.change_state_if(selector, state, actor, |_| true).await
    }

    /// Stores how a deploy's watch of the upstreams among `selectors` has ended.
    ///
    /// # Errors
    ///
    /// If the change cannot be saved.
    pub async fn record_watch(&self, selectors: &[Selector], results: &[WatchResult]) -> Result<(), Fault> {
        change::failed_watches::record(&self.hosting, selectors, results).await
    }

    /// Ends the open streams of upstreams with UNAVAILABLE, and returns their number.
    ///
    /// # Errors
    ///
    /// There is no such upstream.
    pub fn end_streams(&self, selector: &Selector) -> Result<usize, Fault> {
        self.commands.end_streams(selector)
    }

    /// The addresses of all upstreams and of their health URLs.
    pub fn addresses(&self) -> Vec<p2p_config::UpstreamAddress> {
        self.hosting.addresses()
    }

    /// Each upstream with its state, once for every name under which it is published.
    pub fn list(&self) -> Vec<(ServiceName, UpstreamInfo)> {
        self.hosting.list()
    }

    /// The upstreams that are not served because they conflict with another service, each with the reason.
    pub fn conflicts(&self) -> Vec<(ServiceName, String)> {
        self.hosting.conflicts()
    }

    /// Whether the first check of every upstream has ended.
    pub fn are_checked(&self) -> bool {
        self.hosting.services().values().all(|hosted| !matches!(hosted.problem, Some(Problem::Starting)))
    }

    /// Closes the idle connections to HTTP servers of the client connections with these `ids` at `entry_node`.
    pub fn close_connections(&self, entry_node: &NodeId, ids: &[u64]) {
        for hosted in self.hosting.services().values() {
            hosted.upstream.close_connections(entry_node, ids);
        }
    }

    /// Stops watching the upstreams. Calls in flight continue.
    pub fn close(&self) {
        self.configured.close();
        self.hosting.close();
    }
}
