//! Clients that take more than their share of connections, concurrent calls, or verification work.

use super::raw::Raw;
use crate::support::{
    Binary, Certificates, Client, TIMEOUT, TestNode, error_details, eventually, greeter::RepeatRequest,
};
use futures_util::{StreamExt as _, stream};
use p2p_proto::{
    health::{HealthCheckRequest, health_client::HealthClient},
    v1::{EventsRequest, EvictRequest, cluster_service_client::ClusterServiceClient},
};
use tokio::net::TcpStream;
use tonic::{Code, Status};

/// A response stream that lasts until its reader cancels it.
fn endless() -> RepeatRequest {
    RepeatRequest { name: "you".to_owned(), count: u32::MAX, pause_ms: 20 }
}

async fn start(settings: &[(&str, &str)]) -> (Certificates, TestNode) {
    let certificates = Certificates::new(&["g1:worker"]);
    let config =
        settings.iter().fold(certificates.config("g1"), |config, (key, value)| config.set(key, value));
    let node = TestNode::start(Binary::Greeter, config).await;
    (certificates, node)
}

async fn livez(client: &Client, http2: bool) -> Result<u16, String> {
    let response = client.http(http2).get(client.url("/livez")).send().await;
    response.map(|response| response.status().as_u16()).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_clients_are_closed_to_admit_a_working_client() {
    let long = [("tls_handshake_timeout", "600"), ("handshakes_max", "16"), ("connections_max", "32")];
    let (certificates, node) = start(&long).await;
    let observer = certificates.observer(&node).await;
    // If its connection were still opening, it would free a slot later, and no other connection would have to be closed.
    observer.members().await.expect("answered");
    let mut silent = Vec::new();
    for _ in 0..64 {
        silent.push(TcpStream::connect(node.address).await.expect("accepted by the system"));
    }
    observer.awaits_sample("p2p_connections_refused_total{reason=\"opening_limit\"}", 1.0).await;
    let anonymous = Client::connect_without_identity(node.address, &certificates.read("ca_cert.pem"));
    for http2 in [false, true] {
        eventually("a normal client to be served", async || match livez(&anonymous, http2).await? {
            200 => Ok(()),
            status => Err(format!("HTTP {status}")),
        })
        .await;
    }
    observer.awaits_sample("p2p_connections_ended_total{reason=\"room\"}", 1.0).await;
    observer.awaits_sample("p2p_connections_opening", 1.0).await;
    drop(silent);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_is_closed_and_its_client_does_not_notice() {
    let (certificates, node) = start(&[("connection_idle_timeout", "300ms")]).await;
    let (admin, observer) = (certificates.client(&node, "admin").await, certificates.observer(&node).await);
    // A call in progress is not idle, however rarely it sends.
    let mut busy = certificates.client(&node, "admin").await.greeter();
    let slow = RepeatRequest { name: "you".to_owned(), count: 2, pause_ms: 1500 };
    let mut replies = busy.repeat(slow).await.expect("begun").into_inner();
    admin.hello("you").await.expect("greeted");
    observer.awaits_sample("p2p_connections_ended_total{reason=\"idle\"}", 1.0).await;
    admin.hello("you").await.expect("greeted over a new connection");
    let mut greetings = 0;
    while replies.message().await.expect("no error").is_some() {
        greetings += 1;
    }
    assert_eq!(greetings, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_client_has_a_share_of_the_calls_and_the_node_a_bound() {
    let certificates = Certificates::new(&["g1:worker"]);
    let config = certificates.config("g1").set("calls_per_client_max", "2").set("calls_max", "3");
    let node = TestNode::start(Binary::Greeter, config.open_to_authenticated()).await;
    let (admin, observer) = (certificates.client(&node, "admin").await, certificates.observer(&node).await);
    let anonymous = certificates.anonymous(&node).await;
    let first = admin.greeter().repeat(endless()).await.expect("begun");
    let _second = admin.greeter().repeat(endless()).await.expect("begun");
    let refused: Status = admin.hello("you").await.expect_err("a third of one client");
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    let details = error_details(&refused);
    assert_eq!(details.error_info().expect("ErrorInfo").reason, "TOO_MANY_CALLS");
    assert!(details.retry_info().and_then(|info| info.retry_delay).is_some_and(|delay| !delay.is_zero()));

    // Another client, a node in this case, is subject to the limit of the whole node.
    let third = observer.greeter().repeat(endless()).await.expect("begun");
    let refused = observer.hello("you").await.expect_err("a fourth at the node");
    assert_eq!(
        (refused.code(), error_details(&refused).error_info().expect("ErrorInfo").reason.as_str()),
        (Code::Unavailable, "OVERLOADED")
    );
    let http = observer.http(true).get(observer.url("/cluster/nodes")).send().await.expect("an answer");
    assert_eq!(http.status(), 503);
    // Health checks get a response even when everything else is refused.
    for http2 in [false, true] {
        assert_eq!(livez(&anonymous, http2).await, Ok(200));
    }
    let mut health = HealthClient::new(anonymous.channel.clone());
    health.check(HealthCheckRequest { service: String::new() }).await.expect("told");

    drop((first, third));
    eventually("room for calls", async || {
        admin.hello("you").await.map(drop).map_err(|status| status.to_string())
    })
    .await;
    observer.awaits_sample("p2p_calls_refused_total{limit=\"client\"}", 1.0).await;
    observer.awaits_sample("p2p_calls_refused_total{limit=\"node\"}", 2.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_above_the_limit_of_a_connection_are_refused_and_counted() {
    let (certificates, node) = start(&[("streams_per_connection_max", "4")]).await;
    let observer = certificates.observer(&node).await;
    let hello = "/demo.v1.Greeter/SayHello";
    let mut raw = Raw::connect_as(Some("admin"), &certificates, node.address, hello, &[]).await;
    // Their messages never arrive, so none of these calls ends.
    let calls: Vec<u8> = (0..7).flat_map(|_| raw.begin().1).collect();
    raw.send(&calls).await.expect("open");
    observer.awaits_sample("p2p_calls_refused_total{limit=\"connection\"}", 3.0).await;
    observer.awaits_sample("p2p_connection_streams_limit", 4.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_holds_all_the_calls_it_gets_is_evicted_all_the_same() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1").set("calls_max", "8")).await;
    let admin = certificates.client(&node, "admin").await;
    let mut thief = ClusterServiceClient::new(certificates.client(&node, "w1").await.channel);
    let mut open_streams = Vec::new();
    let refused = loop {
        match thief.events(EventsRequest { follow: true }).await {
            Ok(events) => open_streams.push(events),
            Err(refused) => break refused,
        }
    };
    assert_eq!(error_details(&refused).error_info().expect("ErrorInfo").reason, "OVERLOADED");
    let evict = EvictRequest { node_id: "w1".to_owned(), unknown_too: true };
    ClusterServiceClient::new(admin.channel.clone()).evict(evict).await.expect("evicted");
    assert_eq!(open_streams.len(), 4, "half of all");
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_anonymous_health_watches_do_not_block_other_calls() {
    let (certificates, node) = start(&[("rate_limit_enabled", "false"), ("calls_per_client_max", "1")]).await;
    let (anonymous, observer) = (certificates.anonymous(&node).await, certificates.observer(&node).await);
    let mut health = HealthClient::new(anonymous.channel.clone());
    let mut watches = Vec::new();
    let refused = loop {
        match health.watch(HealthCheckRequest::default()).await {
            Ok(watch) => watches.push(watch.into_inner()),
            Err(refused) => break refused,
        }
        assert!(watches.len() <= 128, "one client has a share");
    };
    assert_eq!(
        (refused.code(), error_details(&refused).error_info().expect("ErrorInfo").reason.as_str()),
        (Code::ResourceExhausted, "TOO_MANY_CALLS")
    );
    for watch in &mut watches {
        assert!(watch.message().await.expect("told").is_some());
    }
    health.check(HealthCheckRequest::default()).await.expect("told");
    assert_eq!(livez(&anonymous, true).await, Ok(200));
    observer.awaits_sample("p2p_calls_refused_total{limit=\"watches\"}", 1.0).await;
    // A watch that ends frees a slot for another watch.
    watches.pop();
    eventually("room for another", async || {
        let watch = health.watch(HealthCheckRequest::default()).await;
        watch.map(drop).map_err(|status| status.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_guesses_tokens_is_rate_limited() {
    let (certificates, node) = start(&[("authentication_failures_max", "3")]).await;
    let anonymous = certificates.anonymous(&node).await;
    let http = anonymous.http(true);
    let guess = async |number: usize| {
        let request = http.get(anonymous.url("/health")).bearer_auth(format!("{number}.b.c"));
        request.timeout(TIMEOUT).send().await.expect("an answer")
    };
    // The budget is three; the fourth attempt exceeds it.
    for number in 0..4 {
        assert_eq!(guess(number).await.status(), 401);
    }
    let response = guess(5).await;
    assert_eq!(response.status(), 429);
    let delay: u64 = response.headers()["retry-after"].to_str().expect("text").parse().expect("seconds");
    assert!((1..=20).contains(&delay), "three a minute: {delay}");
    assert_eq!(livez(&anonymous, true).await, Ok(200), "who shows no token is served");
    let observer = certificates.observer(&node).await;
    observer.awaits_sample("p2p_authentication_blocked_total", 1.0).await;
    observer.awaits_sample("p2p_authentication_blocked_addresses", 1.0).await;
    tokio::time::timeout(TIMEOUT, certificates.client(&node, "admin")).await.expect("served");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_floods_with_invalid_tokens_is_refused_late_and_read_slowly() {
    let (certificates, node) = start(&[("authentication_failures_max", "1")]).await;
    let (anonymous, observer) = (certificates.anonymous(&node).await, certificates.observer(&node).await);
    let (http, url) = (anonymous.http(true), anonymous.url("/health"));
    let guess = || http.get(&url).bearer_auth("a.b.c").send();
    let flood = stream::repeat_with(guess).buffer_unordered(1000).for_each(async |_| ());
    let throttled = async {
        observer.awaits_sample("p2p_rate_limit_refusals_waiting", 1.0).await;
        observer.awaits_sample("p2p_connection_rests_total", 1.0).await;
    };
    tokio::select! {
        () = flood => {}
        () = throttled => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_valid_token_passes_beside_invalid_ones_from_its_address() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node =
        TestNode::start(Binary::Node, certificates.config("c1").set("authentication_failures_max", "1"))
            .await;
    let token = certificates.client(&node, "admin").await.issue("app", &["*"]).await.unwrap();
    let client = certificates.anonymous(&node).await;
    let http = client.http(true);
    for (token, status) in [("a.b.c", 401), ("a.b.c", 401), ("a.b.c", 429), (&token, 200), ("a.b.c", 429)] {
        let response = http.get(client.url("/livez")).bearer_auth(token).send().await.unwrap();
        assert_eq!(response.status(), status);
    }
}
