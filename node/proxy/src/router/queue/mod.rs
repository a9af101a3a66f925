//! Calls that wait at their entry node for an instance: while a provider's node restarts, or for their route's `queue_timeout`.
//!
//! | a call waits | in | until |
//! |---|---|---|
//! | before its first attempt, if no instance is known to serve | [`Queue::await_instance`] | one serves |
//! | after attempts that provably reached no server, since news of a stopped one takes a moment | [`Queue::send`] | the same |
//! | for busy instances, if it has waited already or others wait ahead of it | [`Queue::send`] | `lines` releases it |
//!
//! `obstacle` tells these cases apart. Each wait runs in [`Queue::hold`], and ends with a new authorization.

mod lines;
mod obstacle;

pub(super) use obstacle::{QUEUED, blame_backlog};

use super::{
    RouteSettings,
    dispatch::{Dispatch, Routed},
    steer::Steering,
};
use crate::{
    insight::Trail,
    limit::{Limits, Slot},
    registry::{Method, Registry},
};
use http::{Extensions, HeaderValue, Request};
use http_body_util::BodyExt as _;
use lines::{LineId, Lines, Served};
use obstacle::Obstacle;
use p2p_auth::auth::{Auth, Caller, access_of};
use p2p_core::{MethodPath, NodeId, Protocol};
use p2p_runtime::error::{Fault, Reason};
use p2p_transport::replay::Replay;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::{
    sync::SetOnce,
    time::{Instant, sleep, timeout_at},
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
    lines: Arc<Lines>,
    /// Without limits, no call waits for its `queue_timeout`.
    limits: OnceLock<Arc<Limits>>,
    closed: SetOnce<()>,
}

/// What a call waits for.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) path: &'a MethodPath,
    /// The protocol under which the call was admitted; `None` if no provider has listed its method yet.
    pub(super) protocol: Option<Protocol>,
    pub(super) caller: &'a Caller,
}

impl<'a> Wanted<'a> {
    pub(super) fn of(method: &'a Method, caller: &'a Caller) -> Self {
        Self { path: &method.info.path, protocol: Some(method.protocol()), caller }
    }
}

/// A call's right to wait.
struct Permit {
    until: Instant,
    _slot: Slot,
}

/// Extension of a request that has waited before its first attempt.
#[derive(Clone, Copy)]
struct HasWaited;

impl Queue {
    pub(super) fn new(registry: Arc<Registry>, auth: Arc<Auth>, steering: Steering) -> Self {
        Self {
            registry,
            auth,
            steering,
            lines: Arc::default(),
            limits: OnceLock::new(),
            closed: SetOnce::new(),
        }
    }

    pub(super) fn limit_by(&self, limits: Arc<Limits>) {
        self.limits.get_or_init(|| limits);
    }

    pub(super) fn close(&self) {
        self.closed.set(()).ok();
    }

    /// Waits before the first attempt of `request`. Only a `queue_timeout` lets the call of an unlisted method wait.
    pub(super) async fn await_instance(&self, wanted: Wanted<'_>, request: &mut Request<Body>) -> Waited {
        let Some(permit) = self.enter(wanted)? else {
            return if wanted.protocol.is_some() { self.find(wanted, None).await } else { Ok(None) };
        };
        let replay = Replay::of(request);
        let found = self.hold(wanted, permit, &replay, request.extensions(), async {}).await?;
        if found.is_some() {
            request.extensions_mut().insert(HasWaited);
        }
        Ok(found)
    }

    /// Sends a call again and again while it reaches no server, until its `queue_timeout` has passed.
    pub(super) async fn send(
        &self,
        call: Dispatch<'_>,
        route: RouteSettings,
        target: Option<NodeId>,
        mut request: Box<Request<Body>>,
    ) -> Routed {
        let replay = Replay::for_queue(&mut request);
        let extensions = request.extensions().clone();
        let line = || self.line_of(call.method, target.as_ref());
        let mut refused = None;
        if extensions.get::<HasWaited>().is_none() && !self.lines.has_waiting(line) {
            let result = async { call.send(&route, target.as_ref(), request)?.await }.await;
            // Without a backlog, a busy instance sheds its load.
            let waits = |obstacle: &Obstacle| *obstacle != Obstacle::Busy || self.lines.has_waiting(line);
            let Some(obstacle) = Obstacle::of(&result).filter(waits) else { return result };
            refused = Some((obstacle, result));
        }
        // Boxed, so that the future of a call that need not wait stays small.
        Box::pin(self.send_in_turn(call, line(), replay, extensions, refused)).await
    }

    /// Waits before each further pass. `refused` is the result of the last one.
    async fn send_in_turn(
        &self,
        call: Dispatch<'_>,
        line: LineId,
        replay: Replay,
        extensions: Extensions,
        mut refused: Option<(Obstacle, Routed)>,
    ) -> Routed {
        let wanted = Wanted::of(call.method, call.caller);
        loop {
            let obstacle = refused.as_ref().map(|(obstacle, _)| *obstacle);
            let is_away = obstacle == Some(Obstacle::Away);
            // A caller that names a node must learn that it is away.
            let request = replay.again().filter(|_| !(is_away && line.target.is_some()));
            let mut found = None;
            if request.is_some()
                && let Some(permit) = self.enter(wanted)?
            {
                let turn = async {
                    match is_away {
                        true => sleep(RETRY_PAUSE).await,
                        false => self.lines.await_turn(&line, call.caller.arrived, obstacle.is_some()).await,
                    }
                };
                found = self.hold(wanted, permit, &replay, &extensions, turn).await?;
            }
            if let Some((_, result)) = refused.filter(|_| found.is_none()) {
                return result;
            }
            let mut request = request.expect("a request is whole until it is sent");
            request.extensions_mut().clone_from(&extensions);
            request.headers_mut().insert(QUEUED, HeaderValue::from_static("1"));
            let current = found.or_else(|| self.registry.find(wanted.path.as_wire()));
            let method =
                current.as_deref().filter(|it| Some(it.protocol()) == wanted.protocol).unwrap_or(call.method);
            let route = RouteSettings::of(call.router, method);
            let pass = Dispatch { method, ..call };
            let result = async { pass.send(&route, line.target.as_ref(), request)?.await }.await;
            let Some(obstacle) = Obstacle::of(&result) else { return self.release_after(result, line) };
            refused = Some((obstacle, result));
        }
    }

    /// Lets the end of a call release the next one in its `line`.
    fn release_after(&self, result: Routed, line: LineId) -> Routed {
        let served = Served(self.lines.clone(), line);
        let (response, node) = result?;
        let hold = move |error: tonic::Status| {
            let _held = &served;
            error
        };
        Ok((response.map(|body| Body::new(body.map_err(hold))), node))
    }

    fn line_of(&self, method: &Method, target: Option<&NodeId>) -> LineId {
        let policy = self.auth.cluster_policy();
        let route = policy.route(method.access, method.info.path.as_str()).filter(|_| target.is_none());
        let weighted = route.into_iter().flat_map(|route| &route.split).filter(|subset| subset.weight > 0);
        LineId {
            service: method.info.path.service().to_owned(),
            subsets: weighted.map(|subset| subset.labels.clone()).collect(),
            target: target.cloned(),
        }
    }

    /// Counts a call as waiting, if some of its `queue_timeout` is left.
    fn enter(&self, Wanted { path, protocol, caller }: Wanted<'_>) -> Result<Option<Permit>, Fault> {
        let policy = self.auth.cluster_policy();
        let timeout =
            policy.route(access_of(path.as_str()), path.as_str()).and_then(|route| route.queues_for());
        let until = timeout.and_then(|timeout| Instant::from_std(caller.arrived).checked_add(timeout));
        let Some((until, limits)) = until.filter(|until| Instant::now() < *until).zip(self.limits.get())
        else {
            return Ok(None);
        };
        let is_tcp = protocol.is_some_and(|protocol| protocol.carries_connections());
        Ok(Some(Permit { until, _slot: limits.enter_queue(caller, is_tcp)? }))
    }

    /// Waits for `turn`, and then for an instance. The request is read meanwhile, or its client's close would go unnoticed.
    async fn hold(
        &self,
        wanted: Wanted<'_>,
        permit: Permit,
        replay: &Replay,
        extensions: &Extensions,
        turn: impl Future<Output = ()>,
    ) -> Waited {
        let trail = extensions.get::<Arc<Trail>>();
        trail.inspect(|trail| trail.note_queued());
        let found = async {
            timeout_at(permit.until, turn).await.ok();
            self.find(wanted, Some(permit.until)).await
        };
        let why = tokio::select! {
            biased;
            () = replay.read_ahead() => {
                trail.inspect(|trail| trail.note_abandoned());
                "the request was cut off"
            }
            found = found => return found,
            _ = self.closed.wait() => "this node is stopping",
        };
        let why = format!("{why}, and no instance has taken the call of {}; nothing was sent", wanted.path);
        Err(Fault::new(Reason::NoProvider, why))
    }

    /// Waits for an instance, and authorizes the call again.
    async fn find(&self, Wanted { path, protocol, caller }: Wanted<'_>, until: Option<Instant>) -> Waited {
        let found = self.registry.await_provider(path, until, |found| self.steering.can_route(found)).await;
        // `authorize` counts the call, which it has done before if it allows it.
        let access = found.as_ref().map_or_else(|| access_of(path.as_str()), |found| found.access);
        if !self.auth.allows(caller, access, path.as_str()) {
            self.auth.authorize(caller, access, path.as_str(), path.as_str())?;
        }
        Ok(found.filter(|found| protocol.is_none_or(|it| it == found.protocol())))
    }
}
