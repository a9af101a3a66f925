//! Calls that wait at their entry node for an instance: while a provider's node restarts, or for their route's `queue_timeout`.
//!
//! A call waits before its first attempt if no instance is known to serve. News of a stopped server takes a moment to spread,
//! so with `queue_timeout`, a call also waits after attempts that provably reached no server.

use super::{
    RouteSettings,
    dispatch::{Dispatch, Routed},
    steer::Steering,
};
use crate::{
    insight::reason_in,
    limit::{Limits, Slot},
    registry::{Method, Registry},
};
use http::{Request, Response};
use p2p_auth::auth::{Auth, Caller, access_of};
use p2p_core::{MethodPath, NodeId, Protocol};
use p2p_runtime::error::{Fault, Reason, UNPROCESSED};
use p2p_transport::replay::Replay;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::{
    sync::SetOnce,
    time::{Instant, sleep_until},
};
use tonic::body::Body;

/// The pause after attempts that reached no server, although an instance is still listed as serving.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The method once it can be routed, or `None` if the call waits no longer. The fault says that it may not wait, or go on.
type Waited = Result<Option<Arc<Method>>, Fault>;

/// Lets calls wait for an instance.
#[derive(Debug)]
pub(super) struct Queue {
    registry: Arc<Registry>,
    auth: Arc<Auth>,
    steering: Steering,
    /// Without limits, no call waits for its `queue_timeout`.
    limits: OnceLock<Arc<Limits>>,
    closed: SetOnce<()>,
}

/// A call's place in the queue.
struct Place {
    until: Instant,
    _slot: Slot,
}

impl Queue {
    pub(super) fn new(registry: Arc<Registry>, auth: Arc<Auth>, steering: Steering) -> Self {
        Self { registry, auth, steering, limits: OnceLock::new(), closed: SetOnce::new() }
    }

    pub(super) fn limit_by(&self, limits: Arc<Limits>) {
        self.limits.get_or_init(|| limits);
    }

    pub(super) fn close(&self) {
        self.closed.set(()).ok();
    }

    /// Waits for an instance of `method`.
    pub(super) async fn await_provider(&self, method: &Method, caller: &Caller) -> Waited {
        let place = self.enter(&method.info.path, caller, method.protocol())?;
        self.wait(&method.info.path, Some(method.protocol()), caller, place).await
    }

    /// Waits for a method that is in no provider's record yet, if its route has a `queue_timeout`.
    pub(super) async fn await_method(&self, path: &MethodPath, caller: &Caller) -> Waited {
        let Some(place) = self.enter(path, caller, Protocol::Grpc)? else { return Ok(None) };
        self.wait(path, None, caller, Some(place)).await
    }

    /// Waits after attempts that have reached no server. The request is kept in `replay` meanwhile.
    async fn await_retry(&self, method: &Method, caller: &Caller, replay: &Replay) -> Waited {
        let Some(place) = self.enter(&method.info.path, caller, method.protocol())? else { return Ok(None) };
        let Some(_charge) = replay.charge() else { return Ok(None) };
        sleep_until(place.until.min(Instant::now() + RETRY_PAUSE)).await;
        self.wait(&method.info.path, Some(method.protocol()), caller, Some(place)).await
    }

    /// Takes a place for a call of `path`, if some of its `queue_timeout` is left.
    fn enter(&self, path: &MethodPath, caller: &Caller, protocol: Protocol) -> Result<Option<Place>, Fault> {
        let policy = self.auth.cluster_policy();
        let timeout =
            policy.route(access_of(path.as_str()), path.as_str()).and_then(|route| route.queues_for());
        let until = timeout.and_then(|timeout| Instant::from_std(caller.arrived).checked_add(timeout));
        let Some((until, limits)) = until.filter(|until| Instant::now() < *until).zip(self.limits.get())
        else {
            return Ok(None);
        };
        Ok(Some(Place { until, _slot: limits.enter_queue(caller, protocol.carries_connections())? }))
    }

    /// Waits for `path`, which the call was admitted to as a method of `protocol`, and authorizes the call again.
    async fn wait(
        &self,
        path: &MethodPath,
        protocol: Option<Protocol>,
        caller: &Caller,
        place: Option<Place>,
    ) -> Waited {
        let until = place.as_ref().map(|place| place.until);
        let found = tokio::select! {
            biased;
            found = self.registry.await_provider(path, until, |found| self.steering.can_route(found)) => found,
            _ = self.closed.wait(), if until.is_some() => {
                let why = format!("this node is stopping, and no instance has taken the call of {path}; nothing was sent");
                return Err(Fault::new(Reason::NoProvider, why));
            }
        };
        let Some(found) = found.filter(|found| protocol.is_none_or(|it| it == found.protocol())) else {
            return Ok(None);
        };
        // `authorize` counts the call, which it has done before if it allows it.
        if !self.auth.allows(caller, found.access, path.as_str()) {
            self.auth.authorize(caller, found.access, path.as_str(), path.as_str())?;
        }
        Ok(Some(found))
    }

    /// Sends a call again and again while it reaches no server, until its `queue_timeout` has passed.
    pub(super) async fn send(
        &self,
        call: Dispatch<'_>,
        mut route: RouteSettings,
        mut request: Box<Request<Body>>,
    ) -> Routed {
        let replay = Replay::of(&mut request);
        let extensions = request.extensions().clone();
        let mut renewed: Option<Arc<Method>> = None;
        loop {
            let method = renewed.as_deref().unwrap_or(call.method);
            let result = async { Dispatch { method, ..call }.send(&route, None, request)?.await }.await;
            let Some(again) = has_reached_no_server(&result).then(|| replay.again()).flatten() else {
                return result;
            };
            let Some(found) = self.await_retry(method, call.caller, &replay).await? else { return result };
            route = RouteSettings::of(call.router, &found);
            (request, renewed) = (again, Some(found));
            request.extensions_mut().clone_from(&extensions);
        }
    }
}

/// Whether every instance was unreachable, unhealthy or gone, rather than busy. After an attempt that a server may have
/// begun, the retry loop reports that one.
fn has_reached_no_server(result: &Result<(Response<Body>, NodeId), Fault>) -> bool {
    let reason = match result {
        Err(fault) => Some(fault.reason),
        Ok((response, _)) if response.headers().contains_key(UNPROCESSED) => reason_in(response.headers()),
        Ok(_) => None,
    };
    let away = [Reason::NoProvider, Reason::NotProvided, Reason::ProviderUnreachable, Reason::ShuttingDown];
    reason.is_some_and(|reason| away.contains(&reason))
}
