//! Streams that wait for window still end when they should. `scripts/parity/parity.py` compares more cases with a direct connection.

use super::{
    calls::{HELLO, two_nodes_with},
    hostile::raw,
    process::GREETER,
};
use crate::support::{Certificates, NodeConfig, TIMEOUT, TestNode, eventually, sample};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use p2p_auth::revocation::LiveConnections;
use p2p_peer::dial;
use p2p_proto::v1::{EchoRequest, system_service_client::SystemServiceClient};
use p2p_proxy::router::GRPC_TIMEOUT;
use p2p_transport::{
    connection::{Connection, OutboundRequest},
    flow::BodySender,
};
use std::future::poll_fn;
use tokio::{sync::watch, time::timeout};
use tonic::{Status, body::Body};
use tower::ServiceExt as _;

/// Messages of 16 KiB, without end.
fn endless() -> Body {
    let message = Bytes::from([&[0, 0, 0, 0x40, 0][..], &[0; 1 << 14]].concat());
    Body::new(StreamBody::new(stream::repeat(message).map(|data| Ok::<_, Status>(Frame::data(data)))))
}

/// Two nodes, and a process behind the second that reads nothing and sends without end.
struct Path {
    certificates: Certificates,
    entry: TestNode,
    provider: TestNode,
    /// The number of calls that run at the process.
    running: watch::Receiver<usize>,
}

impl Path {
    async fn start(more: &str) -> Self {
        let (count, running) = watch::channel(0);
        let address = raw(move |connection| {
            let count = count.clone();
            async move {
                let mut http2 = h2::server::handshake(connection).await.expect("HTTP/2");
                while let Some(Ok((request, mut responder))) = http2.accept().await {
                    let head = Response::builder().header("content-type", "application/grpc").body(());
                    let mut sender =
                        BodySender::new(responder.send_response(head.expect("a head"), false).expect("sent"));
                    let (count, mut body) = (count.clone(), endless());
                    count.send_modify(|count| *count += 1);
                    tokio::spawn(async move {
                        poll_fn(|context| sender.poll_send(context, &mut body)).await.expect_err("reset");
                        count.send_modify(|count| *count -= 1);
                        drop(request);
                    });
                }
            }
        });
        let proto = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/greeter/greeter.proto");
        let address = address.await;
        let services = format!(
            "[{{name: {GREETER}, upstream: 'http://{address}', health: none, proto: [{proto}]{more}}}]"
        );
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        let adjust = |config: NodeConfig| config.set("buffer_max_bytes", "33554432");
        let (entry, provider) = two_nodes_with(&certificates, &services, adjust).await;
        certificates.client(&entry, "admin").await.awaits_provider(HELLO, "w1").await;
        Self { certificates, entry, provider, running }
    }

    async fn connect(&self) -> Connection {
        let tls = self.certificates.tls_client(Some("admin"), &[b"h2"]);
        dial(self.entry.address, tls, &LiveConnections::default()).await.expect("connected").channel()
    }

    async fn awaits_running(&mut self, calls: usize) {
        let reached = timeout(TIMEOUT, self.running.wait_for(|running| *running == calls)).await.is_ok();
        assert!(reached, "{} calls run in place of {calls}", *self.running.borrow());
    }

    /// Waits until the data that waits at each node is within `range`, in bytes.
    async fn awaits_buffered(&self, range: std::ops::RangeInclusive<f64>) {
        for node in [&self.entry, &self.provider] {
            let client = self.certificates.client(node, "admin").await;
            eventually("buffered data", async || {
                match sample(&client.metrics().await, "p2p_buffered_bytes") {
                    Some(bytes) if range.contains(&bytes) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
        }
    }
}

/// A stream that is soon backed up in both directions.
fn chat() -> Request<Body> {
    Request::post("/demo.v1.Greeter/Chat")
        .header("content-type", "application/grpc")
        .body(endless())
        .expect("a request")
}

async fn trailers(response: Response<impl hyper::body::Body<Error = h2::Error>>) -> HeaderMap {
    let body = timeout(TIMEOUT, response.into_body().collect()).await.expect("in time");
    body.expect("no reset").trailers().expect("trailers").clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn backed_up_streams_share_the_budget_hold_up_no_call_and_end_when_cancelled() {
    const STREAMS: usize = 100;
    let mut path = Path::start("").await;
    let (connection, mut responses) = (path.connect().await, Vec::new());
    for _ in 0..STREAMS {
        let response = connection.send(OutboundRequest::Streaming(Box::new(chat()))).expect("sent");
        responses.push(timeout(TIMEOUT, response).await.expect("not held up").expect("a response"));
    }
    path.awaits_running(STREAMS).await;
    path.awaits_buffered(16e6..=33_554_432.0).await;
    let echo = SystemServiceClient::new(connection).echo(EchoRequest { message: "x".repeat(100_000) }).await;
    assert_eq!(echo.expect("not held up").into_inner().message.len(), 100_000);
    drop(responses);
    path.awaits_running(0).await;
    path.awaits_buffered(0.0..=0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadline_and_an_idle_timeout_end_a_stream_that_waits_for_window() {
    for (setting, deadline, code) in [("", Some("2S"), "4"), (", stream_idle_timeout: 2s", None, "14")] {
        let (mut path, mut request) = (Path::start(setting).await, chat());
        request.headers_mut().extend(deadline.map(|time| (GRPC_TIMEOUT, time.parse().unwrap())));
        let response = path.connect().await.oneshot(request).await.unwrap();
        path.awaits_running(0).await;
        path.awaits_buffered(0.0..=0.0).await;
        assert_eq!(trailers(response).await["grpc-status"], code);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadline_ends_a_web_stream_whose_client_does_not_read() {
    let mut path = Path::start("").await;
    for (media, timeout_header, status) in [
        ("application/connect+proto", ("connect-timeout-ms", "2000"), "deadline_exceeded"),
        ("application/grpc-web+proto", ("grpc-timeout", "2S"), "grpc-status:4"),
    ] {
        let request = Request::post("/demo.v1.Greeter/Chat")
            .header("content-type", media)
            .header(timeout_header.0, timeout_header.1)
            .body(endless());
        let response = path.connect().await.oneshot(request.unwrap()).await.unwrap();
        path.awaits_running(0).await;
        // What was already on its way waits for the client.
        path.awaits_buffered(0.0..=65_536.0).await;
        let body = timeout(TIMEOUT, response.into_body().collect()).await.unwrap().unwrap().to_bytes();
        let end = String::from_utf8_lossy(&body[body.len() - 500..]);
        assert!(end.contains(status), "{end}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_stops_ends_a_stream_that_waits_for_window() {
    let mut path = Path::start("").await;
    let _response = path.connect().await.oneshot(chat()).await.unwrap();
    path.awaits_buffered(1.0..=f64::MAX).await;
    path.entry.reloads(|config| config.set("shutdown_grace", "1s"), "applied=").await;
    path.entry.signal(rustix::process::Signal::TERM);
    assert!(path.entry.ends().await.success());
    path.awaits_running(0).await;
}
