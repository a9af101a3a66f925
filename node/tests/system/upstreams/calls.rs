//! Calls to a process behind one node, made through another node.

use super::{
    process::{GREETER, Kind, Process, Reflection},
    registrations::{register, registration},
    states::set,
};
use crate::support::{
    Binary, Certificates, Client, NodeConfig, TestNode, error_details,
    greeter::{HelloRequest, RepeatRequest},
};
use greeter_proto::DESCRIPTORS;
use p2p_proto::v1::{
    CallRequest, IssueTokenRequest, MemberState, RegisterServiceRequest, ServiceState,
    auth_service_client::AuthServiceClient, rpc_service_client::RpcServiceClient,
};
use prost::Message as _;
use prost_types::{FileDescriptorSet, method_options::IdempotencyLevel};
use std::time::Duration;
use tokio_stream::StreamExt as _;
use tonic::{Code, Request};

pub(crate) const HELLO: &str = "demo.v1.Greeter/SayHello";
pub(crate) const ADMIN: &str = "spiffe://test/admin/admin";

/// The value of `services:` for one greeter.
pub(crate) fn service(process: &Process, more: &str) -> String {
    format!("[{{name: {GREETER}, upstream: \"{}\", health_interval: 100ms{more}}}]", process.url())
}

/// Starts the coordinator `c1` and the worker `w1` with `services`, and waits until they see each other.
pub(crate) async fn two_nodes(certificates: &Certificates, services: &str) -> (TestNode, TestNode) {
    two_nodes_with(certificates, services, |config| config).await
}

/// Like [`two_nodes`], with both [open](NodeConfig::open_to_authenticated), so that an admin can call `c1` through `w1`.
pub(crate) async fn two_open_nodes(certificates: &Certificates, services: &str) -> (TestNode, TestNode) {
    two_nodes_with(certificates, services, NodeConfig::open_to_authenticated).await
}

/// Like [`two_nodes`], with the configuration of both changed by `adjust`.
pub(crate) async fn two_nodes_with(
    certificates: &Certificates,
    services: &str,
    adjust: impl Fn(NodeConfig) -> NodeConfig,
) -> (TestNode, TestNode) {
    let c1 = TestNode::start(Binary::Node, adjust(certificates.config("c1"))).await;
    let w1 = TestNode::start(Binary::Node, adjust(worker(certificates, &c1, services))).await;
    for (node, other) in [(&c1, "w1"), (&w1, "c1")] {
        certificates.observer(node).await.awaits_state(other, MemberState::Alive).await;
    }
    (c1, w1)
}

pub(crate) fn worker(certificates: &Certificates, seed: &TestNode, services: &str) -> NodeConfig {
    certificates.config("w1").seeds(&[&seed.address.to_string()]).set("services", services)
}

pub(crate) async fn greets_in_every_kind(client: &Client, process: &str) {
    greets_in_every_kind_as(client, process, ADMIN).await;
}

/// Like [`greets_in_every_kind`], for a client that the process sees as `caller`.
pub(crate) async fn greets_in_every_kind_as(client: &Client, process: &str, caller: &str) {
    let mut request = Request::new(HelloRequest { name: "world".to_owned() });
    request.metadata_mut().insert("x-demo", "kept".parse().expect("a value"));
    let response = client.greeter().say_hello(request).await.expect("greeted");
    assert_eq!(response.metadata().get("x-demo").expect("the service's own header"), "kept");
    let reply = response.into_inner();
    assert_eq!(
        (reply.message.as_str(), reply.node.as_str(), reply.caller.as_str()),
        ("Hello, world!", process, caller)
    );

    let many = RepeatRequest { name: "x".to_owned(), count: 1000, pause_ms: 0 };
    let replies = client.greeter().repeat(many).await.expect("begun").into_inner();
    assert_eq!(replies.map(|reply| reply.expect("a greeting")).collect::<Vec<_>>().await.len(), 1000);

    let names = ["a", "b", "c"].map(|name| HelloRequest { name: name.to_owned() });
    let reply = client.greeter().gather(tokio_stream::iter(names.clone())).await.expect("greeted");
    assert_eq!(reply.into_inner().message, "Hello, a and b and c!");

    // Each response arrives before the next request is sent; then the client half-closes.
    let (sender, questions) = tokio::sync::mpsc::channel(1);
    let questions = tokio_stream::wrappers::ReceiverStream::new(questions);
    let mut chat = client.greeter().chat(questions).await.expect("begun").into_inner();
    for name in names {
        sender.send(name.clone()).await.expect("open");
        let reply = chat.message().await.expect("answered").expect("a greeting");
        assert_eq!(reply.message, format!("Hello, {}!", name.name));
    }
    drop(sender);
    assert!(chat.message().await.expect("ended well").is_none());

    let status = client.hello("").await.expect_err("refused by the service");
    assert_eq!(
        (status.code(), status.message()),
        (Code::InvalidArgument, "name is empty; whom shall I greet?")
    );
    let violations = error_details(&status).bad_request().expect("the details").field_violations.clone();
    assert_eq!(violations[0].field, "name");
    assert_eq!(status.metadata().get("x-demo-trailer").expect("the service's own trailer"), "sent");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_behind_a_node_is_called_from_any_node_in_every_kind() {
    for reflection in [Reflection::V1, Reflection::V1Alpha] {
        let process = Process::start("process", Kind { reflection, ..Kind::default() }).await;
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        let (c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
        for node in [&c1, &w1] {
            let client = certificates.client(node, "admin").await;
            client.awaits_provider(HELLO, "w1").await;
            greets_in_every_kind(&client, "process").await;
            assert_eq!(process.last().get("p2p-entry-node").expect("told"), node.config.name.as_str());
            // Generic calls with JSON work, because its descriptors are known everywhere.
            let response = client.call(HELLO, "", r#"{"name": "JSON"}"#).await.expect("called");
            assert!(format!("{response:?}").contains("Hello, JSON!"), "{response:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_hears_who_calls_and_never_sees_a_token() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, _w1) = two_nodes(&certificates, &service(&process, "")).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "w1").await;
    let token = IssueTokenRequest {
        subject: "ci".to_owned(),
        scope: vec!["demo.*".to_owned()],
        ttl_seconds: 60,
        ..Default::default()
    };
    let issued = AuthServiceClient::new(admin.channel.clone()).issue_token(token).await.expect("issued");
    let token = issued.into_inner().token;

    let anonymous = certificates.anonymous(&c1).await;
    let mut request = Request::new(HelloRequest { name: "x".to_owned() });
    for (name, value) in [
        ("authorization", format!("Bearer {token}")),
        ("p2p-principal", ADMIN.to_owned()),
        ("p2p-entry-node", "elsewhere".to_owned()),
        ("p2p-hop", "1".to_owned()),
    ] {
        request.metadata_mut().insert(name, value.parse().expect("a value"));
    }
    let reply = anonymous.greeter().say_hello(request).await.expect("greeted").into_inner();
    assert_eq!(reply.caller, "ci");
    let received = process.last();
    assert_eq!(received.get("p2p-entry-node").expect("told"), "c1");
    assert!(received.get("authorization").is_none() && received.get("p2p-hop").is_none(), "{received:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_sees_the_id_that_the_caller_finds_in_the_response() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, _w1) = two_nodes(&certificates, &service(&process, "")).await;
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;
    let call = format!(r#"{{"jsonrpc": "2.0", "id": 1, "method": "{HELLO}", "params": {{"name": "x"}}}}"#);
    for body in [format!("[{call}, {call}]"), call] {
        let request = client.http(true).post(client.url("/rpc")).header("content-type", "application/json");
        let response = request.body(body).send().await.expect("an answer");
        let id = response.headers()["p2p-call-id"].to_str().expect("text");
        assert_eq!(process.last().get("p2p-call-id").expect("told"), id);
    }
    let request = CallRequest { method: HELLO.to_owned(), ..CallRequest::default() };
    let response = RpcServiceClient::new(client.channel.clone()).call(request).await.expect("an answer");
    let id = response.metadata().get("p2p-call-id").expect("an id");
    assert_eq!(process.last().get("p2p-call-id").expect("told"), id);
    assert_eq!(process.calls(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn deadlines_and_cancellation_reach_the_process() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
    let (client, behind) = (certificates.client(&c1, "admin").await, certificates.observer(&w1).await);
    client.awaits_provider(HELLO, "w1").await;
    let slow = || RepeatRequest { name: "x".to_owned(), count: 10_000, pause_ms: 20 };
    let in_flight = format!("p2p_upstream_calls_in_flight{{service=\"{GREETER}\"}}");

    let mut request = Request::new(slow());
    request.set_timeout(Duration::from_secs(2));
    let mut replies = client.greeter().repeat(request).await.expect("begun").into_inner();
    let status = loop {
        match replies.message().await {
            Ok(reply) => assert!(reply.is_some(), "it ends by its deadline"),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::DeadlineExceeded);
    let forwarded = process.last().get("grpc-timeout").expect("told").to_str().expect("text").to_owned();
    let micros: u64 = forwarded.strip_suffix('u').expect("microseconds").parse().expect("a number");
    assert!(micros <= 2_000_000, "the process is told what is left: {forwarded}");

    let mut replies = client.greeter().repeat(slow()).await.expect("begun").into_inner();
    replies.message().await.expect("a greeting");
    behind.awaits_sample(&in_flight, 1.0).await;
    drop(replies);
    crate::support::eventually("the call to end", async || {
        let value = crate::support::sample(&behind.metrics().await, &in_flight);
        if value == Some(0.0) { Ok(()) } else { Err(format!("in flight: {value:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_takes_no_more_calls_than_it_should_and_another_provider_takes_the_rest() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "g1:worker"]);
    let (c1, w1) = two_nodes(&certificates, &service(&process, ", max_concurrent: 1")).await;
    let client = certificates.client(&w1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;
    let (_open, questions) = tokio::sync::mpsc::channel(1);
    let questions = tokio_stream::wrappers::ReceiverStream::new(questions);
    let _chat = client.greeter().chat(questions).await.expect("begun");

    let status = client.hello("one too many").await.expect_err("refused");
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert_eq!(error_details(&status).error_info().expect("a reason").reason, "PROVIDER_BUSY");
    let busy = format!("p2p_upstream_call_failures_total{{service=\"{GREETER}\",reason=\"busy\"}}");
    client.awaits_sample(&busy, 1.0).await;
    assert_eq!(process.calls(), 1);

    let seed = c1.address.to_string();
    let _g1 =
        TestNode::start(Binary::Greeter, certificates.config("g1").open_to_authenticated().seeds(&[&seed]))
            .await;
    for node in [&w1, &c1] {
        let client = certificates.client(node, "admin").await;
        client.awaits_provider(HELLO, "g1").await;
        for _ in 0..20 {
            assert_eq!(client.hello("x").await.expect("greeted").node, "g1");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_no_process_took_is_served_by_another_provider() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "g1:worker"]);
    // Published without being checked, and nobody listens there.
    let gone = Process::start("gone", Kind::default()).await.kill().await;
    let descriptors = certificates.path("greeter.bin");
    std::fs::write(&descriptors, DESCRIPTORS).expect("written");
    let services = format!(
        "[{{name: {GREETER}, upstream: \"http://{gone}\", health: none, descriptors: \"{}\"}}]",
        descriptors.display()
    );
    let (c1, w1) = two_nodes(&certificates, &services).await;
    let client = certificates.client(&w1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;
    let status = client.hello("x").await.expect_err("nobody listens");
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(error_details(&status).error_info().expect("a reason").reason, "PROVIDER_UNREACHABLE");
    // The other node has not called it yet, so it has no statistics on either provider.
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;

    let seed = c1.address.to_string();
    let _g1 =
        TestNode::start(Binary::Greeter, certificates.config("g1").open_to_authenticated().seeds(&[&seed]))
            .await;
    for node in [&c1, &w1] {
        let client = certificates.client(node, "admin").await;
        client.awaits_provider(HELLO, "g1").await;
        for _ in 0..20 {
            assert_eq!(client.hello("x").await.expect("greeted").node, "g1");
        }
    }
    client.awaits_sample("p2p_retries_total{reason=\"refused\"}", 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_speaks_tls_is_checked_against_its_own_ca() {
    // Any certificate works, as long as it names the host.
    let theirs = Certificates::new(&["w9:worker"]);
    let tls = Some(theirs.pair("w9"));
    let process = Process::start("process", Kind { tls, ..Kind::default() }).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let url = format!("https://localhost:{}", process.address.port());
    let services = |ca: &std::path::Path| {
        let ca = ca.display();
        format!("[{{name: {GREETER}, upstream: \"{url}\", tls_ca: \"{ca}\", health_interval: 100ms}}]")
    };
    let config = certificates.config("c1").set("services", &services(&theirs.path("ca_cert.pem")));
    let node = TestNode::start(Binary::Node, config).await;
    let client = certificates.client(&node, "admin").await;
    client.awaits_provider(HELLO, "c1").await;
    assert_eq!(client.hello("TLS").await.expect("greeted").node, "process");

    let other = certificates.config("c1").set("services", &services(&certificates.path("ca_cert.pem")));
    let node = TestNode::start(Binary::Node, other).await;
    let client = certificates.client(&node, "admin").await;
    let refused = format!("p2p_upstream_check_failures_total{{service=\"{GREETER}\",reason=\"tls\"}}");
    client.awaits_sample(&refused, 1.0).await;
    assert_eq!(process.calls(), 1, "it was given nothing that its certificate does not prove it may have");
}

/// The greeter's descriptors from a release in which `SayHello` streamed, and its request had another field.
fn older_descriptors() -> Vec<u8> {
    let mut set = FileDescriptorSet::decode(DESCRIPTORS).expect("our own");
    for file in &mut set.file {
        for service in &mut file.service {
            service.method[0].server_streaming = Some(true);
        }
        let requests = file.message_type.iter_mut().filter(|message| message.name() == "HelloRequest");
        for field in requests.flat_map(|message| &mut message.field) {
            (field.name, field.json_name) = (Some("whom".to_owned()), None);
        }
    }
    set.encode_to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locally_disabled_service_does_not_affect_how_other_providers_are_called() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "g1:worker"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&c1, "admin").await;
    let older = older_descriptors().into();
    let request = RegisterServiceRequest { file_descriptor_set: older, ..registration(&process.url()) };
    register(&client, request).await.expect("registered");
    set(&client, ServiceState::Disabled).await.expect("disabled");

    let seed = c1.address.to_string();
    let _g1 = TestNode::start(Binary::Greeter, certificates.config("g1").seeds(&[&seed])).await;
    client.awaits_provider(HELLO, "g1").await;
    assert_eq!(client.hello("x").await.expect("greeted").node, "g1");
    let response = client.call(HELLO, "", r#"{"name": "JSON"}"#).await.expect("called");
    assert!(format!("{response:?}").contains("Hello, JSON!"), "{response:?}");
}

/// The greeter's descriptors, with another field number for the name in its request.
fn swapped_descriptors() -> Vec<u8> {
    let mut set = FileDescriptorSet::decode(DESCRIPTORS).expect("our own");
    let messages = set.file.iter_mut().flat_map(|file| &mut file.message_type);
    for message in messages.filter(|message| message.name() == "HelloRequest") {
        message.field[0].number = Some(2);
    }
    set.encode_to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_with_other_descriptors_does_not_change_the_requests_to_other_nodes() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "a1:worker", "g1:worker", "g2:worker"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let seed = c1.address.to_string();
    let joining = |name: &str| certificates.config(name).seeds(&[&seed]);
    let (a1, _g1, _g2) = tokio::join!(
        TestNode::start(Binary::Node, joining("a1")),
        TestNode::start(Binary::Greeter, joining("g1")),
        TestNode::start(Binary::Greeter, joining("g2")),
    );
    let swapped = swapped_descriptors().into();
    let request = RegisterServiceRequest { file_descriptor_set: swapped, ..registration(&process.url()) };
    register(&certificates.client(&a1, "admin").await, request).await.expect("registered");
    let client = certificates.client(&c1, "admin").await;
    for node in ["a1", "g1", "g2"] {
        client.awaits_provider(HELLO, node).await;
    }
    for _ in 0..20 {
        let response = client.call(HELLO, "", r#"{"name": "JSON"}"#).await.expect("called");
        assert!(format!("{response:?}").contains("Hello, JSON!"), "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_method_that_only_a_newer_release_has_is_called_from_a_node_with_the_older_one() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "g1:worker"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&c1, "admin").await;
    let mut older = FileDescriptorSet::decode(DESCRIPTORS).expect("our own");
    for service in older.file.iter_mut().flat_map(|file| &mut file.service) {
        service.method.retain(|method| method.name() != "SayHello");
    }
    let older = older.encode_to_vec().into();
    let request = RegisterServiceRequest { file_descriptor_set: older, ..registration(&process.url()) };
    register(&client, request).await.expect("registered");

    let seed = c1.address.to_string();
    let _g1 = TestNode::start(Binary::Greeter, certificates.config("g1").seeds(&[&seed])).await;
    client.awaits_provider(HELLO, "g1").await;
    let response = client.call(HELLO, "", r#"{"name": "JSON"}"#).await.expect("called");
    assert!(format!("{response:?}").contains("Hello, JSON!"), "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn methods_that_may_be_repeated_are_called_in_every_kind_where_their_process_is() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&c1, "admin").await;
    let mut idempotent = FileDescriptorSet::decode(DESCRIPTORS).expect("our own");
    let services = idempotent.file.iter_mut().flat_map(|file| &mut file.service);
    for method in services.flat_map(|service| &mut service.method) {
        method.options.get_or_insert_default().set_idempotency_level(IdempotencyLevel::Idempotent);
    }
    let idempotent = idempotent.encode_to_vec().into();
    let request = RegisterServiceRequest { file_descriptor_set: idempotent, ..registration(&process.url()) };
    register(&client, request).await.expect("registered");
    greets_in_every_kind(&client, "process").await;
}
