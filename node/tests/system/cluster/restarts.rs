//! Planned restarts of nodes.

use crate::support::{Binary, Chat, Cluster, TestNode};
use p2p_proto::v1::MemberState;
use rustix::process::Signal;

/// A cluster whose nodes would wait for open streams far longer than a test does.
async fn cluster(relayed: bool) -> Cluster {
    Cluster::start_with(|config| {
        let outbound_only = relayed && config.name != "c1";
        config
            .open_to_authenticated()
            .set("shutdown_grace", "600s")
            .set("outbound_only", &outbound_only.to_string())
    })
    .await
}

async fn stop(node: &mut TestNode) {
    node.signal(Signal::TERM);
    assert!(node.ends().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_waits_for_its_only_provider_and_an_idle_stream_ends() {
    for relayed in [false, true] {
        let mut cluster = cluster(relayed).await;
        let client = cluster.admin(&cluster.w1).await;
        let chat = Chat::open(&client).await;
        stop(&mut cluster.g1).await;
        chat.ends().await;
        let (reply, _g1) = tokio::join!(client.hello("you"), cluster.g1.start_again(Binary::Greeter));
        assert_eq!(reply.unwrap().node, "g1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_serves_its_own_clients_to_the_end_and_waits_for_no_idle_stream() {
    let mut cluster = cluster(true).await;
    let own = cluster.admin(&cluster.c1).await;
    let other = cluster.admin(&cluster.w1).await;
    let chats = [Chat::open(&own).await, Chat::open(&other).await];
    cluster.c1.signal(Signal::TERM);
    let status = loop {
        if let Err(status) = own.hello("you").await {
            break status;
        }
    };
    assert!(std::error::Error::source(&status).is_some(), "only the closed port fails a call: {status}");
    assert!(cluster.c1.ends().await.success());
    for chat in chats {
        chat.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_call_after_a_start_works() {
    for relayed in [false, true] {
        let mut cluster = cluster(relayed).await;
        stop(&mut cluster.w1).await;
        cluster.w1 = cluster.w1.start_again(Binary::Node).await;
        cluster.admin(&cluster.w1).await.hello("you").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_finds_one_that_stopped_before_it_without_a_coordinator() {
    let mut cluster = cluster(false).await;
    for node in [&mut cluster.g1, &mut cluster.w1, &mut cluster.c1] {
        stop(node).await;
    }
    let port = cluster.g1.address.port().to_string();
    cluster.g1.rewrite(|config| config.set("port", &port));
    cluster.g1 = cluster.g1.start_again(Binary::Greeter).await;
    // On a new port, where nobody looks for it.
    cluster.w1 = cluster.w1.start_again(Binary::Node).await;
    cluster.admin(&cluster.w1).await.awaits_state("g1", MemberState::Alive).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_http1_client_gets_connection_close_before_a_request_fails() {
    let cluster = cluster(false).await;
    let client = cluster.admin(&cluster.w1).await;
    let http = client.http(false);
    cluster.w1.signal(Signal::TERM);
    loop {
        let response = http.get(client.url("/readyz")).send().await.unwrap();
        if !response.status().is_success() {
            return assert_eq!(response.headers()["connection"], "close");
        }
    }
}
