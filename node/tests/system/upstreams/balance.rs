//! Where calls go when an instance fails, stops or is drained. `p2p_balancer` has the statistics.

use super::{
    calls::{two_nodes, two_open_nodes},
    policy::{apply, hello},
    process::{GREETER, Kind, Process},
    registrations::{find, register},
    schemas::named,
};
use crate::support::{Certificates, Client, TIMEOUT, eventually, sample};
use greeter_proto::{HelloRequest, RepeatRequest};
use p2p_proto::v1::{
    EndStreamsRequest, RegisterServiceRequest, ServiceState, registry_service_client::RegistryServiceClient,
};
use tokio::time::timeout;
use tonic::Code;

/// Starts and registers an instance. Its label `release` is its name without the number.
async fn instance(at: &Client, name: &str) -> Process {
    let process = Process::start(name, Kind::default()).await;
    let labels = [("release".to_owned(), name.trim_end_matches(char::is_numeric).to_owned())].into();
    register(at, RegisterServiceRequest { labels, ..named(&format!("{GREETER}@{name}"), &process) })
        .await
        .expect("registered");
    process
}

async fn awaits_response_of(client: &Client, name: &str) {
    eventually(name, async || match client.hello("x").await {
        Ok(reply) if reply.node == name => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_instance_is_ejected_with_a_reason_on_every_node_and_comes_back() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, mut w1) = two_nodes(&certificates, "[]").await;
    let (near, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    let (broken, _well) = (instance(&near, "blue1").await, instance(&near, "blue2").await);
    awaits_response_of(&far, "blue1").await;

    broken.fail_with(Some(Code::Internal));
    eventually("an ejection", async || {
        // After its first error, it gets only about one call in 25.
        for _ in 0..50 {
            near.hello("x").await.ok();
        }
        let reasons: Vec<_> = find(&far)
            .await
            .unwrap()
            .unwrap()
            .providers
            .into_iter()
            .map(|provider| provider.ejection)
            .collect();
        if reasons == ["calls fail with INTERNAL, and succeed elsewhere", ""] {
            Ok(())
        } else {
            Err(format!("{reasons:?}"))
        }
    })
    .await;
    assert!(w1.logs("provider ejected").await.contains("blue1"));
    assert_eq!(sample(&near.metrics().await, "p2p_endpoints_ejected{reason=\"errors\"}"), Some(1.0));

    broken.fail_with(None);
    awaits_response_of(&far, "blue1").await;
    w1.logs("provider restored").await;
    assert_eq!(w1.log().matches("provider ejected").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_of_all_instances_and_those_that_judge_the_request_eject_nobody() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (_c1, w1) = two_nodes(&certificates, "[]").await;
    let client = certificates.client(&w1, "admin").await;
    let (one, other) = (instance(&client, "blue1").await, instance(&client, "blue2").await);
    for codes in [(Some(Code::NotFound), None), (Some(Code::Unavailable), Some(Code::Unavailable))] {
        one.fail_with(codes.0);
        other.fail_with(codes.1);
        let before = one.calls();
        eventually("many errors", async || {
            client.hello("x").await.ok();
            if one.calls() > before + 20 { Ok(()) } else { Err("few".to_owned()) }
        })
        .await;
        assert_eq!(sample(&client.metrics().await, "p2p_provider_ejections_total"), Some(0.0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_near_instance_costs_at_most_its_share_whatever_it_responds() {
    for code in [Code::Unimplemented, Code::NotFound, Code::Cancelled, Code::DeadlineExceeded] {
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        let (c1, w1) = two_open_nodes(&certificates, "[]").await;
        let client = certificates.client(&w1, "admin").await;
        let _far = instance(&certificates.client(&c1, "admin").await, "blue2").await;
        awaits_response_of(&client, "blue2").await;
        let near = instance(&client, "blue1").await;
        awaits_response_of(&client, "blue1").await;
        near.fail_with(Some(code));
        // If its first call was slow, it gets no calls for some seconds.
        eventually("a first failure", async || {
            client.hello("x").await.err().map(drop).ok_or_else(String::new)
        })
        .await;
        let mut failed = 1;
        for _ in 1..100 {
            failed += u32::from(client.hello("x").await.is_err());
        }
        assert!((1..=53).contains(&failed), "{failed} calls failed with {code:?}");
        assert_eq!(sample(&client.metrics().await, "p2p_provider_ejections_total"), Some(0.0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_users_of_an_instance_that_stops_stay_in_their_subset_while_it_has_another() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "[]").await;
    let (at_w1, client) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    let (first, last) = (instance(&at_w1, "blue1").await, instance(&client, "blue2").await);
    let _canary = instance(&at_w1, "green1").await;
    // Otherwise an instance that is still starting could pass for the news below.
    eventually("all instances", async || {
        let providers = find(&client).await.unwrap().unwrap().providers;
        let serving = providers.iter().filter(|provider| provider.state() == ServiceState::Serving).count();
        if serving == 3 { Ok(()) } else { Err(format!("{providers:?}")) }
    })
    .await;
    let split = "[{labels: {release: blue}, weight: 99}, {labels: {release: green}, weight: 1}]";
    apply(&client, &format!("routes: [{{methods: ['demo.*'], hash_on: x-user, split: {split}}}]")).await;
    let served = async |user: &str| hello(&client.channel, &[("x-user", user)]).await.unwrap().node;
    let mut user = String::new();
    eventually("a user of blue1", async || {
        user.push('x');
        if served(&user).await == "blue1" { Ok(()) } else { Err("another".to_owned()) }
    })
    .await;

    first.kill().await;
    for _ in 0..10 {
        assert_eq!(served(&user).await, "blue2");
    }
    eventually("the news", async || {
        let providers = find(&client).await.unwrap().unwrap().providers;
        if providers.iter().any(|provider| provider.state() == ServiceState::NotServing) {
            Ok(())
        } else {
            Err(format!("{providers:?}"))
        }
    })
    .await;
    last.kill().await;
    assert_eq!(served(&user).await, "green1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_ends_streams_that_are_quiet_or_backed_up() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "[]").await;
    let (near, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    let _process = instance(&near, "blue1").await;
    awaits_response_of(&far, "blue1").await;
    let mut quiet = far.greeter().chat(tokio_stream::pending::<HelloRequest>()).await.unwrap().into_inner();
    let flood = RepeatRequest { name: "x".repeat(10_000), count: 1_000_000, pause_ms: 0 };
    let _unread = far.greeter().repeat(flood).await.unwrap().into_inner();
    eventually("the stream to back up", async || match sample(&near.metrics().await, "p2p_buffered_bytes") {
        Some(100_000.0..) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;

    let request = EndStreamsRequest { name: GREETER.to_owned() };
    let ended = RegistryServiceClient::new(near.channel.clone()).end_streams(request).await.unwrap();
    assert_eq!(ended.into_inner().ended, 2);
    eventually("the process to be idle", async || {
        match find(&near).await.unwrap().unwrap().upstreams[0].in_flight {
            0 => Ok(()),
            calls => Err(format!("{calls} calls")),
        }
    })
    .await;
    let status = timeout(TIMEOUT, quiet.message()).await.unwrap().unwrap_err();
    assert!(status.code() == Code::Unavailable && status.message().contains("drained"), "{status}");
    far.hello("x").await.expect("later calls are served");
    let row = &super::insight::rows(&far, "method").await["Chat"];
    assert_eq!((row.errors.len(), row.failed), (0, 0));
    let failed = format!("p2p_requests_failed_total{{method=\"{GREETER}/Chat\"}}");
    assert_eq!(sample(&far.metrics().await, &failed), Some(0.0));
}
