//! The certificates of https upstreams: the name in the server's, and the client certificate that a server may demand.

use super::{
    process::{Kind, Process},
    registrations::{register, registration},
    states::awaits,
};
use crate::support::{Binary, Certificates, Client, TestNode, eventually};
use p2p_proto::v1::{
    RegisterServiceRequest, RegisterUpstreamRequest, RegisterWithOptionsRequest, RegisterWithSettingsRequest,
    ServiceState, registry_service_client::RegistryServiceClient,
};
use std::{fs, path::Path};
use tonic::{Code, Status};

/// A self-signed certificate and its key.
pub(super) fn pair(name: &str) -> (String, String) {
    let generated = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
    (generated.cert.pem(), generated.signing_key.serialize_pem())
}

fn install(folder: &Path, (cert, key): &(String, String)) {
    fs::write(folder.join("cert.pem"), cert)
        .and_then(|()| fs::write(folder.join("key.pem"), key))
        .expect("written");
}

async fn register_with(
    client: &Client,
    service: RegisterServiceRequest,
    folder: &Path,
) -> Result<(), Status> {
    let request = RegisterUpstreamRequest {
        service: Some(service),
        tls_cert_file: folder.join("cert.pem").display().to_string(),
        tls_key_file: folder.join("key.pem").display().to_string(),
        ..RegisterUpstreamRequest::default()
    };
    RegistryServiceClient::new(client.channel.clone()).register_upstream(request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_certificate_is_requested_presented_renewed_and_remembered() {
    let (server, first, second) = (pair("localhost"), pair("first"), pair("second"));
    let demands = |(ca, _): &(String, String)| Kind {
        tls: Some(server.clone()),
        client_ca: Some(ca.clone()),
        ..Kind::default()
    };
    let process = Process::start("process", demands(&first)).await;
    let service = RegisterServiceRequest {
        ca_pem: server.0.clone().into(),
        ..registration(&format!("https://localhost:{}", process.address.port()))
    };
    let (certificates, folder) = (Certificates::new(&["c1:coordinator"]), tempfile::tempdir().unwrap());
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;

    let missing = register(&client, service.clone()).await.unwrap_err();
    assert!(missing.message().contains("demands a client certificate; set tls_cert"), "{missing}");
    install(folder.path(), &(first.0.clone(), second.1.clone()));
    let mismatch = register_with(&client, service.clone(), folder.path()).await.unwrap_err();
    assert!(
        mismatch.code() == Code::InvalidArgument && mismatch.message().contains("another certificate"),
        "{mismatch}"
    );
    install(folder.path(), &second);
    let refused = register_with(&client, service.clone(), folder.path()).await.unwrap_err();
    assert!(refused.message().contains("did not accept the client certificate"), "{refused}");
    install(folder.path(), &first);
    register_with(&client, service, folder.path()).await.unwrap();
    assert_eq!(client.hello("x").await.unwrap().node, "process");

    install(folder.path(), &second);
    let _renewed = Process::start_at("renewed", demands(&second), process.kill().await).await;
    eventually("a call", async || client.hello("x").await.map(drop).map_err(|status| status.to_string()))
        .await;

    node.signal(rustix::process::Signal::TERM);
    let node = node.start_again(Binary::Node).await;
    let client = certificates.client(&node, "admin").await;
    awaits(&client, ServiceState::Serving).await;
    assert_eq!(client.hello("x").await.unwrap().node, "renewed");
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_server_name_is_verified_and_outlasts_a_restart() {
    let server = pair("api.internal");
    let process = Process::start("process", Kind { tls: Some(server.clone()), ..Kind::default() }).await;
    let service = RegisterServiceRequest {
        ca_pem: server.0.into(),
        ..registration(&format!("https://{}", process.address))
    };
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    let register_as = async |name: &str| {
        let upstream = RegisterUpstreamRequest { service: Some(service.clone()), ..Default::default() };
        let request = RegisterWithOptionsRequest {
            registration: Some(RegisterWithSettingsRequest {
                upstream: Some(upstream),
                ..Default::default()
            }),
            options: [("tls_server_name".to_owned(), name.to_owned())].into(),
            ..Default::default()
        };
        RegistryServiceClient::new(client.channel.clone()).register_with_options(request).await
    };

    let without = register(&client, service.clone()).await.unwrap_err();
    assert!(without.message().contains("set tls_server_name"), "{without}");
    let wrong = register_as("other.internal").await.unwrap_err();
    assert!(wrong.message().contains("other.internal"), "{wrong}");
    register_as("api.internal").await.unwrap();

    node.signal(rustix::process::Signal::TERM);
    let node = node.start_again(Binary::Node).await;
    let client = certificates.client(&node, "admin").await;
    awaits(&client, ServiceState::Serving).await;
    assert_eq!(client.hello("x").await.unwrap().node, "process");
}
