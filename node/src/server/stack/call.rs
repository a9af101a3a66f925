//! The steps of an authorized call around the router, in their order.

use super::{exchange::Exchange, http_only};
use crate::server::{
    body::messages::WholeMessages,
    resume::Resumable,
    web::{self, Dialect},
};
use http::Response;
use p2p_auth::auth::Caller;
use p2p_proxy::{registry::Method, router::RouteSettings};
use p2p_runtime::error::Fault;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::body::Body;

pub(super) fn follow(exchange: &mut Exchange<'_>, deadline: Option<Instant>) {
    if let Some(tracked) = &exchange.tracked {
        tracked.follow(&mut exchange.request, deadline);
    }
}

/// Only the entry node lets a call wait. A resumed connection has its instance already.
pub(super) fn lacks_instance(exchange: &Exchange<'_>, method: &Method, caller: &Caller) -> bool {
    caller.forwarded_by.is_none()
        && !exchange.is_claim()
        && !exchange.stack.router.can_route_by(&exchange.route, method)
}

/// Replaces `method` with one that has an instance, if that comes in time.
pub(super) async fn await_instance(
    exchange: &mut Exchange<'_>,
    method: &mut Arc<Method>,
    caller: &Caller,
) -> Result<(), Fault> {
    let router = &exchange.stack.router;
    if let Some(provided) = router.await_provider(method, caller, &mut exchange.request).await? {
        *method = provided;
    }
    exchange.route = RouteSettings::of(router, method);
    Ok(())
}

pub(super) fn prepare(
    exchange: &mut Exchange<'_>,
    method: &mut Arc<Method>,
    caller: &Caller,
) -> Result<(), Fault> {
    if method.protocol().carries_connections() {
        if !exchange.is_claim()
            && let Some(closed) = exchange.stack.router.at_closed_ports(method, caller.forwarded_by.is_some())
        {
            *method = closed;
        }
        if let Some(tracked) = &exchange.tracked {
            let body = exchange.request.body_mut();
            *body = tracked.count_bytes(std::mem::take(body), true);
        }
    } else if method.protocol().rules().carries_http {
        http_only::prepare_request(exchange)?;
    }
    Ok(())
}

pub(super) enum Adapter {
    Resumable(Arc<Resumable>),
    Web(Arc<Dialect>),
}

pub(super) fn adapter(exchange: &Exchange<'_>) -> Option<Adapter> {
    let web = || exchange.request.extensions().get().cloned().map(Adapter::Web);
    exchange.resumable.clone().map(Adapter::Resumable).or_else(web)
}

impl Adapter {
    pub(super) async fn call(
        self,
        exchange: &mut Exchange<'_>,
        method: &Method,
        caller: &Arc<Caller>,
        deadline: Option<Instant>,
    ) -> Result<Response<Body>, Fault> {
        let Exchange { stack, request, .. } = exchange;
        match self {
            Self::Resumable(call) => {
                stack.parking.route(&call, method, caller, deadline, std::mem::take(request)).await
            }
            Self::Web(dialect) => web::call(&stack.router, method, caller, deadline, dialect, request).await,
        }
    }
}

pub(super) fn admit_response(
    exchange: &mut Exchange<'_>,
    method: &Method,
    caller: &Caller,
    response: Response<Body>,
) -> Result<Response<Body>, Fault> {
    if method.protocol().rules().carries_http {
        http_only::admit_response(exchange, caller, response.headers())?;
    }
    let is_for_grpc_client = exchange.connection.peer().is_none() && method.protocol().is_grpc();
    Ok(if is_for_grpc_client { response.map(WholeMessages::wrap) } else { response })
}
