//! Routing of calls: to a service of this node, or one hop to a node that provides the method.
//!
//! A forwarded call goes over the peer stream if it is unary and small. Otherwise it is *passed through* as a separate HTTP/2
//! stream to the provider. Bodies are not modified. There is at most one hop, because the entry node knows the providers; at
//! the end of a hop, a call is served or refused ([`Reason::NotProvided`]), never forwarded again.
//!
//! | file | what it holds |
//! |---|---|
//! | `mod` | the choice between this node and others; a single attempt at one provider |
//! | `forward` `retry` | forwarding with retries: the next provider, and whether to try again |
//! | `behind` | calls to a process behind this node |
//! | `streamed` `traced` | attempts over the peer stream; spans of attempts |
//! | `attempt` `forwarded` `held` | outcome of an attempt for load balancing; the answer's way back; buffering of answers |
//! | `generic` `unary` `descriptors` | calls that this node makes for callers without stubs |
//! | `deadline` `metrics` `overhead` | `grpc-timeout`; metrics; the time that a hop adds |

use crate::registry::{Method, Provider, Registry};
use futures_util::{FutureExt as _, future::Either};
use http::{HeaderMap, HeaderValue, Request, Response};
use p2p_auth::auth::{Auth, Caller, SERVED_BY, TARGET_NODE};
use p2p_core::{MethodPath, Moment, NodeId, method::StreamingKind, retry::RetryBudget, suggest};
use p2p_peer::{PeerPool, SendError, Way, error_chain};
use p2p_runtime::{
    error::{Fault, Reason},
    telemetry::{code_word, trace::Tracer},
};
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::Instant;
use tonic::body::Body;

mod attempt;
mod behind;
mod deadline;
mod descriptors;
mod forward;
mod forwarded;
mod generic;
mod held;
mod metrics;
mod overhead;
mod retry;
mod streamed;
mod traced;
mod unary;

use attempt::Attempt;
use behind::serve_behind;
use deadline::timed_out;
use forwarded::Forwarded;
use generic::Generic;
use metrics::RouterMetrics;
use p2p_client::{
    head::{self, HEAD_MAX},
    is_unprocessed,
    outgoing::Outgoing,
};
use retry::Candidates;

pub use deadline::{GRPC_TIMEOUT, grpc_timeout, timeout_header};
pub use unary::{Answer, AnswerLimit, Inherited, JsonMethod, Target, UnaryCall};

/// Routes calls of one node.
#[derive(Debug)]
pub struct Router {
    registry: Arc<Registry>,
    pool: Arc<PeerPool>,
    auth: Arc<Auth>,
    tracer: Tracer,
    entry_node: HeaderValue,
    default_timeout: Duration,
    max_message_bytes: usize,
    metrics: RouterMetrics,
    retries: Mutex<RetryBudget>,
    started: Instant,
    generic: Generic,
}

/// The maximum number of attempts per call.
const MAX_TRIES: usize = 3;

/// Why a provider gave no answer.
enum Unanswered {
    /// The provider could not be connected to; the call was not sent.
    Unreached(Fault),
    /// The connection was closing, and the call was not processed. The flag tells whether the request is still intact because
    /// nothing of it was sent.
    Closed(Fault, bool),
    /// The connection or stream broke; the call may have been processed.
    Lost(Fault),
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
        Self {
            metrics: RouterMetrics::new(&registry, default_timeout, max_message_bytes, metrics),
            registry,
            pool,
            auth,
            tracer,
            entry_node,
            default_timeout,
            max_message_bytes,
            retries: Mutex::default(),
            started: Instant::now(),
            generic: Generic::new(metrics),
        }
    }

    /// The registry.
    pub fn registry(&self) -> &Arc<Registry> {
        &self.registry
    }

    /// Authentication and access policy.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The tracer.
    pub fn tracer(&self) -> &Tracer {
        &self.tracer
    }

    /// The time limit of unary calls that carry no deadline.
    pub fn default_timeout(&self) -> Duration {
        self.default_timeout
    }

    /// The deadline of a call that arrives now: its own, or the default if it is unary and carries none. A malformed deadline
    /// counts as none.
    pub fn deadline(&self, method: &Method, headers: &HeaderMap) -> Option<Instant> {
        let own = headers.get(GRPC_TIMEOUT).and_then(grpc_timeout);
        let default = (method.info.streaming == StreamingKind::Unary).then_some(self.default_timeout);
        own.or(default).and_then(|timeout| Instant::now().checked_add(timeout))
    }

    /// Serves or forwards a call. Returns the answer and the node that gave it.
    pub async fn route(
        &self,
        method: &Method,
        caller: &Arc<Caller>,
        deadline: Option<Instant>,
        mut request: Box<Request<Body>>,
    ) -> Result<(Response<Body>, NodeId), Fault> {
        let target = take_target(request.headers_mut())?;
        let here = target.as_ref().is_none_or(|target| target == self.registry.node());
        let forwarded = caller.forwarded_by.is_some();
        // A draining service still serves calls from nodes that do not know yet that it is draining.
        let local = method.local.as_ref().or(method.draining.as_ref().filter(|_| forwarded));
        let others = !forwarded && target.is_none() && !method.providers.is_empty();
        let mut refused = None;
        if let Some(local) = local.filter(|local| here && !(others && method.is_better_elsewhere(local))) {
            self.introduce(caller, &mut request);
            // Only the connection to a process can break; this node's own services always answer.
            let serving = match &local.process {
                None => (local.handler)(request),
                Some(process) if method.is_repeatable() && !forwarded => {
                    Box::pin(self.serve_repeatable(method, local, process, deadline, others, request))
                }
                Some(process) => Box::pin(serve_behind(method, local, process, deadline, request)),
            };
            match within(deadline, serving).await? {
                Ok(response) if timed_out(response.headers(), deadline) => return Err(late()),
                Ok(response) => {
                    self.metrics.served_here.inc();
                    let mut response = refuse_oversized(response);
                    response.headers_mut().insert(SERVED_BY, self.entry_node.clone());
                    return Ok((response, self.registry.node().clone()));
                }
                // Another provider may take the call, unless it was addressed to this one.
                Err(back) if !others => return Err(back.fault),
                Err(back) => {
                    refused = Some((back.fault, back.tried));
                    request = back.request;
                }
            }
        } else if forwarded {
            return Err(Fault::new(
                Reason::NotProvided,
                format!("{} does not provide {} (any more)", self.registry.node(), method.info.path),
            ));
        }
        let named;
        let candidates = match &target {
            Some(target) => {
                named = [self.named(method, target)?];
                Candidates { providers: &named, near: 0 }
            }
            None => Candidates { providers: &method.providers, near: method.near },
        };
        // Boxed, so that the future of local calls stays small.
        within(deadline, Box::pin(self.forward(method, caller, deadline, candidates, request, refused)))
            .await?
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
    fn named(&self, method: &Method, target: &NodeId) -> Result<Arc<Provider>, Fault> {
        let found = method.providers.iter().find(|provider| provider.node == *target);
        if let Some(provider) = found {
            return Ok(provider.clone());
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

    /// Makes a single attempt at one provider: over the peer stream if that takes the call, otherwise passed through. An
    /// [`Attempt`] records the outcome until the answer's body ends.
    async fn attempt(
        &self,
        method: &Method,
        provider: &Arc<Provider>,
        call: &mut Outgoing,
    ) -> Result<Response<Body>, Unanswered> {
        let unary = method.info.streaming == StreamingKind::Unary;
        if unary && let Some(answer) = self.over_stream(provider, call.small()).await {
            return answer;
        }
        // Boxed, so that the futures of calls that the stream takes stay small.
        Box::pin(self.pass_through(provider, unary, call)).await
    }

    async fn pass_through(
        &self,
        provider: &Arc<Provider>,
        unary: bool,
        call: &mut Outgoing,
    ) -> Result<Response<Body>, Unanswered> {
        let mut attempt = Attempt::start(provider, unary);
        let node = &provider.node;
        let mut connection = match self.pool.get(node, provider.address).await {
            Ok(connection) => connection,
            Err(error) => {
                attempt.failed();
                let fault = Fault::new(Reason::ProviderUnreachable, format!("node {node}: {error}"));
                return Err(Unanswered::Unreached(fault));
            }
        };
        self.pool.streams().sent(Way::Passthrough);
        match connection.send(call.take()).await {
            Ok(response) => {
                attempt.head(&response);
                Ok(response.map(|body| Body::new(Forwarded::new(body, attempt))))
            }
            Err(SendError::Unsent(request)) => {
                attempt.void();
                call.put_back(request);
                let text = format!("the connection to node {node} closed before the call was sent");
                Err(Unanswered::Closed(Fault::new(Reason::ProviderUnreachable, text), true))
            }
            Err(SendError::Broken(error)) if is_unprocessed(&error) => {
                attempt.void();
                let text = format!("node {node} is stopping and has not processed the call");
                Err(Unanswered::Closed(Fault::new(Reason::ProviderUnreachable, text), false))
            }
            Err(SendError::Broken(error)) => {
                attempt.broke(&error);
                let why = error_chain(&error);
                let text = format!("the call to node {node} was cut off and may have been processed: {why}");
                Err(Unanswered::Lost(Fault::new(Reason::ProviderLost, text)))
            }
        }
    }
}

fn no_provider(path: &MethodPath) -> Fault {
    Fault::new(
        Reason::NoProvider,
        format!("no live node provides {path} now; `p2pctl rpc list` shows providers"),
    )
}

/// Removes and returns the node by which the caller wants to be served.
fn take_target(headers: &mut HeaderMap) -> Result<Option<NodeId>, Fault> {
    let Some(value) = headers.remove(TARGET_NODE) else { return Ok(None) };
    let id = value.to_str().ok().and_then(|text| text.parse().ok());
    id.map(Some).ok_or_else(|| Fault::new(Reason::InvalidArgument, "p2p-target-node is not a node id"))
}

/// Replaces an answer with oversized headers by a fault. Refusing it here gives a precise error and harms no other call.
fn refuse_oversized(response: Response<Body>) -> Response<Body> {
    match oversized(response.headers()) {
        Some(fault) => fault.into_grpc(),
        None => response,
    }
}

/// The fault that replaces an answer's headers or trailers if they are too large, or report a message over tonic's limit:
/// tonic reports that as OUT_OF_RANGE, while the specification demands RESOURCE_EXHAUSTED.
pub fn oversized(headers: &HeaderMap) -> Option<Fault> {
    let size = head::size(headers);
    if size > HEAD_MAX {
        let code = headers.get(tonic::Status::GRPC_STATUS);
        let code = code.map_or("an answer", |code| code_word(tonic::Code::from_bytes(code.as_bytes())));
        let text = format!("the service gave {code} with {size} bytes of headers; {HEAD_MAX} are allowed");
        return Some(Fault::new(Reason::HeadersTooLarge, text));
    }
    headers.get(tonic::Status::GRPC_STATUS).filter(|code| code.as_bytes() == b"11")?;
    let status = tonic::Status::from_header_map(headers)?;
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
    Fault::new(Reason::DeadlineExceeded, "the deadline passed")
}
