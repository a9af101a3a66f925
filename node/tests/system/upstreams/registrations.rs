//! Services come and go: registered by an admin, with a lease, or from the configuration.

use super::{
    calls::{HELLO, service, two_nodes, worker},
    process::{GREETER, Kind, Process},
    states::awaits,
};
use crate::support::{Binary, Certificates, Client, TestNode, eventually};
use p2p_identity::{LeafRequest, UnixTime, Validity, files::node_sans};
use p2p_proto::v1::{
    DeregisterServiceRequest, ListServicesRequest, RegisterServiceRequest, ServiceInfo, ServiceState,
    registry_service_client::RegistryServiceClient,
};
use p2p_types::grant::Grant;
use rustix::process::Signal;
use std::{
    assert_matches,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tonic::{Code, Status};

/// A registration with frequent health checks.
pub(crate) fn registration(upstream: &str) -> RegisterServiceRequest {
    RegisterServiceRequest {
        name: GREETER.to_owned(),
        upstream: upstream.to_owned(),
        health_interval_ms: 100,
        ..RegisterServiceRequest::default()
    }
}

pub(crate) async fn register(
    client: &Client,
    request: RegisterServiceRequest,
) -> Result<ServiceInfo, Status> {
    let response = RegistryServiceClient::new(client.channel.clone()).register_service(request).await?;
    Ok(response.into_inner().service.expect("the service"))
}

/// The service, if the node lists it.
pub(crate) async fn find(client: &Client) -> Result<Option<ServiceInfo>, Status> {
    let response =
        RegistryServiceClient::new(client.channel.clone()).list_services(ListServicesRequest {}).await?;
    Ok(response.into_inner().services.into_iter().find(|service| service.name == GREETER))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registration_serves_the_cluster_survives_a_restart_and_can_be_taken_back() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "[]").await;
    let (admin, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
    let labels: BTreeMap<_, _> = [("release".to_owned(), "blue".to_owned())].into();
    let request = RegisterServiceRequest {
        lease_seconds: 3600,
        max_concurrent: 9,
        labels: labels.clone(),
        ..registration(&process.url())
    };
    let registered = register(&admin, request).await.expect("registered");
    assert_eq!((registered.state(), registered.methods.len()), (ServiceState::Serving, 4));
    let upstream = registered.upstream.expect("an upstream");
    assert_eq!((upstream.url, upstream.registered_by.as_str()), (process.url(), "spiffe://test/admin/admin"));
    assert!(!upstream.configured && upstream.healthy && upstream.lease_expires_at.is_some());
    far.awaits_provider(HELLO, "w1").await;
    assert_eq!(far.hello("x").await.expect("greeted").node, "process");
    let listed = find(&far).await.expect("listed").expect("known");
    assert!(listed.upstream.is_none() && listed.providers[0].node_id == "w1", "{listed:?}");
    assert_eq!(listed.providers[0].labels, labels, "as the node publishes them");

    w1.signal(Signal::TERM);
    let w1 = w1.start_again(Binary::Node).await;
    let admin = certificates.client(&w1, "admin").await;
    let again = awaits(&admin, ServiceState::Serving).await;
    assert_eq!(again.providers[0].labels, labels);
    let again = again.upstream.expect("an upstream");
    assert_eq!((again.max_concurrent, again.registered_by), (9, upstream.registered_by));
    far.awaits_provider(HELLO, "w1").await;
    assert_eq!(far.hello("x").await.expect("greeted").node, "process");

    let mut registry = RegistryServiceClient::new(admin.channel.clone());
    let request = DeregisterServiceRequest { name: GREETER.to_owned() };
    registry.deregister_service(request.clone()).await.expect("deregistered");
    let series = format!("service=\"{GREETER}\"");
    assert!(!admin.metrics().await.contains(&series), "what is counted of it goes with it");
    let twice = registry.deregister_service(request).await.expect_err("it is gone");
    assert_eq!(twice.code(), Code::NotFound);
    eventually("no provider", async || match far.providers(HELLO).await? {
        providers if providers.is_empty() => Ok(()),
        providers => Err(format!("{providers:?}")),
    })
    .await;
    let status = far.hello("x").await.expect_err("nobody provides it");
    assert_matches!(status.code(), Code::Unavailable | Code::Unimplemented, "{status}");
    w1.signal(Signal::TERM);
    let w1 = w1.start_again(Binary::Node).await;
    let admin = certificates.client(&w1, "admin").await;
    assert!(find(&admin).await.expect("listed").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forbidden_registration_is_refused_with_a_reason() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let spiffe: p2p_types::SpiffeId = "spiffe://test/worker/w1".parse().expect("an id");
    let issued = certificates
        .ca()
        .issue(&LeafRequest {
            sans: node_sans(&spiffe.name, &[]),
            spiffe,
            grant: Some(Grant::parse(&["shop.*"]).expect("a grant")),
            vouchers: Vec::new(),
            validity: Validity::days(UnixTime::now(), 1).expect("a day"),
        })
        .expect("issued");
    crate::support::write_with_mode(&certificates.path("w1_cert.pem"), &issued.cert_pem, 0o644);
    crate::support::write_with_mode(&certificates.path("w1_key.pem"), &issued.key_pem, 0o600);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let services = format!("[{{name: {GREETER}, upstream: \"{}\"}}]", process.url());
    let w1 = TestNode::start(Binary::Node, worker(&certificates, &c1, &services)).await;
    let admin = certificates.client(&c1, "admin").await;

    for (request, code, reason) in [
        (registration("http://192.0.2.1:50051"), Code::PermissionDenied, "register_remote_upstreams true"),
        (
            registration("http://elsewhere.example:1"),
            Code::PermissionDenied,
            "register_remote_upstreams true",
        ),
        (registration("http://127.0.0.1"), Code::InvalidArgument, "port is missing"),
        (registration("https://127.0.0.1:1"), Code::InvalidArgument, "needs tls_ca"),
        (
            RegisterServiceRequest {
                name: "p2p.v1.ClusterService".to_owned(),
                ..registration(&process.url())
            },
            Code::PermissionDenied,
            "the node's own",
        ),
        (
            RegisterServiceRequest {
                name: "grpc.health.v1.Health".to_owned(),
                ..registration(&process.url())
            },
            Code::PermissionDenied,
            "the node's own",
        ),
        (
            RegisterServiceRequest { name: "demo.v1.Greetr".to_owned(), ..registration(&process.url()) },
            Code::FailedPrecondition,
            "did you mean demo.v1.Greeter?",
        ),
        (
            RegisterServiceRequest { health: "http".to_owned(), ..registration(&process.url()) },
            Code::InvalidArgument,
            "auto, grpc, tcp or none",
        ),
        (
            RegisterServiceRequest { name: "not a name".to_owned(), ..registration(&process.url()) },
            Code::InvalidArgument,
            "package.Service",
        ),
    ] {
        let status = register(&admin, request).await.expect_err(reason);
        assert!(status.code() == code && status.message().contains(reason), "{status}");
    }
    assert!(find(&admin).await.expect("listed").is_none(), "nothing was registered");
    assert!(!admin.metrics().await.contains("demo.v1.Greetr"), "a name that was misspelt has no series");

    // A worker's certificate is not enough to register. A node's own certificate limits the services that it may provide.
    let node = certificates.observer(&c1).await;
    let status = register(&node, registration(&process.url())).await.expect_err("refused");
    assert_eq!(status.code(), Code::PermissionDenied);
    let admin = certificates.client(&w1, "admin").await;
    let status = register(&admin, registration(&process.url())).await.expect_err("refused");
    assert!(
        status.code() == Code::PermissionDenied && status.message().contains("grants shop.*"),
        "{status}"
    );
    let listed = find(&admin).await.expect("listed").expect("configured");
    assert!(listed.upstream.expect("here").problem.contains("grants shop.*"));
    assert_eq!(process.calls(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_lasts_while_the_process_responds_even_if_it_does_not_serve() {
    let process = Process::start("process", Kind { health: true, ..Kind::default() }).await;
    process.health.set_service_status(GREETER, tonic_health::ServingStatus::NotServing).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let admin = certificates.client(&node, "admin").await;
    let request = RegisterServiceRequest { lease_seconds: 1, ..registration(&process.url()) };
    let ends = |service: ServiceInfo| service.upstream?.lease_expires_at.map(|at| at.seconds);
    let first = ends(register(&admin, request).await.expect("registered")).expect("a lease");
    eventually("checks to renew the lease", async || {
        let expiry = find(&admin).await.map_err(|status| status.to_string())?.and_then(ends);
        // The first lease has expired, and the registration is still there.
        if expiry.is_some_and(|end| end > first + 1) { Ok(()) } else { Err(format!("{first} {expiry:?}")) }
    })
    .await;
    process.kill().await;
    eventually("the registration to end", async || match find(&admin).await {
        Ok(None) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_services_follow_a_reload_and_no_call_is_lost_to_a_new_upstream() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (first, second) =
        (Process::start("first", Kind::default()).await, Process::start("second", Kind::default()).await);
    let mut node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let admin = certificates.client(&node, "admin").await;
    assert!(find(&admin).await.expect("listed").is_none());

    let services = service(&first, "");
    node.reloads(|config| config.set("services", &services), "applied=\"services\"").await;
    awaits(&admin, ServiceState::Serving).await;
    assert_eq!(admin.hello("x").await.expect("greeted").node, "first");

    // Calls continue all the while.
    let stop = Arc::new(AtomicBool::new(false));
    let (caller, stopped) = (admin.clone(), stop.clone());
    let calls = tokio::spawn(async move {
        let mut responses = Vec::new();
        while !stopped.load(Ordering::Relaxed) {
            responses.push(caller.hello("x").await.map(|reply| reply.node));
        }
        responses
    });
    let services = service(&second, "");
    node.reloads(|config| config.set("services", &services), "applied=\"services\"").await;
    assert_eq!(admin.hello("x").await.expect("greeted").node, "second");
    stop.store(true, Ordering::Relaxed);
    for response in calls.await.expect("called") {
        let responder = response.expect("no call is lost");
        assert_matches!(responder.as_str(), "first" | "second", "{responder}");
    }

    // If the new upstream is down, the previous one does not stay in use.
    let services = service(&second, ", max_concurrent: 3");
    second.kill().await;
    let logged = node.reloads(|config| config.set("services", &services), "applied=\"services\"").await;
    assert!(!logged.contains("needs_restart"), "{logged}");
    let listed = find(&admin).await.expect("listed");
    assert!(listed.is_none_or(|listed| listed.state() != ServiceState::Serving));
    admin.hello("x").await.expect_err("nobody serves");

    // A service that the configuration no longer names can be registered.
    node.config.keys.remove("services");
    node.reloads(|config| config, "applied=\"services\"").await;
    assert!(find(&admin).await.expect("listed").is_none_or(|listed| listed.upstream.is_none()));
    let calls = first.calls();
    register(&admin, registration(&first.url())).await.expect("registered");
    node.reloads(|config| config, "nothing has changed").await;
    assert_eq!(admin.hello("x").await.expect("greeted").node, "first");
    assert_eq!(first.calls(), calls + 1);
}
