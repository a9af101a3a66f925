//! Who may make a call that no rule lists, and whose forwarded certificates are trusted.

use super::{
    calls::{ADMIN, HELLO, service, two_nodes},
    policy::{allow, apply, caller_of, explain},
    process::{Kind, Process},
    registrations::{register, registration},
    states::set,
};
use crate::{
    local,
    support::{Binary, Certificates, Client, NAMELESS, TIMEOUT, TestNode},
};
use greeter_proto::{HelloReply, RepeatRequest, greeter_client::GreeterClient};
use p2p_proto::v1::{MemberState, ServiceState};
use serde_json::{Value, json};
use tonic::{Code, Request, Status, Streaming};

const WORKER: &str = "spiffe://test/worker/w2";

/// The coordinator `c1`, the only provider `w1`, and the worker `w2`. There is no policy and no `access`.
struct Site {
    process: Process,
    certificates: Certificates,
    c1: TestNode,
    w1: TestNode,
    w2: TestNode,
    /// An admin at `c1`.
    admin: Client,
}

impl Site {
    async fn start() -> Self {
        let process = Process::start("stock", Kind::default()).await;
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w2:worker"]);
        let (c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
        let w2 =
            TestNode::start(Binary::Node, certificates.config("w2").seeds(&[&c1.address.to_string()])).await;
        for node in [&c1, &w1, &w2] {
            let observer = certificates.observer(node).await;
            observer.awaits_state("w2", MemberState::Alive).await;
            observer.awaits_provider(HELLO, "w1").await;
        }
        let admin = certificates.client(&c1, "admin").await;
        Self { process, certificates, c1, w1, w2, admin }
    }

    /// Gives the provider an `access` rule that lists `callers`.
    async fn provider_admits(&mut self, callers: &str) {
        let rules = format!("[{{methods: ['demo.*'], allow: [{callers}]}}]");
        self.w1.reloads(|config| config.set("access", &rules), "reload: done").await;
    }

    /// Clients with the certificate of `w2`: at the coordinator, at its own node, and at the provider.
    async fn workers(&self) -> Vec<Client> {
        let mut clients = Vec::new();
        for node in [&self.c1, &self.w2, &self.w1] {
            clients.push(self.certificates.client(node, "w2").await);
        }
        clients
    }
}

fn endless() -> RepeatRequest {
    RepeatRequest { name: "you".to_owned(), count: u32::MAX, pause_ms: 50 }
}

/// Reads `stream` until it ends because no rule lists its caller.
async fn awaits_denial(mut stream: Streaming<HelloReply>) {
    let end = async {
        loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some()),
                Err(status) => break status,
            }
        }
    };
    let ended = tokio::time::timeout(TIMEOUT, end).await.expect("it ends");
    assert_denied(&ended, "no policy rule lists the caller");
}

#[track_caller]
fn assert_denied(status: &Status, text: &str) {
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains(text), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_policy_admins_coordinators_and_tokens_are_served_but_no_worker() {
    let site = Site::start().await;
    assert_eq!(site.admin.hello("you").await.unwrap().caller, ADMIN);
    let coordinator = site.certificates.client(&site.c1, "c1").await;
    assert_eq!(coordinator.hello("you").await.unwrap().caller, "spiffe://test/coordinator/c1");

    let token = site.admin.issue("ci", &["demo.*"]).await.unwrap();
    let bearer = format!("Bearer {token}");
    for node in [&site.w1, &site.w2, &site.c1] {
        let client = site.certificates.anonymous(node).await;
        client.awaits_verdict(&token, "").await;
        assert_eq!(caller_of(&client.channel, &[("authorization", &bearer)]).await.unwrap(), "ci");
    }

    let served = site.process.calls();
    let mut workers = site.workers().await;
    workers.push(site.certificates.client(&site.w1, "w1").await);
    for worker in &workers {
        let refusal = worker.hello("you").await.unwrap_err();
        assert_denied(&refusal, "only admins, coordinators and access tokens may call without one");
    }
    assert_eq!(site.process.calls(), served);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_providers_own_rule_admits_a_worker_through_any_entry_and_explain_agrees() {
    let mut site = Site::start().await;
    let workers = site.workers().await;
    let mut admins = Vec::new();
    for node in [&site.c1, &site.w2, &site.w1] {
        admins.push(site.certificates.client(node, "admin").await);
    }
    for (worker, admin) in workers.iter().zip(&admins) {
        assert_eq!(caller_of(&worker.channel, &[]).await, Err(Code::PermissionDenied));
        let explained = explain(admin, WORKER).await;
        assert!(!explained.allowed, "{explained:?}");
    }

    site.provider_admits("node").await;
    for (worker, admin) in workers.iter().zip(&admins) {
        assert_eq!(worker.hello("you").await.unwrap().caller, WORKER);
        let explained = explain(admin, WORKER).await;
        assert!(explained.allowed, "{explained:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_that_enters_at_a_worker_has_a_name_only_by_via() {
    let site = Site::start().await;
    let at_worker = site.certificates.client(&site.w2, "admin").await;
    assert_denied(&at_worker.hello("you").await.unwrap_err(), "connect to a coordinator");
    let at_provider = site.certificates.client(&site.w1, "admin").await;
    assert_eq!(at_provider.hello("you").await.unwrap().caller, ADMIN, "the provider verifies it itself");

    apply(&site.admin, "default: allow").await;
    assert_eq!(at_worker.hello("you").await.unwrap().caller, NAMELESS);
    assert!(!site.process.last().contains_key("p2p-principal"));

    apply(&site.admin, "access: [{methods: ['demo.*'], allow: [admin], via: [w2]}]").await;
    assert_eq!(at_worker.hello("you").await.unwrap().caller, ADMIN);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_claims_an_admin_does_not_pass_a_nodes_rule_for_admins() {
    let mut site = Site::start().await;
    site.provider_admits("admin").await;
    let claim = [("p2p-hop", "1"), ("p2p-principal", ADMIN)];
    let worker = site.certificates.client(&site.w1, "w2").await;
    let coordinator = site.certificates.client(&site.w1, "c1").await;
    assert_eq!(caller_of(&coordinator.channel, &claim).await.unwrap(), ADMIN);
    assert_eq!(caller_of(&worker.channel, &claim).await, Err(Code::PermissionDenied));
    for policy in ["default: allow", "mode: audit"] {
        apply(&site.admin, policy).await;
        assert_eq!(caller_of(&worker.channel, &claim).await, Err(Code::PermissionDenied), "{policy}");
    }
    assert_eq!(site.process.calls(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_the_workloads_own_node_serves_ends_with_its_grant() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let socket = certificates.path("node.sock");
    let config = certificates.config("c1").set("services", &service(&process, ""));
    let c1 = TestNode::start(Binary::Node, config.set("listen_socket", &socket.display().to_string())).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "c1").await;
    let workloads = format!("workloads: {{orders: {{nodes: [c1], user: {}}}}}\n", nix::unistd::geteuid());
    apply(&admin, &(workloads.clone() + &allow("'workload:orders'"))).await;

    let mut orders = GreeterClient::new(local::connect(&socket).await);
    let mut stream = orders.repeat(endless()).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap().unwrap().caller, "spiffe://test/workload/orders");

    apply(&admin, &workloads).await;
    awaits_denial(stream).await;
}

async fn hello_in_json(client: &Client) -> Value {
    let call = json!({"jsonrpc": "2.0", "id": 1, "method": HELLO, "params": {"name": "you"}});
    let response = client.http(true).post(client.url("/rpc")).json(&call).send().await.expect("a response");
    response.json().await.expect("JSON")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workers_json_call_needs_a_rule() {
    let mut site = Site::start().await;
    let workers = site.workers().await;
    for worker in &workers {
        let response = hello_in_json(worker).await;
        assert_eq!(response["error"]["data"]["grpc_code"], i32::from(Code::PermissionDenied), "{response}");
    }
    assert_eq!(site.process.calls(), 0);

    site.provider_admits("node").await;
    for worker in &workers {
        let response = hello_in_json(worker).await;
        assert_eq!(response["result"]["caller"], WORKER, "{response}");
    }
}

const QUEUE: &str = "routes: [{methods: ['demo.*'], queue_timeout: 30s}]\n";

/// Makes `call`, which enters at the provider, wait there until the instance is enabled again.
async fn queued<T>(site: &Site, call: impl Future<Output = T>) -> T {
    let at_provider = site.certificates.client(&site.w1, "admin").await;
    set(&at_provider, ServiceState::Disabled).await.expect("disabled");
    let enable = async {
        at_provider.awaits_sample("p2p_calls_queued", 1.0).await;
        set(&at_provider, ServiceState::Serving).await.expect("enabled");
    };
    tokio::join!(call, enable).0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workers_call_that_waits_for_a_local_instance_needs_a_rule() {
    let mut site = Site::start().await;
    let worker = site.certificates.client(&site.w1, "w2").await;
    apply(&site.admin, QUEUE).await;
    assert_eq!(queued(&site, caller_of(&worker.channel, &[])).await, Err(Code::PermissionDenied));
    assert_eq!(site.process.calls(), 0);

    site.provider_admits("node").await;
    assert_eq!(queued(&site, caller_of(&worker.channel, &[])).await.unwrap(), WORKER);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_has_waited_for_a_local_instance_ends_with_its_grant() {
    let site = Site::start().await;
    let mut worker = site.certificates.client(&site.w1, "w2").await.greeter();
    apply(&site.admin, &(allow("node") + QUEUE)).await;
    let mut stream = queued(&site, worker.repeat(endless())).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap().unwrap().caller, WORKER);
    apply(&site.admin, QUEUE).await;
    awaits_denial(stream).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_to_a_named_provider_is_left_to_it_although_the_entry_node_has_an_instance() {
    let mut site = Site::start().await;
    site.provider_admits("node").await;
    register(&site.admin, registration(&site.process.url())).await.unwrap();
    apply(&site.admin, "mode: enforce").await;
    let worker = site.certificates.client(&site.c1, "w2").await;
    let mut request = Request::new(endless());
    request.metadata_mut().insert("p2p-target-node", "w1".parse().unwrap());
    let mut stream = worker.greeter().repeat(request).await.unwrap().into_inner();
    for _ in 0..3 {
        assert_eq!(stream.message().await.unwrap().unwrap().caller, WORKER);
    }
}
