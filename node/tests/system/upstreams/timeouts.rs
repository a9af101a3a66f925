//! Timeouts of a service, and of the node.

use super::{
    calls::{HELLO, two_nodes_with},
    hostile::{grpc, http2_with_headers},
    process::{Kind, Process},
    registrations::{register, registration},
};
use crate::support::{Certificates, eventually, greeter::HelloRequest, sample};
use bytes::Bytes;
use greeter_proto::DESCRIPTORS;
use hyper::body::Frame;
use p2p_proto::v1::RegisterServiceRequest;
use std::time::Duration;
use tokio_stream::StreamExt as _;
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_that_ends_a_call_is_named_and_each_can_be_lifted_while_the_node_runs() {
    // It responds only to calls that have no deadline.
    let address = http2_with_headers(|headers| {
        let has_deadline = headers.contains_key("grpc-timeout");
        async move {
            if has_deadline {
                std::future::pending::<()>().await;
            }
            let status = [("grpc-status".parse().unwrap(), 0.into())].into_iter().collect();
            grpc(vec![Ok(Frame::data(Bytes::from_static(&[0; 5]))), Ok(Frame::trailers(status))])
        }
    });
    let request = RegisterServiceRequest {
        health: "none".to_owned(),
        file_descriptor_set: DESCRIPTORS.into(),
        ..registration(&format!("http://{}", address.await))
    };
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (mut c1, mut w1) = two_nodes_with(&certificates, "[]", |config| config).await;
    let (near, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    let awaits_end = async |expected: &str| {
        eventually(expected, async || match far.hello("x").await {
            Ok(_) if expected.is_empty() => Ok(()),
            Err(status)
                if status.code() == Code::DeadlineExceeded
                    && !expected.is_empty()
                    && status.message().contains(expected) =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        })
        .await
    };
    c1.reloads(|config| config.set("rpc_default_timeout", "1s"), "applied=\"rpc_default_timeout\"").await;
    register(&near, request.clone()).await.unwrap();
    awaits_end("rpc_default_timeout").await;
    register(&near, RegisterServiceRequest { timeout_ms: Some(200), ..request.clone() }).await.unwrap();
    awaits_end("the service's `timeout`").await;
    let status = far.call(HELLO, "", "{}").await.unwrap_err();
    assert!(
        status.code() == Code::DeadlineExceeded && status.message().contains("had no deadline"),
        "{status}"
    );
    register(&near, RegisterServiceRequest { timeout_ms: Some(0), ..request.clone() }).await.unwrap();
    awaits_end("").await;

    // Without a schema, a call may be a watch, so only the service's own timeout applies.
    let bare =
        RegisterServiceRequest { file_descriptor_set: Bytes::new(), no_reflection: true, ..request.clone() };
    register(&near, RegisterServiceRequest { timeout_ms: Some(200), ..bare.clone() }).await.unwrap();
    awaits_end("the service's `timeout`").await;
    register(&near, bare).await.unwrap();
    awaits_end("").await;

    register(&near, request).await.unwrap();
    awaits_end("rpc_default_timeout").await;
    for node in [&mut c1, &mut w1] {
        node.reloads(|config| config.set("rpc_default_timeout", "0"), "applied=\"rpc_default_timeout\"")
            .await;
    }
    awaits_end("").await;
    assert_eq!(sample(&far.metrics().await, "p2p_request_time_limit_seconds"), Some(0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_streams_end_as_unavailable_and_eject_nobody() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, mut w1) = two_nodes_with(&certificates, "[]", |config| config).await;
    let (near, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    register(&near, registration(&process.url())).await.unwrap();
    far.awaits_provider(HELLO, "w1").await;
    w1.reloads(|config| config.set("rpc_stream_idle_timeout", "100ms"), "applied=").await;
    let idle = async || far.greeter().gather(tokio_stream::pending()).await.unwrap_err();
    for status in futures_util::future::join_all((0..8).map(|_| idle())).await {
        assert!(
            status.code() == Code::Unavailable && status.message().contains("rpc_stream_idle_timeout"),
            "{status}"
        );
    }
    assert_eq!(sample(&far.metrics().await, "p2p_provider_ejections_total"), Some(0.0));

    let with = |millis| RegisterServiceRequest {
        stream_idle_timeout_ms: Some(millis),
        ..registration(&process.url())
    };
    register(&near, with(50)).await.unwrap();
    assert!(idle().await.message().contains("stream_idle_timeout of the service"));
    register(&near, with(0)).await.unwrap();
    let slowly = tokio_stream::iter([HelloRequest::default(), HelloRequest::default()])
        .throttle(Duration::from_millis(500));
    near.greeter().gather(slowly).await.expect("no limit");
}
