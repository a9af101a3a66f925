//! Routing of calls: to a service of this node, or one hop to a node that provides the method.
//!
//! A forwarded call goes over the peer stream if it is unary and small. Otherwise it is *passed through* as a separate HTTP/2
//! stream to the provider. Bodies are not modified. There is at most one hop, because the entry node knows the providers; at
//! the end of a hop, a call is served or refused ([`Reason::NotProvided`]), never forwarded again.
//!
//! | file | what it holds |
//! |---|---|
//! | `mod` `endpoints` | the endpoints that may serve a call; their order for the balancer |
//! | `steer` `explain` | those among them that a route of the policy selects; why |
//! | `retry` `hedge` | the retry loop, which asks the balancer for each attempt's endpoint; attempts beside one that has stalled |
//! | `resend` | the request, kept for further attempts |
//! | `resume` | calls that resume a TCP connection at the one endpoint that has it |
//! | `transport` `outcome` | one attempt at one endpoint; how it ended |
//! | `attempt` `forwarded` `buffer` | its record for load balancing; the response's way back; buffering of responses |
//! | `client_connection` `close_notices` | closes the connections to HTTP servers when their client closes its own |
//! | `generic` `unary` `descriptors` | calls that this node makes for callers without stubs |
//! | `messages` | envelopes and compression, for those calls and for web clients |
//! | `deadline` `timeout` | `grpc-timeout`; the limits of calls without one |
//! | `observer` `metrics` | what is recorded of a call, such as the time that a hop adds; the metrics |

use crate::{
    insight::{Insight, Trail},
    registry::{Endpoint, LocalHandler, Method, Registry},
};
use futures_util::{FutureExt as _, future::Either};
use http::{HeaderMap, HeaderValue, Request, Response};
use p2p_auth::auth::{Auth, Caller, SERVED_BY, TARGET_NODE};
use p2p_core::{Moment, NodeId, retry::RetryBudget, suggest};
use p2p_peer::PeerPool;
use p2p_runtime::{
    error::{Fault, Reason},
    telemetry::{code_word, trace::Tracer},
};
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
    time::Duration,
};
use tokio::time::Instant;
use tonic::body::Body;

mod attempt;
mod buffer;
mod client_connection;
mod close_notices;
mod deadline;
mod descriptors;
mod endpoints;
mod explain;
mod forwarded;
mod generic;
mod hedge;
#[doc(hidden)]
pub mod messages;
mod metrics;
mod observer;
mod outcome;
mod resend;
mod resume;
mod retry;
mod steer;
mod timeout;
mod transport;
mod unary;

use deadline::timed_out;
use endpoints::Endpoints;
use generic::Generic;
use metrics::RouterMetrics;
use p2p_transport::head::{self, HEAD_MAX};
use retry::Call;

pub(crate) use forwarded::request_cut_off;
pub(crate) use outcome::{AttemptError, CUT};
pub(crate) use steer::Layouts;

pub use client_connection::ClientConnection;
pub use deadline::{GRPC_TIMEOUT, grpc_timeout, timeout_header};
pub use resume::ViaRelay;
#[doc(hidden)]
pub use timeout::DeadlineSource;
pub use unary::{Answer, AnswerLimit, Inherited, JsonMethod, Target, UnaryCall};

/// Routes calls of one node.
#[derive(Debug)]
pub struct Router {
    registry: Arc<Registry>,
    pool: Arc<PeerPool>,
    auth: Arc<Auth>,
    tracer: Tracer,
    entry_node: HeaderValue,
    /// In nanoseconds.
    default_timeout: AtomicU64,
    max_message_bytes: usize,
    metrics: RouterMetrics,
    retries: Mutex<RetryBudget>,
    started: Instant,
    generic: Generic,
    close_notices: close_notices::CloseNotices,
    insight: Arc<Insight>,
}

impl Router {
    /// A router for the registry's methods. `default_timeout` limits unary calls without a deadline, `max_message_bytes` the
    /// answers to generic calls, which this node reads itself.
    pub fn new(
        registry: Arc<Registry>,
        pool: Arc<PeerPool>,
        auth: Arc<Auth>,
        default_timeout: Duration,
        max_message_bytes: usize,
        tracer: Tracer,
        metrics: &p2p_runtime::telemetry::Metrics,
    ) -> Self {
        let entry_node =
            HeaderValue::from_str(registry.node().as_str()).unwrap_or(HeaderValue::from_static("node"));
        let router = Self {
            metrics: RouterMetrics::new(&registry, max_message_bytes, metrics),
            insight: Arc::new(Insight::new(registry.node().clone(), metrics)),
            registry,
            pool,
            auth,
            tracer,
            entry_node,
            default_timeout: AtomicU64::default(),
            max_message_bytes,
            retries: Mutex::default(),
            started: Instant::now(),
            generic: Generic::new(metrics),
            close_notices: Mutex::default(),
        };
        router.set_default_timeout(default_timeout);
        router
    }

    /// The registry.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Authentication and access policy.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The statistics and records of calls.
    #[doc(hidden)]
    pub fn insight(&self) -> &Arc<Insight> {
        &self.insight
    }

    /// The tracer.
    pub fn tracer(&self) -> &Tracer {
        &self.tracer
    }

    /// Serves or forwards a call. Returns the answer and the node that gave it.
    pub async fn route(
        &self,
        method: &Method,
        caller: &Arc<Caller>,
        deadline: Option<Instant>,
        request: Box<Request<Body>>,
    ) -> Result<(Response<Body>, NodeId), Fault> {
        within(deadline, self.dispatch(method, caller, deadline, request)?).await?
    }

    /// [`Self::route`] for a caller that enforces the deadline itself.
    #[doc(hidden)]
    pub fn dispatch<'a>(
        &'a self,
        method: &'a Method,
        caller: &'a Arc<Caller>,
        deadline: Option<Instant>,
        mut request: Box<Request<Body>>,
    ) -> Result<impl Future<Output = Result<(Response<Body>, NodeId), Fault>> + Send + 'a, Fault> {
        let (here, forwarded) = (self.registry.node(), caller.forwarded_by.is_some());
        let target = take_target(request.headers_mut())?;
        // A draining service still serves calls from nodes that do not know yet that it is draining.
        let local = method.local.as_ref().or(method.draining.as_ref().filter(|_| forwarded));
        let local = local.filter(|_| target.as_ref().is_none_or(|target| target == here));
        let processes = local.map_or(&[][..], |_| &method.instances);
        let (mut idempotent, mut plan) = (method.is_repeatable(), None);
        if let Some(route) = self.auth.cluster_policy().route(method.access, method.info.path.as_str()) {
            idempotent = route.idempotent.unwrap_or(idempotent);
            let drawn = steer::Drawn::take(request.headers_mut()).filter(|_| forwarded);
            // A caller that names a node has overruled the route.
            if route.steers() && target.is_none() && forwarded == drawn.is_some() {
                let entry_node = caller.forwarded_by.as_ref().unwrap_or(here);
                plan = Some(self.plan(route, method, drawn.as_ref(), entry_node, request.headers_mut())?);
            }
        }
        // A service inside this node cannot fail apart from it, so there is nothing to balance or to keep for a retry.
        if let Some(LocalHandler { handler, process: None }) = local
            && plan.as_ref().is_none_or(|plan| plan.in_process)
        {
            self.introduce(caller, &mut request);
            if let Some(trail) = request.extensions_mut().remove::<Arc<Trail>>() {
                trail.attempt(here, None);
            }
            return Ok(Either::Left(handler(request).map(move |response| {
                let response = response.map_err(|refused| refused.fault)?;
                if timed_out(response.headers(), deadline) {
                    return Err(late());
                }
                self.metrics.served_here.inc();
                Ok((self.served_here(response), here.clone()))
            })));
        }
        let endpoints = match &target {
            _ if forwarded && processes.is_empty() => {
                return Err(self.not_provided(method.info.path.as_str()));
            }
            Some(target) if processes.is_empty() => Endpoints::only(self.named(method, target)?),
            Some(_) => Endpoints { local: processes, ..Endpoints::default() },
            None => Endpoints::of(method, forwarded),
        };
        let key = if target.is_some() { Some(0) } else { plan.as_ref().and_then(|plan| plan.key) };
        let call = Call { router: self, method, caller, deadline, endpoints, idempotent, key };
        Ok(Either::Right(match plan {
            None => async move { call.run(request).await }.boxed(),
            Some(plan) => {
                async move { Call { endpoints: plan.endpoints(), ..call }.run(request).await }.boxed()
            }
        }))
    }

    /// Whether a route says that calls of `method` must not be repeated, whatever its providers declare.
    pub fn forbids_repetition(&self, method: &Method) -> bool {
        let policy = self.auth.cluster_policy();
        policy.route(method.access, method.info.path.as_str()).is_some_and(|it| it.idempotent == Some(false))
    }

    /// The refusal of a forwarded call, which its entry node sends elsewhere.
    #[doc(hidden)]
    pub fn not_provided(&self, method: &str) -> Fault {
        Fault::new(
            Reason::NotProvided,
            format!("{} does not provide {method} (any more)", self.registry.node()),
        )
    }

    /// Marks the response of a service at this node. Refusing oversized headers here gives a precise error and harms no other call.
    fn served_here(&self, response: Response<Body>) -> Response<Body> {
        let mut response = oversized(response.headers()).map_or(response, Fault::into_grpc);
        response.headers_mut().insert(SERVED_BY, self.entry_node.clone());
        response
    }

    /// Tells a service of this node who is calling.
    fn introduce(&self, caller: &Arc<Caller>, request: &mut Request<Body>) {
        // Missing in calls that this node makes on a caller's behalf.
        if request.extensions().get::<Arc<Caller>>().is_none() {
            request.extensions_mut().insert(caller.clone());
        }
        caller.identify(request.headers_mut(), &self.entry_node);
    }

    /// The provider `target`, as requested by the caller.
    fn named<'a>(&self, method: &'a Method, target: &NodeId) -> Result<&'a Arc<Endpoint>, Fault> {
        let found = method.providers.iter().find(|provider| provider.node == *target);
        if let Some(provider) = found {
            return Ok(provider);
        }
        let here = target == self.registry.node();
        Err(if here || self.registry.table().nodes.contains_key(target) {
            Fault::new(Reason::NotFound, format!("node {target} does not provide {}", method.info.path))
        } else {
            let table = self.registry.table();
            let alive = table.nodes.keys().chain([self.registry.node()]).map(NodeId::as_str);
            let next = match suggest::nearest(target.as_str(), alive) {
                Some(node) => format!("did you mean {node}?"),
                None => "`p2pctl cluster nodes` lists the nodes".to_owned(),
            };
            Fault::new(Reason::NotFound, format!("no node {target} is alive; {next}"))
        })
    }

    fn budget(&self) -> MutexGuard<'_, RetryBudget> {
        self.retries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Moment {
        Moment::at(self.started.elapsed())
    }
}

/// Removes and returns the node by which the caller wants to be served.
fn take_target(headers: &mut HeaderMap) -> Result<Option<NodeId>, Fault> {
    let Some(value) = headers.remove(TARGET_NODE) else { return Ok(None) };
    let id = value.to_str().ok().and_then(|text| text.parse().ok());
    id.map(Some).ok_or_else(|| Fault::new(Reason::InvalidArgument, "p2p-target-node is not a node id"))
}

/// The fault that replaces an answer's headers or trailers if they are too large, or report a message over tonic's limit:
/// tonic reports that as OUT_OF_RANGE, while the specification demands RESOURCE_EXHAUSTED.
pub fn oversized(headers: &HeaderMap) -> Option<Fault> {
    let size = head::size(headers);
    if size > HEAD_MAX {
        let code = headers.get(tonic::Status::GRPC_STATUS);
        let code = code.map_or("an answer", |code| code_word(tonic::Code::from_bytes(code.as_bytes())));
        let text = format!("the service gave {code} with {size} bytes of headers; {HEAD_MAX} are allowed");
        return Some(Fault::new(Reason::HeadersTooLarge, text).in_response());
    }
    p2p_transport::status::code(headers).filter(|code| code.as_bytes() == b"11")?;
    let status = p2p_transport::status::read(headers)?;
    let too_large = status.message().contains("message length too large");
    too_large.then(|| Fault::new(Reason::TooLarge, status.message()))
}

/// Runs `future` until the deadline.
pub fn within<F: Future>(
    deadline: Option<Instant>,
    future: F,
) -> impl Future<Output = Result<F::Output, Fault>> {
    // Not async itself: it would hold `future` three times.
    match deadline {
        None => Either::Left(future.map(Ok)),
        Some(deadline) => {
            let timed = tokio::time::timeout_at(deadline, future);
            Either::Right(timed.map(|done| done.map_err(|_elapsed| late())))
        }
    }
}

fn late() -> Fault {
    DeadlineSource::Caller.exceeded()
}
