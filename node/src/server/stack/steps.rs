//! The layers that decide at once, in their order.

use super::{
    exchange::{Authenticated, Exchange, Target},
    host, http_only,
    kind::{grpc_media_type, is_grpc},
    namespace,
};
use crate::{
    audit::Act,
    auth::{Caller, HOP, access_of, audit_entry, is_audited},
    error::{Fault, Reason},
    gateway::Endpoint,
    limit::Client,
    registry::{Method, Part, Registry},
    router::RouteSettings,
    server::{body::answer::Call, resume},
    shutdown::Phase,
};
use http::{Request, Uri};
use p2p_core::{MethodPath, Principal, method::StreamingKind};
use p2p_transport::head::{self, HEAD_MAX};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::body::Body;

/// Where an authorized request goes.
pub(super) enum Route {
    Method(Arc<Method>),
    Gateway(Endpoint),
    /// `OPTIONS *`, or a preflight for a method.
    Options,
}

/// An exchange that may proceed.
pub(super) struct Authorized<'a, 's> {
    pub(super) exchange: &'a mut Exchange<'s>,
    pub(super) caller: Arc<Caller>,
    pub(super) route: Route,
    /// Set by the deadline layer.
    pub(super) deadline: Option<Instant>,
}

pub(super) fn resolve<'a, 's>(exchange: &'a mut Exchange<'s>) -> &'a mut Exchange<'s> {
    let request = &mut exchange.request;
    let is_grpc = is_grpc(request);
    if exchange.connection.listener().is_some()
        && (crate::server::may_come_from_a_page(request)
            || (!is_grpc && host::lan_name(&exchange.connection, request, &[]).is_some()))
    {
        exchange.connection =
            Arc::new(exchange.connection.for_page(crate::server::web::page_header(request)));
    }
    exchange.mistake = namespace::enter(exchange.stack.registry(), &exchange.connection, request, is_grpc)
        .err()
        .map(Box::new);
    exchange.target = match is_grpc {
        true if exchange.mistake.is_some() => Target::Grpc(None),
        true => {
            // No rule looks at a query, but a server might.
            if request.uri().query().is_some() {
                *request.uri_mut() = Uri::try_from(request.uri().path()).unwrap_or_default();
            }
            method_of(exchange.stack.registry(), request.uri().path())
        }
        false => Target::Http(endpoint_of(request).ok()),
    };
    exchange
}

fn method_of(registry: &Registry, path: &str) -> Target {
    match registry.find(path) {
        None => path
            .parse()
            .ok()
            .filter(|path| registry.knows_service(path))
            .map_or(Target::Grpc(None), Target::Unlisted),
        found => Target::Grpc(found),
    }
}

fn endpoint_of(request: &Request<Body>) -> Result<Endpoint, Fault> {
    if grpc_media_type(request.headers()).is_some() {
        let text =
            "gRPC needs POST over HTTP/2 with application/grpc; over HTTP/1.1, use Connect or gRPC-Web";
        return Err(Fault::new(Reason::UnsupportedMediaType, text));
    }
    Endpoint::resolve(request.uri().path())
}

pub(super) fn observe<'a, 's>(exchange: &'a mut Exchange<'s>) -> &'a mut Exchange<'s> {
    if let Target::Grpc(Some(method)) = &exchange.target {
        let part = if exchange.connection.peer().is_some() { Part::Provider } else { Part::Entry };
        exchange.call = Some(Call::start(method.clone(), part, exchange.now));
    }
    let called = match &exchange.target {
        Target::Grpc(Some(method)) => Some((&method.info.path, method.info.streaming)),
        Target::Unlisted(path) => Some((path, StreamingKind::Unspecified)),
        Target::Grpc(None) | Target::Http(_) => None,
    };
    let is_forwarded = exchange.connection.peer().is_some() && exchange.request.headers().contains_key(HOP);
    if let Some((path, streaming)) = called.filter(|_| !is_forwarded) {
        exchange.tracked = exchange
            .stack
            .router
            .insight()
            .track(path, streaming, Some(&exchange.call_id), exchange.now.into_std())
            .map(Arc::new);
        if let Some(call) = &mut exchange.call {
            call.keep(exchange.tracked.clone());
        }
        if let (Target::Grpc(Some(method)), Some(tracked)) = (&exchange.target, &exchange.tracked)
            && method.protocol().rules().carries_http
        {
            tracked.note_http_request(exchange.request.headers());
        }
    }
    exchange
}

pub(super) fn authenticate<'a, 's>(exchange: &'a mut Exchange<'s>) -> Result<Authenticated<'a, 's>, Fault> {
    let Exchange { stack, connection, request, target, now, .. } = exchange;
    if stack.shutdown.phase() >= Phase::Stopped {
        return Err(Fault::new(Reason::ShuttingDown, "this node is shutting down"));
    }
    let (auth, failures) = (stack.auth(), stack.limits.failures());
    let origin = auth.origin(connection, request.headers());
    // Credentials in forwarded calls are not the node's own, so bad ones do not count against it.
    let of_client = connection.peer().is_none();
    let method = target.user_method();
    let is_limited =
        of_client && failures.is_watchful() && auth.must_verify_for(method, connection, request.headers());
    let refused = |fault| stack.limits.refused(&Client::at(origin), connection.used_only_by(origin), fault);
    if is_limited {
        failures.admit_token(origin).map_err(refused)?;
    }
    let caller = auth.authenticate_for(now.into_std(), method, connection, request.headers_mut()).map_err(
        |invalid| {
            let over_budget = if is_limited { failures.check(origin).err() } else { None };
            if of_client {
                failures.note(origin);
            }
            over_budget.map_or(invalid, refused)
        },
    )?;
    let caller = Arc::new(caller);
    // A forwarded call is not rate-limited, and gets its caller from the router if it goes to a handler.
    if caller.forwarded_by.is_none() {
        request.extensions_mut().insert(caller.clone());
    }
    exchange.is_anonymous = caller.is_anonymous();
    if let Some(tracked) = &exchange.tracked {
        tracked.by(&caller);
    }
    Ok(Authenticated { exchange, caller })
}

pub(super) fn find_resumable<'a, 's>(request: Authenticated<'a, 's>) -> Authenticated<'a, 's> {
    let Authenticated { exchange, caller } = request;
    let may_be_tcp = match &exchange.target {
        Target::Grpc(method) => method.as_ref().is_none_or(|method| method.protocol().carries_connections()),
        Target::Unlisted(_) => true,
        Target::Http(_) => false,
    };
    if may_be_tcp {
        exchange.resumable = exchange.stack.parking.resumable(&caller, &mut exchange.request);
    }
    if let Some(tracked) = exchange.tracked.as_ref().filter(|_| exchange.is_claim()) {
        tracked.note_resumed();
    }
    Authenticated { exchange, caller }
}

pub(super) fn admit<'a, 's>(request: Authenticated<'a, 's>) -> Result<Authenticated<'a, 's>, Fault> {
    let Authenticated { exchange, caller } = request;
    // Stricter than h2, whose own refusals carry no gRPC status. Nodes add headers to what they forward.
    if exchange.connection.peer().is_none() {
        let size = head::size(exchange.request.headers());
        if size > HEAD_MAX {
            let text = format!("the request has {size} bytes of headers; {HEAD_MAX} are allowed");
            return Err(Fault::new(Reason::HeadersTooLarge, text));
        }
    }
    let (limits, asked) = (&exchange.stack.limits, exchange.target.asked());
    // Tunnels have limits of their own. Counted here, those of others could use up what a relay needs for its gossip.
    if exchange.connection.peer().is_some() && asked.path == "p2p.v1.RelayService/Tunnel" {
        return Ok(Authenticated { exchange, caller });
    }
    let slot = match &exchange.target {
        _ if exchange.is_claim() => Ok(limits.resume_connection(&caller)),
        Target::Grpc(Some(method)) if method.protocol().carries_connections() => {
            limits.enter_connection(&caller)
        }
        Target::Grpc(_) | Target::Unlisted(_) | Target::Http(_) => {
            limits.enter(asked.weight, asked.class, &caller)
        }
    };
    exchange.slot = Some(slot.map_err(|fault| limits.refuse(&caller, fault))?);
    Ok(Authenticated { exchange, caller })
}

pub(super) fn audit<'a, 's>(request: Authenticated<'a, 's>) -> Authenticated<'a, 's> {
    begin_audit(request.exchange, Some(&request.caller));
    request
}

/// Begins an entry of the audit log if the call is an audited act.
pub(super) fn begin_audit(exchange: &mut Exchange<'_>, caller: Option<&Caller>) {
    let Exchange { stack, connection, request, target, call, .. } = exchange;
    let path = target.asked().path;
    if let Some(call) = call.as_mut().filter(|_| stack.audit.is_on() && is_audited(path)) {
        let origin = caller
            .map_or_else(|| stack.auth().origin(connection, request.headers()), |caller| caller.address);
        let act = Act::begin(&stack.audit, audit_entry(path, connection, origin, caller));
        request.extensions_mut().insert(act.note().clone());
        call.audit(act);
    }
}

pub(super) fn authorize<'a, 's>(request: Authenticated<'a, 's>) -> Result<Authorized<'a, 's>, Fault> {
    let Authenticated { exchange, caller } = request;
    if let Some(mistake) = exchange.mistake.take() {
        return Err(*mistake);
    }
    let route = match &exchange.target {
        Target::Grpc(None) | Target::Unlisted(_) if exchange.is_claim() && caller.forwarded_by.is_some() => {
            return Err(resume::unknown_claim());
        }
        Target::Grpc(None) | Target::Unlisted(_) => return Err(unknown(exchange, &caller)),
        Target::Grpc(Some(method)) => {
            let path = method.info.path.as_str();
            exchange.stack.auth().authorize(&caller, method.access, path, path)?;
            if method.protocol().rules().carries_http {
                http_only::authorize(&caller)?;
            }
            exchange.route = RouteSettings::of(&exchange.stack.router, method);
            Route::Method(method.clone())
        }
        Target::Http(_) => authorize_http(exchange, &caller)?,
    };
    Ok(Authorized { exchange, caller, route, deadline: None })
}

fn authorize_http(Exchange { stack, request, .. }: &Exchange<'_>, caller: &Caller) -> Result<Route, Fault> {
    host::check_named(request)?;
    let options = request.method() == http::Method::OPTIONS;
    if options && (request.uri().path() == "*" || stack.names_a_method(request.uri().path())) {
        return Ok(Route::Options);
    }
    if ![http::Method::GET, http::Method::POST].contains(request.method())
        && stack.names_a_method(request.uri().path())
    {
        let fault = Fault::new(
            Reason::MethodNotAllowed,
            "a method is called with POST, or with GET if it has no side effects",
        );
        return Err(Fault { allow: Some("GET, POST, OPTIONS"), ..fault });
    }
    let endpoint = endpoint_of(request)?;
    host::check(&caller.connection, request)?;
    if caller.connection.listener().is_some() && crate::server::web::may_come_from_another_site(request) {
        return Err(Fault::new(
            Reason::Denied,
            "web pages of other sites may not use the endpoints of a listener",
        ));
    }
    // What an endpoint accepts is no secret.
    if !options && !stack.gateway.scrapers.admit(endpoint, &caller.connection) {
        stack.auth().authorize(caller, stack.gateway.access(endpoint), endpoint.method(), endpoint.path())?;
    }
    Ok(Route::Gateway(endpoint))
}

/// The fault for a method that is not in the registry.
fn unknown(Exchange { stack, request, .. }: &Exchange<'_>, caller: &Caller) -> Fault {
    let (registry, wire_path) = (stack.registry(), request.uri().path());
    if let Ok(path) = wire_path.parse::<MethodPath>()
        && !path.is_reserved()
    {
        let path = path.as_str();
        // The entry node knows the method, perhaps from before this node's restart.
        if caller.forwarded_by.is_some() {
            return stack.router.not_provided(path);
        }
        if let Some(absent) = registry.absent(wire_path) {
            return stack.auth().authorize(caller, access_of(path), path, path).err().unwrap_or(absent);
        }
    }
    // Anonymous callers and token holders are not told the names of similar methods.
    match caller.proven() {
        Principal::Anonymous | Principal::Token(_) => registry.unknown_to_strangers(),
        Principal::Certificate(_) => registry.unknown(wire_path),
    }
}
