//! What callers see while nodes and processes restart: only statuses that clients retry.

use super::{
    calls::{HELLO, service, worker},
    hostile::node,
    process::{Kind, Process},
    states::set,
};
use crate::support::{Binary, Certificates, Client, TestNode, eventually};
use p2p_proto::{
    health::{HealthCheckRequest, health_client::HealthClient},
    v1::{EventsRequest, MemberState, ServiceState, cluster_service_client::ClusterServiceClient},
};
use rustix::process::Signal;
use tonic::{Code, Streaming};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

/// Waits until calls fail with `reason`. No call fails with another code than UNAVAILABLE.
async fn awaits_unavailable(client: &Client, reason: &str) {
    eventually(reason, async || {
        let status = client.hello("x").await.err().ok_or("it is served")?;
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        if status.message().contains(reason) { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_known_service_is_unavailable_with_a_reason_and_never_unimplemented() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let config = certificates.config("c1").set("port", &p2p_testkit::reserve_port().to_string());
    let c1 = TestNode::start(Binary::Node, config.set("rate_limit_enabled", "true")).await;
    let w1 = TestNode::start(Binary::Node, worker(&certificates, &c1, &service(&process, ""))).await;
    let file = c1.state_directory().join("known_services.json");
    eventually("the name to be saved", async || file.metadata().map(drop).map_err(|error| error.to_string()))
        .await;

    c1.signal(Signal::KILL);
    w1.signal(Signal::KILL);
    let address = process.kill().await;
    let c1 = c1.start_again(Binary::Node).await;
    let client = certificates.client(&c1, "admin").await;
    // More than the rate limit of unknown methods allows.
    for _ in 0..200 {
        awaits_unavailable(&client, "w1 is down").await;
    }
    let anonymous = certificates.anonymous(&c1).await.hello("x").await.expect_err("no credentials");
    assert_eq!(anonymous.code(), Code::Unauthenticated);
    assert_eq!(
        client.call("demo.v1.Other/Get", "", "{}").await.expect_err("unknown").code(),
        Code::Unimplemented
    );

    let w1 = w1.start_again(Binary::Node).await;
    let at_w1 = certificates.client(&w1, "admin").await;
    for client in [&client, &at_w1] {
        awaits_unavailable(client, "unhealthy at w1").await;
    }
    let _process = Process::start_at("process", Kind::default(), address).await;
    client.awaits_provider(HELLO, "w1").await;
    assert_eq!(
        client.call("demo.v1.Greeter/Other", "", "{}").await.expect_err("unknown").code(),
        Code::Unimplemented
    );
    set(&at_w1, ServiceState::Draining).await.expect("drained");
    awaits_unavailable(&client, "drained at w1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_has_not_reached_its_cluster_calls_no_service_unknown() {
    let certificates = Certificates::new(&["w1:worker"]);
    let config = certificates.config("w1").seeds(&[&p2p_testkit::reserve_address().to_string()]);
    let w1 = TestNode::start(Binary::Node, config).await;
    awaits_unavailable(&certificates.client(&w1, "admin").await, "has not reached its cluster").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn built_in_watches_end_with_unavailable_and_do_not_delay_a_shutdown() {
    async fn end<T>(mut stream: Streaming<T>) -> Code {
        loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return Code::Ok,
                Err(status) => return status.code(),
            }
        }
    }
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (mut node, client) = node(&certificates).await;
    let health = HealthClient::new(client.channel.clone()).watch(HealthCheckRequest::default()).await;
    let events =
        ClusterServiceClient::new(client.channel.clone()).events(EventsRequest { follow: true }).await;
    let reflection =
        ServerReflectionClient::new(client.channel).server_reflection_info(tokio_stream::pending()).await;
    node.signal(Signal::TERM);
    assert_eq!(end(health.expect("open").into_inner()).await, Code::Unavailable);
    assert_eq!(end(events.expect("open").into_inner()).await, Code::Unavailable);
    assert_eq!(end(reflection.expect("open").into_inner()).await, Code::Unavailable);
    node.logs("stopped").await;
    assert!(!node.log().contains("did not finish"), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_stopped_while_it_starts_leaves_the_cluster() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, client) = node(&certificates).await;
    // The start waits for this upstream's first check.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let services = format!("[{{name: a.B, upstream: \"http://{}\"}}]", silent.local_addr().expect("bound"));
    let outcome = TestNode::run_until(&worker(&certificates, &c1, &services), silent.accept()).await;
    assert_eq!(outcome.code, Some(0), "{}", outcome.log);
    client.awaits_state("w1", MemberState::Left).await;
}
