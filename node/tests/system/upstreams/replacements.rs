//! CA files and host names that change while a node runs.

use super::{
    client_certificates::pair,
    collector::{Collector, Manner},
    process::{GREETER, Kind, Process},
    schemas::awaits_greeting,
};
use crate::support::{Binary, Certificates, TestNode, eventually};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use std::{
    fs,
    net::{Ipv6Addr, SocketAddr},
    sync::Arc,
};
use tokio::net::{TcpListener, TcpStream};

#[tokio::test(flavor = "multi_thread")]
async fn tls_ca_follows_its_file_and_outlasts_a_broken_one() {
    let [old, new] = ["localhost"; 2].map(pair);
    let with = |pair: &(String, String)| Kind { tls: Some(pair.clone()), ..Kind::default() };
    let mut process = Process::start("old", with(&old)).await;
    let ca = tempfile::NamedTempFile::new().unwrap();
    fs::write(&ca, &old.0).unwrap();
    let services = format!(
        "[{{name: {GREETER}, upstream: 'https://localhost:{}', tls_ca: '{}', health_interval: 100ms}}]",
        process.address.port(),
        ca.path().display()
    );
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1").set("services", &services)).await;
    let client = certificates.client(&node, "admin").await;
    awaits_greeting(&client, "old").await;

    for (name, contents) in [("replaced", &new.0[..]), ("half-written", &new.0[..100]), ("empty", "")] {
        fs::write(&ca, contents).unwrap();
        client.hello("x").await.expect("the open connection stays");
        // Otherwise, the result of a check between the two processes could arrive after the greeting.
        let address = process.kill().await;
        super::states::awaits(&client, p2p_proto::v1::ServiceState::NotServing).await;
        process = Process::start_at(name, with(&new), address).await;
        super::states::awaits(&client, p2p_proto::v1::ServiceState::Serving).await;
        awaits_greeting(&client, name).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_name_leads_to_the_successor_of_a_process_that_stays_connected_but_unhealthy() {
    if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).await.is_err() {
        return p2p_testkit::skip("no IPv6 on loopback");
    }
    // Of the two addresses of localhost, this one is dialled first.
    let address = p2p_testkit::reserve_address();
    let kind = Kind { health: true, ..Kind::default() };
    let old = Process::start_at("old", kind.clone(), (Ipv6Addr::LOCALHOST, address.port()).into()).await;
    let services = format!(
        "[{{name: {GREETER}, upstream: 'http://localhost:{}', health_interval: 100ms}}]",
        address.port()
    );
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1").set("services", &services)).await;
    let client = certificates.client(&node, "admin").await;
    awaits_greeting(&client, "old").await;

    old.health.set_service_status(GREETER, tonic_health::ServingStatus::NotServing).await;
    super::states::awaits(&client, p2p_proto::v1::ServiceState::NotServing).await;
    let _new = Process::start_at("new", kind, address).await;
    awaits_greeting(&client, "new").await;
}

/// The URL of a TLS port in front of `server`.
async fn behind_tls(server: SocketAddr, (cert, key): &(String, String)) -> String {
    let chain = vec![CertificateDer::from_pem_slice(cert.as_bytes()).expect("a certificate")];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let builder = rustls::ServerConfig::builder_with_provider(p2p_identity::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().expect("versions").with_no_client_auth();
    let mut config = builder.with_single_cert(chain, key).expect("a pair");
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let address = p2p_testkit::reserve_address();
    let listener = TcpListener::bind(address).await.expect("a port");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handshake = acceptor.accept(stream);
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(server).await?)
                    .await
            });
        }
    });
    format!("https://localhost:{}", address.port())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_of_a_trace_collector_follows_its_file_and_outlasts_an_empty_one() {
    let check = async |protocol| {
        let certificates = Certificates::new(&["c1:coordinator"]);
        let [old, new] = ["localhost"; 2].map(pair);
        let collector = Collector::start(Manner::Takes).await;
        let ca = tempfile::NamedTempFile::new().unwrap();
        fs::write(&ca, &old.0).unwrap();
        let config = certificates
            .config("c1")
            .variable("OTEL_EXPORTER_OTLP_ENDPOINT", &behind_tls(collector.address, &new).await)
            .variable("OTEL_EXPORTER_OTLP_PROTOCOL", protocol)
            .variable("OTEL_EXPORTER_OTLP_CERTIFICATE", ca.path().to_str().unwrap());
        let node = TestNode::start(Binary::Node, config).await;
        for contents in [&new.0, ""] {
            fs::write(&ca, contents).unwrap();
            let before = collector.all().len();
            certificates.client(&node, "admin").await.members().await.unwrap();
            eventually("a span", async || match collector.all().get(before) {
                Some(reply) if reply.node == "c1" => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await;
        }
    };
    tokio::join!(check("grpc"), check("http/protobuf"));
}
