//! The rules of waiting, in paused time.

use super::*;
use futures_util::FutureExt as _;
use p2p_auth::{
    auth::PolicyState,
    revocation::Revocations,
    token::{Signers, Verifier},
};
use p2p_config::Config;
use p2p_core::{
    Principal,
    backlog::OVERLOADED_AFTER,
    policy::{Policy, Route},
};
use p2p_runtime::telemetry::Metrics;
use std::pin::{Pin, pin};
use tokio::{task::JoinHandle, time::advance};

const MILLISECOND: Duration = Duration::from_millis(1);
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);

fn line() -> LineId {
    LineId { service: "shop.Orders".to_owned(), subsets: Vec::new(), target: None }
}

fn name(text: &str) -> ServiceName {
    ServiceName::or_pattern(text).unwrap()
}

fn node(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// Lets a call at `position` wait for its turn, after the provider `w` has been too busy for it.
async fn refused(lines: &Arc<Lines>, position: Position) -> JoinHandle<()> {
    let lines = lines.clone();
    let call = tokio::spawn(async move { lines.await_turn(&line(), position, Some(&node("w"))).await });
    tokio::task::yield_now().await;
    call
}

/// Positions in the order of their arrival, which was long enough ago for the longest pause of the timer.
async fn arrivals<const N: usize>(lines: &Lines) -> [Position; N] {
    let positions = std::array::from_fn(|_| lines.position(Instant::now()));
    advance(Duration::from_secs(1)).await;
    positions
}

/// Which of the `calls` have been released, without any time passing.
async fn released(calls: &[JoinHandle<()>]) -> Vec<bool> {
    tokio::task::yield_now().await;
    calls.iter().map(JoinHandle::is_finished).collect()
}

#[tokio::test(start_paused = true)]
async fn each_call_that_ends_releases_the_next_in_the_order_of_arrival() {
    let lines = Lines::new();
    let [first, second, third] = arrivals(&lines).await;
    let calls = [refused(&lines, second).await, refused(&lines, third).await, refused(&lines, first).await];
    lines.note_end(&name("shop.Stock"));
    assert_eq!(released(&calls).await, [false, false, false]);
    lines.note_end(&name("shop.Orders"));
    assert_eq!(released(&calls).await, [false, false, true]);
    lines.note_end(&name("shop.*"));
    assert_eq!(released(&calls).await, [true, false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_stays_behind_a_call_that_is_refused_again() {
    let lines = Lines::new();
    let [first, newcomer] = arrivals(&lines).await;
    let call = refused(&lines, first).await;
    lines.note_end(&name("shop.Orders"));
    call.await.unwrap();
    assert!(lines.exists(line));
    let calls = [refused(&lines, newcomer).await, refused(&lines, first).await];
    lines.note_end(&name("shop.Orders"));
    assert_eq!(released(&calls).await, [false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_gives_up_passes_its_turn_on() {
    let lines = Lines::new();
    let [first, second] = arrivals(&lines).await;
    let cancelled = refused(&lines, first).await;
    let calls = [refused(&lines, second).await];
    cancelled.abort();
    assert!(cancelled.await.is_err());
    lines.note_end(&name("shop.Orders"));
    assert_eq!(released(&calls).await, [true]);
}

#[tokio::test(start_paused = true)]
async fn the_timer_finds_a_place_that_another_node_has_freed_within_milliseconds() {
    let lines = Lines::new();
    let began = Instant::now();
    refused(&lines, lines.position(began)).await.await.unwrap();
    assert!(began.elapsed() <= 3 * MILLISECOND, "{:?}", began.elapsed());
    sleep(4 * MILLISECOND).await;
    assert!(!lines.exists(line));
}

#[tokio::test(start_paused = true)]
async fn a_line_is_overloaded_after_a_minute_of_refusals() {
    let lines = Lines::new();
    let began = Instant::now();
    let position = lines.position(began);
    let mut passes = 0;
    while began.elapsed() < OVERLOADED_AFTER {
        assert!(!lines.is_overloaded(&name("shop.Orders"), &node("w")));
        lines.await_turn(&line(), position, Some(&node("w"))).await;
        passes += 1;
    }
    assert!(passes < 700, "{passes} passes");
    assert!(lines.is_overloaded(&name("shop.Orders"), &node("w")));
    assert!(!lines.is_overloaded(&name("shop.Orders"), &node("other")));

    let call = refused(&lines, position).await;
    lines.note_end(&name("shop.Orders"));
    call.await.unwrap();
    assert!(!lines.is_overloaded(&name("shop.Orders"), &node("w")), "it has emptied");
}

/// A node without any instance, which has room for two waiting calls of one client.
struct Entry {
    queue: Queue,
    caller: Caller,
    path: MethodPath,
}

impl Entry {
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
        let config = Config::from_yaml("node_id: entry\ncalls_per_client_max: 4", "test").unwrap();
        queue.limit_by(Arc::new(Limits::new(&config, &metrics)));
        let admin = Principal::Certificate("spiffe://c/admin/ann".parse().unwrap());
        let mut caller = Caller::of(admin, [127, 0, 0, 1].into());
        caller.arrived = Instant::now().into_std();
        Self { queue, caller, path: "shop.Orders/Get".parse().unwrap() }
    }

    fn permit(&self, place: Option<Place>) -> Result<Option<Permit>, Fault> {
        self.queue.permit(self.wanted(), place)
    }

    fn wanted(&self) -> Wanted<'_> {
        Wanted { path: &self.path, protocol: None, caller: &self.caller }
    }

    /// A call that waits for a turn which never comes.
    fn waiting_call(&self) -> Pin<Box<impl Future<Output = Waited>>> {
        let permit = self.permit(None).unwrap().unwrap();
        Box::pin(async move {
            let replay = Replay::of(&mut Request::new(Body::empty()));
            self.queue.hold(self.wanted(), &permit, &replay, &Extensions::new(), std::future::pending()).await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_refuses_a_newcomer_but_no_call_that_has_its_place() {
    let entry = Entry::new();
    let on_its_way = entry.permit(None).unwrap().unwrap().place;
    let _other = entry.permit(None).unwrap().unwrap();
    let refusal = entry.permit(None).err().unwrap();
    assert!(refusal.message.contains("has 2 calls waiting already"), "{refusal}");
    assert!(entry.permit(Some(on_its_way)).unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_call_frees_its_place() {
    let entry = Entry::new();
    let mut calls = vec![entry.waiting_call(), entry.waiting_call()];
    assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
    assert!(entry.permit(None).is_err());
    calls.pop();
    assert!(entry.permit(None).unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_its_queue_timeout_and_no_longer() {
    let entry = Entry::new();
    let began = Instant::now();
    assert!(entry.waiting_call().await.unwrap().is_none());
    assert_eq!(began.elapsed(), QUEUE_TIMEOUT);
    assert!(entry.permit(None).unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_tells_its_waiting_calls_that_nothing_was_sent() {
    let entry = Entry::new();
    let call = pin!(entry.waiting_call());
    entry.queue.close();
    assert!(call.await.unwrap_err().message.ends_with("nothing was sent"));
}
