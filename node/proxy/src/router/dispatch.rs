//! One pass of a call through the router: plan where it may go, then send it. The queue may make several passes.

use super::{
    RouteSettings, Router,
    endpoints::Endpoints,
    late,
    queue::QUEUED,
    retry::Call,
    steer::{Drawn, Plan},
    timed_out,
};
use crate::{
    insight::Trail,
    registry::{LocalHandler, Method},
};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Either},
};
use http::{HeaderMap, Request, Response};
use p2p_auth::auth::{Access, Caller};
use p2p_core::NodeId;
use p2p_runtime::error::{Fault, Reason};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::body::Body;

/// A response with the node that gave it.
pub(super) type Routed = Result<(Response<Body>, NodeId), Fault>;

#[derive(Clone, Copy)]
pub(super) struct Dispatch<'a> {
    pub(super) router: &'a Router,
    pub(super) method: &'a Method,
    pub(super) caller: &'a Arc<Caller>,
    pub(super) deadline: Option<Instant>,
}

impl<'a> Dispatch<'a> {
    /// Narrows the endpoints by the `split` and `hash_on` of the call's route.
    fn plan(
        self,
        route: &RouteSettings,
        has_target: bool,
        headers: &mut HeaderMap,
    ) -> Result<Option<Plan>, Fault> {
        let Self { router, method, caller, .. } = self;
        let is_forwarded = caller.forwarded_by.is_some();
        let drawn = Drawn::take(headers).filter(|_| is_forwarded);
        // A caller that names a node has overruled the route.
        if !route.steers || has_target || is_forwarded != drawn.is_some() {
            return Ok(None);
        }
        let entry_node = caller.forwarded_by.as_ref().unwrap_or(router.registry.node());
        let policy = router.auth.cluster_policy();
        let route = policy.route(method.access, method.info.path.as_str());
        route
            .map(|route| router.steering.plan(route, method, drawn.as_ref(), entry_node, headers))
            .transpose()
    }

    /// Sends `request` to a service inside this node, or into the retry loop. Only `target` may serve it, if that is set.
    pub(super) fn send(
        self,
        route: &RouteSettings,
        target: Option<&NodeId>,
        mut request: Box<Request<Body>>,
    ) -> Result<Either<impl Future<Output = Routed> + Send + use<'a>, BoxFuture<'a, Routed>>, Fault> {
        let Self { router, method, caller, deadline } = self;
        let plan = self.plan(route, target.is_some(), request.headers_mut())?;
        let here = router.registry.node();
        let is_forwarded = caller.forwarded_by.is_some();
        // A draining service still serves calls from nodes that do not know yet that it is draining.
        let local = method.local.as_ref().or(method.draining.as_ref().filter(|_| is_forwarded));
        let local = local.filter(|_| target.is_none_or(|target| target == here));
        // A service inside this node cannot fail apart from it, so there is nothing to balance or to keep for a retry.
        if let Some(LocalHandler { handler, process: None }) = local
            && plan.as_ref().is_none_or(|plan| plan.in_process)
        {
            router.introduce(caller, &mut request);
            request.headers_mut().remove(QUEUED);
            if let Some(trail) = request.extensions_mut().remove::<Arc<Trail>>() {
                trail.attempt(here, None);
            }
            return Ok(Either::Left(handler(request).map(move |response| {
                let response = response.map_err(|refused| refused.fault)?;
                if timed_out(response.headers(), deadline) {
                    return Err(late());
                }
                router.metrics.served_here.inc();
                Ok((router.served_here(response), here.clone()))
            })));
        }
        let processes = local.map_or(&[][..], |_| &method.instances);
        let endpoints = match target {
            _ if is_forwarded && processes.is_empty() => {
                return Err(router.not_provided(method.info.path.as_str()));
            }
            // This node would ask in its own name, which is safe only for reads that it has authorized in full.
            Some(_) if caller.has_writing_token() && method.access != Access::Member => {
                let text = "a token that may write is never forwarded; ask a coordinator without naming a target node";
                return Err(Fault::new(Reason::Denied, text));
            }
            Some(target) if processes.is_empty() => Endpoints::only(router.named(method, target)?),
            Some(_) => Endpoints { local: processes, ..Endpoints::default() },
            None => Endpoints::of(method, is_forwarded),
        };
        let call = Call {
            router,
            method,
            caller,
            deadline,
            endpoints,
            idempotent: route.idempotent.unwrap_or(method.is_repeatable()),
            is_long_poll: route.is_long_poll,
            key: if target.is_some() { Some(0) } else { plan.as_ref().and_then(|plan| plan.key) },
        };
        Ok(Either::Right(match plan {
            None => async move { call.run(request).await }.boxed(),
            Some(plan) => {
                async move { Call { endpoints: plan.endpoints(), ..call }.run(request).await }.boxed()
            }
        }))
    }
}
