//! Three providers of one service behind a fourth node: what callers notice when a provider is killed, drained, or hangs.

use crate::support::{
    Binary, Certificates, Client, TestNode, error_details, eventually,
    greeter::{HelloRequest, RepeatRequest},
    sample,
};
use p2p_proto::v1::{
    CircuitState, ListServicesRequest, MemberState, ServiceInfo,
    registry_service_client::RegistryServiceClient,
};
use rustix::process::Signal;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::task::JoinHandle;
use tonic::{Request, Status};

const HELLO: &str = "demo.v1.Greeter/SayHello";
const PROVIDERS: [&str; 3] = ["g1", "g2", "g3"];

/// Starts the coordinator `c1`, where calls enter, and three greeters, to all of which `c1` routes.
async fn start(zones: [&str; 3]) -> (Certificates, TestNode, Vec<TestNode>) {
    let certificates = Certificates::new(&["c1:coordinator", "g1:worker", "g2:worker", "g3:worker"]);
    let entry = TestNode::start(Binary::Node, certificates.config("c1").set("zone", "east")).await;
    let seed = entry.address.to_string();
    let mut providers = Vec::new();
    for (name, zone) in PROVIDERS.into_iter().zip(zones) {
        let config = certificates.config(name).set("zone", &format!("\"{zone}\"")).seeds(&[&seed]);
        providers.push(TestNode::start(Binary::Greeter, config).await);
    }
    let client = certificates.observer(&entry).await;
    for provider in PROVIDERS {
        client.awaits_provider(HELLO, provider).await;
    }
    (certificates, entry, providers)
}

/// Continuous calls from several workers.
struct Load {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicU64>,
    workers: Vec<JoinHandle<Vec<Status>>>,
}

impl Load {
    fn start(client: &Client, workers: usize) -> Self {
        let (stop, completed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let worker = |_| {
            let (client, stop, completed) = (client.clone(), stop.clone(), completed.clone());
            tokio::spawn(async move {
                let mut failed = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    match client.hello("load").await {
                        Ok(_) => drop(completed.fetch_add(1, Ordering::Relaxed)),
                        Err(status) => failed.push(status),
                    }
                }
                failed
            })
        };
        let workers = (0..workers).map(worker).collect();
        Self { stop, completed, workers }
    }

    /// Waits until `more` further calls have completed. The time limit is for each step, because a busy machine is slow.
    async fn awaits_responses(&self, more: u64) {
        const STEP: u64 = 250;
        let mut until = self.completed.load(Ordering::Relaxed);
        let end = until + more;
        while until < end {
            until = end.min(until + STEP);
            eventually("calls are answered", async || {
                let completed = self.completed.load(Ordering::Relaxed);
                if completed >= until { Ok(()) } else { Err(format!("{completed} of {until}")) }
            })
            .await;
        }
    }

    async fn failures(self) -> Vec<Status> {
        self.stop.store(true, Ordering::Relaxed);
        let mut failed = Vec::new();
        for worker in self.workers {
            failed.extend(worker.await.expect("no panic"));
        }
        failed
    }
}

async fn served_by(client: &Client) -> String {
    client.hello("x").await.expect("greeted").node
}

async fn greeter(client: &Client) -> ServiceInfo {
    let mut registry = RegistryServiceClient::new(client.channel.clone());
    let response = registry.list_services(ListServicesRequest {}).await.expect("listed");
    response
        .into_inner()
        .services
        .into_iter()
        .find(|service| service.name == "demo.v1.Greeter")
        .expect("known")
}

#[tokio::test(flavor = "multi_thread")]
async fn no_idempotent_call_fails_when_a_provider_is_killed() {
    let (certificates, entry, mut providers) = start(["", "", ""]).await;
    let client = certificates.client(&entry, "admin").await;
    let load = Load::start(&client, 32);
    load.awaits_responses(2_000).await;
    // All providers take part.
    for provider in greeter(&client).await.providers {
        assert_eq!(provider.circuit(), CircuitState::Closed, "{provider:?}");
        assert!(provider.latency_ms.is_some_and(|latency| latency > 0.0), "{provider:?}");
    }
    providers[1].signal(Signal::KILL);
    providers[1].ends().await;
    load.awaits_responses(2_000).await;
    certificates.observer(&entry).await.awaits_state("g2", MemberState::Down).await;
    load.awaits_responses(500).await;
    let failed = load.failures().await;
    assert!(failed.is_empty(), "{} calls failed: {:?}", failed.len(), failed.first());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_fails_when_a_provider_stops_in_order() {
    let (certificates, entry, mut providers) = start(["", "", ""]).await;
    let client = certificates.client(&entry, "admin").await;
    let load = Load::start(&client, 32);
    load.awaits_responses(1_000).await;
    providers[0].signal(Signal::TERM);
    let ended = providers[0].ends().await;
    assert!(ended.success(), "{ended}");
    load.awaits_responses(1_000).await;
    let failed = load.failures().await;
    assert!(failed.is_empty(), "{} calls failed: {:?}", failed.len(), failed.first());
}

#[tokio::test(flavor = "multi_thread")]
async fn providers_of_the_same_zone_serve_until_they_are_gone() {
    let (certificates, entry, mut providers) = start(["west", "east", "east"]).await;
    let client = certificates.client(&entry, "admin").await;
    for _ in 0..60 {
        assert_ne!(served_by(&client).await, "g1");
    }
    for near in &mut providers[1..] {
        near.signal(Signal::KILL);
        near.ends().await;
    }
    for _ in 0..20 {
        assert_eq!(served_by(&client).await, "g1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provider_that_hangs_takes_few_calls_and_loses_none_of_the_others() {
    let (certificates, entry, providers) = start(["", "", ""]).await;
    let client = certificates.client(&entry, "admin").await;
    for _ in 0..30 {
        served_by(&client).await;
    }
    providers[2].signal(Signal::STOP);
    let mut late = 0;
    for _ in 0..100 {
        let mut request = Request::new(HelloRequest { name: "x".to_owned() });
        request.set_timeout(Duration::from_millis(400));
        late += u32::from(client.greeter().say_hello(request).await.is_err());
    }
    // One call times out, which keeps the others away from this provider until membership does.
    assert!(late <= 3, "{late} calls waited in vain");
    providers[2].signal(Signal::CONT);
}

/// Makes calls until `more` further calls are waiting at `provider`, which does not respond. Returns all calls that it
/// made.
async fn calls_until_waiting(
    client: &Client,
    provider: &str,
    more: u32,
    call: impl Fn() -> JoinHandle<Result<(), Status>>,
) -> Vec<JoinHandle<Result<(), Status>>> {
    let waiting = async || {
        let listed = greeter(client).await.providers.into_iter().find(|listed| listed.node_id == provider);
        listed.map_or(0, |listed| listed.in_flight)
    };
    let (mut calls, before) = (Vec::new(), waiting().await);
    eventually("calls to be held", async || {
        calls.extend((0..50).map(|_| call()));
        let waiting = waiting().await;
        if waiting >= before + more { Ok(()) } else { Err(format!("{waiting}, {before} before")) }
    })
    .await;
    calls
}

async fn errors(calls: Vec<JoinHandle<Result<(), Status>>>) -> Vec<Status> {
    let mut errors = Vec::new();
    for call in calls {
        errors.extend(call.await.expect("no panic").err());
    }
    errors
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_may_have_been_processed_is_retried_only_if_its_method_allows_it() {
    let (certificates, entry, mut providers) = start(["", "", ""]).await;
    let client = certificates.client(&entry, "admin").await;
    let load = Load::start(&client, 8);
    load.awaits_responses(200).await;
    assert!(load.failures().await.is_empty());
    providers[1].signal(Signal::STOP);
    let hello = || {
        let client = client.clone();
        tokio::spawn(async move { client.hello("x").await.map(drop) })
    };
    let repeat = || {
        let client = client.clone();
        tokio::spawn(async move {
            let many = RepeatRequest { name: "x".to_owned(), count: 1, pause_ms: 0 };
            client.greeter().repeat(many).await.map(drop)
        })
    };
    let (once, again) = tokio::join!(
        calls_until_waiting(&client, "g2", 1, repeat),
        calls_until_waiting(&client, "g2", 1, hello),
    );
    providers[1].signal(Signal::KILL);
    providers[1].ends().await;
    let (once, again) = (errors(once).await, errors(again).await);
    assert!(again.is_empty(), "{} of the repeatable failed: {:?}", again.len(), again.first());
    for status in &once {
        let info = error_details(status).error_info().expect("ErrorInfo").clone();
        assert_eq!(info.reason, "PROVIDER_LOST", "{status}");
        assert!(status.message().contains("may have been processed"), "{status}");
    }
    let metrics = certificates.observer(&entry).await.metrics().await;
    let retried = sample(&metrics, "p2p_retries_total{reason=\"lost\"}").expect("a sample");
    assert!(retried + once.len() as f64 >= 2.0, "{retried} made again, {} not", once.len());
}
