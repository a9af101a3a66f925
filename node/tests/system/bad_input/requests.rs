//! Bad requests over valid connections.

use crate::support::{Binary, Certificates, Client, TestNode, eventually, greeter::HelloRequest};
use p2p_proto::v1::{EchoRequest, GetInfoRequest};
use tonic::Code;

/// Above the limit of 4 MiB for a message.
const OVERSIZED: usize = 5 * 1024 * 1024;

async fn start() -> (Certificates, TestNode, Client) {
    let certificates = Certificates::new(&["g1:worker"]);
    let node = TestNode::start(Binary::Greeter, certificates.config("g1")).await;
    let admin = certificates.client(&node, "admin").await;
    (certificates, node, admin)
}

fn counted(method: &str, code: &str) -> String {
    format!("p2p_requests_total{{method=\"{method}\",code=\"{code}\"}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_params_name_the_field() {
    let (_certificates, _node, admin) = start().await;
    for (json, field) in
        [(r#"{"nam": "you"}"#, "nam"), (r#"{"name": 7}"#, "name"), (r#"{"name": {"first": "you"}}"#, "name")]
    {
        let status = admin.call("demo.v1.Greeter/SayHello", "", json).await.expect_err("refused");
        assert_eq!(status.code(), Code::InvalidArgument, "{json}");
        assert!(status.message().contains("not a valid demo.v1.HelloRequest message"), "{status}");
        assert!(status.message().contains(field), "{json} → {status}");
    }
    for json in ["", "[]", "nonsense", r#"{"name": "you"} trailing"#, r#"{"name": "you""#] {
        let status = admin.call("demo.v1.Greeter/SayHello", "", json).await.expect_err("refused");
        assert_eq!(status.code(), Code::InvalidArgument, "{json}");
    }
    let status = admin.call("not a method", "", "{}").await.expect_err("refused");
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    let status = admin.call("demo.v1.Greeter/Repeat", "", "{}").await.expect_err("refused");
    assert_eq!(status.code(), Code::InvalidArgument);
    assert!(status.message().contains("is server_streaming; generic calls are unary"), "{status}");
    admin.awaits_sample(&counted("p2p.v1.RpcService/Call", "INVALID_ARGUMENT"), 10.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_over_the_limit_is_resource_exhausted_everywhere() {
    let (_certificates, _node, admin) = start().await;
    let big = || "x".repeat(OVERSIZED);
    let hello = || HelloRequest { name: big() };
    let mut greeter = admin.greeter();
    let json = format!("{{\"name\": \"{}\"}}", big());

    let local = admin.system().echo(EchoRequest { message: big() }).await.expect_err("refused");
    let unary = greeter.say_hello(hello()).await.expect_err("refused");
    let client = greeter.gather(tokio_stream::iter([hello()])).await.expect_err("refused");
    let generic = admin.call("demo.v1.Greeter/SayHello", "", &json).await.expect_err("refused");
    let mut replies = greeter.chat(tokio_stream::iter([hello()])).await.expect("open").into_inner();
    let bidi = replies.message().await.expect_err("refused");
    for status in [local, unary, client, generic, bidi] {
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        assert!(status.message().contains("too large") || status.message().contains("larger"), "{status}");
    }
    for method in [
        "p2p.v1.SystemService/Echo",
        "demo.v1.Greeter/SayHello",
        "demo.v1.Greeter/Chat",
        "p2p.v1.RpcService/Call",
    ] {
        admin.awaits_sample(&counted(method, "RESOURCE_EXHAUSTED"), 1.0).await;
    }

    let http = admin.http(true).post(admin.url("/rpc")).header("content-type", "application/json");
    let response = http.body(json).send().await.expect("an answer");
    assert_eq!(response.status(), 413);
    // The node still works.
    assert_eq!(admin.hello("you").await.expect("greeted").message, "Hello, you!");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_head_over_the_limit_is_refused_in_both_protocols_and_counted() {
    let (_certificates, _node, admin) = start().await;
    let large = |size: usize| "x".repeat(size);
    let hello = |size: usize| {
        let call = admin.http(true).post(admin.url("/demo.v1.Greeter/SayHello"));
        let call = call.header("content-type", "application/grpc").header("te", "trailers");
        call.header("x-large", large(size)).body(vec![0; 5])
    };
    let response = hello(60_000).send().await.expect("an answer");
    // This error comes from the service itself: the name is empty.
    assert_eq!(
        (response.status().as_u16(), &response.headers()["grpc-status"]),
        (200, &"3".parse().unwrap())
    );
    let response = hello(70_000).send().await.expect("an answer");
    let status = tonic::Status::from_header_map(response.headers()).expect("a status");
    assert_eq!((response.status().as_u16(), status.code()), (200, Code::ResourceExhausted), "{status}");
    assert!(status.message().contains("65536 are allowed"), "{status}");
    assert!(response.headers().contains_key("p2p-call-id"));
    // The HTTP/2 library refuses heads of more than 128 KiB without showing them to the node.
    for (http2, size) in [(true, 70_000), (true, 140_000), (true, 140_000), (false, 200_000)] {
        let response = admin.http(http2).get(admin.url("/health")).header("x-large", large(size));
        assert_eq!(response.send().await.expect("an answer").status(), 431);
    }
    admin.awaits_sample("p2p_request_faults_total{reason=\"HEADERS_TOO_LARGE\"}", 4.0).await;
    admin.awaits_sample("p2p_requests_malformed_total{reason=\"head_too_large\"}", 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsupported_form_of_grpc_gets_an_explanation() {
    let (_certificates, _node, admin) = start().await;
    let hello = |http2: bool, kind: &str| {
        let call = admin.http(http2).post(admin.url("/demo.v1.Greeter/SayHello"));
        call.header("content-type", kind).body(vec![0; 5])
    };
    for (http2, kind) in [
        (true, "application/grpc-web+thrift"),
        (false, "application/connect"),
        (true, "text/plain"),
        (false, "application/x-www-form-urlencoded"),
    ] {
        let response = hello(http2, kind).send().await.expect("an answer");
        assert_eq!(response.status(), 415, "{kind}");
        assert!(response.text().await.expect("text").contains("Connect"));
    }
    assert_eq!(hello(false, "application/grpc").send().await.expect("an answer").status(), 415);
    admin.awaits_sample("p2p_request_faults_total{reason=\"UNSUPPORTED_MEDIA_TYPE\"}", 5.0).await;

    // A compression algorithm that the service does not support.
    let response = hello(true, "application/grpc").header("grpc-encoding", "snappy").send().await;
    assert_eq!(response.expect("an answer").headers()["grpc-status"], "12");
    admin.awaits_sample(&counted("demo.v1.Greeter/SayHello", "UNIMPLEMENTED"), 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_anonymous_client_is_unauthenticated_and_counted() {
    let (certificates, node, admin) = start().await;
    let anonymous = certificates.anonymous(&node).await;
    let statuses = [
        anonymous.system().get_info(GetInfoRequest {}).await.expect_err("refused"),
        anonymous.hello("you").await.expect_err("refused"),
        anonymous.members().await.expect_err("refused"),
        anonymous.call("demo.v1.Greeter/SayHello", "", "{}").await.expect_err("refused"),
    ];
    for status in statuses {
        assert_eq!(status.code(), Code::Unauthenticated, "{status}");
        assert!(status.message().contains("needs a client certificate of this cluster"), "{status}");
    }
    for method in ["p2p.v1.SystemService/GetInfo", "demo.v1.Greeter/SayHello", "p2p.v1.RpcService/Call"] {
        admin.awaits_sample(&counted(method, "UNAUTHENTICATED"), 1.0).await;
    }
    for path in ["/cluster/nodes", "/rpc"] {
        let response = anonymous.http(true).get(anonymous.url(path)).send().await.expect("an answer");
        assert_eq!(response.status(), 401, "{path}");
        let counted = format!("p2p_http_requests_total{{path=\"{path}\",status=\"401\"}}");
        admin.awaits_sample(&counted, 1.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_methods_are_counted_without_their_names() {
    let (certificates, node, admin) = start().await;
    let anonymous = certificates.anonymous(&node).await;
    for path in ["/no.Such/Method", "/x", "/p2p.v1.SystemService/getinfo", "/..%2f/etc"] {
        let request = admin.http(true).post(anonymous.url(path)).header("content-type", "application/grpc");
        let response = request.body(vec![0; 5]).send().await.expect("an answer");
        assert_eq!(response.status(), 200, "gRPC's own status tells");
        assert_eq!(response.headers()["grpc-status"], "12", "{path}");
    }
    admin.awaits_sample("p2p_requests_unknown_method_total", 4.0).await;
    eventually("metrics without the names", async || {
        let metrics = admin.metrics().await;
        if metrics.contains("no.Such") { Err("it is there".to_owned()) } else { Ok(()) }
    })
    .await;
}
