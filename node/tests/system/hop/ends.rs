//! Calls that end without a normal response, and calls that outlast what carries them.

use super::{
    Pair, Provider, Way, both_ways,
    responses::{connection, raw},
};
use crate::support::{Client, TIMEOUT, error_details, eventually, greeter::RepeatRequest, in_days, sample};
use p2p_identity::Validity;
use p2p_proto::v1::{
    CircuitState, EvictRequest, ListServicesRequest, cluster_service_client::ClusterServiceClient,
    registry_service_client::RegistryServiceClient,
};
use rustix::process::Signal;
use std::{
    assert_matches,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::task::JoinHandle;
use tonic::{Code, Status};
use tower::ServiceExt as _;

both_ways!(
    a_caller_that_turns_away_ends_its_call_at_the_provider,
    a_deadline_ends_the_call_on_both_sides,
    a_provider_is_retried_after_the_delay_that_it_names,
    the_errors_of_a_sole_provider_pass_and_do_not_eject_it,
    calls_at_a_provider_that_dies_fail_with_the_reason,
    a_provider_that_drains_fails_no_call,
    certificates_are_replaced_under_running_calls,
    an_evicted_provider_is_cut_off,
    more_calls_than_any_cap_all_get_a_response,
    streams_that_stay_open_hold_up_no_other_call,
);

impl Pair {
    /// Makes `calls` calls that wait at the provider.
    async fn waiting(&self, calls: usize) -> Vec<JoinHandle<Result<(), Status>>> {
        let call = |_| {
            let client = self.client.clone();
            tokio::spawn(async move { client.hello("wait").await.map(drop) })
        };
        let calls: Vec<_> = (0..calls).map(call).collect();
        self.p1.service.awaits_waiting(calls.len()).await;
        calls
    }
}

/// A streaming call that waits at the provider. Such calls never use the peer stream.
fn stream(client: &Client) -> JoinHandle<Result<(), Status>> {
    let mut greeter = client.greeter();
    let request = RepeatRequest { name: "wait".to_owned(), count: 1, pause_ms: 0 };
    tokio::spawn(async move { greeter.repeat(request).await.map(drop) })
}

async fn ended(call: JoinHandle<Result<(), Status>>) -> Result<(), Status> {
    tokio::time::timeout(TIMEOUT, call).await.expect("in time").expect("no panic")
}

/// Asserts that the call failed because its provider was lost.
fn assert_lost(status: &Status) {
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    let info = error_details(status).error_info().expect("ErrorInfo").clone();
    assert_eq!(info.reason, "PROVIDER_LOST", "{status}");
}

async fn a_caller_that_turns_away_ends_its_call_at_the_provider(way: Way) {
    let pair = Pair::start(way).await;
    let calls = pair.waiting(3).await;
    for call in &calls {
        call.abort();
    }
    pair.p1.service.awaits_given_up(3).await;
    // The same after the response has started.
    let connection = connection(&pair).await;
    let response = connection.channel().oneshot(raw("size:70000000")).await.expect("an answer");
    drop(response);
    let provider = pair.certificates.client(&pair.c1, "admin").await;
    provider
        .awaits_sample("p2p_requests_total{method=\"demo.v1.Greeter/SayHello\",code=\"CANCELLED\"}", 4.0)
        .await;
    pair.client.hello("you").await.expect("others go on");
    pair.went_its_way().await;
}

async fn a_deadline_ends_the_call_on_both_sides(way: Way) {
    let pair = Pair::start(way).await;
    let connection = connection(&pair).await;
    let mut request = raw("wait");
    request.headers_mut().insert("grpc-timeout", "300m".parse().expect("a value"));
    let response = tokio::time::timeout(TIMEOUT, connection.channel().oneshot(request)).await;
    let response = response.expect("in time").expect("an answer");
    assert_eq!(response.headers()["grpc-status"], "4", "{response:?}");
    pair.p1.service.awaits_given_up(1).await;
    pair.went_its_way().await;
}

async fn a_provider_is_retried_after_the_delay_that_it_names(way: Way) {
    let pair = Pair::start(way).await;
    let since = Instant::now();
    let reply = pair.client.hello("later").await.expect("answered in the end");
    assert_eq!(reply.message, "asked 1 times before");
    assert!(since.elapsed() >= Duration::from_millis(300), "{:?}", since.elapsed());
    pair.client.awaits_sample("p2p_retries_total{reason=\"pushback\"}", 1.0).await;
    pair.went_its_way().await;
}

async fn the_errors_of_a_sole_provider_pass_and_do_not_eject_it(way: Way) {
    let pair = Pair::start(way).await;
    let circuit = async || {
        let mut registry = RegistryServiceClient::new(pair.client.channel.clone());
        let services = registry.list_services(ListServicesRequest {}).await.expect("listed").into_inner();
        services.services[0].providers[0].circuit()
    };
    let closed = "p2p_circuits{state=\"closed\"}";
    assert_eq!(circuit().await, CircuitState::Closed);
    for _ in 0..5 {
        let status = pair.client.hello("unavailable").await.expect_err("as told");
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "as told"));
    }
    assert_eq!(circuit().await, CircuitState::Closed, "nothing shows that another would do better");
    let metrics = pair.client.metrics().await;
    assert_eq!(sample(&metrics, closed), Some(1.0));
    assert_eq!(sample(&metrics, "p2p_provider_ejections_total"), Some(0.0));
    pair.client.hello("you").await.expect("greeted");
    pair.went_its_way().await;
}

async fn calls_at_a_provider_that_dies_fail_with_the_reason(way: Way) {
    let mut pair = Pair::start(way).await;
    let calls = pair.waiting(3).await;
    let connection = connection(&pair).await;
    // More than the largest windows of both hops hold, or all of it might have left the provider.
    let response = connection.channel().oneshot(raw("size:70000000")).await.expect("an answer");
    pair.p1.kill();
    for call in calls {
        assert_lost(&ended(call).await.expect_err("lost"));
    }
    // A call whose response had started gets the error in its trailers.
    let read = http_body_util::BodyExt::collect(response.into_body());
    let read = tokio::time::timeout(TIMEOUT, read).await.expect("in time").expect("in order");
    assert_eq!(read.trailers().expect("trailers")["grpc-status"], "14");
    let status = pair.client.hello("you").await.expect_err("nobody is left");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    pair.went_its_way().await;
}

async fn a_provider_that_drains_fails_no_call(way: Way) {
    let mut pair = Pair::start(way).await;
    let p2 = Provider::start(&pair.certificates, "p2", &pair.c1, way).await;
    pair.client.awaits_provider("demo.v1.Greeter/SayHello", "p2").await;
    // Some of the waiting calls are at each provider.
    let wait = |_| {
        let client = pair.client.clone();
        tokio::spawn(async move { client.hello("wait").await.map(drop) })
    };
    let waiting: Vec<_> = (0..20).map(wait).collect();
    eventually("calls at both", async || {
        let stay = pair.p1.service.waiting_now() + p2.service.waiting_now();
        if stay == 20 && pair.p1.service.waiting_now() > 0 { Ok(()) } else { Err(format!("{stay}")) }
    })
    .await;
    // Meanwhile, there are short calls all the time.
    let (stop, completed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let load: Vec<_> = (0..8)
        .map(|_| {
            let (client, stop, completed) = (pair.client.clone(), stop.clone(), completed.clone());
            tokio::spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    client.hello("you").await?;
                    completed.fetch_add(1, Ordering::SeqCst);
                }
                Ok::<(), Status>(())
            })
        })
        .collect();
    let shutdown = pair.p1.shut_down();
    // Until after the time in which it still accepts calls.
    let provider = pair.certificates.observer(&pair.c1).await;
    provider.awaits_state("p1", p2p_proto::v1::MemberState::Left).await;
    let before = completed.load(Ordering::SeqCst);
    eventually("calls during the drain", async || {
        let since = completed.load(Ordering::SeqCst) - before;
        if since > 200 { Ok(()) } else { Err(format!("{since}")) }
    })
    .await;
    pair.p1.service.let_go(20);
    p2.service.let_go(20);
    for call in waiting {
        ended(call).await.expect("calls in flight are answered");
    }
    tokio::time::timeout(TIMEOUT, shutdown).await.expect("in time").expect("in order");
    stop.store(true, Ordering::SeqCst);
    for calls in load {
        ended(calls).await.expect("no call fails");
    }
    pair.went_its_way().await;
}

async fn certificates_are_replaced_under_running_calls(way: Way) {
    let mut pair = Pair::start(way).await;
    let calls = pair.waiting(4).await;
    let week = || Validity { not_before: in_days(-1), not_after: in_days(7) };
    pair.certificates.issue("p1", "spiffe://test/worker/p1", week());
    let unchanged = pair.p1.node().config();
    pair.p1.node().reload(move || Ok(unchanged)).await.expect("in force");
    pair.certificates.issue("c1", "spiffe://test/coordinator/c1", week());
    pair.c1.signal(Signal::HUP);
    pair.c1.logs("new certificates in force").await;
    // Calls now use another connection, and soon another peer stream.
    pair.awaits_way().await;
    pair.p1.service.let_go(4);
    for call in calls {
        ended(call).await.expect("calls in flight are answered");
    }
    if way == Way::Stream {
        // The old stream is closed, without any fault.
        eventually("the old stream to close", async || {
            let metrics = pair.client.metrics().await;
            match crate::support::sample(&metrics, "p2p_peer_streams") {
                Some(open) if open <= 2.0 => Ok(()),
                open => Err(format!("{open:?} are open")),
            }
        })
        .await;
        let metrics = pair.client.metrics().await;
        let faults: Vec<_> =
            metrics.lines().filter(|line| line.starts_with("p2p_peer_stream_faults_total{")).collect();
        assert!(!faults.is_empty() && faults.iter().all(|line| line.ends_with(" 0")), "{faults:?}");
    }
    pair.went_its_way().await;
}

async fn an_evicted_provider_is_cut_off(way: Way) {
    let pair = Pair::start(way).await;
    let calls = pair.waiting(2).await;
    let request = EvictRequest { node_id: "p1".to_owned(), unknown_too: false };
    ClusterServiceClient::new(pair.client.channel.clone()).evict(request).await.expect("evicted");
    for call in calls {
        assert_lost(&ended(call).await.expect_err("cut off"));
    }
    let status = pair.client.hello("you").await.expect_err("nobody is left");
    // Its methods are removed a moment later.
    assert_matches!(status.code(), Code::Unavailable | Code::Unimplemented, "{status}");
    pair.went_its_way().await;
}

async fn more_calls_than_any_cap_all_get_a_response(way: Way) {
    const CALLS: usize = 1_500;
    let pair = Pair::start(way).await;
    // A client's connection carries at most 1,024 concurrent calls; connections between nodes have no such limit.
    let other = pair.certificates.client(&pair.c1, "admin").await;
    let call = |number: usize| {
        let client = if number.is_multiple_of(2) { pair.client.clone() } else { other.clone() };
        tokio::spawn(async move { client.hello("wait").await.map(drop) })
    };
    // In batches: on a busy machine, one burst keeps the provider silent for so long that the calls are hedged.
    let mut calls = Vec::new();
    while calls.len() < CALLS {
        calls.extend((0..50).map(call));
        pair.p1.service.awaits_waiting(calls.len()).await;
    }
    if way == Way::Stream {
        let excess = "p2p_peer_stream_excess_total{reason=\"calls\"}";
        pair.client.awaits_sample(excess, (CALLS - 1024) as f64).await;
    }
    pair.p1.service.let_go(CALLS);
    for call in calls {
        ended(call).await.expect("answered");
    }
    pair.went_its_way().await;
}

async fn streams_that_stay_open_hold_up_no_other_call(way: Way) {
    const STREAMS: usize = 1_200;
    let pair = Pair::start(way).await;
    let other = pair.certificates.client(&pair.c1, "admin").await;
    let open = |number: usize| stream(if number.is_multiple_of(2) { &pair.client } else { &other });
    let streams: Vec<_> = (0..STREAMS).map(open).collect();
    pair.p1.service.awaits_waiting(STREAMS).await;
    // On a busy host, the burst may have had the connection replaced.
    pair.awaits_way().await;
    // One call fits into the peer stream, the other is too large for it.
    for name in ["you".to_owned(), "x".repeat(100_000)] {
        pair.client.hello(&name).await.expect("greeted");
    }
    pair.p1.service.let_go(STREAMS);
    for stream in streams {
        ended(stream).await.expect("answered");
    }
    pair.went_its_way().await;
}

/// Clients end a request with an empty DATA frame. HTTP/2 libraries tolerate only a few empty frames that do not end a
/// stream.
#[tokio::test(flavor = "multi_thread")]
async fn large_requests_cut_off_no_other_call() {
    let pair = Pair::start(Way::Passthrough).await;
    let open_stream = stream(&pair.client);
    pair.p1.service.awaits_waiting(1).await;
    let large = "n".repeat(100_000);
    for _ in 0..150 {
        pair.client.hello(&large).await.expect("greeted");
    }
    pair.p1.service.let_go(1);
    ended(open_stream).await.expect("answered");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_taken_back_by_the_thousand_cut_off_no_other() {
    let pair = Pair::start(Way::Passthrough).await;
    let open_stream = stream(&pair.client);
    pair.p1.service.awaits_waiting(1).await;
    for _ in 0..5 {
        // On a separate connection, which the node may close because of this.
        let hasty = pair.certificates.client(&pair.c1, "admin").await;
        let call = |_| {
            let client = hasty.clone();
            tokio::spawn(async move { client.hello("you").await.map(drop) })
        };
        let mut calls: Vec<_> = (0..1_000).map(call).collect();
        // Once one call has its response, the others are at various stages.
        calls.swap_remove(0).await.expect("no panic").ok();
        calls.iter().for_each(JoinHandle::abort);
    }
    pair.p1.service.let_go(1);
    ended(open_stream).await.expect("answered");
}
