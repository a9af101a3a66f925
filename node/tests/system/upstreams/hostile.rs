//! Processes that send nonsense, hang or hang up. Callers get a precise status in time, and the node counts the failure
//! and keeps working.

use super::{
    calls::{HELLO, two_nodes_with},
    process::{GREETER, Kind, Process},
    registrations::{register, registration},
    states::awaits,
};
use crate::support::{Binary, Certificates, Client, NodeConfig, TestNode, sample};
use bytes::Bytes;
use greeter_proto::DESCRIPTORS;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use p2p_proto::v1::{
    CircuitState, EventsRequest, RegisterServiceRequest, ServiceState,
    cluster_service_client::ClusterServiceClient,
};
use p2p_proxy::router::grpc_timeout;
use std::{
    future::ready,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};
use tonic::{Code, Status, body::Body};

/// A process that runs `behave` on each connection.
pub(crate) async fn raw<F: Future<Output = ()> + Send + 'static>(
    behave: impl Fn(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(behave(connection));
        }
    });
    address
}

/// A process that speaks HTTP/2 and responds to each request with the result of `response`.
pub(crate) async fn http2(response: fn() -> Response<Body>) -> SocketAddr {
    http2_with_headers(move |_| ready(response())).await
}

/// Like [`http2`], but `response` gets the request headers, and may take its time.
pub(crate) async fn http2_with_headers<F: Future<Output = Response<Body>> + Send + 'static>(
    response: impl Fn(&HeaderMap) -> F + Clone + Send + 'static,
) -> SocketAddr {
    raw(move |connection| {
        let response = response.clone();
        async move {
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                let response = response(request.headers());
                async move {
                    // A reflection stream ends only after its response.
                    if !request.uri().path().starts_with("/grpc.reflection.") {
                        request.into_body().collect().await?;
                    }
                    Ok::<_, hyper::Error>(response.await)
                }
            });
            let executor = hyper_util::rt::TokioExecutor::new();
            let serving = hyper::server::conn::http2::Builder::new(executor)
                .serve_connection(hyper_util::rt::TokioIo::new(connection), service);
            // Errors are up to the node.
            serving.await.ok();
        }
    })
    .await
}

pub(crate) fn grpc(frames: Vec<Result<Frame<Bytes>, Status>>) -> Response<Body> {
    let body = Body::new(StreamBody::new(tokio_stream::iter(frames)));
    Response::builder().header("content-type", "application/grpc").body(body).expect("an answer")
}

/// An empty message.
fn message() -> Frame<Bytes> {
    Frame::data(Bytes::from_static(&[0, 0, 0, 0, 0]))
}

fn html() -> Response<Body> {
    Response::builder().header("content-type", "text/html").body(Body::empty()).expect("an answer")
}

fn overloaded() -> Response<Body> {
    Response::builder().status(503).body(Body::empty()).expect("an answer")
}

fn without_status() -> Response<Body> {
    grpc(vec![Ok(message())])
}

fn without_anything() -> Response<Body> {
    grpc(Vec::new())
}

fn other_trailers() -> Response<Body> {
    let trailers = [("x-own".parse().expect("a name"), "1".parse().expect("a value"))];
    grpc(vec![Ok(message()), Ok(Frame::trailers(trailers.into_iter().collect()))])
}

fn reset() -> Response<Body> {
    grpc(vec![Ok(message()), Err(Status::internal("it breaks"))])
}

fn header_bomb() -> Response<Body> {
    let mut response = grpc(vec![Ok(message())]);
    for number in 0..64 {
        let name: http::HeaderName = format!("x-{number}").parse().expect("a name");
        response.headers_mut().insert(name, "y".repeat(4096).parse().expect("a value"));
    }
    response
}

fn unavailable() -> Response<Body> {
    Status::unavailable("not now").into_http()
}

/// Serves every second request only, and requests a retry of the others.
fn every_second_time() -> Response<Body> {
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    if REQUESTS.fetch_add(1, Ordering::SeqCst).is_multiple_of(2) {
        let mut response = unavailable();
        response.headers_mut().insert("grpc-retry-pushback-ms", "10".parse().expect("a value"));
        return response;
    }
    let status = [("grpc-status".parse().expect("a name"), "0".parse().expect("a value"))];
    grpc(vec![Ok(message()), Ok(Frame::trailers(status.into_iter().collect()))])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_in_the_headers_counts_only_if_nothing_follows_and_bad_compression_is_internal() {
    fn response(
        header: (&'static str, &'static str),
        data: &'static [u8],
        status: Option<Status>,
    ) -> Response<Body> {
        let trailers = status.map(|status| Ok(Frame::trailers(p2p_transport::error::trailers_of(status))));
        let mut response =
            grpc([Ok(Frame::data(Bytes::from_static(data)))].into_iter().chain(trailers).collect());
        response.headers_mut().insert(header.0, http::HeaderValue::from_static(header.1));
        response
    }
    let cases: [(fn() -> _, _); 4] = [
        (|| response(("grpc-status", "5"), b"", None), "not_found"),
        (|| response(("grpc-status", "0"), &[0; 5], None), "internal"),
        (|| response(("grpc-status", "5"), &[0; 5], Some(Status::aborted(""))), "aborted"),
        (|| response(("grpc-encoding", "gzip"), &[1, 0, 0, 0, 1, 7], Some(Status::ok(""))), "internal"),
    ];
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    for (number, (reply, code)) in cases.into_iter().enumerate() {
        register(&client, static_registration(http2(reply).await)).await.unwrap();
        let request = client.http(true).post(client.url(&format!("/{HELLO}"))).json(&serde_json::json!({}));
        let error: serde_json::Value = request.send().await.unwrap().json().await.unwrap();
        assert_eq!(error["code"], code, "{number}: {error}");
    }
}

/// Starts a node and connects its admin.
pub(crate) async fn node(certificates: &Certificates) -> (TestNode, Client) {
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    (node, client)
}

/// A registration for which the node sends the process no requests of its own.
pub(crate) fn static_registration(address: SocketAddr) -> RegisterServiceRequest {
    RegisterServiceRequest {
        file_descriptor_set: Bytes::from_static(DESCRIPTORS),
        health: "none".to_owned(),
        ..registration(&format!("http://{address}"))
    }
}

async fn count(client: &Client, family: &str, reason: &str) -> f64 {
    let name = format!("p2p_upstream_{family}_failures_total{{service=\"{GREETER}\",reason=\"{reason}\"}}");
    sample(&client.metrics().await, &name).unwrap_or(0.0)
}

pub(crate) async fn refused(client: &Client, reason: &str) -> f64 {
    let name = format!("p2p_upstream_registrations_refused_total{{reason=\"{reason}\"}}");
    sample(&client.metrics().await, &name).unwrap_or(0.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_that_is_not_grpc_gives_a_precise_status_and_is_counted() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    let http1 = raw(|mut connection| async move {
        let mut request = [0; 1024];
        if connection.read(&mut request).await.is_ok() {
            connection.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await.ok();
        }
    });
    let garbage = raw(|mut connection| async move {
        connection.write_all(b"SSH-2.0-OpenSSH_9.9 and more than nine bytes\r\n").await.ok();
        tokio::io::copy(&mut connection, &mut tokio::io::sink()).await.ok();
    });
    let hangs_up = raw(|connection| async move { drop(connection) });
    for (address, code, reason, counted) in [
        (http2(html).await, Code::Unknown, "UPSTREAM_INVALID", "not_grpc"),
        (http2(overloaded).await, Code::Unavailable, "PROVIDER_LOST", "not_grpc"),
        (http2(without_status).await, Code::Internal, "UPSTREAM_INVALID", "no_status"),
        (http2(without_anything).await, Code::Internal, "UPSTREAM_INVALID", "no_status"),
        (http2(other_trailers).await, Code::Internal, "UPSTREAM_INVALID", "no_status"),
        (http2(reset).await, Code::Internal, "PROVIDER_LOST", "lost"),
        (http2(header_bomb).await, Code::ResourceExhausted, "HEADERS_TOO_LARGE", ""),
        (http1.await, Code::Unavailable, "PROVIDER_", ""),
        (garbage.await, Code::Unavailable, "PROVIDER_", ""),
        (hangs_up.await, Code::Unavailable, "PROVIDER_", ""),
    ] {
        register(&client, static_registration(address)).await.expect("registered");
        let before = count(&client, "call", counted).await;
        let status = client.hello("x").await.expect_err("no answer");
        let actual_reason =
            crate::support::error_details(&status).error_info().map(|info| info.reason.clone());
        assert_eq!(status.code(), code, "{status}");
        assert!(
            actual_reason.as_deref().is_some_and(|actual_reason| actual_reason.starts_with(reason)),
            "{actual_reason:?}: {status}"
        );
        assert!(!status.message().contains("127.0.0.1"), "where a process listens is no caller's business");
        if !counted.is_empty() {
            // The method is idempotent, so a call that breaks off is retried once.
            let tries = if reason == "PROVIDER_LOST" { 2.0 } else { 1.0 };
            assert_eq!(count(&client, "call", counted).await, before + tries, "{counted}");
        }
    }
    // The node still works.
    let process = Process::start("process", Kind::default()).await;
    register(&client, registration(&process.url())).await.expect("registered");
    assert_eq!(client.hello("x").await.expect("greeted").node, "process");
}

/// Such a response ends with an empty DATA frame, which the status follows. HTTP/2 libraries tolerate only a few empty
/// frames that do not end a stream.
#[tokio::test(flavor = "multi_thread")]
async fn responses_without_a_status_cut_off_no_other_call_between_two_nodes() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let passed_through = |config: NodeConfig| config.set("peer_stream_enabled", "false");
    let (c1, w1) = two_nodes_with(&certificates, "[]", passed_through).await;
    let at_w1 = certificates.client(&w1, "admin").await;
    register(&at_w1, static_registration(http2(without_status).await)).await.expect("registered");
    let client = certificates.client(&c1, "admin").await;
    client.awaits_provider(HELLO, "w1").await;
    let mut request = tonic::Request::new(EventsRequest { follow: true });
    request.metadata_mut().insert("p2p-target-node", "w1".parse().expect("a value"));
    let events = ClusterServiceClient::new(client.channel.clone()).events(request).await.expect("open");
    for _ in 0..150 {
        let status = client.hello("x").await.expect_err("no status");
        assert_eq!(status.code(), Code::Internal, "{status}");
    }
    let ended = "p2p_requests_total{method=\"p2p.v1.ClusterService/Events\"}";
    assert_eq!(sample(&client.metrics().await, ended).unwrap_or_default(), 0.0);
    drop(events);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_hangs_costs_its_callers_their_deadline_and_nobody_else_anything() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    // It accepts connections and stays silent, without even an HTTP/2 preface, for as long as the test runs.
    let hangs = raw(|mut connection| async move {
        while connection.read(&mut [0; 4096]).await.is_ok_and(|read| read > 0) {}
    })
    .await;
    // On this node, calls without a deadline get half a second.
    let config = certificates.config("c1").set("rpc_default_timeout", "500ms");
    let hasty_node = TestNode::start(Binary::Node, config).await;
    let hasty = certificates.client(&hasty_node, "admin").await;
    register(&hasty, static_registration(hangs)).await.expect("registered");
    let status = hasty.hello("x").await.expect_err("no answer");
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");

    register(&client, static_registration(hangs)).await.expect("registered");
    // A health check detects it, so it gets no calls.
    let checked = RegisterServiceRequest { health: "grpc".to_owned(), ..static_registration(hangs) };
    register(&client, checked).await.expect("registered");
    let service = awaits(&client, ServiceState::NotServing).await;
    assert!(service.upstream.expect("here").problem.contains("did not answer in time"));
    assert_eq!(client.hello("x").await.expect_err("avoided").code(), Code::Unavailable);

    let status = register(&client, registration(&format!("http://{hangs}"))).await.expect_err("no answer");
    assert!(status.code() == Code::FailedPrecondition && status.message().contains("in time"), "{status}");
    assert_eq!(refused(&client, "timeout").await, 1.0);
    assert!(count(&client, "check", "timeout").await >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_gives_up_at_the_deadline_has_missed_it() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").set("rpc_default_timeout", "500ms");
    let node = TestNode::start(Binary::Node, config).await;
    let client = certificates.client(&node, "admin").await;
    // Like tonic's server, but a moment earlier, so that it responds before the node's timer fires.
    let process = http2_with_headers(|headers| {
        let remaining = headers.get("grpc-timeout").and_then(grpc_timeout).expect("a deadline");
        async move {
            tokio::time::sleep(remaining.saturating_sub(Duration::from_micros(900))).await;
            Status::cancelled("Timeout expired").into_http()
        }
    });
    register(&client, static_registration(process.await)).await.expect("registered");
    // Both timers tick in milliseconds, so a single call may miss the moment.
    for _ in 0..3 {
        let (called, generic) = tokio::join!(client.hello("x"), client.call(HELLO, "", "{}"));
        for status in [called.expect_err("no greeting"), generic.expect_err("no greeting")] {
            assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unavailable_process_is_retried_after_its_pushback_and_skipped_if_it_stays_unavailable() {
    let certificates = Certificates::new(&["c1:coordinator", "g1:worker"]);
    let (c1, client) = node(&certificates).await;
    register(&client, static_registration(http2(every_second_time).await)).await.expect("registered");
    assert_eq!(client.hello("x").await.expect("in the end").node, "", "nobody else is there");

    let g1 = certificates.config("g1").seeds(&[&c1.address.to_string()]);
    let _g1 = TestNode::start(Binary::Greeter, g1).await;
    client.awaits_provider(HELLO, "g1").await;
    // After its error, the process gets only its turns.
    crate::support::eventually("a second pushback", async || {
        assert_eq!(client.hello("x").await.expect("elsewhere").node, "g1");
        let retries =
            crate::support::sample(&client.metrics().await, "p2p_retries_total{reason=\"pushback\"}");
        if retries == Some(2.0) { Ok(()) } else { Err(format!("{retries:?}")) }
    })
    .await;

    // It has no health check, and its calls fail.
    register(&client, static_registration(http2(unavailable).await)).await.expect("registered");
    let mut failed = 0;
    crate::support::eventually("its ejection", async || {
        // After its first errors, it gets only about one call in 25.
        for _ in 0..50 {
            if let Err(status) = client.hello("x").await {
                failed += 1;
                assert_eq!((status.code(), status.message()), (Code::Unavailable, "not now"));
            }
        }
        let here = awaits(&client, ServiceState::Serving).await.providers.swap_remove(0);
        if here.node_id == "c1" && here.circuit() != CircuitState::Closed {
            Ok(())
        } else {
            Err(format!("{here:?}"))
        }
    })
    .await;
    assert!(failed <= 25, "{failed} calls failed before the ejection");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_carries_the_remaining_timeout() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    let timeouts = Arc::new(Mutex::new(Vec::new()));
    let recorded = timeouts.clone();
    let process = http2_with_headers(move |headers| {
        recorded.lock().expect("not poisoned").extend(headers.get("grpc-timeout").and_then(grpc_timeout));
        let mut response = unavailable();
        response.headers_mut().insert("grpc-retry-pushback-ms", "500".parse().expect("a value"));
        ready(response)
    });
    register(&client, static_registration(process.await)).await.expect("registered");
    assert_eq!(client.hello("x").await.expect_err("not now").code(), Code::Unavailable);
    let timeouts = timeouts.lock().expect("not poisoned").clone();
    assert!(timeouts.len() == 2 && timeouts[1] + Duration::from_millis(500) <= timeouts[0], "{timeouts:?}");
}

/// A process that lets `respond` handle each request at the level of HTTP/2.
pub(crate) async fn streams(
    respond: impl Fn(Request<h2::RecvStream>, h2::server::SendResponse<Bytes>) + Clone + Send + 'static,
) -> SocketAddr {
    raw(move |connection| {
        let respond = respond.clone();
        async move {
            let Ok(mut connection) = h2::server::handshake(connection).await else { return };
            while let Some(Ok((request, response))) = connection.accept().await {
                respond(request, response);
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn http_statuses_and_resets_map_to_the_codes_of_the_grpc_specification() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    let code_of = async |process| {
        register(&client, static_registration(process)).await.expect("registered");
        client.hello("x").await.expect_err("no greeting").code()
    };
    for (http, grpc, code) in [
        (400, None, Code::Internal),
        (401, None, Code::Unauthenticated),
        (403, None, Code::PermissionDenied),
        (404, None, Code::Unimplemented),
        (429, None, Code::Unavailable),
        (500, None, Code::Unknown),
        (502, None, Code::Unavailable),
        (504, None, Code::Unavailable),
        (503, Some(10), Code::Aborted),
    ] {
        let process = http2_with_headers(move |_| {
            let mut response = Response::builder().status(http).body(Body::empty()).expect("a response");
            response.headers_mut().extend(grpc.map(|code: u16| (Status::GRPC_STATUS, code.into())));
            ready(response)
        });
        assert_eq!(code_of(process.await).await, code, "HTTP {http}");
    }
    for (reason, code) in [
        (h2::Reason::NO_ERROR, Code::Internal),
        (h2::Reason::PROTOCOL_ERROR, Code::Internal),
        (h2::Reason::REFUSED_STREAM, Code::Unavailable),
        (h2::Reason::CANCEL, Code::Cancelled),
        (h2::Reason::ENHANCE_YOUR_CALM, Code::ResourceExhausted),
        (h2::Reason::INADEQUATE_SECURITY, Code::PermissionDenied),
    ] {
        let process = streams(move |_request, mut response| response.send_reset(reason));
        assert_eq!(code_of(process.await).await, code, "{reason:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_returns_http_503_is_ejected_and_fails_no_idempotent_call() {
    let mut cluster = crate::support::Cluster::start().await;
    let client = cluster.admin(&cluster.c1).await;
    register(&client, static_registration(http2(overloaded).await)).await.expect("registered");
    for _ in 0..20 {
        assert_eq!(client.hello("x").await.expect("elsewhere").node, "g1");
    }
    // The balancer may avoid it before it has failed five times in a row.
    let is_closed =
        async || awaits(&client, ServiceState::Serving).await.providers[0].circuit() == CircuitState::Closed;
    for _ in 0..5 {
        if is_closed().await {
            super::policy::hello(&client.channel, &[("p2p-target-node", "c1")]).await.unwrap_err();
        }
    }
    assert!(!is_closed().await);
    cluster.c1.logs("provider ejected").await;
    assert_eq!(cluster.c1.log().matches("provider ejected").count(), 1);
}
