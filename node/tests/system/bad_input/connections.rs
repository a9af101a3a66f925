//! Connections that are not from a legitimate client: garbage, silence, and wrong certificates.

use crate::support::{Binary, Certificates, Client, TestNode, eventually, in_days, sample};
use p2p_identity::{Ca, UnixTime, Validity};
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

fn refused(reason: &str) -> String {
    format!("p2p_connections_refused_total{{reason=\"{reason}\"}}")
}

async fn start() -> (Certificates, TestNode, Client) {
    start_with("10s").await
}

/// Starts a node that trusts another cluster's CA besides its own, and waits `timeout` for a handshake and for the first
/// bytes of HTTP.
async fn start_with(timeout: &str) -> (Certificates, TestNode, Client) {
    let certificates = Certificates::new(&["w1:worker"]);
    let day = Validity::days(UnixTime::now(), 1).expect("a day");
    let elsewhere = Ca::generate(&"elsewhere".parse().expect("a cluster"), day).expect("a CA");
    certificates.issue_by(&elsewhere, "v1", "spiffe://elsewhere/worker/v1", day);
    let both = certificates.read("ca_cert.pem") + elsewhere.cert_pem();
    std::fs::write(certificates.path("both_cert.pem"), both).expect("written");
    let config = certificates
        .config("w1")
        .set("ssl_ca_cert_file", &certificates.path("both_cert.pem").display().to_string())
        .set("tls_handshake_timeout", timeout)
        .set("http_preface_timeout", timeout);
    let node = TestNode::start(Binary::Node, config).await;
    let observer = certificates.observer(&node).await;
    (certificates, node, observer)
}

/// Everything that the node sends before it closes the connection.
async fn respond(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> String {
    let mut response = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(10), stream.read_to_end(&mut response)).await;
    // The connection may also end with a reset; the bytes that arrived before the reset are still valid.
    read.expect("the node closes the connection").ok();
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_that_is_neither_tls_nor_http_is_dropped_and_counted() {
    let (_certificates, node, observer) = start().await;
    for garbage in [&b"\x00\x01\x02\x03"[..], b"ssh-2.0\r\n", &[0xff; 4096]] {
        let mut tcp = TcpStream::connect(node.address).await.expect("connected");
        tcp.write_all(garbage).await.expect("sent");
        assert_eq!(respond(&mut tcp).await, "");
    }
    observer.awaits_sample(&refused("garbage"), 3.0).await;
    // A handshake that starts correctly and continues with garbage.
    let mut tcp = TcpStream::connect(node.address).await.expect("connected");
    tcp.write_all(&[22, 3, 1, 0, 5, 1, 2, 3, 4, 5]).await.expect("sent");
    respond(&mut tcp).await;
    observer.awaits_sample(&refused("handshake"), 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http_gets_a_hint_to_use_https() {
    let (_certificates, node, observer) = start().await;
    // Longer than one TCP segment: a reset must not discard the response.
    let long =
        format!("POST /rpc HTTP/1.1\r\nhost: x\r\ncontent-length: 100000\r\n\r\n{}", "x".repeat(100_000));
    for request in ["GET /health HTTP/1.1\r\nhost: x\r\n\r\n", &long] {
        let mut tcp = TcpStream::connect(node.address).await.expect("connected");
        let (mut read, mut write) = tcp.split();
        let (response, _sent) = tokio::join!(respond(&mut read), write.write_all(request.as_bytes()));
        let (head, body) =
            response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no HTTP answer: {response:?}"));
        assert!(head.starts_with("HTTP/1.1 400 "), "{head}");
        let problem: serde_json::Value = serde_json::from_str(body).expect("a problem document");
        assert_eq!(problem["detail"], "this port speaks TLS; use https:// in the address");
        assert!(head.contains(&format!("content-length: {}", body.len())), "{head}");
    }
    observer.awaits_sample(&refused("plain_http"), 2.0).await;
    // The same, as clients of HTTP/1.1 and HTTP/2 see it.
    let url = format!("http://{}/health", node.address);
    for builder in [reqwest::Client::builder(), reqwest::Client::builder().http2_prior_knowledge()] {
        let reply = builder.no_proxy().build().expect("a client").get(&url).send().await;
        let reply = reply.expect("an answer");
        assert_eq!(reply.status(), 400);
        assert!(reply.text().await.expect("a body").contains("use https://"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_grpc_gets_a_hint_to_use_tls() {
    let (_certificates, node, observer) = start().await;
    let endpoint = format!("http://{}", node.address).parse().expect("an endpoint");
    let connection = p2p_client::Connection::connect(&p2p_client::ConnectOptions::new(endpoint)).await;
    let error = connection.expect("connected").info().await.expect_err("refused");
    assert!(error.to_string().starts_with("this port speaks TLS; "), "{error}");
    assert_eq!(error.kind(), p2p_client::ErrorKind::Unreachable);
    observer.awaits_sample(&refused("plain_http"), 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http2_without_a_request_is_closed_at_the_handshake_timeout() {
    let (_certificates, node, observer) = start_with("1s").await;
    let mut tcp = TcpStream::connect(node.address).await.expect("connected");
    tcp.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("sent");
    respond(&mut tcp).await;
    observer.awaits_sample(&refused("plain_http"), 1.0).await;
}

/// Opens a TLS connection with `protocol` as its ALPN.
async fn secured(certificates: &Certificates, node: &TestNode, protocol: &[u8]) -> TlsStream<TcpStream> {
    let tcp = TcpStream::connect(node.address).await.expect("connected");
    let tls = TlsConnector::from(certificates.tls_client(None, &[protocol]));
    tls.connect("localhost".try_into().expect("a name"), tcp).await.expect("a handshake")
}

#[tokio::test(flavor = "multi_thread")]
async fn silence_is_cut_off_before_and_after_the_handshake() {
    let (certificates, node, observer) = start_with("1s").await;
    let mut silent = TcpStream::connect(node.address).await.expect("connected");
    assert_eq!(respond(&mut silent).await, "");
    observer.awaits_sample(&refused("timeout"), 1.0).await;

    for (count, protocol) in [(1.0, &b"h2"[..]), (2.0, b"http/1.1")] {
        let mut tls = secured(&certificates, &node, protocol).await;
        respond(&mut tls).await;
        observer.awaits_sample(&refused("preface"), count).await;
    }
}

fn malformed(reason: &str) -> String {
    format!("p2p_requests_malformed_total{{reason=\"{reason}\"}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_http_ends_its_connection_and_is_counted() {
    let (certificates, node, observer) = start().await;
    // hyper accepts several times its limit if all of it arrives at once.
    let long = format!("GET /livez HTTP/1.1\r\nhost: x\r\ncookie: {}\r\n\r\n", "x".repeat(1_000_000));
    // A SETTINGS frame whose length is not a multiple of 6.
    let settings = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\u{1}\u{4}\0\0\0\0\0\0";
    for (protocol, request, status, reason) in [
        (&b"http/1.1"[..], "GET /livez HTTP/1.1\r\nno header at all\r\n\r\n", "HTTP/1.1 400 ", "head"),
        (b"http/1.1", &long, "HTTP/1.1 431 ", "head_too_large"),
        (b"h2", settings, "", "http2"),
    ] {
        let tls = secured(&certificates, &node, protocol).await;
        let (mut read, mut write) = tokio::io::split(tls);
        let (response, _sent) = tokio::join!(respond(&mut read), write.write_all(request.as_bytes()));
        assert!(response.starts_with(status), "{reason}: {response}");
        let explained = response.contains("\r\ncontent-type: application/problem+json\r\n");
        assert_eq!(explained, protocol == b"http/1.1", "{response}");
        observer.awaits_sample(&malformed(reason), 1.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn http_1_0_gets_a_response_although_its_head_may_be_short() {
    let (certificates, node, _observer) = start().await;
    let mut tls = secured(&certificates, &node, b"http/1.0").await;
    tls.write_all(b"GET /livez HTTP/1.0\r\n\r\n").await.expect("sent");
    let response = respond(&mut tls).await;
    assert!(
        response.starts_with("HTTP/1.0 200 OK\r\n") && response.ends_with("{\"status\":\"alive\"}"),
        "{response}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_time_between_requests_is_not_a_slow_head() {
    let (certificates, node, observer) = start_with("2s").await;
    let mut connection = secured(&certificates, &node, b"http/1.1").await;
    let request = b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n";
    for _ in 0..2 {
        connection.write_all(request).await.expect("sent");
        let mut status = [0; 12];
        connection.read_exact(&mut status).await.expect("an answer");
        assert_eq!(&status, b"HTTP/1.1 200");
        let mut rest = Vec::new();
        while !rest.ends_with(b"}") {
            rest.push(connection.read_u8().await.expect("the rest of it"));
        }
        // Waits for as long as it takes the node to cut off a newer connection that stays silent.
        respond(&mut secured(&certificates, &node, b"http/1.1").await).await;
    }
    connection.write_all(&request[..30]).await.expect("sent");
    assert_eq!(respond(&mut connection).await, "");
    observer.awaits_sample(&malformed("head_late"), 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_certificate_must_be_of_this_ca_this_cluster_and_this_time() {
    let (certificates, mut node, observer) = start().await;
    let day = Validity::days(UnixTime::now(), 1).expect("a day");
    let other_ca = Certificates::new(&[]).ca();
    certificates.issue_by(&other_ca, "other_ca", "spiffe://test/admin/admin", day);
    certificates.issue("token_signer", "spiffe://test/token-signer/w1", day);
    let past = Validity { not_before: in_days(-10), not_after: in_days(-1) };
    certificates.issue("expired", "spiffe://test/admin/admin", past);

    for (count, name) in [(1.0, "other_ca"), (2.0, "v1"), (3.0, "token_signer"), (4.0, "expired")] {
        let http =
            Client::connect_lazily(node.address, &certificates.read("ca_cert.pem"), certificates.pair(name));
        let response = http.http(false).get(http.url("/health")).send().await;
        assert!(response.is_err(), "{name}: {response:?}");
        observer.awaits_sample(&refused("handshake"), count).await;
    }
    for sentence in [
        "issued by another CA",
        "spiffe://elsewhere/worker/v1 belongs to cluster elsewhere, not to cluster test",
        "expired on 20",
    ] {
        node.logs(sentence).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_do_not_join_whatever_the_reason() {
    // One has the same cluster id and another CA, the other the same CA and another cluster id.
    let (certificates, node, observer) = start().await;
    let foreign = Certificates::new(&["x1:worker"]);
    let seed = node.address.to_string();
    for (certificates, name, ca, sentence) in [
        (&foreign, "x1", "ca_cert.pem", "issued by another CA"),
        (&certificates, "v1", "both_cert.pem", "belongs to cluster test, not to cluster elsewhere"),
    ] {
        let ca = certificates.path(ca).display().to_string();
        let config = certificates.config(name).set("ssl_ca_cert_file", &ca).seeds(&[&seed]);
        let mut anonymous = TestNode::start(Binary::Node, config).await;
        let line = anonymous.logs("coordinator address not reached").await;
        assert!(line.contains(sentence), "{line}");
        let trusted = std::fs::read_to_string(ca).expect("a file of the test");
        let other = Client::connect(anonymous.address, &trusted, Some(certificates.pair(name))).await;
        other.awaits_sample("p2p_peer_dials_total{result=\"tls\"}", 1.0).await;
        assert_eq!(other.members().await.expect("a list").len(), 1, "{name} takes no member either");
    }
    assert_eq!(observer.members().await.expect("a list").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_beyond_the_cap_are_closed_and_counted() {
    let certificates = Certificates::new(&["w1:worker"]);
    let config = certificates.config("w1").set("connections_max", "2").set("tls_handshake_timeout", "600");
    let node = TestNode::start(Binary::Node, config).await;
    let observer = certificates.observer(&node).await;
    // The gRPC channel is the first connection, this is the second. The client may open another before it reuses the open
    // one, and is then refused like the third.
    let http = observer.http(false);
    let get = async || -> Result<String, String> {
        let response = http.get(observer.url("/metrics")).send().await.map_err(|error| error.to_string())?;
        response.text().await.map_err(|error| error.to_string())
    };
    eventually("the second connection", async || get().await.map(drop)).await;
    let mut third = TcpStream::connect(node.address).await.expect("accepted by the system");
    assert_eq!(respond(&mut third).await, "");
    eventually("the refusal to be counted", async || {
        let metrics = get().await?;
        let refusals = sample(&metrics, &refused("limit")).unwrap_or_default();
        let open = sample(&metrics, "p2p_connections");
        if refusals >= 1.0 && open == Some(2.0) { Ok(()) } else { Err(metrics) }
    })
    .await;
}
