//! Connections to processes: another one is opened when one is full, and dead ones are replaced.

mod limits;

use super::{
    hostile::raw,
    process::{GREETER, Kind, Process},
    registrations::{register, registration},
    states::awaits,
};
use crate::support::{
    Binary, Certificates, Client, TIMEOUT, TestNode, error_details, eventually,
    greeter::{HelloReply, HelloRequest, RepeatRequest},
    sample,
};
use p2p_proto::v1::{RegisterServiceRequest, ServiceState};
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

/// The maximum number of connections that a node opens to one process.
const CONNECTIONS_MAX: usize = 64;

/// A bidirectional stream that stays open until this is dropped.
struct Chat {
    _sender: mpsc::Sender<HelloRequest>,
    _responses: Streaming<HelloReply>,
}

async fn chat(client: &Client) -> Result<Chat, Status> {
    let (sender, questions) = mpsc::channel(1);
    let mut greeter = client.greeter();
    let started = tokio::time::timeout(TIMEOUT, greeter.chat(ReceiverStream::new(questions))).await;
    let responses = started.expect("an answer in time")?.into_inner();
    Ok(Chat { _sender: sender, _responses: responses })
}

/// Waits until another health check of the process has passed: each one renews the lease of its service.
async fn passes_a_look(client: &Client) {
    let lease_end = async || {
        let upstream = awaits(client, ServiceState::Serving).await.upstream.expect("here");
        upstream.lease_expires_at.expect("a lease").seconds
    };
    let before = lease_end().await;
    eventually("a look to pass", async || match lease_end().await {
        now if now > before => Ok(()),
        _ => Err("the lease is as before".to_owned()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_last_keep_neither_others_nor_health_checks_from_a_process() {
    // The node reserves one stream of each connection for its own requests.
    let kind = Kind { health: true, streams: Some(4), ..Kind::default() };
    let process = Process::start("process", kind).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    let request = RegisterServiceRequest { lease_seconds: 3600, ..registration(&process.url()) };
    register(&client, request).await.expect("registered");

    let mut chats = Vec::new();
    let status = loop {
        match chat(&client).await {
            Ok(chat) => chats.push(chat),
            Err(status) => break status,
        }
    };
    assert_eq!((status.code(), chats.len()), (Code::ResourceExhausted, 3 * CONNECTIONS_MAX), "{status}");
    assert_eq!(error_details(&status).error_info().expect("a reason").reason, "PROVIDER_BUSY");

    passes_a_look(&client).await;
    chats.pop();
    eventually("room for another", async || {
        client.hello("x").await.map(drop).map_err(|status| status.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_connections_to_a_process_do_not_repeat_reflection() {
    let kind = Kind { health: true, streams: Some(4), ..Kind::default() };
    let process = Process::start("process", kind).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    let request = RegisterServiceRequest { lease_seconds: 3600, ..registration(&process.url()) };
    register(&client, request).await.expect("registered");
    let before = process.described();
    assert!(before > 0, "it was asked once");

    let mut chats = Vec::new();
    for _ in 0..10 {
        chats.push(chat(&client).await.expect("begun"));
    }
    for _ in 0..2 {
        passes_a_look(&client).await;
    }
    assert_eq!(process.described(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_stalls_for_some_seconds_responds_to_all_calls_later() {
    /// Long enough for a health check and then a dial to time out (2 s each), but not for a second health check.
    const STALL: Duration = Duration::from_secs(6);
    let process = Process::start("process", Kind { health: true, ..Kind::default() }).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    let request = RegisterServiceRequest { health_interval_ms: 1000, ..registration(&process.url()) };
    register(&client, request).await.expect("registered");

    process.stall(STALL);
    let (stalled, mut calls) = (Instant::now(), Vec::new());
    while stalled.elapsed() < STALL {
        let client = client.clone();
        calls.push(tokio::spawn(async move { client.hello("x").await }));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for call in calls {
        call.await.expect("no panic").expect("answered");
    }
}

/// A proxy to `process` whose connections go dead silently on `cut`: they carry nothing, and nobody closes them. Connections
/// opened afterwards work.
pub(crate) async fn way_to(process: SocketAddr, cut: Arc<watch::Sender<()>>) -> SocketAddr {
    raw(move |mut near| {
        let mut cut = cut.subscribe();
        async move {
            let mut far = TcpStream::connect(process).await.expect("it listens");
            tokio::select! {
                biased;
                _ = cut.changed() => std::future::pending().await,
                // Errors are up to the two ends.
                _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_dies_silently_is_replaced_once_a_health_check_has_noticed() {
    let process = Process::start("process", Kind { health: true, ..Kind::default() }).await;
    let cut = Arc::new(watch::Sender::new(()));
    let address = way_to(process.address, cut.clone()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    register(&client, registration(&format!("http://{address}"))).await.expect("registered");
    assert_eq!(client.hello("x").await.expect("greeted").node, "process");

    cut.send_replace(());
    let check_timeouts =
        format!("p2p_upstream_check_failures_total{{service=\"{GREETER}\",reason=\"timeout\"}}");
    client.awaits_sample(&check_timeouts, 1.0).await;
    assert_eq!(client.hello("x").await.expect("over another one").node, "process");
    awaits(&client, ServiceState::Serving).await;
}

/// A proxy to `process` that handles a single connection. The operating system accepts others, which nobody ever reads.
async fn narrow_way_to(process: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let (mut near, _) = listener.accept().await.expect("a connection");
        let mut far = TcpStream::connect(process).await.expect("it listens");
        // Errors are up to the two ends.
        tokio::io::copy_bidirectional(&mut near, &mut far).await.ok();
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_accepts_no_second_connection_serves_all_over_the_first() {
    let process = Process::start("process", Kind { streams: Some(100), ..Kind::default() }).await;
    let address = narrow_way_to(process.address).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    register(&client, registration(&format!("http://{address}"))).await.expect("registered");

    let call = |_| {
        let mut greeter = client.greeter();
        let request = RepeatRequest { name: "x".to_owned(), count: 2, pause_ms: 100 };
        tokio::spawn(async move {
            let mut replies = greeter.repeat(request).await?.into_inner();
            while replies.message().await?.is_some() {}
            Ok::<_, Status>(())
        })
    };
    let calls: Vec<_> = (0..150).map(call).collect();
    for call in calls {
        let ended = tokio::time::timeout(TIMEOUT, call).await.expect("in time").expect("no panic");
        ended.expect("answered");
    }
    awaits(&client, ServiceState::Serving).await;
    let check_timeouts =
        format!("p2p_upstream_check_failures_total{{service=\"{GREETER}\",reason=\"timeout\"}}");
    assert_eq!(sample(&client.metrics().await, &check_timeouts), Some(0.0));
}
