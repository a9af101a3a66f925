//! Who may provide a service, and paths that must not get around a rule.

use super::{
    calls::{HELLO, two_nodes, two_open_nodes},
    hostile::{static_registration, streams},
    policy::{apply, explain, hello},
    process::{GREETER, Kind, Process},
    registrations::register,
    schemas::named,
};
use crate::support::{Certificates, Client, eventually};
use p2p_proto::v1::{
    ExamineRequest, ListServicesRequest, ServiceState, registry_service_client::RegistryServiceClient,
    system_service_client::SystemServiceClient,
};
use tokio::sync::mpsc;
use tonic::Code;

/// The state in which `client`'s node lists the greeter of `node`.
async fn listed_state(client: &Client, node: &str) -> ServiceState {
    let listed =
        RegistryServiceClient::new(client.channel.clone()).list_services(ListServicesRequest {}).await;
    let services = listed.expect("a response").into_inner().services;
    let greeter = services.iter().find(|service| service.name == GREETER).expect("the greeter");
    greeter.providers.iter().find(|provider| provider.node_id == node).expect("a provider").state()
}

async fn findings(client: &Client) -> Vec<String> {
    let examined = SystemServiceClient::new(client.channel.clone()).examine(ExamineRequest {}).await;
    let findings = examined.expect("a response").into_inner().findings;
    findings
        .into_iter()
        .filter(|finding| finding.check == "provider")
        .map(|finding| format!("{}: {}", finding.subject, finding.what))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provider_that_the_policy_does_not_list_gets_no_calls_and_is_reported() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_open_nodes(&certificates, "[]").await;
    let (admin, at_w1) = (certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await);
    let real = Process::start("real", Kind::default()).await;
    let thief = Process::start("thief", Kind::default()).await;
    register(&admin, named("demo.*", &real)).await.unwrap();
    register(&at_w1, named(GREETER, &thief)).await.unwrap();
    let served_by = async |name: &str| {
        for client in [&admin, &at_w1] {
            eventually(name, async || match client.hello("you").await {
                Ok(reply) if reply.node == name => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await;
        }
    };
    served_by("thief").await;
    assert_eq!(
        findings(&admin).await,
        [
            "c1: as a provider of demo.v1.Greeter it is outranked by w1, which has registered the narrower name demo.v1.Greeter"
        ]
    );

    let providers = "providers: [{services: [demo.*], nodes: [c*]}]";
    apply(&admin, &format!("mode: audit\n{providers}")).await;
    served_by("thief").await;
    assert!(
        findings(&admin)
            .await
            .iter()
            .any(|finding| finding.starts_with("w1") && finding.contains("once that is enforced"))
    );
    assert_eq!(listed_state(&admin, "w1").await, ServiceState::Serving, "an audit excludes nobody");
    assert!(register(&at_w1, named(GREETER, &thief)).await.is_ok());

    apply(&admin, providers).await;
    for client in [&admin, &at_w1] {
        assert_eq!(client.hello("you").await.unwrap().node, "real");
        assert_eq!(
            hello(&client.channel, &[("p2p-target-node", "w1")]).await.unwrap_err().code(),
            Code::NotFound
        );
        eventually("w1 to be listed as excluded", async || {
            let state = listed_state(client, "w1").await;
            if state == ServiceState::Excluded { Ok(()) } else { Err(format!("it is {state:?}")) }
        })
        .await;
        let members = client.members().await.unwrap();
        let w1 = members.iter().find(|member| member.node_id == "w1").unwrap();
        assert_eq!(w1.service_states[GREETER], "excluded");
        let endpoints = explain(client, "").await.endpoints;
        let ignored = endpoints.iter().find(|endpoint| endpoint.node_id == "w1").unwrap();
        assert!(!ignored.chosen && ignored.reason.starts_with("ignored"), "{endpoints:?}");
        assert!(findings(client).await[0].contains("`providers` in line 1 of the policy does not list it"));
    }
    let refusal = register(&at_w1, named(GREETER, &thief)).await.unwrap_err();
    assert!(refusal.message().contains("w1 may not provide demo.v1.Greeter"), "{refusal}");
    assert!(refusal.message().contains("register it with --namespace"), "{refusal}");

    apply(&admin, "providers: [{services: [demo.v1.Greeter], nodes: []}]").await;
    let refusal = admin.hello("you").await.unwrap_err();
    assert!(refusal.code() == Code::Unavailable && refusal.message().contains("does not let"), "{refusal}");
    apply(&admin, "providers: [{services: [demo.v1.Greeter], nodes: [c1, w1]}]").await;
    served_by("thief").await;
    assert_eq!(findings(&admin).await, [""; 0], "the policy says that this is intended");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_spelling_of_a_path_gets_around_a_rule_and_anonymous_callers_learn_no_node() {
    let (sender, mut paths) = mpsc::unbounded_channel();
    let process = streams(move |request, mut response| {
        sender.send(request.uri().path_and_query().expect("a path").to_string()).ok();
        let head =
            http::Response::builder().header("content-type", "application/grpc").header("grpc-status", "0");
        response.send_response(head.body(()).expect("a head"), true).ok();
    });
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "[]").await;
    register(&certificates.client(&w1, "admin").await, static_registration(process.await)).await.unwrap();
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "w1").await;
    let rules =
        "access: [{methods: [demo.v1.Greeter/Chat], allow: [node]}, {methods: [demo.*], allow: [anonymous]}]";
    apply(&admin, rules).await;
    let call = async |path: &str| {
        let request = admin.http(true).post(admin.url(path)).version(http::Version::HTTP_2);
        let response =
            request.header("content-type", "application/grpc").body(vec![0; 5]).send().await.unwrap();
        response.headers()["grpc-status"].to_str().unwrap().to_owned()
    };
    for (name, status) in
        [("Chat", "7"), ("chat", "7"), ("CHAT", "7"), ("Chat?x", "7"), ("Chat/", "12"), ("%43hat", "12")]
    {
        assert_eq!(call(&format!("/demo.v1.Greeter/{name}")).await, status, "{name}");
    }
    assert_eq!(call("/demo.v1.Greeter/SayHello?method=Chat").await, "0");
    assert_eq!(paths.recv().await.unwrap(), "/demo.v1.Greeter/SayHello");

    let anonymous = certificates.anonymous(&c1).await.channel;
    let refusal = hello(&anonymous, &[("p2p-target-node", "w2")]).await.unwrap_err();
    assert!(refusal.code() == Code::NotFound && !refusal.message().contains("w1"), "{refusal}");
}
