//! The key exchange of TLS. An update of rustls must not change the groups, or add a round trip.

use crate::support::{Binary, Certificates, TestNode};
use rustls::{
    ClientConfig, HandshakeKind, NamedGroup, RootCertStore, ServerConfig,
    client::WebPkiServerVerifier,
    crypto::{
        CryptoProvider, SupportedKxGroup,
        aws_lc_rs::{
            self,
            kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768},
        },
    },
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use std::{net::SocketAddr, sync::Arc};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

type Groups<'a> = &'a [&'static dyn SupportedKxGroup];

fn provider(groups: Groups<'_>) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..aws_lc_rs::default_provider() })
}

fn roots(certificates: &Certificates) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(certificates.path("ca_cert.pem")).expect("the CA"))
        .expect("a root");
    Arc::new(roots)
}

/// A client that lists `groups`, and sends a key share for the first.
fn client(certificates: &Certificates, groups: Groups<'_>) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(provider(groups)).with_safe_default_protocol_versions();
    builder.expect("versions").with_root_certificates(roots(certificates)).with_no_client_auth()
}

/// Makes a whole request, so that the client also receives the session tickets.
async fn handshake(node: &TestNode, config: ClientConfig) -> (HandshakeKind, NamedGroup) {
    let tcp = TcpStream::connect(node.address).await.expect("connected");
    let name = "localhost".try_into().expect("a name");
    let mut tls = TlsConnector::from(Arc::new(config)).connect(name, tcp).await.expect("a handshake");
    tls.write_all(b"GET /health HTTP/1.1\r\nhost: localhost\r\n\r\n").await.expect("sent");
    tls.read_u8().await.expect("a response");
    let (_, state) = tls.get_ref();
    (state.handshake_kind().expect("done"), state.negotiated_key_exchange_group().expect("a group").name())
}

async fn start() -> (Certificates, TestNode) {
    let certificates = Certificates::new(&["w1:worker"]);
    let node = TestNode::start(Binary::Node, certificates.config("w1")).await;
    (certificates, node)
}

#[tokio::test]
async fn a_node_takes_the_key_share_of_stock_clients() {
    let (certificates, node) = start().await;
    let clients: [Groups<'_>; 4] = [
        &[X25519MLKEM768, X25519, SECP256R1, SECP384R1],
        // Java 17, Go before 1.24 and OpenSSL 3.0.
        &[X25519, SECP256R1, SECP384R1],
        &[SECP256R1, SECP384R1, X25519],
        &[SECP384R1],
    ];
    for groups in clients {
        let negotiated = handshake(&node, client(&certificates, groups)).await;
        assert_eq!(negotiated, (HandshakeKind::Full, groups[0].name()));
    }
}

#[tokio::test]
async fn a_session_resumes_with_another_group() {
    let (certificates, node) = start().await;
    let mut fast = client(&certificates, &[X25519]);
    let mut slow = client(&certificates, &[SECP384R1]);
    // rustls resumes only with the same verifier and credentials.
    slow.resumption = fast.resumption.clone();
    slow.client_auth_cert_resolver = fast.client_auth_cert_resolver.clone();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots(&certificates), provider(&[X25519]));
    let verifier = verifier.build().unwrap();
    for config in [&mut fast, &mut slow] {
        config.dangerous().set_certificate_verifier(verifier.clone());
    }
    assert_eq!(handshake(&node, fast).await, (HandshakeKind::Full, NamedGroup::X25519));
    assert_eq!(handshake(&node, slow).await, (HandshakeKind::Resumed, NamedGroup::secp384r1));
}

/// Runs `dial` against a server with `groups`, and returns the result of the server's handshake.
async fn served<F: Future>(
    certificates: &Certificates,
    groups: Groups<'_>,
    dial: impl FnOnce(SocketAddr) -> F,
) -> (HandshakeKind, NamedGroup) {
    let (certificate, key) = certificates.pair("w1");
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("a certificate")];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("a key");
    let builder = ServerConfig::builder_with_provider(provider(groups)).with_safe_default_protocol_versions();
    let config =
        builder.expect("versions").with_no_client_auth().with_single_cert(chain, key).expect("a pair");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let accept = async {
        let (tcp, _) = listener.accept().await.expect("accepted");
        let tls = TlsAcceptor::from(Arc::new(config)).accept(tcp).await.expect("a handshake");
        let (_, state) = tls.get_ref();
        (
            state.handshake_kind().expect("done"),
            state.negotiated_key_exchange_group().expect("a group").name(),
        )
    };
    // The server closes the connection after the handshake, so the client fails.
    let (negotiated, _failed) = tokio::join!(accept, dial(address));
    negotiated
}

#[test]
fn our_clients_prefer_aes_128_and_accept_all_default_suites() {
    let ours = &p2p_identity::tls::provider().cipher_suites;
    assert_eq!(ours[0].suite(), rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    for suite in aws_lc_rs::DEFAULT_CIPHER_SUITES {
        assert!(ours.contains(suite), "{suite:?}");
    }
}

#[tokio::test]
async fn our_clients_send_a_hybrid_share_and_an_x25519_share() {
    let certificates = Certificates::new(&["w1:worker"]);
    // Nodes dial their peers and upstreams with the provider of this configuration.
    let node = async |address| {
        let tcp = TcpStream::connect(address).await.expect("connected");
        let connector = TlsConnector::from(certificates.tls_client(None, &[]));
        connector.connect("localhost".try_into().expect("a name"), tcp).await
    };
    let library = async |address: SocketAddr| {
        let mut options = p2p_client::ConnectOptions::new(address.to_string().parse().expect("an endpoint"));
        options.ca_pem = Some(certificates.read("ca_cert.pem").into_bytes());
        p2p_client::Connection::connect(&options).await
    };
    let cases = [
        (X25519MLKEM768, HandshakeKind::Full),
        (X25519, HandshakeKind::Full),
        (SECP256R1, HandshakeKind::FullWithHelloRetryRequest),
        (SECP384R1, HandshakeKind::FullWithHelloRetryRequest),
    ];
    for (group, kind) in cases {
        assert_eq!(served(&certificates, &[group], node).await, (kind, group.name()));
        assert_eq!(served(&certificates, &[group], library).await, (kind, group.name()));
    }
}
