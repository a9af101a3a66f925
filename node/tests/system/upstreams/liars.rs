//! Processes that lie about their methods, in their responses or in the descriptors that they provide.

use super::{
    calls::HELLO,
    hostile::{http2, node, refused, static_registration},
    process::{Kind, Process, Reflection},
    registrations::{register, registration},
};
use crate::support::{Binary, Certificates, TestNode};
use bytes::Bytes;
use greeter_proto::DESCRIPTORS;
use http::Response;
use p2p_proto::v1::{
    RegisterServiceRequest, RegisterServiceResponse, ServiceState,
    registry_service_client::RegistryServiceClient,
};
use prost::Message as _;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use std::{net::SocketAddr, sync::Arc};
use tokio::net::TcpListener;
use tonic::{Code, Status, body::Body};
use tonic_reflection::pb::v1::{
    ErrorResponse, FileDescriptorResponse, ServerReflectionRequest, ServerReflectionResponse,
    server_reflection_request::MessageRequest,
    server_reflection_response::MessageResponse,
    server_reflection_server::{ServerReflection, ServerReflectionServer},
};

fn unimplemented() -> Response<Body> {
    Status::unimplemented("what is that?").into_http()
}

fn forged() -> Response<Body> {
    let mut response = Status::unavailable("try elsewhere").into_http();
    response.headers_mut().insert("p2p-unprocessed", "1".parse().expect("a value"));
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_lies_about_its_methods_gives_the_caller_its_own_status() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    register(&client, static_registration(http2(unimplemented).await)).await.expect("registered");
    let status = client.hello("x").await.expect_err("it lied");
    assert_eq!((status.code(), status.message()), (Code::Unimplemented, "what is that?"));
    // Headers that only nodes may set are removed.
    register(&client, static_registration(http2(forged).await)).await.expect("registered");
    let status = client.hello("x").await.expect_err("refused");
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "try elsewhere"));
    assert!(status.metadata().get("p2p-unprocessed").is_none());
}

/// A process whose reflection service responds to every request with these files.
#[derive(Clone)]
struct Liar(Arc<Vec<Vec<u8>>>);

#[tonic::async_trait]
impl ServerReflection for Liar {
    type ServerReflectionInfoStream =
        std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<ServerReflectionResponse, Status>> + Send>>;

    async fn server_reflection_info(
        &self,
        request: tonic::Request<tonic::Streaming<ServerReflectionRequest>>,
    ) -> Result<tonic::Response<Self::ServerReflectionInfoStream>, Status> {
        use tokio_stream::StreamExt as _;
        let files = self.0.clone();
        let responses = request.into_inner().map(move |request| {
            let message = match request?.message_request {
                Some(MessageRequest::FileContainingSymbol(_) | MessageRequest::FileByFilename(_))
                    if !files.is_empty() =>
                {
                    let file_descriptor_proto = files.to_vec();
                    MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto })
                }
                _ => MessageResponse::ErrorResponse(ErrorResponse {
                    error_code: 13,
                    error_message: "no\u{7}".to_owned(),
                }),
            };
            Ok(ServerReflectionResponse { message_response: Some(message), ..Default::default() })
        });
        Ok(tonic::Response::new(Box::pin(responses)))
    }
}

async fn liar(files: Vec<Vec<u8>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let server = tonic::transport::Server::builder()
        .add_service(ServerReflectionServer::new(Liar(Arc::new(files))))
        .serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener));
    tokio::spawn(async move { server.await.expect("serves") });
    address
}

fn greeter_files() -> Vec<FileDescriptorProto> {
    FileDescriptorSet::decode(DESCRIPTORS).expect("our own").file
}

fn file(name: &str, imports: &[&str]) -> Vec<u8> {
    let public = (0..imports.len()).map(|index| i32::try_from(index).expect("few")).collect();
    FileDescriptorProto {
        name: Some(name.to_owned()),
        dependency: imports.iter().map(|&import| import.to_owned()).collect(),
        public_dependency: public,
        ..FileDescriptorProto::default()
    }
    .encode_to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_whose_reflection_is_faulty_is_registered_without_a_schema() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (node, client) = node(&certificates).await;
    let greeter: Vec<Vec<u8>> = greeter_files().iter().map(prost::Message::encode_to_vec).collect();
    let with = |more: &[Vec<u8>]| [greeter.as_slice(), more].concat();
    let mut huge = greeter_files().remove(0);
    huge.source_code_info = Some(prost_types::SourceCodeInfo {
        location: vec![prost_types::source_code_info::Location {
            leading_comments: Some("x".repeat(2 * 1024 * 1024)),
            ..Default::default()
        }],
    });
    let many: Vec<Vec<u8>> = (0..300).map(|number| file(&format!("{number}.proto"), &[])).collect();
    let many_methods = {
        let mut file = greeter_files().remove(0);
        let method = file.service[0].method[0].clone();
        let more = (0..1000).map(|number| {
            let mut method = method.clone();
            method.name = Some(format!("Do{number}"));
            method
        });
        file.service[0].method.extend(more);
        file.encode_to_vec()
    };
    let circle = with(&[file("a.proto", &["b.proto"]), file("b.proto", &["a.proto"])]);
    let importing = {
        let mut file = greeter_files().remove(0);
        file.dependency.push("nowhere.proto".to_owned());
        vec![file.encode_to_vec()]
    };
    for (files, reason) in [
        (vec![huge.encode_to_vec()], "more than 1048576 bytes"),
        (with(&many), "more than 256 files"),
        (vec![many_methods], "more than 512 methods"),
        (circle, "imports itself"),
        (vec![vec![0xff; 64]], "not an encoded FileDescriptorProto"),
        (vec![file("a.proto", &[])], "no service demo.v1.Greeter"),
        (importing, "it does not provide \"nowhere.proto\""),
        (Vec::new(), "no"),
    ] {
        let address = liar(files).await;
        let request = registration(&format!("http://{address}"));
        let response = RegistryServiceClient::new(client.channel.clone()).register_service(request).await;
        let RegisterServiceResponse { warnings, service, .. } = response.expect(reason).into_inner();
        assert!(warnings[0].contains(reason) && !warnings[0].contains('\u{7}'), "{warnings:?}");
        assert!(
            service.is_some_and(|service| service.methods.is_empty() && service.state() == ServiceState::Serving),
            "{reason}"
        );
        // The process itself responds.
        let status = client.hello("x").await.unwrap_err();
        assert!(
            status.code() == Code::Unimplemented && status.metadata().contains_key("p2p-served-by"),
            "{status}"
        );
    }
    let silent = Process::start("silent", Kind { reflection: Reflection::None, ..Kind::default() }).await;
    // If its descriptors are supplied, reflection is not needed.
    let described = RegisterServiceRequest {
        file_descriptor_set: Bytes::from_static(DESCRIPTORS),
        ..registration(&silent.url())
    };
    register(&client, described).await.expect("registered");
    client.awaits_provider(HELLO, "c1").await;
    assert_eq!(client.hello("x").await.expect("greeted").node, "silent");
    drop(node);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_node_supplies_a_well_known_file_that_reflection_lacks() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (_node, client) = node(&certificates).await;
    let mut file = greeter_files().remove(0);
    file.dependency.push("google/protobuf/api.proto".to_owned());
    let address = liar(vec![file.encode_to_vec()]).await;
    let service = register(&client, registration(&format!("http://{address}"))).await.unwrap();
    assert_eq!(service.methods.len(), file.service[0].method.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_method_that_streams_otherwise_elsewhere_is_refused() {
    let certificates = Certificates::new(&["c1:coordinator", "g1:worker"]);
    let (c1, client) = node(&certificates).await;
    let seed = c1.address.to_string();
    let _g1 = TestNode::start(Binary::Greeter, certificates.config("g1").seeds(&[&seed])).await;
    client.awaits_provider(HELLO, "g1").await;
    let mut set = FileDescriptorSet::decode(DESCRIPTORS).expect("our own");
    for file in &mut set.file {
        for service in &mut file.service {
            service.method[0].server_streaming = Some(true);
        }
    }
    let process = Process::start("process", Kind::default()).await;
    let request = RegisterServiceRequest {
        file_descriptor_set: set.encode_to_vec().into(),
        ..registration(&process.url())
    };
    let status = register(&client, request).await.expect_err("refused");
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("server_streaming here and unary at node g1"), "{status}");
    assert_eq!(refused(&client, "conflict").await, 1.0);
    assert_eq!(client.hello("x").await.expect("greeted").node, "g1");
}
