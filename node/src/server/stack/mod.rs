//! The request stack: the tower layers that every request passes, gRPC or HTTP, from a connection or a peer stream.
//!
//! | file | contents |
//! |---|---|
//! | `steps` `deadline` `layer` | the layers that never wait; the layer that ends requests; a function as a layer |
//! | `cancellation` | combines the causes that may end a request |
//! | `exchange` `takeable_request` | a request on its way through the layers |
//! | `traced` | a request within a span |
//! | `kind` `namespace` `host` | the class of a request; its namespace; checks of the host that it names |
//! | `loopback` | whether a request comes from a program on this host |
//! | `call` `http_only` | the steps around the router; what only requests to HTTP services need |
//! | `unlisted` | the refusal or the wait of a call whose method no provider has listed |
//! | `access_log` | what the access log needs to know of connections and streams |
//! | `faults` | the metrics of failed requests |

mod access_log;
mod call;
mod cancellation;
mod deadline;
mod exchange;
mod faults;
pub(super) mod host;
mod http_only;
pub(super) mod kind;
mod layer;
mod loopback;
pub(crate) mod namespace;
mod steps;
mod takeable_request;
mod traced;
pub(crate) mod unlisted;

use super::{
    body::response::ResponseBody, connection::rejections::H2Rejection, resume::Parking,
    stop::in_flight::InFlight, web::Origins,
};
use crate::gateway::{Endpoint, Gateway, options_of_all};
use deadline::Deadline;
use exchange::{Authenticated, Exchange, Target};
use faults::Faults;
use futures_util::{FutureExt as _, future::Either};
use http::{Request, Response};
use layer::step;
use p2p_auth::{Auth, Connection, audit::Audit};
use p2p_config::origin::WebOrigin;
use p2p_proxy::{
    insight::Insight,
    limit::{Limits, RateLimitLayer},
    registry::Registry,
    router::{ClientConnection, Router},
};
use p2p_telemetry::{Metrics, trace::Tracer};
use p2p_transport::{
    error::{Fault, Reason},
    shutdown::ShutdownWatch,
};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Unit,
};
use std::{
    net::IpAddr,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use steps::{Authorized, Destination};
use tokio::{sync::SetOnce, time::Instant};
use tonic::body::Body;
use tower::{Service as _, ServiceBuilder};

/// Runs a request through the layers. They are built for each request, which costs nothing since they only borrow the node's
/// state. They refuse instead of queueing, so they are always ready, and `poll_ready` is not called.
fn run_layers(
    exchange: &mut Exchange<'_>,
) -> impl Future<Output = Result<Response<ResponseBody>, Fault>> + Send {
    ServiceBuilder::new()
        // Finds the method, in its namespace, or the HTTP endpoint. An unknown target is refused only after the rate limit.
        .map_request(steps::resolve)
        // Starts the metrics and statistics, which last until the response ends.
        .map_request(steps::observe)
        // Identifies the caller, by token, certificate or Unix user.
        .layer(step(steps::authenticate))
        // Marks a call with which a node resumes a TCP connection. No limit refuses such a call.
        .map_request(steps::find_resumable)
        // Charges the client's own rate limit, then the shared limits.
        .layer(RateLimitLayer(&exchange.stack.limits))
        .service_fn(run_inner_layers)
        .call(exchange)
}

/// The rest of the layers. A call that has waited for its method to be listed passes them again.
fn run_inner_layers(
    request: Authenticated<'_, '_>,
) -> impl Future<Output = Result<Response<ResponseBody>, Fault>> + Send {
    ServiceBuilder::new()
        // Limits the size of the headers, and the number of calls in flight.
        .layer(step(steps::admit))
        // Logs administrative actions, whether they are allowed or not.
        .map_request(steps::audit)
        // Checks the method's access class, the cluster's policy, and `access` rules.
        .layer(step(steps::authorize))
        // Ends the call at its deadline, or for a revoked token, a new policy, an idle stream or a shutdown.
        .layer_fn(Deadline)
        // Hands the request to the router (queue → retry → balance → endpoint), or to the HTTP gateway.
        .service_fn(route)
        .call(request)
}

/// Whether another node calls a user service, as when it forwards a call. A method that is not in the registry yet is assumed to
/// belong to a user service.
fn is_forwarded_user_call(exchange: &Exchange<'_>) -> bool {
    let method = exchange.stack.registry.find(exchange.request.uri().path());
    let is_from_node = exchange.connection.peer().is_some();
    is_from_node && Target::Grpc(method).user_method().is_some()
}

/// Whether the name of the caller's Unix user is not known yet, although the policy or the list of scrapers needs it.
fn lacks_user_name(exchange: &Exchange<'_>) -> bool {
    let Exchange { stack, connection, request, .. } = exchange;
    let Some(uid) = connection.unnamed_user() else { return false };
    stack.auth.cluster_policy().needs_name_of(uid)
        || stack.gateway.scrapers.need_name_of(uid, request.uri().path())
}

/// The innermost step: hands a call to the router, and a request for one of the node's HTTP endpoints to the gateway.
async fn route(request: Authorized<'_, '_>) -> Result<Response<Body>, Fault> {
    let Authorized { exchange, caller, mut destination, deadline } = request;
    let stack = exchange.stack;
    // The futures of rare cases are boxed. Otherwise they would enlarge the future of every call.
    let method = match &mut destination {
        Destination::Method(method) => method,
        Destination::Gateway(endpoint) => {
            return Box::pin(stack.gateway.respond(*endpoint, &caller, &mut exchange.request)).await;
        }
        Destination::Options => return Ok(options_of_all()),
    };
    // Statistics follow the call through its waits and attempts.
    call::track_attempts(exchange, deadline);
    // Without an instance, a call may wait for a node's restart, or for its `queue_timeout`.
    if call::lacks_instance(exchange, method, &caller) {
        Box::pin(call::await_instance(exchange, method, &caller)).await?;
    }
    // TCP connections get their bytes counted, and HTTP requests lose their access token.
    call::prepare_for_protocol(exchange, method, &caller)?;
    // The access log follows connections and streams, at the provider too.
    access_log::begin(exchange, method, &caller);
    // Resumable TCP connections, Connect and gRPC-Web reach the router through an adapter.
    if let Some(adapter) = call::adapter(exchange) {
        return Box::pin(adapter.call(exchange, method, &caller, deadline)).await;
    }
    let request = exchange.request.take();
    let routed = stack.router.dispatch(method, &exchange.route, &caller, deadline, request)?;
    let (response, _) = routed.await?;
    call::admit_response(exchange, method, &caller, response)
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct HttpLabels {
    path: &'static str,
    status: u16,
}

/// What a [`Stack`] is built from.
#[derive(Debug)]
pub(crate) struct StackSetup {
    pub router: Arc<Router>,
    pub registry: Arc<Registry>,
    pub auth: Arc<Auth>,
    pub insight: Arc<Insight>,
    pub tracer: Tracer,
    pub gateway: Gateway,
    pub limits: Arc<Limits>,
    pub audit: Arc<Audit>,
    pub shutdown: ShutdownWatch,
}

/// The pipeline that every request passes through.
#[derive(Debug)]
pub(crate) struct Stack {
    pub(super) router: Arc<Router>,
    pub(super) registry: Arc<Registry>,
    pub(super) auth: Arc<Auth>,
    pub(super) insight: Arc<Insight>,
    tracer: Tracer,
    gateway: Gateway,
    limits: Arc<Limits>,
    audit: Arc<Audit>,
    /// In seconds. The gauge is also where the stack stores this setting.
    stream_idle_timeout: Gauge<f64, AtomicU64>,
    shutdown: ShutdownWatch,
    http_requests: Family<HttpLabels, Counter>,
    faults: Faults,
    pub(super) origins: Origins,
    pub(crate) in_flight: InFlight,
    pub(super) parking: Arc<Parking>,
    /// Set once the node is ready. Until then clients wait, and so do the calls that other nodes forward.
    pub(super) ready: SetOnce<()>,
}

impl Stack {
    /// Creates a node's stack. A stream without messages for `stream_idle_timeout` ends; zero disables this.
    pub(crate) fn new(setup: StackSetup, stream_idle_timeout: Duration, metrics: &Metrics) -> Self {
        let StackSetup { router, registry, auth, insight, tracer, gateway, limits, audit, shutdown } = setup;
        // As for methods, only the series of successes exist from the start: a series for each status would be too many.
        let successes = Endpoint::ALL.map(|(path, _)| HttpLabels { path, status: 200 });
        let http_requests = metrics.counters("http_requests", "HTTP requests by path and status", successes);
        let idle_limit: Gauge<f64, AtomicU64> = metrics.create_in(
            Unit::Seconds,
            "stream_idle_limit",
            "Idle timeout for streams of user services (rpc_stream_idle_timeout); 0 disables it",
        );
        idle_limit.set(stream_idle_timeout.as_secs_f64());
        let faults = Faults::register(metrics);
        router.set_stream_idle_timeout(stream_idle_timeout);
        router.open_queue(limits.clone());
        Self {
            parking: Parking::new(
                router.clone(),
                registry.clone(),
                limits.clone(),
                shutdown.clone(),
                metrics,
            ),
            router,
            registry,
            auth,
            insight,
            tracer,
            gateway,
            limits,
            audit,
            stream_idle_timeout: idle_limit,
            shutdown,
            http_requests,
            faults,
            origins: Origins::default(),
            in_flight: InFlight::default(),
            ready: SetOnce::new(),
        }
    }

    /// Sets the node's timeouts for calls that begin from now on.
    pub(crate) fn set_timeouts(&self, call: Duration, stream_idle: Duration) {
        self.router.set_default_timeout(call);
        self.router.set_stream_idle_timeout(stream_idle);
        self.stream_idle_timeout.set(stream_idle.as_secs_f64());
    }

    /// Sets the origins whose pages may call methods.
    pub(crate) fn allow_origins(&self, origins: Vec<WebOrigin>) {
        self.origins.set(origins);
    }

    fn stream_idle_timeout(&self) -> Duration {
        Duration::from_secs_f64(self.stream_idle_timeout.get())
    }

    /// Counts a request that the HTTP/2 library has refused itself.
    pub(super) fn record_h2_rejection(&self, rejection: H2Rejection, client: IpAddr) {
        match rejection {
            H2Rejection::Stream => self.limits.record_refused_stream(),
            H2Rejection::Head => drop(self.faults.count(Fault::new(Reason::HeadersTooLarge, ""))),
            H2Rejection::Violation(reason) => self.faults.count_violation(reason, client),
        }
    }

    /// Handles a request, which arrived on a connection or over a peer stream.
    ///
    /// The request is boxed here and in all steps, and functions that only choose the next step are not async. Each async
    /// function would store the request twice in its future, and the futures of many calls should fit into the processor's cache.
    pub(crate) fn respond(
        &self,
        connection: Arc<Connection>,
        request: Box<Request<Body>>,
    ) -> impl Future<Output = Response<ResponseBody>> {
        if self.is_browser_request(&connection, &request) {
            // gRPC-Web and Connect are translated to gRPC and back.
            Either::Right(self.respond_web(connection, request).boxed())
        } else {
            Either::Left(self.respond_native(connection, request))
        }
    }

    /// Handles a request that needs no translation, within a span if it is traced.
    pub(super) fn respond_native(
        &self,
        connection: Arc<Connection>,
        mut request: Box<Request<Body>>,
    ) -> impl Future<Output = Response<ResponseBody>> {
        match self.tracer.trace_incoming(request.headers_mut()) {
            None => Either::Left(self.respond_through_layers(connection, request)),
            Some(trace) => Either::Right(Box::pin(self.respond_traced(trace, connection, request))),
        }
    }

    /// Runs a request, traced or not, through the layers, and turns their result into a response.
    pub(super) fn respond_through_layers(
        &self,
        connection: Arc<Connection>,
        request: Box<Request<Body>>,
    ) -> impl Future<Output = Response<ResponseBody>> {
        let mut exchange = Exchange::new(self, connection, request);
        async move {
            // Other nodes learn of a starting node a moment before it has the policy, so their calls wait until it is ready.
            if !exchange.stack.ready.initialized() && is_forwarded_user_call(&exchange) {
                Box::pin(exchange.stack.ready.wait()).await;
                exchange.now = Instant::now();
            }
            // The lookup of the Unix user's name may have failed when the connection was opened.
            if lacks_user_name(&exchange) {
                Box::pin(super::listener::users::retry_name(&exchange.connection)).await;
                exchange.now = Instant::now();
            }
            let result = run_layers(&mut exchange).await;
            let finishing = match (result, &exchange.target) {
                // The common case: a gRPC call has its response.
                (Ok(response), Target::Grpc(_)) => return exchange.finish(response),
                // A fault, or an HTTP request. Boxed, so that the future of the common case stays small.
                (result, _) => Box::pin(exchange.respond(result)),
            };
            finishing.await
        }
    }

    /// The request limits.
    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The gateway, which handles HTTP requests.
    pub(crate) fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// Creates the identity of a new HTTP client connection, by which providers keep server connections for that client.
    pub(super) fn client_connection(&self) -> Arc<ClientConnection> {
        ClientConnection::new(self.router.clone())
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.shutdown.phase() > p2p_transport::shutdown::Phase::Running
    }

    pub(super) fn shutdown(&self) -> ShutdownWatch {
        self.shutdown.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn future_size<'a, F: Future>(_: fn(&'a Stack, Arc<Connection>, Box<Request<Body>>) -> F) -> usize {
        size_of::<F>()
    }

    /// Each call allocates and moves its future, so rarely needed parts (dialling, the gateway) are boxed.
    #[test]
    fn the_future_of_a_call_is_small() {
        let size = future_size(Stack::respond);
        assert!(size <= 800, "the future of a request takes {size} bytes");
    }
}
