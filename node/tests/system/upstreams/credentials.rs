//! Services with authentication of their own.

use super::{
    calls::{HELLO, service, two_nodes_with},
    hostile::http2,
    process::{Kind, Process},
    registrations::{register, registration},
};
use crate::support::{Binary, Certificates, Client, TestNode, greeter::HelloRequest, sample};
use p2p_proto::v1::{GetInfoRequest, RegisterServiceRequest, ServiceState};
use tonic::{Code, Request, Status};

const OWN: &str = "authorization";
const CLUSTER: &str = "p2p-authorization";

fn with<T>(message: T, headers: &[(&'static str, &str)]) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in headers {
        request.metadata_mut().append(*name, value.parse().expect("a value"));
    }
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_gets_its_own_credentials_and_never_the_clusters() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, mut w1) = two_nodes_with(&certificates, &service(&process, ""), |config| config).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "w1").await;
    let token = admin.issue("ci", &["demo.*"]).await.unwrap();
    certificates.observer(&w1).await.awaits_verdict(&token, "").await;
    let (bearer, anonymous) = (format!("Bearer {token}"), certificates.anonymous(&c1).await);
    let others = Certificates::of_cluster("testing", &["c1:coordinator"]);
    let other_node = TestNode::start(Binary::Node, others.config("c1")).await;
    let foreign =
        format!("Bearer {}", others.client(&other_node, "admin").await.issue("x", &["*"]).await.unwrap());

    // The caller, and all credentials that the process has seen.
    let received_by_process = async |client: &Client, headers: &[(&'static str, &str)]| {
        let request = with(HelloRequest { name: "x".to_owned() }, headers);
        let caller =
            client.greeter().say_hello(request).await.map_err(|status| status.code())?.into_inner().caller;
        let last = process.last();
        let values = last.get_all(OWN).into_iter().chain(last.get_all(CLUSTER));
        Ok::<_, Code>((caller, values.map(|value| value.to_str().unwrap()).collect::<String>()))
    };
    let served = |caller: &str, own: &str| Ok((caller.to_owned(), own.to_owned()));
    for own in ["Bearer key-of-the-service", "Basic dGVzdDp0ZXN0", "plain", &foreign] {
        assert_eq!(
            received_by_process(&admin, &[(OWN, own)]).await,
            served("spiffe://test/admin/admin", own)
        );
        assert_eq!(
            received_by_process(&anonymous, &[(OWN, own), (CLUSTER, &bearer)]).await,
            served("ci", own)
        );
    }
    for headers in [
        &[(OWN, &*bearer)][..],
        &[(OWN, &token)],
        &[(CLUSTER, &token)],
        &[(OWN, &bearer), (CLUSTER, &bearer)],
    ] {
        assert_eq!(received_by_process(&admin, headers).await, served("ci", ""), "{headers:?}");
    }
    let failures =
        async || sample(&admin.metrics().await, "p2p_authentication_failures_total{reason=\"malformed\"}");
    assert_eq!(failures().await, Some(0.0), "none of these is a failed login");

    let (cut_off, quoted) = (&bearer[..bearer.len() - 9], format!("Token \"{token}\""));
    for headers in [
        &[(OWN, cut_off)][..],
        &[(OWN, &quoted)],
        &[(CLUSTER, "Bearer x")],
        &[(OWN, cut_off), (CLUSTER, &bearer)],
    ] {
        assert_eq!(received_by_process(&admin, headers).await, Err(Code::Unauthenticated), "{headers:?}");
    }
    let before = failures().await.unwrap();
    assert_eq!(received_by_process(&anonymous, &[(OWN, "Bearer key")]).await, Err(Code::Unauthenticated));
    let built_in = admin.system().get_info(with(GetInfoRequest {}, &[(OWN, "Bearer key")])).await;
    assert_eq!(built_in.unwrap_err().code(), Code::Unauthenticated);
    assert_eq!(failures().await, Some(before + 2.0));

    let rules = "[{methods: [demo.*], allow: [anonymous]}]";
    w1.reloads(|config| config.set("access", rules), "reload: done").await;
    assert_eq!(
        received_by_process(&certificates.anonymous(&w1).await, &[(OWN, "Bearer key")]).await,
        served("unknown", "Bearer key")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_refuses_the_nodes_checks_is_alive() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let admin = certificates.client(&node, "admin").await;
    for refusal in
        [|| Status::unauthenticated("key?").into_http(), || Status::permission_denied("key?").into_http()]
    {
        let request = registration(&format!("http://{}", http2(refusal).await));
        assert_eq!(register(&admin, request.clone()).await.unwrap().state(), ServiceState::Serving);
        assert_eq!(admin.hello("x").await.unwrap_err().message(), "key?");
        let strict = RegisterServiceRequest { health: "grpc".to_owned(), ..request };
        assert_eq!(register(&admin, strict).await.unwrap().state(), ServiceState::NotServing);
    }
}
