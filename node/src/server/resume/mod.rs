//! TCP connections that outlast a restart: their calls detach, their sockets are parked, and new calls resume them.
//! docs/design/restarts.md has the rules.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | a call that can detach, and when it does |
//! | `entry` | the client's socket, from one call to the next |
//! | `provider` | the servers' sockets that wait for a call |
//! | `handover` | both kinds on their way to the next process |
//! | `resets` | the count of connections that could not be kept |
//!
//! | term | meaning |
//! |---|---|
//! | end | one side of a call, with its socket: the client's at the entry node, the server's at the provider |
//! | detach | to end a call, but keep the sockets of its ends open |
//! | park | to keep a detached socket until a new call resumes it, or it expires |
//! | offer | an entry node's request to make a new connection resumable |
//! | claim | an entry node's request to resume a parked connection |
//! | grant | the provider's consent to an offer or a claim |
//! | connection guard, slot | the guards that count a connection at its instance, and in this node's limits |

mod entry;
pub(crate) mod handover;
mod provider;
pub(super) mod resets;

pub(super) use entry::Client;
pub(super) use provider::unknown_claim;

use super::{body::idle::Activity, stop::drain};
use handover::ParkedEnd;
use http::{Request, Response};
use p2p_auth::Caller;
use p2p_gossip::engine::MemberView;
use p2p_proxy::{
    insight::LoggedCall,
    limit::Limits,
    registry::{Method, Registry},
    router::{RouteSettings, Router},
};
use p2p_telemetry::Metrics;
use p2p_transport::{
    error::{Fault, Reason},
    shutdown::{Phase, ShutdownWatch},
    tcp::{Detachable, Resume},
};
use p2p_types::{NodeId, lock};
use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};
use tokio::sync::{SetOnce, watch};
use tokio_util::task::TaskTracker;
use tonic::body::Body;

/// How long a socket stays parked.
const PARK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a restart waits for its calls to detach.
pub(crate) const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// How far this node's restart has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RestartStage {
    /// The node runs, or stops for good.
    None,
    /// The coming stop is a restart.
    Planned,
    /// The calls are detaching.
    Detaching,
    /// Detaching has taken too long.
    Over,
}

/// A call that offers or claims a resumable connection. Only nodes can make such a call.
#[derive(Debug)]
pub(super) struct Resumable {
    resume: Resume,
    /// Where an entry node sends its claim.
    provider: Option<NodeId>,
    /// The client's parked connection in the access log, if this node makes the claim.
    parked_in_log: Option<Arc<LoggedCall>>,
    /// Set when the provider accepts the call: this node's end, or `None` if it cannot detach. A node that has both ends stores
    /// the client's end.
    end: SetOnce<Option<Detachable>>,
    /// The call in the access log, if that follows it.
    logged_call: OnceLock<Arc<LoggedCall>>,
}

impl Resumable {
    fn new(resume: Resume, provider: Option<NodeId>, parked_in_log: Option<Arc<LoggedCall>>) -> Arc<Self> {
        Arc::new(Self { resume, provider, parked_in_log, end: SetOnce::new(), logged_call: OnceLock::new() })
    }

    /// Keeps `logged_call`, so that the connection stays open in the access log while it is parked.
    pub(super) fn log_as(&self, logged_call: &Arc<LoggedCall>) {
        self.logged_call.get_or_init(|| logged_call.clone());
    }

    /// Makes the access log go on with the parked connection `previous`, if `response` resumes it.
    fn resume_in_log(&self, previous: Option<&LoggedCall>, response: &Response<Body>) {
        if let Some(logged_call) = self.logged_call.get()
            && let Some(previous) = previous
        {
            logged_call.resume(previous, response);
        }
    }

    /// Whether the call resumes a parked connection, instead of opening a new connection.
    pub(super) fn is_claim(&self) -> bool {
        self.resume != Resume::Offer
    }
}

/// The connections of a node that can be resumed.
#[derive(Debug)]
pub(crate) struct Parking {
    router: Arc<Router>,
    registry: Arc<Registry>,
    limits: Arc<Limits>,
    shutdown: ShutdownWatch,
    restart: watch::Sender<RestartStage>,
    /// Counts the connections that a restart has yet to park.
    open: TaskTracker,
    /// The count of resets when the restart was planned. Later resets may never be scraped here, so the next process takes them
    /// over.
    earlier_resets: OnceLock<u64>,
    servers: provider::Servers,
    /// The clients' sockets that wait for the next process.
    clients: Mutex<Vec<ParkedEnd<handover::Client>>>,
}

impl Parking {
    pub(super) fn new(
        router: Arc<Router>,
        registry: Arc<Registry>,
        limits: Arc<Limits>,
        shutdown: ShutdownWatch,
        metrics: &Metrics,
    ) -> Arc<Self> {
        resets::register(metrics);
        let open = TaskTracker::new();
        // `wait` returns only for a closed tracker, which still counts new tokens.
        open.close();
        Arc::new(Self {
            router,
            registry,
            limits,
            shutdown,
            restart: watch::Sender::new(RestartStage::None),
            open,
            earlier_resets: OnceLock::new(),
            servers: provider::Servers::default(),
            clients: Mutex::default(),
        })
    }

    /// Makes the coming stop a restart, which ends no resumable call before [`Self::detach_all`].
    pub(crate) fn plan_restart(&self) {
        self.earlier_resets.get_or_init(resets::total);
        self.restart.send_replace(RestartStage::Planned);
    }

    /// Whether a restart is planned, and has calls to detach.
    pub(crate) fn will_detach(&self) -> bool {
        self.is_restarting() && !self.open.is_empty()
    }

    /// Detaches the calls of a planned restart, and ends the calls that take too long.
    pub(crate) async fn detach_all(&self) {
        if !self.is_restarting() {
            return;
        }
        self.restart.send_replace(RestartStage::Detaching);
        if tokio::time::timeout(DETACH_TIMEOUT, self.open.wait()).await.is_err() {
            resets::report(self.open.len(), "they did not detach in time");
            self.restart.send_replace(RestartStage::Over);
        }
    }

    /// Leaves the parked sockets to the next process after a restart, and resets them after a stop.
    pub(crate) fn hand_over(&self) {
        let clients = std::mem::take(&mut *lock(&self.clients));
        let servers = self.servers.take_all();
        if let Some(earlier) = self.earlier_resets.get() {
            handover::store(&handover::ParkedSockets {
                clients,
                servers,
                resets: resets::total() - earlier,
                expired: 0,
            });
        }
    }

    pub(in crate::server) fn is_restarting(&self) -> bool {
        *self.restart.borrow() != RestartStage::None
    }

    async fn reached(&self, stage: RestartStage) {
        // Never an error: `self` holds the sender.
        self.restart.subscribe().wait_for(|now| *now >= stage).await.ok();
    }

    /// Resolves when the node drains for a stop, and never in a restart.
    async fn stops_for_good(&self) {
        self.shutdown.clone().reached(Phase::Draining).await;
        if self.is_restarting() {
            std::future::pending().await
        }
    }

    fn member(&self, node: &NodeId) -> Option<Arc<MemberView>> {
        self.registry.cluster().members.get(node).cloned()
    }

    /// Whether this node detaches its calls, or the node at the `other` end of a call is about to.
    fn is_detaching_with(&self, other: &NodeId) -> bool {
        *self.restart.borrow() >= RestartStage::Detaching
            || self.member(other).is_some_and(|member| member.records.node.detaching)
    }

    /// The offer or claim of `request`, if this node or an entry node has made it. A client's header is removed and ignored.
    pub(super) fn resumable(&self, caller: &Caller, request: &mut Request<Body>) -> Option<Arc<Resumable>> {
        if let Some(own) = request.extensions_mut().remove::<Arc<Resumable>>() {
            own.resume.add_to_request(request.headers_mut());
            return Some(own);
        }
        let resume = Resume::take(request.headers_mut())?;
        if caller.forwarded_by.is_some() { Some(Resumable::new(resume, None, None)) } else { None }
    }

    /// Routes `call`, and lets it detach if this node is its provider.
    pub(super) async fn route(
        self: &Arc<Self>,
        call: &Resumable,
        method: &Method,
        caller: &Arc<Caller>,
        deadline: Option<tokio::time::Instant>,
        request: Box<Request<Body>>,
    ) -> Result<Response<Body>, Fault> {
        let remote_provider = call.provider.as_ref().filter(|provider| *provider != self.registry.node());
        let mut response = match (call.resume, remote_provider) {
            (Resume::Offer, _) => {
                let route = RouteSettings::of(&self.router, method);
                let (response, _) = self.router.dispatch(method, &route, caller, deadline, request)?.await?;
                response
            }
            (Resume::Claim(..), Some(provider)) => {
                self.router.resume_at(provider, method, caller, request).await?
            }
            (Resume::Claim(id, progress), None) => {
                self.router.bind_provider(method, caller, self.registry.node())?;
                self.claim(call, id, progress, method, caller, request)?
            }
        };
        call.resume_in_log(call.parked_in_log.as_deref(), &response);
        self.grant(call, caller, &mut response);
        Ok(response)
    }

    /// Resolves when a drain must end `call`, like [`drain::stream`]. In a restart, the call detaches instead if it can.
    /// `carrier` is the shutdown signal of the node, or of the call's tunnel.
    ///
    /// | once `carrier` drains | the call |
    /// |---|---|
    /// | the call cannot detach, or this node stops for good | ends like any other stream |
    /// | only the relay of its tunnel leaves | detaches at once; the other rows apply if this node drains later |
    /// | this node restarts | detaches at the stage `Detaching`, and fails if it is still open at `Over` |
    pub(super) async fn drain(
        self: Arc<Self>,
        call: Arc<Resumable>,
        mut carrier: ShutdownWatch,
        activity: Activity,
    ) -> Fault {
        /// A TCP connection is always a stream.
        const MAY_BE_UNARY: bool = false;
        carrier.reached(Phase::Draining).await;
        // Boxed, so that an open connection does not keep the memory that only its end needs.
        Box::pin(async {
            // A restart cuts no call that is still being opened or claimed.
            let end = tokio::select! {
                biased;
                end = call.end.wait() => end.as_ref(),
                () = self.stops_for_good() => None,
                () = self.reached(RestartStage::Over) => None,
            };
            let Some(end) = end else { return drain::stream(carrier, activity, MAY_BE_UNARY).await };
            if self.shutdown.phase() < Phase::Draining {
                // Only the tunnel's relay is leaving.
                end.detach();
                self.shutdown.clone().reached(Phase::Draining).await;
            }
            if !self.is_restarting() {
                return drain::stream(carrier, activity, MAY_BE_UNARY).await;
            }
            self.reached(RestartStage::Detaching).await;
            end.detach();
            self.reached(RestartStage::Over).await;
            Fault::new(Reason::NoProvider, "a node has restarted before this connection could detach")
        })
        .await
    }
}

/// Marks the `fault` of a claim as planned if its provider is away: such a claim is repeated, and is no failure.
pub(super) fn planned(fault: Fault) -> Fault {
    if fault.reason.row().code == tonic::Code::Unavailable { fault.planned("restart") } else { fault }
}
