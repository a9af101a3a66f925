//! Listeners for gRPC, and namespaces.

mod generic;
mod raw;

use super::{
    calls::{HELLO, two_nodes},
    policy::{apply, hello},
    process::{GREETER, Kind, Process},
    schemas::named,
};
use crate::support::{Certificates, Client, TestNode};
use p2p_proto::{
    health::{HealthCheckRequest, health_client::HealthClient},
    v1::{
        GetConfigRequest, RegisterUpstreamRequest, registry_service_client::RegistryServiceClient,
        system_service_client::SystemServiceClient,
    },
};
use p2p_testkit::reserve_address;
use serde_json::{Value, json};
use std::net::SocketAddr;
use tonic::{Code, transport::Channel};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

/// Opens a listener for each of `settings`.
async fn listen<const N: usize>(node: &mut TestNode, settings: [&str; N]) -> [SocketAddr; N] {
    let addresses = [(); N].map(|()| reserve_address());
    let entries =
        addresses.iter().zip(settings).map(|(address, more)| format!("{{listen: '{address}'{more}}}"));
    let listeners = format!("[{}]", Vec::from_iter(entries).join(", "));
    node.reloads(|config| config.set("listeners", &listeners), "reload: done").await;
    addresses
}

fn plain(address: SocketAddr) -> Channel {
    Channel::from_shared(format!("http://{address}")).expect("a URL").connect_lazy()
}

async fn post(
    admin: &Client,
    address: SocketAddr,
    path: &str,
    headers: &[(&str, &str)],
    body: &Value,
) -> Value {
    let request = admin.http(false).post(format!("http://{address}/{path}")).json(body);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.send().await.expect("a response").json().await.expect("JSON")
}

/// Returns the warnings.
async fn register(client: &Client, name: &str, namespace: &str, process: &Process) -> Vec<String> {
    let mut request = RegisterUpstreamRequest::default();
    (request.service, request.namespace) = (Some(named(name, process)), namespace.to_owned());
    let response = RegistryServiceClient::new(client.channel.clone()).register_upstream(request).await;
    response.expect("registered").into_inner().warnings
}

async fn reflect(channel: &Channel, request: MessageRequest) -> MessageResponse {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(request) };
    let responses = ServerReflectionClient::new(channel.clone())
        .server_reflection_info(tokio_stream::once(request))
        .await;
    let response = responses.expect("admitted").into_inner().message().await.expect("a response");
    response.and_then(|message| message.message_response).expect("a message")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_is_the_workload_of_its_user_and_never_an_operator_or_a_web_page() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (mut c1, w1) = two_nodes(&certificates, "[]").await;
    register(&certificates.client(&w1, "admin").await, GREETER, "", &process).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "w1").await;
    let [of_users, of_shop] = listen(&mut c1, ["", ", workload: shop"]).await;
    let caller_at = async |address, metadata: &[(&'static str, &str)]| {
        hello(&plain(address), metadata).await.map(|reply| reply.caller).map_err(|status| status.code())
    };
    for address in [of_users, of_shop] {
        assert_eq!(caller_at(address, &[]).await, Err(Code::PermissionDenied));
    }
    c1.logs(" --workload shop --nodes c1\"").await;
    let config = SystemServiceClient::new(plain(of_users)).get_config(GetConfigRequest {}).await;
    assert_eq!(config.unwrap_err().code(), Code::Unauthenticated, "although it is the node's own user");
    let token = format!("Bearer {}", admin.issue("ci", &["demo.*"]).await.unwrap());
    assert_eq!(caller_at(of_shop, &[("authorization", &token)]).await.unwrap(), "ci");

    let rule = "access: [{methods: ['demo.v1.Greeter/*'], allow: ['workload:shop']}]";
    apply(&admin, &format!("workloads: {{shop: {{nodes: [c1]}}}}\n{rule}")).await;
    assert_eq!(caller_at(of_shop, &[]).await.unwrap(), "spiffe://test/workload/shop");

    let user = nix::unistd::geteuid();
    apply(
        &admin,
        &format!("default: allow\nworkloads: {{app: {{nodes: [c1], user: {user}}}, shop: {{nodes: [c1]}}, billing: {{nodes: [c1]}}}}"),
    )
    .await;
    for (address, name) in
        [(of_users, "spiffe://test/workload/app"), (of_shop, "spiffe://test/workload/shop")]
    {
        let forged = [("p2p-hop", "1"), ("p2p-principal", "spiffe://test/admin/admin")];
        assert_eq!(caller_at(address, &forged).await.unwrap(), name);
        assert_eq!(post(&admin, address, HELLO, &[], &json!({"name": "x"})).await["caller"], name);
        let own_origin = format!("http://{address}");
        assert_eq!(caller_at(address, &[("origin", &own_origin)]).await, Err(Code::Unauthenticated));
        for page in [
            ("origin", own_origin.as_str()),
            ("sec-fetch-site", "same-origin"),
            ("sec-fetch-site", "none"),
            ("origin", "https://example.com"),
            ("host", "rebound.example.com"),
        ] {
            assert_eq!(
                post(&admin, address, HELLO, &[page], &json!({"name": "x"})).await["code"],
                "unauthenticated"
            );
            let call = json!({"jsonrpc": "2.0", "id": 1, "method": HELLO, "params": {"name": "x"}});
            assert_eq!(post(&admin, address, "rpc", &[page], &call).await["result"], Value::Null, "{page:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn services_in_different_namespaces_never_share_calls() {
    let (production, staging) = (
        Process::start("production", Kind::default()).await,
        Process::start("staging", Kind::default()).await,
    );
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (mut c1, w1) = two_nodes(&certificates, "[]").await;
    let (admin, at_w1) = (certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await);
    register(&admin, "demo.*", "", &production).await;
    at_w1.awaits_provider(HELLO, "c1").await;
    assert_eq!(register(&at_w1, "demo.*", "staging", &staging).await, [""; 0]);
    admin.awaits_provider(&format!("staging.{HELLO}"), "w1").await;
    let workloads =
        format!("default: allow\nworkloads: {{app: {{nodes: [c1], user: {}}}}}\n", nix::unistd::geteuid());
    apply(&admin, &workloads).await;
    let [default, of_staging, of_test] =
        listen(&mut c1, ["", ", namespace: staging", ", namespace: test"]).await;
    let served = async |address, namespace: Option<&str>| {
        let metadata = Vec::from_iter(namespace.map(|name| ("p2p-namespace", name)));
        hello(&plain(address), &metadata).await.map(|reply| reply.node).map_err(|status| status.code())
    };
    assert_eq!(served(default, None).await.unwrap(), "production");
    for (address, namespace) in
        [(of_staging, None), (of_staging, Some("staging")), (default, Some("staging"))]
    {
        assert_eq!(served(address, namespace).await.unwrap(), "staging");
    }
    assert_eq!(served(of_test, None).await, Err(Code::Unimplemented));
    assert_eq!(served(of_test, Some("staging")).await, Err(Code::InvalidArgument));
    assert_eq!(served(default, Some("")).await, Err(Code::InvalidArgument));

    assert_eq!(post(&admin, of_staging, HELLO, &[], &json!({"name": "x"})).await["node"], "staging");
    assert_eq!(
        post(&admin, default, &format!("staging.{HELLO}"), &[], &json!({"name": "x"})).await["node"],
        "staging"
    );
    let call = json!({"jsonrpc": "2.0", "id": 1, "method": HELLO, "params": {"name": "x"}});
    assert_eq!(post(&admin, of_staging, "rpc", &[], &call).await["result"]["node"], "staging");
    for (address, is_there) in [(default, true), (of_staging, true), (of_test, false)] {
        let MessageResponse::ListServicesResponse(list) =
            reflect(&plain(address), MessageRequest::ListServices(String::new())).await
        else {
            panic!("no list");
        };
        let names =
            list.service.iter().map(|service| service.name.as_str()).filter(|name| name.contains("demo"));
        assert_eq!(Vec::from_iter(names), Vec::from_iter(is_there.then_some(GREETER)));
        let file = reflect(&plain(address), MessageRequest::FileContainingSymbol(GREETER.to_owned())).await;
        assert_eq!(matches!(file, MessageResponse::FileDescriptorResponse(_)), is_there);
        let health =
            HealthClient::new(plain(address)).check(HealthCheckRequest { service: GREETER.to_owned() }).await;
        assert_eq!(health.is_ok(), is_there);
    }

    apply(&admin, &(workloads.clone() + "access: [{methods: [staging.*], allow: [admin]}]")).await;
    assert_eq!(
        (served(of_staging, None).await, served(default, None).await.is_ok()),
        (Err(Code::PermissionDenied), true)
    );
    apply(&admin, &workloads).await;
    staging.kill().await;
    assert_eq!(served(of_staging, None).await, Err(Code::Unavailable), "no failover");
    let warnings = register(&at_w1, "demo.*", "", &production).await;
    assert!(
        warnings[0].starts_with("demo.* is also provided by c1, so its calls will be shared"),
        "{warnings:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_package_is_no_namespace_and_the_second_of_one_full_name_is_refused() {
    let process = Process::start("plain", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (mut c1, w1) = two_nodes(&certificates, "[]").await;
    let admin = certificates.client(&c1, "admin").await;
    let at_w1 = certificates.client(&w1, "admin").await;
    register(&at_w1, "demo.*", "", &process).await;
    admin.awaits_provider(HELLO, "w1").await;
    apply(&admin, "default: allow\nworkloads: {app: {nodes: [c1]}}").await;
    let [inside, outside] = listen(&mut c1, [", namespace: demo, workload: app", ", workload: app"]).await;
    let short = HELLO.strip_prefix("demo.").unwrap();
    let call = json!({"jsonrpc": "2.0", "id": 1, "method": short, "params": {"name": "x"}});
    let refusal = post(&admin, inside, "rpc", &[], &call).await.to_string();
    assert!(refusal.contains("is not in the namespace demo"), "{refusal}");
    let refusal = hello(&plain(inside), &[]).await.unwrap_err();
    assert!(refusal.message().contains("is not in the namespace demo"), "below the pattern: {refusal}");
    let refusal = hello(&plain(outside), &[("p2p-expected-namespace", "demo")]).await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unimplemented);

    for client in [&admin, &at_w1] {
        let mut service = named(GREETER.strip_prefix("demo.").unwrap(), &process);
        service.upstream = service.upstream.replace("http:", "tcp:");
        let request = RegisterUpstreamRequest {
            service: Some(service),
            namespace: "demo".to_owned(),
            ..RegisterUpstreamRequest::default()
        };
        let refusal =
            RegistryServiceClient::new(client.channel.clone()).register_upstream(request).await.unwrap_err();
        assert!(refusal.message().contains("without a namespace"), "{refusal}");
    }
}
