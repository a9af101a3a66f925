//! Calls that wait at their entry node for an instance: while a provider's node restarts, or for their route's `queue_timeout`.
//!
//! | a call waits | in | until |
//! |---|---|---|
//! | before its first attempt, if no instance is known to serve | [`Queue::await_instance`] | one serves |
//! | after attempts that provably reached no server, since news of a stopped server takes a moment | [`Queue::send`] | the same |
//! | for capacity, if every instance is busy | [`Queue::send`] | a provider reserves a slot |
//!
//! After each wait, the call is authorized and dispatched again. `wait_reason` says why a dispatch has reached no server, and
//! every wait runs in [`Queue::wait`]. A call keeps its [`QueuePermit`] from its first wait until a server responds. It leaves a
//! wait only while its client has fewer calls running than half of `calls_per_client_max`.
//!
//! A wait for capacity has four steps:
//!
//! | file | step |
//! |---|---|
//! | `wait_queues` | the entry node orders the calls that wait for the same instances by their arrival |
//! | `ticket` | each of the oldest calls sends a provider a ticket, which requests the next free slot there |
//! | `provider` | the provider gives each slot that becomes free to the oldest ticket |
//! | `reservations` | the provider reserves that slot until the call arrives |

mod provider;
mod reservations;
#[cfg(test)]
mod tests;
mod ticket;
mod wait_queues;
mod wait_reason;

pub use wait_reason::TICKETS;
pub(super) use wait_reason::{QUEUED, QueueContext};

use super::{
    RouteSettings,
    dispatch::{Dispatch, RoutingResult},
    steer::Steering,
};
use crate::{
    insight::TrackedCall,
    limit::{Limits, Slot, WaitingGuard},
    registry::{Method, Registry},
    upstream::CallSlot,
};
use http::{Extensions, HeaderMap, Request};
use p2p_auth::{Auth, Caller, access_of};
use p2p_balancer::backlog::Position;
use p2p_transport::{
    error::{Fault, Reason},
    replay::Replay,
    tcp::{ClientWatch, SilentEnd},
};
use p2p_types::{MethodPath, MonotonicTime, NodeId, Protocol, ServiceName};
use reservations::Reservations;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use ticket::ReservedSlot;
use tokio::{
    sync::SetOnce,
    time::{Instant, sleep, timeout_at},
};
use tonic::body::Body;
use wait_queues::{WaitQueueKey, WaitQueues};
use wait_reason::WaitReason;

/// The delay after attempts that reached no server, although an instance is still listed as serving.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The value of [`QUEUED`] for a call that has waited, but has no reserved slot.
const NO_RESERVATION: u64 = 1;

const STOPPING: &str = "this node is stopping";

/// The method once it can be routed, or `None` if the call waits no longer. A fault means that the call may not wait, or may not
/// go on after its wait.
type WaitResult = Result<Option<Arc<Method>>, Fault>;

/// Lets calls wait for an instance.
#[derive(Debug)]
pub(super) struct Queue {
    registry: Arc<Registry>,
    auth: Arc<Auth>,
    steering: Steering,
    wait_queues: WaitQueues,
    reservations: Arc<Reservations>,
    /// Without limits, no call waits for its `queue_timeout`.
    limits: OnceLock<Arc<Limits>>,
    /// Set to `shutdown_grace` when this node stops accepting calls. That ends all tickets, and all waits except for capacity.
    closed: SetOnce<Duration>,
}

/// What the queue needs to know of a call.
#[derive(Clone, Copy)]
pub(super) struct CallInfo<'a> {
    pub(super) path: &'a MethodPath,
    /// The protocol under which the call was admitted; `None` if no provider has listed its method yet.
    pub(super) protocol: Option<Protocol>,
    pub(super) caller: &'a Caller,
}

impl<'a> CallInfo<'a> {
    pub(super) fn of(method: &'a Method, caller: &'a Caller) -> Self {
        Self { path: &method.info.path, protocol: Some(method.protocol()), caller }
    }

    fn is_tcp(self) -> bool {
        self.protocol.is_some_and(|protocol| protocol.carries_connections())
    }
}

/// Learns that a call has to wait for an instance. Put it into the extensions of the request, as `Arc<dyn WaitObserver>`.
pub trait WaitObserver: Send + Sync {
    /// Called at the start of each wait.
    fn call_waits(&self);
}

/// One unit of the limit on waiting calls. As an extension of the request, it passes from one wait of its call to the next.
#[derive(Clone)]
struct QueuePermit(Arc<Slot>);

/// A permit, with the time at which the `queue_timeout` of its call ends.
struct TimedPermit {
    until: Instant,
    permit: QueuePermit,
}

/// A dispatch that has reached no server.
struct BlockedDispatch {
    wait_reason: WaitReason,
    /// What the caller gets if the call waits no longer.
    result: RoutingResult,
}

/// A call that waits between two dispatches.
struct QueuedCall<'a> {
    call: Dispatch<'a>,
    key: WaitQueueKey,
    position: Position,
    /// Since when its wait queue has not been empty, while it waits for capacity.
    busy_since: Option<MonotonicTime>,
    /// `None` before its first wait.
    permit: Option<QueuePermit>,
    /// The source of the request for each dispatch.
    replay: Replay,
    /// The extensions of the request, of which each dispatch gets a copy.
    extensions: Extensions,
}

impl Queue {
    pub(super) fn new(registry: Arc<Registry>, auth: Arc<Auth>, steering: Steering) -> Self {
        Self {
            registry,
            auth,
            steering,
            wait_queues: WaitQueues::new(),
            reservations: Arc::default(),
            limits: OnceLock::new(),
            closed: SetOnce::new(),
        }
    }

    pub(super) fn limit_by(&self, limits: Arc<Limits>) {
        self.limits.get_or_init(|| limits);
    }

    pub(super) fn close(&self, grace: Duration) {
        self.closed.set(grace).ok();
    }

    /// Takes the slot that this node has reserved for the call of `caller` with these `headers`, if there is such a slot.
    pub(super) fn redeem(&self, headers: &HeaderMap, caller: &Caller) -> Option<CallSlot> {
        self.reservations.redeem(headers, caller.forwarded_by.as_ref().unwrap_or(self.registry.node()))
    }

    /// Whether calls of the service or pattern `name` have waited too long for capacity at `node`.
    pub(super) fn is_overloaded(&self, name: &ServiceName, node: &NodeId) -> bool {
        self.wait_queues.is_overloaded(name, node)
    }

    /// Waits before the first attempt of `request`. Only a `queue_timeout` lets the call of an unlisted method wait.
    pub(super) async fn await_instance(
        &self,
        call_info: CallInfo<'_>,
        request: &mut Request<Body>,
    ) -> WaitResult {
        let earlier_permit = request.extensions_mut().remove::<QueuePermit>();
        let Some(permit) = self.permit(call_info, earlier_permit)? else {
            if call_info.protocol.is_none() {
                return Ok(None);
            }
            // Without a permit, the call of a listed method still waits for a node that may be restarting.
            notify_observer(request.extensions());
            return self.await_and_reauthorize(call_info, None).await;
        };
        let replay = Replay::of(request);
        // Before its first dispatch, a call is in no wait queue, and waits only for an instance.
        let ready_at_once = async {};
        let current_method =
            self.wait(call_info, &permit, &replay, request.extensions(), ready_at_once).await?;
        if current_method.is_some() {
            request.extensions_mut().insert(permit.permit);
        }
        Ok(current_method)
    }

    /// Sends a call again and again while it reaches no server, until its `queue_timeout` has passed.
    pub(super) async fn send(
        &self,
        call: Dispatch<'_>,
        route: RouteSettings,
        target: Option<NodeId>,
        mut request: Box<Request<Body>>,
    ) -> RoutingResult {
        let permit = request.extensions_mut().remove::<QueuePermit>();
        let replay = Replay::for_queue(&mut request);
        let extensions = request.extensions().clone();
        let find_key = || self.wait_queue_key(call.method, target.as_ref());
        let mut blocked = None;
        // A call that has not waited, and has no calls waiting before it, is dispatched at once. Any other call is likely to be
        // refused. It is treated as waiting from the start, so that more of its request is buffered.
        if permit.is_none() && !self.wait_queues.exists(find_key) {
            let queue_context = QueueContext::default();
            let first = Dispatch { queue_context: Some(&queue_context), ..call };
            let result = async { first.send(&route, target.as_ref(), request)?.await }.await;
            let Some(wait_reason) = WaitReason::of(&result, &queue_context) else { return result };
            blocked = Some(BlockedDispatch { wait_reason, result });
        }
        let position = self.wait_queues.position(Instant::from_std(call.caller.arrived));
        let queued =
            QueuedCall { call, key: find_key(), position, busy_since: None, permit, replay, extensions };
        // Boxed, so that the future of a call that need not wait stays small.
        Box::pin(self.wait_and_dispatch(queued, blocked)).await
    }

    /// Waits and dispatches in a loop. `blocked` is the previous dispatch, if there was one.
    async fn wait_and_dispatch(
        &self,
        mut queued: QueuedCall<'_>,
        mut blocked: Option<BlockedDispatch>,
    ) -> RoutingResult {
        loop {
            let Some(request) = queued.replay.rewind() else {
                return blocked.expect("a request is whole until it is sent").result;
            };
            let wait_reason = blocked.as_ref().map(|blocked| blocked.wait_reason.clone());
            let mut reserved = None;
            let current_method = self.await_next_dispatch(&mut queued, wait_reason, &mut reserved).await?;
            // A call that waits no longer ends with the result of its last dispatch. A call that was never dispatched still gets
            // one dispatch.
            if current_method.is_none()
                && let Some(blocked) = blocked
            {
                return self.final_result(queued.call.method, blocked);
            }
            let (result, wait_reason) = self.dispatch_again(&queued, current_method, reserved, request).await;
            let Some(wait_reason) = wait_reason else { return result };
            blocked = Some(BlockedDispatch { wait_reason, result });
        }
    }

    /// What a call of `method` gets when it waits no longer: the result of its last dispatch, unless the busy instances are gone
    /// by now.
    fn final_result(&self, method: &Method, blocked: BlockedDispatch) -> RoutingResult {
        let has_instance =
            self.current_method(method).is_some_and(|current| self.steering.can_route(&current));
        if blocked.wait_reason != WaitReason::Unavailable && !has_instance {
            return Err(self.registry.no_provider(&method.info.path));
        }
        blocked.result
    }

    /// Waits until the call may be dispatched. `wait_reason` is `None` before its first dispatch. Sets `reserved` if the call
    /// gets a slot.
    async fn await_next_dispatch(
        &self,
        queued: &mut QueuedCall<'_>,
        wait_reason: Option<WaitReason>,
        reserved: &mut Option<ReservedSlot>,
    ) -> WaitResult {
        if wait_reason == Some(WaitReason::Unavailable) && !self.may_await_return(queued) {
            return Ok(None);
        }
        let call_info = CallInfo::of(queued.call.method, queued.call.caller);
        let Some(permit) = self.permit(call_info, queued.permit.take())? else { return Ok(None) };
        queued.permit = Some(permit.permit.clone());
        let busy_since = queued.busy_since.take();
        let ready = async {
            match wait_reason {
                Some(WaitReason::Unavailable) => sleep(RETRY_DELAY).await,
                Some(WaitReason::Busy(depths)) => {
                    let queue_entry = self.wait_queues.join(&queued.key, queued.position, busy_since);
                    queued.busy_since = Some(queue_entry.busy_since);
                    for (provider, depth) in depths {
                        queue_entry.record_depth(&provider, depth);
                    }
                    let capacity = self.await_capacity(queued.call, queued.key.target.as_ref(), queue_entry);
                    let client_closes = client_ends(&queued.extensions, SilentEnd::Closed);
                    tokio::select! {
                        biased;
                        // A client that has closed has probably left, but may have closed only its sending side. So its call is
                        // kept: after its next dispatch, it joins the wait queue again, behind all others.
                        () = client_closes, if !queued.position.has_closed => queued.position.has_closed = true,
                        slot = capacity => *reserved = slot,
                    }
                }
                None => {}
            }
        };
        self.wait(call_info, &permit, &queued.replay, &queued.extensions, ready).await
    }

    /// Whether the call may wait for instances that are away. A caller that names a node must learn that the node is away, and a
    /// stopping node would not hear of an instance's return.
    fn may_await_return(&self, queued: &QueuedCall<'_>) -> bool {
        queued.key.target.is_none() && !self.closed.initialized()
    }

    /// Sends a call that has waited to the instances that its method has now. `current_method` is that method, if the wait has
    /// found it. Returns the result, with the reason to wait again if the call has reached no server.
    async fn dispatch_again(
        &self,
        queued: &QueuedCall<'_>,
        current_method: Option<Arc<Method>>,
        reserved: Option<ReservedSlot>,
        mut request: Box<Request<Body>>,
    ) -> (RoutingResult, Option<WaitReason>) {
        let call = queued.call;
        request.extensions_mut().clone_from(&queued.extensions);
        let reservation_id = reserved.as_ref().map_or(NO_RESERVATION, |reserved| reserved.id.get());
        request.headers_mut().insert(QUEUED, reservation_id.into());
        let current = current_method.or_else(|| self.current_method(call.method));
        let method = current.as_deref().unwrap_or(call.method);
        let route = RouteSettings::of(call.router, method);
        let queue_context = QueueContext::new(reserved.as_ref().map(|reserved| reserved.provider.clone()));
        let call = Dispatch { method, queue_context: Some(&queue_context), ..call };
        let result = async { call.send(&route, queued.key.target.as_ref(), request)?.await }.await;
        let wait_reason = WaitReason::of(&result, &queue_context);
        (result, wait_reason)
    }

    /// `method` with the instances that it has now. A call was admitted under its protocol, and must not reach a server of
    /// another.
    fn current_method(&self, method: &Method) -> Option<Arc<Method>> {
        let current = self.registry.find(method.info.path.as_wire())?;
        if current.protocol() == method.protocol() { Some(current) } else { None }
    }

    fn wait_queue_key(&self, method: &Method, target: Option<&NodeId>) -> WaitQueueKey {
        let policy = self.auth.cluster_policy();
        let mut subsets = Vec::new();
        // A caller that names a node has overruled the split.
        if target.is_none()
            && let Some(route) = policy.route(method.access, method.info.path.as_str())
        {
            let weighted = route.split.iter().filter(|subset| subset.weight > 0);
            subsets.extend(weighted.map(|subset| subset.labels.clone()));
        }
        WaitQueueKey { service: method.info.path.service().to_owned(), subsets, target: target.cloned() }
    }

    /// Lets a call wait if some of its `queue_timeout` is left. Takes a new permit, unless the call has a `permit` already.
    fn permit(
        &self,
        call_info: CallInfo<'_>,
        permit: Option<QueuePermit>,
    ) -> Result<Option<TimedPermit>, Fault> {
        let Some(limits) = self.limits.get() else { return Ok(None) };
        let Some(until) = self.end_of_wait(call_info) else { return Ok(None) };
        if until <= Instant::now() {
            return Ok(None);
        }
        if let Some(permit) = permit {
            return Ok(Some(TimedPermit { until, permit }));
        }
        let slot = limits.enter_queue(call_info.caller, call_info.is_tcp())?;
        Ok(Some(TimedPermit { until, permit: QueuePermit(Arc::new(slot)) }))
    }

    /// When the call's `queue_timeout` ends under the current policy; `None` if its route has no such timeout.
    fn end_of_wait(&self, CallInfo { path, caller, .. }: CallInfo<'_>) -> Option<Instant> {
        let policy = self.auth.cluster_policy();
        let timeout = policy.route(access_of(path.as_str()), path.as_str())?.queues_for()?;
        Instant::from_std(caller.arrived).checked_add(timeout)
    }

    /// Waits for `ready`, and then until the call may leave the queue. The wait ends early if the client leaves or this node
    /// stops. The request is read meanwhile, or a close by the client would go unnoticed.
    async fn wait(
        &self,
        call_info: CallInfo<'_>,
        permit: &TimedPermit,
        replay: &Replay,
        extensions: &Extensions,
        ready: impl Future<Output = ()>,
    ) -> WaitResult {
        let QueuePermit(slot) = &permit.permit;
        let mut waiting = slot.count_as_waiting();
        notify_observer(extensions);
        let tracked_call = extensions.get::<Arc<TrackedCall>>();
        if let Some(tracked_call) = tracked_call {
            tracked_call.record_queued();
        }
        let release = async {
            timeout_at(permit.until, ready).await.ok();
            tokio::select! {
                biased;
                result = self.await_release(call_info, permit.until, &mut waiting) => result,
                _ = self.closed.wait() => Err(not_sent_fault(call_info, STOPPING)),
            }
        };
        let cause = tokio::select! {
            biased;
            () = replay.read_ahead() => "the request was cut off",
            () = client_ends(extensions, SilentEnd::Reset) => "the client has reset its connection",
            result = release => return result,
            () = self.grace_ends(call_info) => return Err(not_sent_fault(call_info, STOPPING)),
        };
        if let Some(tracked_call) = tracked_call {
            tracked_call.record_abandoned();
        }
        Err(not_sent_fault(call_info, cause))
    }

    /// Resolves when this node stops, and the call has had `shutdown_grace` since its arrival, as a running call has.
    async fn grace_ends(&self, call_info: CallInfo<'_>) {
        let grace = *self.closed.wait().await;
        // A TCP connection would not outlast the stop. In a restart, the next process takes over its wait.
        if !call_info.is_tcp() {
            sleep(grace.saturating_sub(Instant::from_std(call_info.caller.arrived).elapsed())).await;
        }
    }

    /// Waits until there is an instance, and the call's client has few enough calls running.
    async fn await_release(
        &self,
        call_info: CallInfo<'_>,
        until: Instant,
        waiting: &mut WaitingGuard<'_>,
    ) -> WaitResult {
        loop {
            let current_method = self.await_and_reauthorize(call_info, Some(until)).await?;
            if current_method.is_none() || waiting.try_release() {
                return Ok(current_method);
            }
            if timeout_at(until, waiting.await_fewer_running()).await.is_err() {
                let message = format!(
                    "the call of {} could not leave the queue, since this client uses half of calls_per_client_max; nothing was sent",
                    call_info.path
                );
                return Err(Fault::new(Reason::NoProvider, message));
            }
        }
    }

    /// Waits for an instance, and authorizes the call again. Returns `None` if there is no instance, or if the method has changed
    /// its protocol since the call was admitted.
    async fn await_and_reauthorize(
        &self,
        CallInfo { path, protocol, caller }: CallInfo<'_>,
        until: Option<Instant>,
    ) -> WaitResult {
        let can_route = |method: &Method| self.steering.can_route(method);
        let current_method = self.registry.await_provider(path, until, can_route).await;
        let access = match &current_method {
            Some(method) => method.access,
            None => access_of(path.as_str()),
        };
        // `authorize` counts each decision in the metrics, and this call was counted as allowed when it arrived. So `allows`
        // decides, and `authorize` runs only to record a denial and return its fault.
        if !self.auth.allows(caller, access, path.as_str()) {
            self.auth.authorize(caller, access, path.as_str(), path.as_str())?;
        }
        let Some(method) = current_method else { return Ok(None) };
        if protocol.is_some_and(|admitted| admitted != method.protocol()) {
            return Ok(None);
        }
        Ok(Some(method))
    }
}

fn notify_observer(extensions: &Extensions) {
    if let Some(observer) = extensions.get::<Arc<dyn WaitObserver>>() {
        observer.call_waits();
    }
}

/// The fault of a call whose wait has ended early.
fn not_sent_fault(call_info: CallInfo<'_>, cause: &str) -> Fault {
    let message =
        format!("{cause}, and no instance has taken the call of {}; nothing was sent", call_info.path);
    Fault::new(Reason::NoProvider, message)
}

/// Resolves if the call with these `extensions` is a TCP connection of a listener, and its client closes or resets it, as `end`
/// says.
async fn client_ends(extensions: &Extensions, end: SilentEnd) {
    if let Some(client) = extensions.get::<ClientWatch>()
        && client.silent_end().await == Some(end)
    {
        return;
    }
    std::future::pending().await
}
