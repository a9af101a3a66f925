//! What keeps a call cheap: few allocations, one thread, and the peer stream.

use super::{
    calls::two_nodes_with,
    process::{GREETER, Kind, Process},
    registrations::{register, registration},
    schemas::{awaits_greeting, bare},
};
use crate::support::{Certificates, Client, NodeConfig, eventually, sample, service::Greetings};
use greeter_proto::{DESCRIPTORS, greeter_server::GreeterServer};
use p2p_config::Config;
use p2p_node::app::NodeBuilder;
use rustls_pki_types::ServerName;
use std::{
    path::Path,
    sync::{Arc, Barrier},
};
use tokio::{
    net::TcpStream,
    runtime::{Builder, Handle},
    task::spawn_blocking,
};
use tokio_rustls::TlsConnector;
use tonic::Request;

const OVER_THE_STREAM: &str = "p2p_peer_calls_total{way=\"stream\"}";

fn embedded(config: NodeConfig, state: &Path) -> NodeBuilder {
    let state = state.join(&config.name).display().to_string();
    NodeBuilder::new(Config::from_yaml(&config.set("state_directory", &state).yaml(), "test").expect("valid"))
}

async fn awaits_the_stream(client: &Client) {
    let sent = async || sample(&client.metrics().await, OVER_THE_STREAM).expect("a sample");
    let before = sent().await;
    eventually("a call over the peer stream", async || {
        client.hello("x").await.expect("greeted");
        if sent().await > before { Ok(()) } else { Err("passed through".to_owned()) }
    })
    .await;
}

/// Both nodes run on the thread whose allocations are counted; client and process run on others.
#[test]
fn a_call_through_two_nodes_makes_few_allocations() {
    const CALLS: u64 = 20;
    const ROUNDS: usize = 25;
    // 77, and a few more whenever a response arrives in parts.
    const ALLOCATIONS_MAX: u64 = 80;
    let (certificates, state) =
        (Certificates::new(&["c1:coordinator", "w1:worker"]), tempfile::tempdir().unwrap());
    let others = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let nodes = Builder::new_current_thread().enable_all().build().unwrap();
    let process = others.block_on(Process::start("process", Kind::default()));
    let start = |config: NodeConfig| nodes.block_on(embedded(config, state.path()).start()).unwrap();
    let c1 = start(certificates.config("c1"));
    let services = format!("[{{name: {GREETER}, upstream: '{}', health_interval: 1h}}]", process.url());
    let _w1 =
        start(certificates.config("w1").seeds(&[&c1.listening().to_string()]).set("services", &services));
    let (address, ca, admin) = (c1.listening(), certificates.read("ca_cert.pem"), certificates.pair("admin"));
    let connected = others.spawn_blocking(move || {
        Handle::current().block_on(async {
            let client = Client::connect(address, &ca, Some(admin)).await;
            awaits_greeting(&client, "process").await;
            awaits_the_stream(&client).await;
            client
        })
    });
    let client = nodes.block_on(connected).unwrap();

    let client = std::sync::Arc::new(client);
    let measure_round = |_| {
        let client = client.clone();
        let calls = others.spawn(async move {
            for _ in 0..CALLS {
                client.hello("x").await.unwrap();
            }
        });
        allocation_counter::measure(|| nodes.block_on(calls).unwrap()).count_total / CALLS
    };
    // The nodes' timers allocate on this thread, too, and the more often the slower a round is.
    let per_call = (0..ROUNDS).map(measure_round).min().unwrap();
    println!("{per_call} allocations per call");
    assert!(per_call <= ALLOCATIONS_MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_call_takes_the_peer_stream_without_a_schema() {
    let process = Process::start("bare", bare()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes_with(&certificates, "[]", |config| config).await;
    register(&certificates.client(&w1, "admin").await, registration(&process.url())).await.unwrap();
    let client = certificates.client(&c1, "admin").await;
    awaits_greeting(&client, "bare").await;
    awaits_the_stream(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_thread_has_its_own_peer_stream() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes_with(&certificates, "[]", |config| config.set("call_threads", "3")).await;
    register(&certificates.client(&w1, "admin").await, registration(&process.url())).await.unwrap();
    let mut clients = Vec::new();
    // More than threads, so that each has one, whichever other connections they had.
    for _ in 0..9 {
        let client = certificates.client(&c1, "admin").await;
        awaits_greeting(&client, "process").await;
        awaits_the_stream(&client).await;
        clients.push(client);
    }
    assert_eq!(sample(&clients[0].metrics().await, "p2p_peer_streams"), Some(3.0));
    assert_eq!(sample(&clients[0].metrics().await, "p2p_runtime_workers"), Some(4.0), "and one for gossip");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_for_gossip_is_served_while_the_call_thread_is_busy() {
    let (certificates, state) =
        (Certificates::new(&["c1:coordinator", "w1:worker"]), tempfile::tempdir().unwrap());
    let gate = Arc::new(Barrier::new(2));
    let passes = async |gate: Arc<Barrier>| spawn_blocking(move || gate.wait()).await.unwrap();
    let of_service = gate.clone();
    let blocking =
        GreeterServer::with_interceptor(Greetings { node: "c1".to_owned() }, move |request: Request<()>| {
            of_service.wait();
            of_service.wait();
            Ok(request)
        });
    let builder = embedded(certificates.config("c1").set("call_threads", "1"), state.path());
    let node = builder.add_service(blocking, DESCRIPTORS).unwrap().start().await.unwrap();

    let tls = TlsConnector::from(certificates.tls_client(Some("w1"), &[b"p2p-gossip", b"h2"]));
    let tcp = TcpStream::connect(node.listening()).await.unwrap();
    let tls = tls.connect(ServerName::try_from("localhost").unwrap(), tcp).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(tls).await.unwrap();
    tokio::spawn(connection);
    let mut is_live = async || {
        let request = http::Request::get("https://localhost/livez").body(()).unwrap();
        let response = sender.send_request(request, true).unwrap().0;
        tokio::time::timeout(crate::support::TIMEOUT, response)
            .await
            .is_ok_and(|response| response.unwrap().status() == 200)
    };
    assert!(is_live().await);

    let admin = Some(certificates.pair("admin"));
    let client = Client::connect(node.listening(), &certificates.read("ca_cert.pem"), admin).await;
    let call = tokio::spawn(async move { client.hello("x").await });
    passes(gate.clone()).await;
    let served = is_live().await;
    passes(gate).await;
    assert!(served);
    call.await.unwrap().unwrap();
    node.shutdown().await;
}
