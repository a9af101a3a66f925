//! Clients that always have a call in progress and never finish it.

use super::raw::{DATA, END_STREAM, Raw, SETTINGS, frame};
use crate::support::{Binary, Certificates, Client, TIMEOUT, TestNode, eventually, within};
use p2p_identity::{UnixTime, Validity};
use p2p_proto::health::{HealthCheckRequest, HealthCheckResponse};
use std::time::Duration;
use tonic::{Code, Request, client::Grpc};

const CHECK: &str = "/grpc.health.v1.Health/Check";
const WATCH: &str = "/grpc.health.v1.Health/Watch";
/// The longest timeout that a caller can request, as a literal header field of HPACK (RFC 7541 § 6.2.2).
const FOR_EVER: &[u8] = b"\0\x0cgrpc-timeout\x0999999999H";

async fn start(key: &str, value: &str) -> (Certificates, TestNode) {
    let certificates = Certificates::new(&["w1:worker"]);
    let node = TestNode::start(Binary::Node, certificates.config("w1").set(key, value)).await;
    (certificates, node)
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_anonymous_clients_keep_nobody_out() {
    // These settings prevent the node from sending any response body (RFC 9113 § 6.5.2, SETTINGS_INITIAL_WINDOW_SIZE).
    let no_window = frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]);
    for (description, path, more, settings, whole) in [
        ("who read no answer", CHECK, &b""[..], &no_window[..], true),
        ("who never say what they ask", CHECK, b"", b"", false),
        ("who give themselves all the time", CHECK, FOR_EVER, b"", false),
        ("who watch", WATCH, b"", b"", true),
    ] {
        let (certificates, node) = start("connections_max", "4").await;
        let mut busy = Vec::new();
        for _ in 0..4 {
            let mut raw = Raw::connect(&certificates, node.address, path, more).await;
            let (stream, head) = raw.begin();
            let message = if whole { frame(DATA, END_STREAM, stream, &[0; 5]) } else { Vec::new() };
            raw.send(&[settings, &head, &message].concat()).await.expect("read");
            busy.push(raw);
        }
        let ca = certificates.read("ca_cert.pem");
        for client in [
            Client::connect_without_identity(node.address, &ca),
            Client::connect_lazily(node.address, &ca, certificates.pair("admin")),
        ] {
            eventually(&format!("room beside those {description}"), async || {
                let response = client.http(true).get(client.url("/livez")).send().await;
                response.map(drop).map_err(|error| format!("{error:?}"))
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_anonymous_client_cannot_extend_the_timeout_for_its_request() {
    let (certificates, node) = start("rpc_default_timeout", "300ms").await;
    let mut client = Grpc::new(certificates.anonymous(&node).await.channel);
    client.ready().await.expect("connected");
    let mut request = Request::new(tokio_stream::pending::<HealthCheckRequest>());
    request.metadata_mut().insert("grpc-timeout", "99999999H".parse().expect("text"));
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let response = client.client_streaming(request, http::uri::PathAndQuery::from_static(CHECK), codec);
    let refused =
        tokio::time::timeout(TIMEOUT, response).await.expect("an end").expect_err("nothing was asked");
    assert_eq!(refused.code(), Code::DeadlineExceeded, "{refused}");
}

/// An idle connection gets a GOAWAY, and still accepts calls until its client acknowledges that.
#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_confirm_its_end_is_cut_off_when_its_certificate_has_expired() {
    const LIFE: Duration = Duration::from_secs(6);
    /// The time that calls in progress have after that.
    const LAST_CALLS: Duration = Duration::from_secs(10);
    let (certificates, node) = start("connection_idle_timeout", "1s").await;
    let observer = certificates.observer(&node).await;
    certificates.issue("guest", "spiffe://test/admin/guest", Validity::lasting(UnixTime::now(), LIFE));
    let mut raw = Raw::connect_as(Some("guest"), &certificates, node.address, WATCH, b"").await;
    observer.awaits_sample("p2p_connections_ended_total{reason=\"idle\"}", 1.0).await;
    let (stream, head) = raw.begin();
    raw.send(&[head, frame(DATA, END_STREAM, stream, &[0; 5])].concat()).await.expect("read");
    observer.awaits_sample("p2p_health_watches", 1.0).await;
    within(LIFE + LAST_CALLS + TIMEOUT, "its end", async || match raw.send(&[]).await {
        Ok(()) => Err("it is served".to_owned()),
        Err(_) => Ok(()),
    })
    .await;
}
