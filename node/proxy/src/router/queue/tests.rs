//! The rules of waiting, in paused time.

use super::*;
use crate::{
    limit::{CallClass, RateClass},
    registry::testing::host_orders,
};
use futures_util::FutureExt as _;
use p2p_auth::{
    PolicyState,
    revocation::Revocations,
    token::{Signers, Verifier},
};
use p2p_balancer::backlog::{OVERLOADED_AFTER, QueueDepth, TICKET_LIFETIME, TICKETS_MAX};
use p2p_config::Config;
use p2p_policy::{Policy, Route};
use p2p_proto::v1::{ServiceState, StreamingKind};
use p2p_telemetry::Metrics;
use p2p_types::Principal;
use std::pin::{Pin, pin};
use tokio::time::advance;

const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
const GRACE: Duration = Duration::from_secs(10);

fn key() -> WaitQueueKey {
    WaitQueueKey { service: "shop.Orders".to_owned(), subsets: Vec::new(), target: None }
}

fn name(text: &str) -> ServiceName {
    ServiceName::or_pattern(text).unwrap()
}

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_call_beyond_the_oldest_moves_up_when_one_leaves() {
    let (wait_queues, queue_key) = (WaitQueues::new(), key());
    let join = || wait_queues.join(&queue_key, wait_queues.position(Instant::now()), None);
    let mut oldest: Vec<_> = (0..TICKETS_MAX).map(|_| join()).collect();
    let mut next = join();
    assert!(oldest.iter_mut().all(|call| call.await_admission().now_or_never().is_some()));
    assert!(next.await_admission().now_or_never().is_none());
    oldest.pop();
    assert!(next.await_admission().now_or_never().is_some());
    assert!(wait_queues.exists(key));
    drop((oldest, next));
    assert!(!wait_queues.exists(key));
}

#[tokio::test(start_paused = true)]
async fn a_wait_queue_is_overloaded_after_a_minute_of_tickets() {
    let (wait_queues, queue_key) = (WaitQueues::new(), key());
    let began = Instant::now();
    let position = wait_queues.position(began);
    let mut busy_since = None;
    while began.elapsed() <= OVERLOADED_AFTER {
        let call = wait_queues.join(&queue_key, position, busy_since);
        call.record_depth(&node("w"), QueueDepth::Tickets(0));
        assert_eq!(
            wait_queues.is_overloaded(&name("shop.*"), &node("w")),
            began.elapsed() == OVERLOADED_AFTER
        );
        assert!(!wait_queues.is_overloaded(&name("shop.Stock"), &node("w")));
        busy_since = Some(call.busy_since);
        advance(TICKET_LIFETIME).await;
    }
    assert!(!wait_queues.is_overloaded(&name("shop.Orders"), &node("w")), "it has emptied");
}

/// A node without any instance, which has capacity for two waiting calls of one client.
struct EntryNode {
    queue: Queue,
    caller: Caller,
    path: MethodPath,
}

impl EntryNode {
    fn new() -> Self {
        let metrics = Metrics::default();
        let registry = Arc::new(Registry::new(node("entry"), &metrics));
        let verifier = Verifier::new(Signers::default(), Box::new(|_| None), &metrics);
        let auth = Arc::new(Auth::new(Arc::new(verifier), Revocations::new(&metrics), &metrics));
        let mut policy = Policy::default();
        policy
            .routes
            .push(&"*".parse().unwrap(), Route { queue_timeout: Some(QUEUE_TIMEOUT), ..Route::default() });
        let own_id = "spiffe://c/worker/entry".parse().unwrap();
        auth.set_cluster_policy(PolicyState::Active { policy: Arc::new(policy), node: own_id });
        let queue = Queue::new(registry.clone(), auth.clone(), Steering::new(registry, auth));
        let config =
            Config::from_yaml("node_id: entry\ncalls_max: 8\ncalls_per_client_max: 2", "test").unwrap();
        queue.limit_by(Arc::new(Limits::new(&config, &metrics)));
        let admin = Principal::Certificate("spiffe://c/admin/ann".parse().unwrap());
        let mut caller = Caller::of(admin, [127, 0, 0, 1].into());
        caller.arrived = Instant::now().into_std();
        Self { queue, caller, path: "shop.Orders/Get".parse().unwrap() }
    }

    fn permit(&self, permit: Option<QueuePermit>) -> Result<Option<TimedPermit>, Fault> {
        self.queue.permit(self.call_info(), permit)
    }

    fn call_info(&self) -> CallInfo<'_> {
        CallInfo { path: &self.path, protocol: None, caller: &self.caller }
    }

    /// A call that never becomes ready for its next dispatch.
    fn waiting_call(&self) -> Pin<Box<impl Future<Output = WaitResult>>> {
        let permit = self.permit(None).unwrap().unwrap();
        Box::pin(async move {
            let replay = Replay::of(&mut Request::new(Body::empty()));
            self.queue
                .wait(self.call_info(), &permit, &replay, &Extensions::new(), std::future::pending())
                .await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_refuses_only_calls_without_a_permit() {
    let entry = EntryNode::new();
    let on_its_way = entry.permit(None).unwrap().unwrap().permit;
    let _other = entry.permit(None).unwrap().unwrap();
    let refusal = entry.permit(None).err().unwrap();
    assert!(refusal.message.contains("has 2 calls waiting already"), "{refusal}");
    assert!(entry.permit(Some(on_its_way)).unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_frees_its_permit() {
    let entry = EntryNode::new();
    let mut calls = vec![entry.waiting_call(), entry.waiting_call()];
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    assert!(entry.permit(None).is_err());
    calls.pop();
    assert!(entry.permit(None).unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_its_queue_timeout_and_no_longer() {
    let entry = EntryNode::new();
    let began = Instant::now();
    assert!(entry.waiting_call().await.unwrap().is_none());
    assert_eq!(began.elapsed(), QUEUE_TIMEOUT);
    assert!(entry.permit(None).unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_wait_for_capacity_after_the_grace() {
    let (entry, began) = (EntryNode::new(), Instant::now());
    let call = pin!(entry.waiting_call());
    advance(GRACE / 2).await;
    entry.queue.close(GRACE);
    assert!(call.await.unwrap_err().message.ends_with("nothing was sent"));
    assert_eq!(began.elapsed(), GRACE);
}

#[tokio::test(start_paused = true)]
async fn a_stop_ends_a_wait_for_an_absent_instance_at_once() {
    let (entry, began) = (EntryNode::new(), Instant::now());
    host_orders(&entry.queue.registry, StreamingKind::Unary, ServiceState::NotServing);
    entry.queue.close(GRACE);
    let waited = entry.queue.await_instance(entry.call_info(), &mut Request::new(Body::empty())).await;
    assert!(waited.unwrap_err().message.ends_with("nothing was sent"));
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_call_stays_in_the_queue_while_its_client_uses_half_of_its_limit() {
    let entry = EntryNode::new();
    host_orders(&entry.queue.registry, StreamingKind::Unary, ServiceState::Serving);
    let limits = entry.queue.limits.get().unwrap();
    let enter = || limits.enter(CallClass::Client, RateClass::Grpc, &entry.caller).unwrap();
    let (_running, _own) = (enter(), enter());
    let refusal = entry.waiting_call().await.unwrap_err();
    assert!(refusal.message.contains("half of calls_per_client_max"), "{refusal}");
}
