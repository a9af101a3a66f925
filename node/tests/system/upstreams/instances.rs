//! Several processes of a service on one host.

use super::{
    calls::{greets_in_every_kind, two_nodes},
    process::{GREETER, Kind, Process},
    registrations::{find, register, registration},
    schemas::{awaits_greeting, named},
};
use crate::support::{Binary, Certificates, Client, TestNode, eventually, service::Greetings};
use greeter_proto::{DESCRIPTORS, greeter_server::GreeterServer};
use p2p_proto::v1::{
    DeregisterServiceRequest, RegisterServiceRequest, ServiceState, SetServiceStateRequest,
    registry_service_client::RegistryServiceClient,
};
use rustix::process::Signal;
use std::collections::BTreeSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Code;

/// Waits until `client` lists the instances as `expected`.
async fn awaits_instances(client: &Client, expected: &[&str]) {
    eventually("the instances", async || {
        let providers =
            find(client).await.map_err(|status| status.to_string())?.unwrap_or_default().providers;
        let actual: Vec<_> = providers
            .iter()
            .map(|provider| {
                format!("{} {} {}", provider.instance, provider.labels["slot"], provider.state().as_str())
            })
            .collect();
        if actual == expected { Ok(()) } else { Err(format!("{actual:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_instance_has_its_own_labels_health_and_drain() {
    let (blue, green) =
        (Process::start("blue", Kind::default()).await, Process::start("green", Kind::default()).await);
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "[]").await;
    let (near, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    for (name, slot, process) in [("blue", "1", &blue), ("green", "2", &green)] {
        let labels = [("slot".to_owned(), slot.to_owned())].into();
        register(&near, RegisterServiceRequest { labels, ..named(&format!("{GREETER}@{name}"), process) })
            .await
            .unwrap();
    }
    awaits_instances(&far, &["blue 1 serving", "green 2 serving"]).await;
    let mut responders = BTreeSet::new();
    eventually("both to get calls", async || {
        responders.insert(far.hello("x").await.unwrap().node);
        if responders.len() == 2 { Ok(()) } else { Err(format!("{responders:?}")) }
    })
    .await;

    let set = async |client: &Client, name: &str, state: ServiceState| {
        let request = SetServiceStateRequest { name: format!("{GREETER}{name}"), state: state.into() };
        RegistryServiceClient::new(client.channel.clone()).set_service_state(request).await
    };
    let status = set(&near, "@red", ServiceState::Draining).await.unwrap_err();
    assert!(status.code() == Code::NotFound && status.message().contains("only blue, green"), "{status}");
    set(&near, "@blue", ServiceState::Draining).await.unwrap();
    for _ in 0..20 {
        assert_eq!(far.hello("x").await.unwrap().node, "green");
    }
    w1.signal(Signal::TERM);
    let w1 = w1.start_again(Binary::Node).await;
    let near = certificates.client(&w1, "admin").await;
    awaits_instances(&near, &["blue 1 draining", "green 2 serving"]).await;
    set(&near, "", ServiceState::Serving).await.unwrap();
    awaits_instances(&far, &["blue 1 serving", "green 2 serving"]).await;

    green.kill().await;
    for _ in 0..20 {
        assert_eq!(near.hello("x").await.expect("the other takes over").node, "blue");
    }
    awaits_instances(&far, &["blue 1 serving", "green 2 not_serving"]).await;
    let request = DeregisterServiceRequest { name: format!("{GREETER}@green") };
    RegistryServiceClient::new(near.channel.clone()).deregister_service(request).await.unwrap();
    awaits_instances(&far, &["blue 1 serving"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registration_names_the_replaced_upstream_and_a_mistyped_address_replaces_nothing() {
    let (process, home) = (Process::start("tcp", Kind::default()).await, tempfile::tempdir().unwrap());
    let socket = |name: &str| format!("unix://{}/{name}", home.path().display());
    let listener =
        UnixListenerStream::new(tokio::net::UnixListener::bind(home.path().join("greeter")).unwrap());
    let server = tonic::transport::Server::builder()
        .add_service(GreeterServer::new(Greetings { node: "unix".to_owned() }));
    tokio::spawn(server.serve_with_incoming(listener));
    let certificates = Certificates::new(&["c1:coordinator"]);
    let own = home.path().join("node").display().to_string();
    let node = TestNode::start(Binary::Node, certificates.config("c1").set("listen_socket", &own)).await;
    let admin = certificates.client(&node, "admin").await;
    register(&admin, registration(&process.url())).await.unwrap();

    for (address, reason) in [(socket("greter"), "No such file"), (socket("node"), "own listen_socket")] {
        let request =
            RegisterServiceRequest { file_descriptor_set: DESCRIPTORS.into(), ..registration(&address) };
        let status = register(&admin, request).await.unwrap_err();
        assert!(status.message().contains(reason), "{status}");
    }
    awaits_greeting(&admin, "tcp").await;

    let mut registry = RegistryServiceClient::new(admin.channel.clone());
    let response = registry.register_service(registration(&socket("greeter"))).await.unwrap().into_inner();
    assert_eq!(
        response.replaced.iter().map(|upstream| upstream.url.clone()).collect::<Vec<_>>(),
        [process.url()]
    );
    greets_in_every_kind(&admin, "unix").await;
}
