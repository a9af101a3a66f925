//! The node's server: accepts connections at the TLS port, the local socket, listeners and tunnels, authenticates clients, and
//! hands requests to [`stack`]. The table follows a request's way.
//!
//! | module | contents |
//! |---|---|
//! | `listener` [`local`] | ports without TLS for programs on this host; the Unix socket for its users |
//! | `connection` | admission, TLS, HTTP/2 and HTTP/1, and what closes a connection |
//! | `web` [`http_service`] | gRPC-Web and Connect, and requests for HTTP services, as calls |
//! | [`stack`] | the layers that each request passes |
//! | `body` | the bodies of requests and responses |
//! | `stop` `resume` | what a stop waits for and ends; the TCP connections that outlive it |
//! | `fuzz` | fuzz targets for the private parsers here |

mod body;
mod connection;
#[cfg(feature = "testing")]
pub mod fuzz;
pub mod http_service;
pub(crate) mod listener;
pub mod local;
pub(crate) mod resume;
pub mod stack;
pub(crate) mod stop;
mod web;

pub(crate) use body::response::ResponseBody;
pub use body::whole::WholeBody;
pub(crate) use connection::threads::{CallThreads, build_runtime};
pub(crate) use local::LocalSocket;
pub(crate) use stack::Stack;
pub use web::may_come_from_a_page;

use connection::{
    accept,
    admission::{Admission, Entrance, LimitReached, Permit},
    metrics::ConnectionMetrics,
};
use p2p_auth::revocation::Revocations;
use p2p_config::{Config, Network};
use p2p_gossip::engine::View;
use p2p_identity::IdentityStore;
use p2p_transport::{
    count::CountGuard,
    seldom::seldom,
    shutdown::{Phase, ShutdownWatch},
};
use p2p_types::{NodeId, Principal};
use resume::resets;
use rustix::io::Errno;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{net::TcpListener, runtime::Handle, sync::watch};
use tokio_util::task::TaskTracker;

/// The delay after a failed accept: the system has run out of a resource, such as file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(50);

/// How a connection is secured.
#[derive(Clone, Debug)]
pub(crate) enum Security {
    /// TLS with the identity that is current at each handshake; client certificates are optional.
    Tls(Arc<IdentityStore>),
    /// No TLS: loopback only, and every caller is treated as this principal.
    Plain(Principal),
}

/// Connection limits.
#[derive(Clone, Debug)]
pub(crate) struct ServerLimits {
    /// Maximum number of open connections.
    pub connections: usize,
    /// Maximum number of connections per address; this host, proxies and members are exempt.
    pub per_address: usize,
    /// Maximum number of connections that have not reached HTTP yet.
    pub opening: usize,
    /// Maximum number of concurrent calls on a client's connection; nodes have no such limit.
    pub streams: u32,
    /// Timeout of the TLS handshake.
    pub handshake: Duration,
    /// Timeout for the first bytes of HTTP after the handshake, and for the rest of an HTTP/1.1 head.
    pub preface: Duration,
    /// Idle timeout of a client's connection; zero disables it.
    pub idle: Duration,
    /// Trusted proxies, which many clients may share.
    pub proxies: Vec<Network>,
}

impl From<&Config> for ServerLimits {
    fn from(config: &Config) -> Self {
        Self {
            connections: config.connections_max.get() as usize,
            per_address: config.connections_per_address_max.get() as usize,
            opening: config.handshakes_max.get() as usize,
            streams: config.streams_per_connection_max.get(),
            handshake: config.tls_handshake_timeout,
            preface: config.http_preface_timeout,
            idle: config.connection_idle_timeout,
            proxies: config.trusted_proxies.clone(),
        }
    }
}

/// State shared by all connections.
#[derive(Debug)]
pub(crate) struct Server {
    stack: Arc<Stack>,
    security: Security,
    revocations: Arc<Revocations>,
    view: watch::Receiver<Arc<View>>,
    admission: Arc<Admission>,
    metrics: ConnectionMetrics,
    threads: CallThreads,
    connections: TaskTracker,
    listeners: listener::Listeners,
}

impl Server {
    /// A server that handles requests with `stack`, on `threads`. Clients wait for [`Self::open`].
    pub(crate) fn new(
        threads: CallThreads,
        stack: Arc<Stack>,
        security: Security,
        revocations: Arc<Revocations>,
        limits: ServerLimits,
        view: watch::Receiver<Arc<View>>,
        metrics: &p2p_telemetry::Metrics,
    ) -> Arc<Self> {
        let metrics = ConnectionMetrics::register(metrics);
        let admission = Admission::new(limits, metrics.clone());
        Arc::new(Self {
            stack,
            security,
            revocations,
            admission,
            view,
            metrics,
            threads,
            connections: TaskTracker::new(),
            listeners: listener::Listeners::default(),
        })
    }

    /// Begins to serve clients, including the TCP connections that the previous process has `parked`. Those that cannot be
    /// resumed are reset, and reported with the reason.
    pub(crate) fn open(
        self: &Arc<Self>,
        listeners: listener::BoundListeners,
        parked: resume::handover::ParkedSockets,
    ) {
        self.stack.insight.log_start(parked.logged_calls());
        resets::count(parked.resets);
        resets::report(parked.expired, "this process has started too late");
        for server in parked.servers {
            self.stack.parking.store_server(server);
        }
        self.set_ready();
        self.open_listeners(listeners);
        let mut orphans = 0;
        for client in parked.clients {
            if self.resume_client(client).is_none() {
                orphans += 1;
            }
        }
        resets::report(orphans, "their listener has changed, or is gone");
    }

    fn set_ready(&self) {
        self.stack.ready.set(()).ok();
    }

    pub(crate) fn in_flight(&self) -> &stop::in_flight::InFlight {
        &self.stack.in_flight
    }

    pub(crate) fn parking(&self) -> &resume::Parking {
        &self.stack.parking
    }

    /// Whether an HTTP/1.1 client has had a response within `period` that left its connection open for another request.
    pub(crate) fn expects_requests(&self, period: Duration) -> bool {
        self.admission.expects_requests(period)
    }

    /// Whether a member of the cluster listens at `address`.
    fn is_address_of_member(&self, address: IpAddr) -> bool {
        let view = self.view.borrow().clone();
        let address = address.to_canonical();
        view.members.values().any(|member| {
            !member.evicted && member.address.is_some_and(|home| home.ip().to_canonical() == address)
        })
    }

    /// Applies `limits` to connections that are opened from now on.
    pub(crate) fn set_limits(&self, limits: ServerLimits) {
        self.admission.set_limits(limits);
    }

    /// Accepts connections until the node drains. Then waits for the open connections to finish their calls, or for the node
    /// to stop.
    pub(crate) async fn run(
        self: Arc<Self>,
        listener: TcpListener,
        local: Option<LocalSocket>,
        mut shutdown: ShutdownWatch,
    ) {
        let watch = shutdown.clone();
        let mut tunnels = self.stack.gateway().pool().tunnels();
        loop {
            // Until the node is ready, clients of the socket wait in its backlog. The port accepts at once, for gossip.
            let accept_local = async {
                self.stack.ready.wait().await;
                match &local {
                    Some(socket) => socket.listener.accept().await,
                    None => std::future::pending().await,
                }
            };
            let accepted = tokio::select! {
                () = shutdown.reached(Phase::Draining) => break,
                accepted = listener.accept() => {
                    accepted.and_then(|(stream, peer)| {
                        stream.into_std().map(|stream| self.admit(stream, peer, watch.clone()))
                    })
                }
                Some((relay, tunnel)) = tunnels.recv() => {
                    self.admit_tunnel(relay, tunnel, watch.clone());
                    Ok(())
                }
                accepted = accept_local => {
                    let stream = accepted.and_then(|(stream, _)| stream.into_std());
                    stream.map(|stream| self.admit_local(stream, watch.clone()))
                }
            };
            if let Err(error) = accepted {
                self.report_accept_error(&error);
                tokio::time::sleep(ACCEPT_DELAY).await;
            }
        }
        drop((listener, local, tunnels));
        self.listeners.stop_accepting();
        self.connections.close();
        self.connections.wait().await;
    }

    /// Counts and logs a failed accept.
    fn report_accept_error(&self, error: &std::io::Error) {
        self.metrics.refused("accept");
        static WARNINGS: p2p_types::log::Throttle = p2p_types::log::Throttle::new();
        let Some(count) = WARNINGS.admit(error.raw_os_error()) else { return };
        if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
            tracing::warn!(%error, count, "connection not accepted; is the limit of open files too low?");
        } else {
            tracing::warn!(%error, count, "connection not accepted");
        }
    }

    /// Admits a connection at the node's port, and serves it on a call thread.
    fn admit(self: &Arc<Self>, stream: std::net::TcpStream, peer: SocketAddr, shutdown: ShutdownWatch) {
        // A dual-stack socket reports IPv4 peers as `::ffff:…`.
        let address = peer.ip().to_canonical();
        let peer = SocketAddr::new(address, peer.port());
        let is_proxy = self.admission.limits().proxies.iter().any(|network| network.contains(address));
        // Many clients share these addresses, so one client's behaviour must not keep out the others.
        let is_shared_address = address.is_loopback() || is_proxy;
        let entrance = if is_shared_address { Entrance::SharedAddress } else { Entrance::Port };
        let Ok(permit) = self.permit(address, entrance) else { return };
        let server = self.clone();
        self.spawn(address, permit, peer, move |thread, permit| async move {
            accept::serve(&server, thread, stream, peer, is_shared_address, permit, shutdown).await
        });
    }

    /// Admits a connection at the local socket, and serves it on a call thread.
    fn admit_local(self: &Arc<Self>, stream: std::os::unix::net::UnixStream, shutdown: ShutdownWatch) {
        let Ok(permit) = self.permit(local::ADDRESS, Entrance::Socket) else { return };
        let server = self.clone();
        self.spawn(local::ADDRESS, permit, "the local socket", move |thread, permit| async move {
            let _thread = thread;
            accept::serve_local(&server, stream, permit, shutdown).await
        });
    }

    /// Admits a connection that another node has opened through `relay`, and serves it on a call thread.
    fn admit_tunnel(
        self: &Arc<Self>,
        relay: NodeId,
        tunnel: p2p_peer::relay::Tunnel,
        shutdown: ShutdownWatch,
    ) {
        let server = self.clone();
        // All tunnels share this address.
        let address = p2p_types::address::OUTBOUND_ONLY.ip();
        let Ok(permit) = self.permit(address, Entrance::SharedAddress) else { return };
        self.spawn(address, permit, "a tunnel", move |thread, permit| async move {
            let _thread = thread;
            accept::serve_tunnel(&server, &relay, tunnel, permit, shutdown).await
        });
    }

    /// The runtime of each call thread.
    pub(crate) fn call_threads(&self) -> Vec<Handle> {
        self.threads.handles()
    }

    /// Admits a connection from `address`. A refusal is counted and logged, since its client sees only a reset.
    fn permit(&self, address: IpAddr, entrance: Entrance) -> Result<Permit, LimitReached> {
        let limit = match self.admission.admit(address, entrance) {
            Ok(permit) => return Ok(permit),
            Err(limit) => limit,
        };
        self.metrics.refused(limit.label());
        // Only these two limits follow from `connections_max`, whose refusals the node's statistics report.
        if matches!(limit, LimitReached::Node(_) | LimitReached::Listeners(_)) {
            self.stack.insight.refused_connections().add();
        }
        static WARNINGS: p2p_types::log::Throttle = p2p_types::log::Throttle::new();
        if let Some(count) = WARNINGS.admit(limit.label()) {
            tracing::warn!(peer.address = %address, count, why = %limit, "refused a connection at a limit");
        }
        Err(limit)
    }

    /// Lets a call thread `serve` a connection from `address`. The connection adds to that thread's load until `serve` drops the
    /// guard. Returns the thread's runtime.
    fn spawn<F: Future<Output = Result<(), accept::ConnectionRefusal>> + Send + 'static>(
        self: &Arc<Self>,
        address: IpAddr,
        permit: Permit,
        peer: impl std::fmt::Display + Send + 'static,
        serve: impl FnOnce(Option<CountGuard>, Arc<Permit>) -> F + Send + 'static,
    ) -> Handle {
        let permit = Arc::new(permit);
        let server = self.clone();
        let (runtime, thread) = self.threads.assign();
        let task = async move {
            let served = tokio::select! {
                served = serve(thread, permit.clone()) => served,
                // Admission has closed the connection: at a limit, for too many resets, or for unread responses.
                () = seldom(permit.ended()) => Ok(()),
            };
            if let Err(refusal) = served {
                server.metrics.refused(refusal.as_str());
                static WARNINGS: p2p_types::log::Throttle = p2p_types::log::Throttle::new();
                if refusal.is_credentials_failure()
                    && let Some(count) = WARNINGS.admit((address, refusal.as_str()))
                {
                    tracing::warn!(peer.address = %address, error = refusal.to_string(), count, "authentication failed");
                }
                tracing::debug!(peer.address = %peer, error = %refusal, "connection refused");
            }
        };
        self.connections.spawn_on(task, &runtime);
        runtime
    }
}
