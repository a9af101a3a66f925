//! Calls through a node other than the provider.

use crate::support::{Cluster, NAMELESS, error_details, greeter::HelloRequest};
use p2p_proto::v1::{GetInfoRequest, call_response::Result as CallResult};
use tonic::{Code, Request};

const ADMIN: &str = "spiffe://test/admin/admin";

#[tokio::test(flavor = "multi_thread")]
async fn a_request_and_its_response_arrive_unchanged() {
    let cluster = Cluster::start_open().await;
    println!("join: three processes see and route to each other within {:?}", cluster.joined);
    for (entry, caller) in [(&cluster.c1, ADMIN), (&cluster.w1, NAMELESS), (&cluster.g1, ADMIN)] {
        let client = cluster.admin(entry).await;
        let mut request = Request::new(HelloRequest { name: "world".to_owned() });
        request.metadata_mut().insert("x-demo", "kept".parse().expect("a value"));
        let response = client.greeter().say_hello(request).await.expect("greeted");
        assert_eq!(response.metadata().get("x-demo").expect("the service's own header"), "kept");
        let reply = response.into_inner();
        assert_eq!(
            (reply.message.as_str(), reply.node.as_str(), reply.caller.as_str()),
            ("Hello, world!", "g1", caller)
        );

        let status = client.hello("").await.expect_err("refused by the service");
        assert_eq!(
            (status.code(), status.message()),
            (Code::InvalidArgument, "name is empty; whom shall I greet?")
        );
        let violations = error_details(&status).bad_request().expect("the details").field_violations.clone();
        assert_eq!(violations[0].field, "name");
        assert_eq!(status.metadata().get("x-demo-trailer").expect("the service's own trailer"), "sent");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_node_can_forward_a_caller() {
    let cluster = Cluster::start().await;
    // A worker cannot vouch for the admin, and the forged coordinator does not help.
    for (entry, expected) in
        [(&cluster.c1, Ok(ADMIN)), (&cluster.w1, Err(Code::PermissionDenied)), (&cluster.g1, Ok(ADMIN))]
    {
        let client = cluster.admin(entry).await;
        let mut forged = Request::new(HelloRequest { name: "world".to_owned() });
        for (name, value) in [
            ("p2p-principal", "spiffe://test/coordinator/c1"),
            ("p2p-entry-node", "c1"),
            // Without this header, a node would merely forward the call. With it, the node must not believe a client
            // either.
            ("p2p-hop", "1"),
        ] {
            forged.metadata_mut().insert(name, value.parse().expect("a value"));
        }
        let reply = client.greeter().say_hello(forged).await;
        let actual =
            reply.as_ref().map(|reply| reply.get_ref().caller.as_str()).map_err(|status| status.code());
        assert_eq!(actual, expected, "through {}", entry.config.name);
    }

    let anonymous = cluster.certificates.anonymous(&cluster.w1).await;
    let status = anonymous.hello("world").await.expect_err("refused");
    assert_eq!(status.code(), Code::Unauthenticated);
    assert!(status.message().contains("needs a client certificate"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_method_names_the_nearest_one_to_members_only() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let status = admin.call("demo.v1.Greeter/SayHelo", "", "{}").await.expect_err("unknown");
    assert_eq!(status.code(), Code::Unimplemented);
    assert!(status.message().contains("did you mean demo.v1.Greeter/SayHello?"), "{status}");
    let info = error_details(&status).error_info().expect("ErrorInfo").clone();
    assert_eq!((info.reason.as_str(), info.domain.as_str()), ("UNKNOWN_METHOD", "p2p.v1"));

    let anonymous = cluster.certificates.anonymous(&cluster.c1).await;
    let mut grpc = tonic::client::Grpc::new(anonymous.channel.clone());
    grpc.ready().await.expect("connected");
    let codec = tonic_prost::ProstCodec::<HelloRequest, HelloRequest>::default();
    let path = http::uri::PathAndQuery::from_static("/demo.v1.Greeter/SayHelo");
    let status = grpc.unary(Request::new(HelloRequest::default()), path, codec).await.expect_err("unknown");
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unimplemented, "no node of this cluster provides this method")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generic_call_reaches_the_node_that_it_names() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    for target in ["c1", "w1", "g1"] {
        let response = admin.call("p2p.v1.SystemService/GetInfo", target, "{}").await.expect("answered");
        let Some(CallResult::Json(json)) = &response.result else { panic!("no JSON: {response:?}") };
        let info: serde_json::Value = serde_json::from_str(json).expect("JSON");
        assert_eq!((response.node.as_str(), info["nodeId"].as_str()), (target, Some(target)));
    }

    let status = admin.call("p2p.v1.SystemService/GetInfo", "w9", "{}").await.expect_err("no such node");
    assert_eq!(status.code(), Code::NotFound);
    assert!(status.message().contains("no node w9 is alive"), "{status}");
    let status = admin.call("demo.v1.Greeter/SayHello", "w1", "{}").await.expect_err("not there");
    assert_eq!(
        (status.code(), status.message()),
        (Code::NotFound, "node w1 does not provide demo.v1.Greeter/SayHello")
    );

    // An error of the called method is part of the response, not an error of the generic call.
    let response = admin.call("demo.v1.Greeter/SayHello", "", "{}").await.expect("answered");
    let Some(CallResult::Error(error)) = response.result else { panic!("no error") };
    assert_eq!(
        (error.code, error.message.as_str()),
        (Code::InvalidArgument.into(), "name is empty; whom shall I greet?")
    );

    let named = admin.system().get_info(GetInfoRequest {}).await.expect("answered").into_inner();
    assert_eq!(named.node_id, "c1", "an unnamed node means the one that was asked");
}
