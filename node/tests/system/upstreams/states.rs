//! Services that are drained, disabled or unhealthy, and the providers that take over.

use super::{
    calls::{HELLO, service, two_nodes},
    process::{GREETER, Kind, Process},
    registrations::{find, register, registration},
};
use crate::support::{
    Binary, Certificates, Client, TestNode, error_details, eventually, greeter::HelloRequest, sample,
};
use p2p_proto::v1::{
    DeregisterServiceRequest, ServiceInfo, ServiceState, SetServiceStateRequest,
    registry_service_client::RegistryServiceClient,
};
use rustix::process::Signal;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::task::JoinHandle;
use tonic::{Code, Status};

pub(crate) async fn set(client: &Client, state: ServiceState) -> Result<ServiceInfo, Status> {
    let request = SetServiceStateRequest { name: GREETER.to_owned(), state: state.into() };
    let response = RegistryServiceClient::new(client.channel.clone()).set_service_state(request).await?;
    Ok(response.into_inner().service.expect("the service"))
}

/// Waits until the node sees the service in `state`.
pub(crate) async fn awaits(client: &Client, state: ServiceState) -> ServiceInfo {
    let mut listed = None;
    eventually(state.as_str(), async || {
        listed = find(client).await.map_err(|status| status.to_string())?;
        match &listed {
            Some(service) if service.state() == state => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    listed.expect("found")
}

/// The process behind `w1` and the node `g1`, which both provide the greeter.
struct TwoProviders {
    process: Process,
    certificates: Certificates,
    w1: TestNode,
    /// A client of `w1`, and one of `c1`, which provides nothing.
    near: Client,
    far: Client,
    _others: [TestNode; 2],
}

impl TwoProviders {
    async fn start() -> Self {
        let process = Process::start("process", Kind::default()).await;
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "g1:worker"]);
        let (c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
        let seed = c1.address.to_string();
        let g1 = TestNode::start(
            Binary::Greeter,
            certificates.config("g1").open_to_authenticated().seeds(&[&seed]),
        )
        .await;
        let (near, far) = (certificates.client(&w1, "admin").await, certificates.client(&c1, "admin").await);
        for provider in ["w1", "g1"] {
            far.awaits_provider(HELLO, provider).await;
            near.awaits_provider(HELLO, provider).await;
        }
        Self { process, certificates, w1, near, far, _others: [c1, g1] }
    }
}

/// Callers that call continuously. None of their calls may fail.
struct Callers {
    stop: Arc<AtomicBool>,
    calls: Vec<JoinHandle<usize>>,
}

impl Callers {
    /// Starts one caller for each of `clients`.
    fn start(clients: &[&Client]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let call = |client: &&Client| {
            let (client, stop) = ((*client).clone(), stop.clone());
            tokio::spawn(async move {
                let mut calls = 0;
                while !stop.load(Ordering::Relaxed) {
                    client.hello("x").await.expect("no call fails");
                    calls += 1;
                }
                calls
            })
        };
        Self { calls: clients.iter().map(call).collect(), stop }
    }

    async fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for calls in self.calls {
            assert!(calls.await.expect("no call failed") > 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_loses_no_call_and_lasts_until_it_is_enabled() {
    let TwoProviders { process, certificates, w1, near, far, _others } = TwoProviders::start().await;
    // Callers at both nodes, and one in the middle of a bidirectional stream with the process.
    let callers = Callers::start(&[&far, &near, &far, &near]);
    let (sender, questions) = tokio::sync::mpsc::channel(1);
    let mut questions = tonic::Request::new(tokio_stream::wrappers::ReceiverStream::new(questions));
    questions.metadata_mut().insert("p2p-target-node", "w1".parse().unwrap());
    let mut chat = near.greeter().chat(questions).await.expect("begun").into_inner();
    eventually("calls to reach the process", async || {
        if process.calls() > 20 { Ok(()) } else { Err(format!("{} calls", process.calls())) }
    })
    .await;

    let drained = set(&near, ServiceState::Draining).await.expect("drained");
    assert_eq!(drained.upstream.expect("here").state(), ServiceState::Draining);
    eventually("w1 to be no provider any more", async || match far.providers(HELLO).await? {
        providers if providers == ["g1"] => Ok(()),
        providers => Err(format!("{providers:?}")),
    })
    .await;
    let members = far.members().await.expect("listed");
    let member = members.iter().find(|node| node.node_id == "w1").expect("a member");
    assert_eq!(member.service_states.get("demo.v1.Greeter").map(String::as_str), Some("draining"));
    let settled = process.calls();
    for _ in 0..50 {
        assert_eq!(far.hello("x").await.expect("greeted").node, "g1");
        assert_eq!(near.hello("x").await.expect("greeted").node, "g1");
    }
    assert!(process.calls() <= settled + callers.calls.len(), "only calls that were on their way reach it");
    sender.send(HelloRequest { name: "still here".to_owned() }).await.expect("open");
    let reply = chat.message().await.expect("the conversation goes on").expect("a greeting");
    assert_eq!(reply.message, "Hello, still here!");
    drop(sender);
    assert!(chat.message().await.expect("ended well").is_none());

    callers.stop().await;
    w1.signal(Signal::TERM);
    let w1 = w1.start_again(Binary::Node).await;
    let admin = certificates.client(&w1, "admin").await;
    eventually("the process to be known again", async || {
        let listed = find(&admin).await.map_err(|status| status.to_string())?;
        let upstream = listed.and_then(|service| service.upstream);
        let ready = upstream
            .as_ref()
            .is_some_and(|upstream| upstream.healthy && upstream.state() == ServiceState::Draining);
        if ready { Ok(()) } else { Err(format!("{upstream:?}")) }
    })
    .await;
    set(&admin, ServiceState::Serving).await.expect("enabled");
    far.awaits_provider(HELLO, "w1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_to_a_disabled_service_are_refused_at_once_also_after_a_restart() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").set("services", &service(&process, ""));
    let node = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&node, "admin").await;
    admin.awaits_provider(HELLO, "c1").await;
    set(&admin, ServiceState::Disabled).await.expect("disabled");
    let status = admin.hello("x").await.expect_err("refused");
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(error_details(&status).error_info().expect("a reason").reason, "NO_PROVIDER");
    node.signal(Signal::TERM);
    let node = node.start_again(Binary::Node).await;
    let admin = certificates.client(&node, "admin").await;
    let listed = awaits(&admin, ServiceState::Disabled).await;
    assert!(listed.upstream.expect("here").configured);
    assert_eq!(admin.hello("x").await.expect_err("refused").code(), Code::Unavailable);
    let status = set(&admin, ServiceState::NotServing).await.expect_err("no order");
    assert_eq!(status.code(), Code::InvalidArgument);
    set(&admin, ServiceState::Serving).await.expect("enabled");
    admin.awaits_provider(HELLO, "c1").await;
    assert_eq!(admin.hello("x").await.expect("greeted").node, "process");
    let request = DeregisterServiceRequest { name: GREETER.to_owned() };
    let mut registry = RegistryServiceClient::new(admin.channel.clone());
    let status = registry.deregister_service(request).await.expect_err("it is configured");
    assert!(status.message().contains("services:"), "{status}");
}

/// Calls that other nodes have already sent there are refused unprocessed, and go to another provider.
#[tokio::test(flavor = "multi_thread")]
async fn disabling_a_service_under_load_loses_no_call() {
    let providers = TwoProviders::start().await;
    let TwoProviders { near, far, .. } = &providers;
    let callers = Callers::start(&[far; 8]);
    eventually("a call to arrive too late", async || {
        set(near, ServiceState::Serving).await.expect("enabled");
        far.awaits_provider(HELLO, "w1").await;
        set(near, ServiceState::Disabled).await.expect("disabled");
        let late = "p2p_request_faults_total{reason=\"NOT_PROVIDED\"}";
        let late = sample(&near.metrics().await, late).unwrap_or_default();
        if late > 0.0 { Ok(()) } else { Err("none so far".to_owned()) }
    })
    .await;
    callers.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_registered_again_stays_drained_or_disabled_until_it_is_enabled() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let admin = certificates.client(&node, "admin").await;
    register(&admin, registration(&process.url())).await.expect("registered");
    for state in [ServiceState::Draining, ServiceState::Disabled] {
        set(&admin, state).await.expect("set");
        let again = register(&admin, registration(&process.url())).await.expect("registered again");
        assert_eq!((again.state(), again.upstream.expect("here").state()), (state, state));
    }
    assert_eq!(admin.hello("x").await.expect_err("refused").code(), Code::Unavailable);
    node.signal(Signal::TERM);
    let node = node.start_again(Binary::Node).await;
    let admin = certificates.client(&node, "admin").await;
    awaits(&admin, ServiceState::Disabled).await;
    set(&admin, ServiceState::Serving).await.expect("enabled");
    admin.awaits_provider(HELLO, "c1").await;
    assert_eq!(admin.hello("x").await.expect("greeted").node, "process");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_dies_is_avoided_and_comes_back_by_itself() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, _w1) = two_nodes(&certificates, &service(&process, "")).await;
    let far = certificates.client(&c1, "admin").await;
    far.awaits_provider(HELLO, "w1").await;
    let address = process.kill().await;
    let status = far.hello("x").await.expect_err("nobody answers");
    assert_eq!(status.code(), Code::Unavailable);
    let listed = awaits(&far, ServiceState::NotServing).await;
    assert_eq!(listed.providers[0].state(), ServiceState::NotServing);
    let status = far.hello("x").await.expect_err("nobody provides it now");
    assert_eq!(error_details(&status).error_info().expect("a reason").reason, "NO_PROVIDER");
    let _again = Process::start_at("again", Kind::default(), address).await;
    far.awaits_provider(HELLO, "w1").await;
    assert_eq!(far.hello("x").await.expect("greeted").node, "again");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_health_that_a_process_reports_decides_whether_it_gets_calls() {
    let process = Process::start("process", Kind { health: true, ..Kind::default() }).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").set("services", &service(&process, ", health: grpc"));
    let node = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&node, "admin").await;
    admin.awaits_provider(HELLO, "c1").await;
    process.health.set_service_status(GREETER, tonic_health::ServingStatus::NotServing).await;
    let listed = awaits(&admin, ServiceState::NotServing).await;
    assert!(listed.upstream.expect("here").problem.contains("NOT_SERVING"));
    process.health.set_service_status(GREETER, tonic_health::ServingStatus::Serving).await;
    awaits(&admin, ServiceState::Serving).await;

    // A process without grpc.health.v1, although the configuration requires that service.
    let silent = Process::start("silent", Kind::default()).await;
    let config = certificates.config("c1").set("services", &service(&silent, ", health: grpc"));
    let node = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&node, "admin").await;
    eventually("the problem to be told", async || {
        let listed = find(&admin).await.map_err(|status| status.to_string())?;
        let problem = listed.and_then(|service| service.upstream).map(|upstream| upstream.problem);
        let is_reported =
            problem.as_ref().is_some_and(|problem| problem.contains("health auto, tcp or none"));
        if is_reported { Ok(()) } else { Err(format!("{problem:?}")) }
    })
    .await;
}
