//! Services without a schema, package patterns, and where schemas come from.

use super::{
    calls::{HELLO, greets_in_every_kind, two_nodes, two_open_nodes},
    hostile::{grpc, http2},
    process::{GREETER, Kind, Process, Reflection},
    registrations::{register, registration},
    states::awaits,
};
use crate::support::{Binary, Certificates, Client, TestNode, eventually, sample};
use bytes::Bytes;
use hyper::body::Frame;
use p2p_proto::v1::{
    RegisterServiceRequest, ServiceState, call_response, registry_service_client::RegistryServiceClient,
};
use prost::Message as _;
use prost_reflect::DescriptorPool;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use rustix::process::Signal;
use std::assert_matches;
use tonic::{Code, Request, Status, codec::CompressionEncoding};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

pub(crate) fn bare() -> Kind {
    Kind { reflection: Reflection::None, ..Kind::default() }
}

pub(crate) fn named(name: &str, process: &Process) -> RegisterServiceRequest {
    RegisterServiceRequest { name: name.to_owned(), ..registration(&process.url()) }
}

/// Waits until a call at `client` is served by `process`.
pub(crate) async fn awaits_greeting(client: &Client, process: &str) {
    eventually(process, async || match client.hello("x").await {
        Ok(reply) if reply.node == process => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// The status of a call with an empty message, and the node whose service responded.
async fn call(client: &Client, path: &str) -> (Code, Option<String>) {
    let mut grpc = tonic::client::Grpc::new(client.channel.clone());
    grpc.ready().await.expect("ready");
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let status = grpc
        .unary(Request::new(()), path.parse().expect("a path"), codec)
        .await
        .err()
        .unwrap_or(Status::ok(""));
    (
        status.code(),
        status.metadata().get("p2p-served-by").map(|node| node.to_str().expect("text").to_owned()),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pattern_routes_every_kind_of_call_without_a_schema_and_survives_a_restart() {
    let process = Process::start("bare", bare()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "[]").await;
    let (near, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    let mut registry = RegistryServiceClient::new(near.channel.clone());
    let response = registry.register_service(named("demo.*", &process)).await.unwrap().into_inner();
    assert!(response.warnings[0].contains("--proto FILE"), "{response:?}");
    awaits_greeting(&far, "bare").await;
    greets_in_every_kind(&far, "bare").await;
    let status = far.call(HELLO, "", "{}").await.expect_err("JSON needs a schema");
    assert!(status.message().contains("has no schema") && status.message().contains("--proto"), "{status}");
    let anonymous = certificates.anonymous(&c1).await;
    assert_eq!(anonymous.hello("x").await.unwrap_err().code(), Code::Unauthenticated);

    for number in 0..20 {
        let served = call(&far, &format!("/demo.Invented{number}/Method{number}")).await;
        assert_eq!(served, (Code::Unimplemented, Some("w1".to_owned())));
    }
    for client in [&far, &near] {
        let metrics = client.metrics().await;
        assert!(!metrics.contains("Invented"));
        assert_eq!(
            sample(&metrics, "p2p_requests_total{method=\"demo.*\",code=\"UNIMPLEMENTED\"}"),
            Some(20.0)
        );
    }

    w1.signal(Signal::KILL);
    assert_eq!(call(&far, "/demo.v1.Greeter/SayHello").await.0, Code::Unavailable);
    let _w1 = w1.start_again(Binary::Node).await;
    awaits_greeting(&far, "bare").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exact_name_beats_a_pattern_even_at_the_entry_node() {
    let (wide, exact) =
        (Process::start("wide", Kind::default()).await, Process::start("exact", bare()).await);
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_open_nodes(&certificates, "[]").await;
    let (at_c1, at_w1) = (certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await);
    let status = register(&at_c1, named("demo.v2.*", &wide)).await.expect_err("mistyped");
    assert!(status.message().contains("did you mean demo.v1.*?"), "{status}");
    register(&at_c1, named("demo.*", &wide)).await.unwrap();
    // Its reflection describes the services of the pattern.
    at_w1.awaits_provider(HELLO, "c1").await;
    let json = at_w1.call(HELLO, "", r#"{"name": "x"}"#).await.unwrap();
    assert_matches!(json.result, Some(call_response::Result::Json(text)) if text.contains("wide"));
    assert_eq!(call(&at_w1, "/demo.v1.Greeter/Newer").await, (Code::Unimplemented, Some("c1".to_owned())));

    register(&at_w1, named(GREETER, &exact)).await.unwrap();
    awaits_greeting(&at_c1, "exact").await;
    let before = wide.calls();
    for client in [&at_c1, &at_w1].repeat(10) {
        assert_eq!(client.hello("x").await.unwrap().node, "exact");
    }
    assert_eq!(wide.calls(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_name_all_that_reflection_lists_is_provided_and_remembered() {
    let (process, mute) =
        (Process::start("listed", Kind::default()).await, Process::start("mute", bare()).await);
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let entry = format!("[{{upstream: '{}', health_interval: 100ms}}]", process.url());
    let (c1, w1) = two_nodes(&certificates, &entry).await;
    let at_c1 = certificates.client(&c1, "admin").await;
    awaits_greeting(&at_c1, "listed").await;

    let address = process.kill().await;
    w1.signal(Signal::TERM);
    let w1 = w1.start_again(Binary::Node).await;
    let at_w1 = certificates.client(&w1, "admin").await;
    assert!(
        awaits(&at_w1, ServiceState::NotServing).await.upstream.is_some_and(|upstream| upstream.configured)
    );
    assert_eq!(at_w1.hello("x").await.unwrap_err().code(), Code::Unavailable);
    let process = Process::start_at("back", Kind::default(), address).await;
    awaits_greeting(&at_c1, "back").await;

    assert_eq!(register(&at_c1, named("", &process)).await.unwrap().name, GREETER);
    let status = register(&at_c1, named("", &mute)).await.expect_err("nothing lists its services");
    assert!(status.message().contains("name a service or a pattern"), "{status}");
}

async fn reflect(client: &Client, token: Option<&str>, query: MessageRequest) -> MessageResponse {
    let query = ServerReflectionRequest { host: String::new(), message_request: Some(query) };
    let mut request = Request::new(tokio_stream::iter([query]));
    if let Some(token) = token {
        request
            .metadata_mut()
            .insert("authorization", format!("Bearer {token}").parse().expect("a response"));
    }
    let mut client =
        ServerReflectionClient::new(client.channel.clone()).send_compressed(CompressionEncoding::Gzip);
    let mut responses = client.server_reflection_info(request).await.expect("a response").into_inner();
    responses.message().await.expect("a response").expect("a response").message_response.expect("a response")
}

fn files(response: MessageResponse) -> Vec<FileDescriptorProto> {
    let MessageResponse::FileDescriptorResponse(files) = response else { panic!("{response:?}") };
    files
        .file_descriptor_proto
        .iter()
        .map(|file| FileDescriptorProto::decode(&file[..]).expect("a response"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_separates_files_of_one_name_and_limits_a_token_to_its_scope() {
    let (process, home) = (Process::start("any", bare()).await, tempfile::tempdir().unwrap());
    let entries = ["a", "grpc.testing"].map(|package| {
        let folder = home.path().join(package);
        std::fs::create_dir(&folder).unwrap();
        let head = format!("syntax = 'proto3'; package {package};");
        std::fs::write(folder.join("types.proto"), format!("{head} message M {{}}")).unwrap();
        let imports = "import 'types.proto'; import 'google/protobuf/empty.proto';";
        let service = format!("{head} {imports} service S {{ rpc Do(M) returns (google.protobuf.Empty); }}");
        std::fs::write(folder.join("service.proto"), service).unwrap();
        format!(
            "{{upstream: '{}', name: {package}.S, proto: {}/service.proto}}",
            process.url(),
            folder.display()
        )
    });
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, _w1) = two_nodes(&certificates, &format!("[{}]", entries.join(","))).await;
    let admin = certificates.client(&c1, "admin").await;
    let mut all = Vec::new();
    for service in ["grpc.testing.S", "a.S"] {
        admin.awaits_provider("a.S/Do", "w1").await;
        admin.awaits_provider("grpc.testing.S/Do", "w1").await;
        for file in
            files(reflect(&admin, None, MessageRequest::FileContainingSymbol(service.to_owned())).await)
        {
            let by_name = reflect(&admin, None, MessageRequest::FileByFilename(file.name().to_owned())).await;
            assert_eq!(files(by_name)[0], file);
            if !all.contains(&file) {
                all.push(file);
            }
        }
    }
    assert_eq!(all.len(), 5, "the well-known file is shared");
    let pool = DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file: all }).expect("one pool");
    assert_eq!(pool.get_service_by_name("a.S").unwrap().parent_file().name(), "service.proto");
    assert!(pool.get_service_by_name("grpc.testing.S").is_some());

    let token = admin.issue("ci", &["grpc.testing.*"]).await.unwrap();
    let (bearer, token) = (certificates.anonymous(&c1).await, Some(token.as_str()));
    let listed = reflect(&bearer, token, MessageRequest::ListServices(String::new())).await;
    let MessageResponse::ListServicesResponse(listed) = listed else { panic!("{listed:?}") };
    assert_eq!(
        listed.service.iter().map(|service| service.name.as_str()).collect::<Vec<_>>(),
        ["grpc.testing.S"]
    );
    let about = async |symbol: &str| {
        reflect(&bearer, token, MessageRequest::FileContainingSymbol(symbol.to_owned())).await
    };
    assert_eq!(files(about("grpc.testing.S").await).len(), 3);
    for hidden in ["a.S", "a.M", "p2p.v1.ClusterService"] {
        assert_matches!(about(hidden).await, MessageResponse::ErrorResponse(_), "{hidden}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_status_keeps_its_code_and_text() {
    let odd = || {
        let fields =
            [("grpc-status", "5"), ("grpc-message", "caf%E9"), ("grpc-status-details-bin", "CAU,CAU")];
        let trailers = fields.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        grpc(vec![
            Ok(Frame::data(Bytes::from_static(&[0; 5]))),
            Ok(Frame::trailers(trailers.into_iter().collect())),
        ])
    };
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let admin = certificates.client(&node, "admin").await;
    // The health check gets the same response.
    let request = registration(&format!("http://{}", http2(odd).await));
    register(
        &admin,
        RegisterServiceRequest { file_descriptor_set: greeter_proto::DESCRIPTORS.into(), ..request },
    )
    .await
    .unwrap();
    let Some(call_response::Result::Error(error)) = admin.call(HELLO, "", "{}").await.unwrap().result else {
        panic!("no error")
    };
    assert_eq!((error.code, error.message.as_str()), (5, "caf%E9"));

    let mut options = p2p_client::ConnectOptions::new(node.address.to_string().parse().unwrap());
    let (cert, key) = certificates.pair("admin");
    options.ca_pem = Some(certificates.read("ca_cert.pem").into_bytes());
    options.identity = Some(p2p_client::Identity { cert_pem: cert.into_bytes(), key_pem: key.into_bytes() });
    let channel = p2p_client::Channel::connect(&options).await.unwrap();
    let mut greeter = greeter_proto::greeter_client::GreeterClient::new(channel);
    let status = greeter.say_hello(greeter_proto::HelloRequest::default()).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::NotFound, "caf%E9"));
    assert!(!node.log().contains("panicked"));
}
