//! Callers share connections, so a node keeps within the limits of whoever is at the other end.

use crate::{
    support::{Certificates, Client, TestNode, greeter::HelloRequest},
    upstreams::{
        calls::{HELLO, two_open_nodes},
        hostile::{grpc, http2_with_headers, node, raw, static_registration, streams},
        policy::hello,
        registrations::register,
    },
};
use bytes::Bytes;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Frame;
use p2p_transport::error::trailers_of;
use std::{future::ready, net::SocketAddr};
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

const EMPTY_MESSAGE: &[u8] = &[0; 5];

/// Two nodes, and a client of the node that does not have `process`.
async fn behind_a_peer(certificates: &Certificates, process: SocketAddr) -> ([TestNode; 2], Client) {
    let (provider, entry) = two_open_nodes(certificates, "[]").await;
    register(&certificates.client(&provider, "admin").await, static_registration(process))
        .await
        .expect("valid");
    let client = certificates.client(&entry, "admin").await;
    client.awaits_provider(HELLO, "c1").await;
    ([provider, entry], client)
}

/// A process that returns NOT_FOUND without waiting for the request, and refuses streams after `calls` on a connection.
async fn limited_process(calls: usize) -> SocketAddr {
    raw(move |socket| async move {
        socket.set_nodelay(true).expect("valid");
        let mut builder = h2::server::Builder::new();
        builder.max_header_list_size(2048).max_concurrent_streams(50);
        let Ok(mut connection) = builder.handshake::<_, Bytes>(socket).await else { return };
        let mut served = 0;
        while let Some(Ok((_request, mut responder))) = connection.accept().await {
            served += 1;
            if served > calls {
                responder.send_reset(h2::Reason::ENHANCE_YOUR_CALM);
            } else {
                responder.send_response(Status::not_found("").into_http(), true).ok();
            }
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_above_the_header_limit_of_a_service_is_not_sent() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (_nodes, client) = behind_a_peer(&certificates, limited_process(usize::MAX).await).await;
    // The peer stream does not take the last one.
    for size in [2048, 15_000, 50_000] {
        let status = hello(&client.channel, &[("x-large", &"x".repeat(size))]).await.unwrap_err();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("accepts 2048 bytes"), "{status}");
        assert_eq!(client.hello("x").await.unwrap_err().code(), Code::NotFound);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn response_metadata_above_the_limit_of_a_client_or_node_fails_only_its_call() {
    let process = http2_with_headers(|request| {
        let large = |name| {
            let size = request.get(name).map_or(0, |size| size.to_str().unwrap().parse().unwrap());
            HeaderValue::try_from("x".repeat(size)).unwrap()
        };
        let mut trailers = trailers_of(Status::ok(""));
        trailers.insert("x-large", large("x-trailers"));
        let mut response = grpc(vec![Ok(Frame::data(EMPTY_MESSAGE.into())), Ok(Frame::trailers(trailers))]);
        response.headers_mut().insert("x-large", large("x-headers"));
        ready(response)
    });
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (_nodes, client) = behind_a_peer(&certificates, process.await).await;
    for section in ["x-headers", "x-trailers"] {
        for (size, message) in [("20000", "the client accepts 16384 bytes"), ("600000", "65536 are allowed")]
        {
            let status = hello(&client.channel, &[(section, size)]).await.unwrap_err();
            assert_eq!(status.code(), Code::ResourceExhausted, "{section}: {status}");
            assert!(status.message().contains(message), "{section}: {status}");
        }
        hello(&client.channel, &[(section, "15000")]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_a_service_ends_early_do_not_use_up_a_connection() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    register(&client, static_registration(limited_process(100).await)).await.unwrap();
    for _ in 0..250 {
        let status = client.greeter().chat(tokio_stream::pending::<HelloRequest>()).await.unwrap_err();
        assert_eq!(status.code(), Code::NotFound, "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_whose_provider_is_lost_ends_between_messages() {
    let process = streams(|request, mut responder| {
        let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
        let mut stream = responder.send_response(head, false).unwrap();
        stream.send_data([EMPTY_MESSAGE, &[0, 0, 0, 0, 9, 1]].concat().into(), false).unwrap();
        tokio::spawn(async move {
            let _request = request;
            std::future::poll_fn(|context| stream.poll_reset(context)).await
        });
    });
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let ([provider, _entry], client) = behind_a_peer(&certificates, process.await).await;
    let request = Request::post("/demo.v1.Greeter/Repeat").header("content-type", "application/grpc");
    let request = request.body(Body::new(Full::new(Bytes::from(EMPTY_MESSAGE)))).unwrap();
    let mut body = client.channel.clone().oneshot(request).await.unwrap().into_body();
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), EMPTY_MESSAGE);
    drop(provider);
    let trailers = body.frame().await.unwrap().unwrap().into_trailers().unwrap();
    assert_eq!(trailers[Status::GRPC_STATUS], "14");
}
