//! Failures that close no connection. These tests show that calls survive; `scripts/chaos/chaos.py` measures how fast.

use super::{
    calls::{HELLO, service, two_nodes, two_nodes_with, worker},
    connections::way_to,
    hostile::{static_registration, streams},
    process::{Kind, Process},
    registrations::{find, register, registration},
    states::awaits,
};
use crate::support::{Binary, Certificates, Client, Cluster, NodeConfig, TIMEOUT, TestNode, eventually};
use bytes::Bytes;
use greeter_proto::{HelloRequest, RepeatRequest};
use p2p_proto::v1::{RegisterServiceRequest, ServiceState};
use rustix::process::Signal;
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{sync::watch, time::timeout};
use tonic::{Code, Status};

/// `c1` prefers the process behind `w1`, which is in its zone, to `g1`.
async fn zoned() -> (Cluster, Process, Client) {
    let cluster = Cluster::start_with(|config| {
        if config.name == "g1" { config.open_to_authenticated() } else { config.set("zone", "a") }
    })
    .await;
    let process = Process::start("process", Kind { health: true, ..Kind::default() }).await;
    let with_defaults = RegisterServiceRequest { health_interval_ms: 0, ..registration(&process.url()) };
    register(&cluster.admin(&cluster.w1).await, with_defaults).await.expect("registered");
    let client = cluster.admin(&cluster.c1).await;
    awaits_server(&client, "process").await;
    (cluster, process, client)
}

/// Waits until `server` serves a call.
async fn awaits_server(client: &Client, server: &str) {
    // An endpoint whose last call was lost gets about one call in 25 until it has served one. So the wait takes a number of
    // calls, not a time, and one call for each look would sometimes be too few.
    const CALLS_PER_POLL: usize = 50;
    eventually(server, async || {
        for _ in 0..CALLS_PER_POLL {
            if client.hello("x").await.expect("no call fails").node == server {
                return Ok(());
            }
        }
        Err(format!("another server takes all calls: {:?}", find(client).await))
    })
    .await;
}

/// Calls a method that is not idempotent. Returns who served it.
async fn once(client: Client) -> Result<String, Status> {
    let names = tokio_stream::iter([HelloRequest { name: "x".to_owned() }]);
    Ok(client.greeter().gather(names).await?.into_inner().node)
}

#[tokio::test(flavor = "multi_thread")]
async fn idempotent_calls_leave_a_frozen_host_and_others_end_when_it_is_down() {
    let (cluster, _process, client) = zoned().await;
    let endless = RepeatRequest { name: "x".to_owned(), count: 1000, pause_ms: 500 };
    let mut endless = tonic::Request::new(endless);
    endless.metadata_mut().insert("p2p-target-node", "w1".parse().unwrap());
    let mut stream = client.greeter().repeat(endless).await.expect("begun").into_inner();
    assert_eq!(stream.message().await.expect("open").expect("a reply").node, "process");

    cluster.w1.signal(Signal::STOP);
    awaits_server(&client, "g1").await;
    assert_eq!(once(client.clone()).await.expect("elsewhere"), "g1");
    let ended = async {
        while stream.message().await?.is_some() {}
        Ok::<_, Status>(())
    };
    // Sooner than HTTP/2's keepalive would notice.
    assert_eq!(
        timeout(Duration::from_secs(40), ended).await.expect("ended").expect_err("cut off").code(),
        Code::Unavailable
    );

    cluster.w1.signal(Signal::CONT);
    awaits_server(&client, "process").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_avoid_a_frozen_process_from_every_node_and_return_to_it() {
    let (mut cluster, process, far) = zoned().await;
    let near = cluster.admin(&cluster.w1).await;
    let frozen = process.freeze().await;
    let replies = tokio::join!(near.hello("x"), far.hello("x"));
    for (reply, client) in [(replies.0, &near), (replies.1, &far)] {
        assert_eq!(reply.expect("moved").node, "g1");
        client.awaits_sample("p2p_endpoints{condition=\"unresponsive\"}", 1.0).await;
        assert_eq!(once(client.clone()).await.expect("elsewhere"), "g1");
        let providers = find(client).await.expect("listed").expect("known").providers;
        assert_eq!((providers[1].node_id.as_str(), providers[1].condition.as_str()), ("w1", "unresponsive"));
    }
    drop(frozen);
    awaits_server(&far, "process").await;
    cluster.c1.logs("provider responds again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_provider_whose_health_checks_time_out_keeps_getting_calls_each_once() {
    let process = Process::start("process", Kind { health: true, ..Kind::default() }).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;

    let frozen = process.freeze().await;
    let early = tokio::spawn(once(client.clone()));
    awaits(&client, ServiceState::NotServing).await;
    let late = tokio::spawn(once(client.clone()));
    let in_flight = "p2p_upstream_calls_in_flight{service=\"demo.v1.Greeter\"}";
    certificates.observer(&w1).await.awaits_sample(in_flight, 2.0).await;
    drop(frozen);
    for call in [early, late] {
        assert_eq!(call.await.expect("no panic").expect("served"), "process");
    }
    assert_eq!(process.calls(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_survives_a_firewall_that_forgets_its_connection_on_either_hop() {
    let process = Process::start("process", Kind::default()).await;
    let [to_node, to_process] = [(); 2].map(|()| Arc::new(watch::Sender::new(())));
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let address = p2p_testkit::reserve_address();
    let advertised = format!("[\"{}\"]", way_to(address, to_node.clone()).await);
    let config = worker(&certificates, &c1, "[]").set("port", &address.port().to_string());
    let w1 = TestNode::start(Binary::Node, config.set("advertise_addresses", &advertised)).await;
    let upstream = format!("http://{}", way_to(process.address, to_process.clone()).await);
    register(&certificates.client(&w1, "admin").await, registration(&upstream)).await.expect("registered");
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;

    for firewall in [to_node, to_process] {
        client.hello("x").await.expect("before");
        firewall.send_replace(());
        client.hello("x").await.expect("over a new connection");
    }
    client.awaits_sample("p2p_retries_total{reason=\"stalled\"}", 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_go_on_beside_32_uploads_that_nobody_reads() {
    // h2's default: one unread upload takes the window of its whole connection.
    let unread = Arc::new(Mutex::new(Vec::new()));
    let process = streams(move |request, mut response| {
        if request.uri().path().ends_with("/Chat") {
            return unread.lock().expect("not poisoned").push((request, response));
        }
        tokio::spawn(async move {
            let mut body = request.into_body();
            while body.data().await.is_some() {}
            let head = http::Response::builder().header("content-type", "application/grpc").body(());
            let mut stream = response.send_response(head.expect("headers"), false)?;
            stream.send_data(Bytes::from_static(&[0; 5]), false)?;
            stream.send_trailers([(Status::GRPC_STATUS, 0.into())].into_iter().collect())
        });
    });
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    const BUDGET: usize = 16 << 20;
    let budget = |config: NodeConfig| config.set("buffer_max_bytes", &BUDGET.to_string());
    let (c1, w1) = two_nodes_with(&certificates, "[]", budget).await;
    register(&certificates.client(&w1, "admin").await, static_registration(process.await))
        .await
        .expect("registered");
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;

    const MESSAGE: usize = 32 * 1024;
    let sent = watch::Sender::new(0);
    for _ in 0..32 {
        let (mut greeter, sent) = (client.greeter(), sent.clone());
        let endless = std::iter::repeat_with(move || {
            sent.send_modify(|bytes| *bytes += MESSAGE);
            HelloRequest { name: "x".repeat(MESSAGE) }
        });
        tokio::spawn(async move { greeter.chat(tokio_stream::iter(endless)).await });
    }
    let mut sent = sent.subscribe();
    timeout(TIMEOUT, sent.wait_for(|bytes| *bytes >= 12 << 20))
        .await
        .expect("the windows fill")
        .expect("open");
    // No event signals that the sender has stalled, so wait for a quiet period.
    while timeout(Duration::from_millis(500), sent.changed()).await.is_ok() {
        assert!(*sent.borrow() < 2 * BUDGET, "more is buffered than the budgets of both nodes");
    }
    timeout(TIMEOUT, client.hello("x")).await.expect("not blocked").expect("a small call");
    timeout(TIMEOUT, once(client)).await.expect("not blocked").expect("another upload");
}
