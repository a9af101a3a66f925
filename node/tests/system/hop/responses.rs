//! What arrives at the other end, and how much is buffered on the way.

use super::{Pair, Way, both_ways};
use crate::support::{TIMEOUT, error_details, greeter::HelloRequest};
use bytes::{BufMut as _, BytesMut};
use http_body_util::{BodyExt as _, Full};
use p2p_auth::revocation::LiveConnections;
use p2p_peer::{PeerConnection, dial};
use prost::Message as _;
use tonic::{Code, Request, Status, body::Body, metadata::MetadataValue};
use tower::ServiceExt as _;

both_ways!(
    metadata_and_errors_arrive_as_sent,
    a_service_cannot_pass_on_that_a_call_was_not_processed,
    large_messages_arrive_whole,
    large_metadata_arrives_whole_or_is_refused_with_its_size,
    callers_that_do_not_read_take_little_and_hold_up_nobody,
);

async fn metadata_and_errors_arrive_as_sent(way: Way) {
    let pair = Pair::start(way).await;
    let mut request = Request::new(HelloRequest { name: "you".to_owned() });
    let binary: [&[u8]; 2] = [&[0, 1, 2, 255], &[]];
    for value in binary {
        request.metadata_mut().append_bin("x-echo-bin", MetadataValue::from_bytes(value));
    }
    for value in ["one", "two"] {
        request.metadata_mut().append("x-echo", value.parse().expect("a value"));
    }
    let response = pair.client.greeter().say_hello(request).await.expect("greeted");
    let echoed = response.metadata().get_all_bin("x-echo-bin").iter();
    let echoed: Vec<_> = echoed.map(|value| value.to_bytes().expect("base64")).collect();
    assert_eq!(echoed, binary);
    let echoed: Vec<_> = response.metadata().get_all("x-echo").iter().collect();
    assert_eq!(echoed, ["one", "two"]);
    assert_eq!(response.metadata().get("p2p-served-by").expect("who served"), "p1");
    assert_eq!(response.into_inner().caller, "spiffe://test/admin/admin");

    let status = pair.client.hello("fail").await.expect_err("as told");
    assert_eq!((status.code(), status.message()), (Code::InvalidArgument, "as told: naïve"));
    let violations = error_details(&status).bad_request().expect("the details").field_violations.clone();
    assert_eq!(violations[0].field, "name");
    let trailer = status.metadata().get_bin("x-trailer-bin").expect("the trailer");
    assert_eq!(trailer.to_bytes().expect("base64").as_ref(), [0, 255, 10]);

    // An error from a node rather than from the service: the token is invalid.
    let mut request = Request::new(HelloRequest { name: "you".to_owned() });
    request.metadata_mut().insert("p2p-authorization", "Bearer nonsense".parse().expect("a value"));
    let status = pair.client.greeter().say_hello(request).await.expect_err("no token");
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");
    pair.went_its_way().await;
}

async fn a_service_cannot_pass_on_that_a_call_was_not_processed(way: Way) {
    let pair = Pair::start(way).await;
    let status = pair.client.hello("relayed").await.expect_err("as told");
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "an inner call"));
    assert!(!status.metadata().contains_key("p2p-unprocessed"), "{status:?}");
    pair.went_its_way().await;
}

async fn large_messages_arrive_whole(way: Way) {
    let pair = Pair::start(way).await;
    // A request that is too large for a peer stream does not affect later requests.
    pair.client.hello(&format!("size:{}1", "0".repeat(70_000))).await.expect("answered");
    if way == Way::Stream {
        pair.client.awaits_sample("p2p_peer_stream_excess_total{reason=\"body\"}", 1.0).await;
    }
    let calls = (0..8_usize).map(|number| {
        let (client, size) =
            (pair.client.clone(), [0, 1, 16_300, 65_500, 65_536, 100_000, 1 << 20, 3 << 20][number]);
        tokio::spawn(async move {
            let reply = client.hello(&format!("size:{size}")).await.expect("answered");
            assert_eq!(reply.message.len(), size);
        })
    });
    for call in calls.collect::<Vec<_>>() {
        call.await.expect("whole");
    }
    // Request sizes around the maximum for a peer stream, and far above.
    for size in [60_000, 65_536, 70_000, 2 << 20] {
        let reply = pair.client.hello(&"n".repeat(size)).await.expect("answered");
        assert_eq!(reply.message.len(), size + "Hello, !".len());
    }
    // After a large response, the method's calls get HTTP/2 streams of their own.
    let before = pair.sent(Way::Passthrough).await;
    pair.client.hello("you").await.expect("greeted");
    assert_eq!(pair.sent(Way::Passthrough).await, before + 1.0);
    pair.went_its_way().await;
}

async fn large_metadata_arrives_whole_or_is_refused_with_its_size(way: Way) {
    let pair = Pair::start(way).await;
    let connection = connection(&pair).await;
    let waiting = tokio::spawn({
        let client = pair.client.clone();
        async move { client.hello("wait").await }
    });
    pair.p1.service.awaits_waiting(1).await;
    let call = async |method: &str, name: &str| {
        let response = connection.channel().oneshot(raw_to(method, name)).await.expect("an answer");
        let mut metadata = response.headers().clone();
        let read = tokio::time::timeout(TIMEOUT, response.into_body().collect()).await;
        metadata.extend(read.expect("in time").expect("whole").trailers().cloned().unwrap_or_default());
        metadata
    };
    for (method, part) in [("SayHello", "head"), ("SayHello", "fail"), ("Repeat", "head"), ("Repeat", "fail")]
    {
        for size in [20_000, 65_000] {
            let metadata = call(method, &format!("{part}:{size}")).await;
            assert_eq!(metadata["x-large"].len(), size, "{method} {part}");
            assert_eq!(metadata["grpc-status"], if part == "head" { "0" } else { "10" });
        }
        // Larger metadata would be dropped on the way, or end the connection and all calls on it.
        for size in [70_000, 600_000] {
            let metadata = call(method, &format!("{part}:{size}")).await;
            let status = Status::from_header_map(&metadata).expect("a status");
            assert_eq!(status.code(), Code::ResourceExhausted, "{method} {part}: {status}");
            let info = error_details(&status).error_info().expect("ErrorInfo").clone();
            assert_eq!(info.reason, "HEADERS_TOO_LARGE");
            assert!(!metadata.contains_key("x-large"));
        }
    }
    pair.p1.service.let_go(1);
    waiting.await.expect("no panic").expect("others go on");
    pair.went_its_way().await;
}

/// A `SayHello` call whose response is read by hand.
pub(crate) fn raw(name: &str) -> http::Request<Body> {
    raw_to("SayHello", name)
}

/// Like [`raw`], for any method whose request begins with a name.
fn raw_to(method: &str, name: &str) -> http::Request<Body> {
    let message = HelloRequest { name: name.to_owned() }.encode_to_vec();
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(u32::try_from(message.len()).expect("small"));
    framed.put_slice(&message);
    http::Request::post(format!("/demo.v1.Greeter/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(Full::new(framed.freeze())))
        .expect("a request")
}

/// A connection to `c1` that reads a response only on demand.
pub(crate) async fn connection(pair: &Pair) -> PeerConnection {
    let tls = pair.certificates.tls_client(Some("admin"), &[b"h2"]);
    dial(pair.c1.address, tls, &LiveConnections::default()).await.expect("connected")
}

/// The resident memory of `c1` in KiB.
fn resident(pair: &Pair) -> u64 {
    let id = pair.c1.process_id().expect("it runs");
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).expect("its status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a size");
    line.trim().trim_end_matches(" kB").parse().expect("a number")
}

async fn callers_that_do_not_read_take_little_and_hold_up_nobody(way: Way) {
    const UNREAD: usize = 60;
    const SIZE: usize = 3 << 20;
    let pair = Pair::start(way).await;
    let connection = connection(&pair).await.channel();
    let before = resident(&pair);
    let mut unread = Vec::new();
    for _ in 0..UNREAD {
        let response =
            tokio::time::timeout(TIMEOUT, connection.clone().oneshot(raw(&format!("size:{SIZE}")))).await;
        unread.push(response.expect("in time").expect("an answer"));
    }
    for _ in 0..200 {
        let reply = tokio::time::timeout(TIMEOUT, pair.client.hello("you")).await;
        reply.expect("not held up").expect("greeted");
    }
    let grown = resident(&pair).saturating_sub(before);
    assert!(grown < 60 * 1024, "{grown} KiB for {UNREAD} answers of 3 MiB");
    // The responses are complete once they are read. A sample is enough: a provider gives up when nothing is read for two
    // minutes, and on a busy host it takes long to read them all.
    for response in unread.into_iter().step_by(UNREAD / 3) {
        let read = tokio::time::timeout(TIMEOUT, response.into_body().collect()).await;
        let read = read.expect("in time").expect("whole");
        assert_eq!(read.trailers().expect("trailers")["grpc-status"], "0");
        assert!(read.to_bytes().len() > SIZE);
    }
    pair.went_its_way().await;
}
