//! The built-in services of every node: health, reflection, system.

use crate::support::{self, Binary, Certificates, Client, Cluster, TestNode};
use p2p_proto::{
    health::{
        HealthCheckRequest, HealthCheckResponse, HealthListRequest, health_check_response::ServingStatus,
        health_client::HealthClient,
    },
    v1::{
        CallRequest, EchoRequest, GetInfoRequest, GetMetricsRequest, call_request::Payload,
        rpc_service_client::RpcServiceClient,
    },
};
use prost::Message as _;
use rustix::process::Signal;
use std::time::{SystemTime, UNIX_EPOCH};
use tonic::{Code, Request, Status, client::Grpc, codec::Streaming};

async fn check(client: &Client, service: &str) -> Result<ServingStatus, Status> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let response = HealthClient::new(client.channel.clone()).check(request).await?;
    Ok(response.into_inner().status())
}

async fn watch(client: &Client, service: &str) -> Streaming<HealthCheckResponse> {
    let request = HealthCheckRequest { service: service.to_owned() };
    HealthClient::new(client.channel.clone()).watch(request).await.expect("open").into_inner()
}

async fn next(watch: &mut Streaming<HealthCheckResponse>) -> ServingStatus {
    let next = tokio::time::timeout(support::TIMEOUT, watch.message()).await.expect("in time");
    next.expect("no error").expect("a status").status()
}

#[tokio::test(flavor = "multi_thread")]
async fn health_is_open_to_anonymous_clients_and_follows_the_registry() {
    let cluster = Cluster::start().await;
    // Through a node other than the provider.
    let anonymous = cluster.certificates.anonymous(&cluster.w1).await;
    for known in ["", "demo.v1.Greeter", "p2p.v1.SystemService", "grpc.health.v1.Health"] {
        assert_eq!(check(&anonymous, known).await.expect("known"), ServingStatus::Serving, "{known:?}");
    }
    assert_eq!(check(&anonymous, "no.Such").await.expect_err("unknown").code(), Code::NotFound);

    let mut node = watch(&anonymous, "").await;
    let mut greeter = watch(&anonymous, "demo.v1.Greeter").await;
    let mut unknown = watch(&anonymous, "no.Such").await;
    assert_eq!(next(&mut node).await, ServingStatus::Serving);
    assert_eq!(next(&mut greeter).await, ServingStatus::Serving);
    assert_eq!(next(&mut unknown).await, ServingStatus::ServiceUnknown);
    // Only members may list all services.
    let list =
        async |client: &Client| HealthClient::new(client.channel.clone()).list(HealthListRequest {}).await;
    assert_eq!(list(&anonymous).await.expect_err("refused").code(), Code::Unauthenticated);
    let statuses = list(&cluster.admin(&cluster.w1).await).await.expect("listed").into_inner().statuses;
    for known in ["", "demo.v1.Greeter", "p2p.v1.SystemService"] {
        assert_eq!(statuses[known].status(), ServingStatus::Serving, "{known:?}");
    }
    cluster.g1.signal(Signal::TERM);
    assert_eq!(next(&mut greeter).await, ServingStatus::NotServing);
    assert_eq!(check(&anonymous, "demo.v1.Greeter").await.expect("known"), ServingStatus::NotServing);
    let statuses = list(&cluster.admin(&cluster.w1).await).await.expect("listed").into_inner().statuses;
    assert_eq!(statuses["demo.v1.Greeter"].status(), ServingStatus::NotServing);
    cluster.w1.signal(Signal::TERM);
    assert_eq!(next(&mut node).await, ServingStatus::NotServing);
}

macro_rules! reflection_test {
    ($test:ident, $version:ident) => {
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() {
            use tonic_reflection::pb::$version::{
                ServerReflectionRequest, ServerReflectionResponse, server_reflection_request::MessageRequest,
                server_reflection_response::MessageResponse,
            };
            let cluster = Cluster::start().await;
            let (certificates, node) = (&cluster.certificates, &cluster.w1);
            let path =
                concat!("/grpc.reflection.", stringify!($version), ".ServerReflection/ServerReflectionInfo");
            let reflect = async |client: &Client,
                                 questions: Vec<MessageRequest>|
                   -> Result<Vec<MessageResponse>, Status> {
                let requests = questions.into_iter().map(|query| ServerReflectionRequest {
                    host: String::new(),
                    message_request: Some(query),
                });
                let requests: Vec<_> = requests.collect();
                let mut grpc = Grpc::new(client.channel.clone());
                grpc.ready().await.expect("connected");
                let codec = tonic_prost::ProstCodec::<_, ServerReflectionResponse>::default();
                let requests = Request::new(tokio_stream::iter(requests));
                let responses =
                    grpc.streaming(requests, http::uri::PathAndQuery::from_static(path), codec).await?;
                let mut responses = responses.into_inner();
                let mut all = Vec::new();
                while let Some(response) = responses.message().await? {
                    all.push(response.message_response.expect("an answer"));
                }
                Ok(all)
            };
            // Not the node that provides the greeter.
            let admin = certificates.client(node, "admin").await;
            let questions = vec![
                MessageRequest::ListServices(String::new()),
                MessageRequest::FileContainingSymbol("demo.v1.Greeter".to_owned()),
                MessageRequest::FileContainingSymbol("p2p.v1.SystemService.GetInfo".to_owned()),
                MessageRequest::FileByFilename("greeter.proto".to_owned()),
                MessageRequest::FileContainingSymbol("demo.v1.HelloRequest".to_owned()),
                MessageRequest::FileContainingSymbol("demo.v1.Greeter.SayHello".to_owned()),
                MessageRequest::FileContainingSymbol("no.Such".to_owned()),
                MessageRequest::FileByFilename("no/such.proto".to_owned()),
            ];
            let responses = reflect(&admin, questions.clone()).await.expect("answered");
            assert_eq!(responses.len(), questions.len());

            let MessageResponse::ListServicesResponse(list) = &responses[0] else {
                panic!("{:?}", responses[0])
            };
            let names: Vec<&str> = list.service.iter().map(|service| service.name.as_str()).collect();
            for name in [
                "demo.v1.Greeter",
                "p2p.v1.SystemService",
                "grpc.health.v1.Health",
                "grpc.reflection.v1.ServerReflection",
                "grpc.reflection.v1alpha.ServerReflection",
            ] {
                assert!(names.contains(&name), "{name} is missing from {names:?}");
            }
            let described =
                [(1, "Greeter"), (2, "SystemService"), (3, "Greeter"), (4, "Greeter"), (5, "Greeter")];
            for (response, service) in described {
                let MessageResponse::FileDescriptorResponse(files) = &responses[response] else {
                    panic!("{:?}", responses[response])
                };
                let files = files.file_descriptor_proto.iter().map(|file| {
                    prost_types::FileDescriptorProto::decode(file.as_slice()).expect("a descriptor")
                });
                let files: Vec<_> = files.collect();
                assert!(
                    files
                        .iter()
                        .any(|file| file.service.iter().any(|descriptor| descriptor.name() == service))
                );
                let sent: Vec<&str> = files.iter().map(|file| file.name()).collect();
                for import in files.iter().flat_map(|file| &file.dependency) {
                    assert!(sent.contains(&import.as_str()), "{import} is missing from {sent:?}");
                }
            }
            for response in &responses[6..] {
                let MessageResponse::ErrorResponse(error) = response else { panic!("{response:?}") };
                assert_eq!(error.error_code, i32::from(Code::NotFound));
            }

            // Descriptors are retained while no provider is reachable, but the service is no longer listed.
            cluster.g1.signal(Signal::KILL);
            admin.awaits_state("g1", p2p_proto::v1::MemberState::Down).await;
            // The registry follows the view a moment later.
            crate::support::eventually("the service is not listed", async || {
                let responses = reflect(&admin, vec![MessageRequest::ListServices(String::new())])
                    .await
                    .expect("answered");
                let MessageResponse::ListServicesResponse(list) = &responses[0] else {
                    panic!("{:?}", responses[0])
                };
                let is_listed = list.service.iter().any(|service| service.name == "demo.v1.Greeter");
                if is_listed { Err(format!("{list:?}")) } else { Ok(()) }
            })
            .await;

            let anonymous = certificates.anonymous(node).await;
            let refused = reflect(&anonymous, vec![MessageRequest::ListServices(String::new())])
                .await
                .expect_err("refused");
            assert_eq!(refused.code(), Code::Unauthenticated);
        }
    };
}

reflection_test!(reflection_v1_lists_and_describes_services, v1);
reflection_test!(reflection_v1alpha_lists_and_describes_services, v1alpha);

#[tokio::test(flavor = "multi_thread")]
async fn the_system_service_returns_plausible_values() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let client = certificates.client(&node, "admin").await;
    let mut system = client.system();

    let echo =
        system.echo(EchoRequest { message: "dźwięk ∞".to_owned() }).await.expect("answered").into_inner();
    assert_eq!((echo.message.as_str(), echo.node_id.as_str()), ("dźwięk ∞", "c1"));

    let info = system.get_info(GetInfoRequest {}).await.expect("answered").into_inner();
    assert_eq!(
        (info.node_id.as_str(), info.cluster_id.as_str(), info.role.as_str()),
        ("c1", "test", "coordinator")
    );
    assert_eq!(info.version, env!("CARGO_PKG_VERSION"));
    assert_eq!(Some(info.pid), node.process_id());
    assert_eq!(info.arch, std::env::consts::ARCH);
    assert!(!info.hostname.is_empty() && !info.os.is_empty(), "{info:?}");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
    let started = u64::try_from(info.started_at.expect("a time").seconds).expect("after 1970");
    assert!(now.abs_diff(started) < 60 && info.epoch / 1000 >= started - 60, "{info:?}");

    let first = system.get_metrics(GetMetricsRequest {}).await.expect("answered").into_inner();
    assert!((0.0..=1.0).contains(&first.cpu_usage_ratio), "{first:?}");
    assert!(first.cpu_count > 0 && first.load_average_1m >= 0.0, "{first:?}");
    assert!(first.memory_available_bytes <= first.memory_total_bytes, "{first:?}");
    assert!(first.process_resident_memory_bytes > 1 << 20, "{first:?}");
    assert!(first.process_resident_memory_bytes < first.memory_total_bytes, "{first:?}");
    assert!(first.uptime_seconds < 60, "{first:?}");
    let second = system.get_metrics(GetMetricsRequest {}).await.expect("answered").into_inner();
    assert!(second.process_cpu_seconds >= first.process_cpu_seconds, "{second:?}");

    // There was one echo so far. A generic call counts as a call of its method, whatever the result.
    let [first, second] = [first, second].map(|response| response.traffic.expect("told"));
    assert_eq!((first.calls, first.calls_failed, second.calls), (1, 0, 1));
    assert!(first.gossip_interval_seconds > 0.0, "{first:?}");
    let generic = |json: &str| CallRequest {
        method: "p2p.v1.SystemService/Echo".to_owned(),
        payload: Some(Payload::Json(json.to_owned())),
        ..CallRequest::default()
    };
    let mut calls = RpcServiceClient::new(client.channel.clone());
    calls.call(generic(r#"{"message":"again"}"#)).await.expect("answered");
    calls.call(generic("no JSON")).await.expect_err("refused");
    let metrics = system.get_metrics(GetMetricsRequest {}).await.expect("answered").into_inner();
    let traffic = metrics.traffic.expect("told");
    assert_eq!((traffic.calls, traffic.calls_failed), (3, 1));
    assert_eq!(traffic.unary_durations.iter().map(|count| count.calls).sum::<u64>(), 3);
}
