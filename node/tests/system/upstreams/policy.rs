//! The cluster's policy, on calls through real nodes.

use super::{
    calls::{service, two_nodes, two_open_nodes, worker},
    process::{GREETER, Kind, Process},
    registrations::register,
    schemas::named,
};
use crate::{
    local,
    support::{Binary, Certificates, Client, TestNode, eventually},
};
use greeter_proto::{HelloReply, HelloRequest, RepeatRequest, greeter_client::GreeterClient};
use p2p_proto::v1::{
    ApplyPolicyRequest, EvictRequest, ExamineRequest, ExplainRequest, ExplainResponse, GetPolicyRequest,
    IssueTokenRequest, MemberState, PolicyInfo, RegisterServiceRequest,
    auth_service_client::AuthServiceClient, cluster_service_client::ClusterServiceClient,
    policy_service_client::PolicyServiceClient, system_service_client::SystemServiceClient,
};
use rustix::process::Signal;
use tonic::{Code, Request, Status, transport::Channel};

const HELLO: &str = "demo.v1.Greeter/SayHello";
const ANY_PROVIDER: &str = "providers: [{services: ['*'], nodes: ['*']}]\n";

pub(super) fn policies(client: &Client) -> PolicyServiceClient<Channel> {
    PolicyServiceClient::new(client.channel.clone())
}

async fn current_policy(client: &Client) -> PolicyInfo {
    policies(client).get_policy(GetPolicyRequest::default()).await.expect("a response").into_inner()
}

/// Applies `document`, or rolls back if it is empty, and waits until all live nodes enforce it. A document with rules and
/// without `providers` lets any node provide any service.
pub(super) async fn apply(admin: &Client, document: &str) {
    let (base_version, rollback) = (current_policy(admin).await.version, document.is_empty());
    let lacks_providers = document.contains("access:") && !document.contains("providers:");
    let document = if lacks_providers { format!("{document}\n{ANY_PROVIDER}") } else { document.to_owned() };
    let request = ApplyPolicyRequest { base_version, document, rollback, origin: None };
    policies(admin).apply_policy(request).await.expect("applied");
    eventually("all to enforce it", async || {
        let missing = current_policy(admin).await.missing;
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?}")) }
    })
    .await;
}

pub(super) fn allow(callers: &str) -> String {
    format!("access: [{{methods: ['demo.*'], allow: [{callers}]}}]\n{ANY_PROVIDER}")
}

pub(super) async fn hello(
    channel: &Channel,
    metadata: &[(&'static str, &str)],
) -> Result<HelloReply, Status> {
    let mut request = Request::new(HelloRequest { name: "you".to_owned() });
    for (key, value) in metadata {
        request.metadata_mut().insert(*key, value.parse().expect("a value"));
    }
    GreeterClient::new(channel.clone()).say_hello(request).await.map(|reply| reply.into_inner())
}

/// The caller as the service sees it, or the code of the refusal.
pub(super) async fn caller_of(channel: &Channel, metadata: &[(&'static str, &str)]) -> Result<String, Code> {
    hello(channel, metadata).await.map(|reply| reply.caller).map_err(|status| status.code())
}

pub(super) async fn explain(client: &Client, principal: &str) -> ExplainResponse {
    let request = ExplainRequest { method: HELLO.to_owned(), principal: principal.to_owned() };
    policies(client).explain(request).await.expect("a response").into_inner()
}

async fn awaits_refusal(client: &Client, text: &str) {
    eventually(text, async || match client.hello("you").await {
        Ok(reply) => panic!("the node has failed open: {reply:?}"),
        Err(status) if status.message().contains(text) => Ok(()),
        Err(status) => Err(status.to_string()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_finds_out_which_members_enforce_a_version() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "").await;
    let (admin, at_worker) =
        (certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await);
    admin.awaits_state("w1", MemberState::Alive).await;
    apply(&admin, &allow("admin")).await;
    let request = ApplyPolicyRequest { base_version: 1, document: allow("token"), ..Default::default() };
    let applied = policies(&admin).apply_policy(request).await.unwrap().into_inner();
    for info in [applied, current_policy(&at_worker).await] {
        assert_eq!((info.version, info.nodes, info.enforced), (2, 2, 2), "{info:?}");
    }
    w1.signal(Signal::STOP);
    let request = ApplyPolicyRequest { base_version: 2, document: allow("node"), ..Default::default() };
    let applied = policies(&admin).apply_policy(request).await.unwrap().into_inner();
    assert_eq!((applied.enforced, applied.missing), (1, vec!["w1".to_owned()]));
    w1.signal(Signal::CONT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workload_needs_no_credentials_and_a_stolen_worker_gains_only_its_own() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "web-1:worker", "thief:worker"]);
    let (c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
    let socket = certificates.path("node.sock");
    let config = certificates.config("web-1").seeds(&[&c1.address.to_string()]);
    let web = TestNode::start(Binary::Node, config.set("listen_socket", &socket.display().to_string())).await;
    let (admin, at_web) = (certificates.client(&c1, "admin").await, certificates.client(&web, "admin").await);
    admin.awaits_state("web-1", MemberState::Alive).await;
    for client in [&admin, &at_web] {
        client.awaits_provider(HELLO, "w1").await;
    }
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid()).unwrap();
    let user = user.map_or(nix::unistd::geteuid().to_string(), |user| user.name);
    let workloads = format!("workloads: {{orders: {{nodes: [web-*], user: '{user}'}}}}\n");
    apply(&admin, &(workloads.clone() + &allow("'workload:orders', admin"))).await;

    let (orders, denied) = (local::connect(&socket).await, Err(Code::PermissionDenied));
    assert_eq!(caller_of(&orders, &[]).await.unwrap(), "spiffe://test/workload/orders");
    assert_eq!(caller_of(&admin.channel, &[]).await.unwrap(), "spiffe://test/admin/admin");
    let refusal = at_web.hello("you").await.unwrap_err();
    assert!(refusal.message().contains("web-1 is a worker, so it is not trusted to forward"), "{refusal}");
    let thief = certificates.client(&w1, "thief").await.channel;
    let claim = async |id| caller_of(&thief, &[("p2p-hop", "1"), ("p2p-principal", id)]).await;
    for id in ["spiffe://test/admin/admin", "spiffe://test/workload/orders", "spiffe://test/workload/other"] {
        assert_eq!(claim(id).await, denied, "{id}");
    }
    for subject in ["workload:orders", "uid:0", "Admin", "anonymous"] {
        assert_eq!(
            admin.issue(subject, &["demo.*"]).await.unwrap_err().code(),
            Code::InvalidArgument,
            "{subject}"
        );
    }
    let uid = format!("uid:{}", nix::unistd::geteuid());
    for (at, who, expected) in [
        (&at_web, "workload:orders", true),
        (&at_web, &uid, true),
        (&at_web, "admin", false),
        (&admin, "admin", true),
        (&admin, "workload:orders", true),
        (&admin, "orders", true),
        (&admin, "workload:order", false),
    ] {
        assert_eq!(explain(at, who).await.allowed, expected, "{who}");
    }
    assert_eq!(caller_of(&certificates.anonymous(&w1).await.channel, &[]).await, Err(Code::Unauthenticated));

    let at_w1 = certificates.client(&w1, "admin").await;
    let health = at_w1.http(true).get(at_w1.url("/health?callers")).send().await.unwrap();
    let health: serde_json::Value = health.json().await.unwrap();
    let pair = health["callers"]
        .as_array()
        .unwrap()
        .iter()
        .find(|pair| pair["caller"] == "workload:orders")
        .unwrap();
    assert_eq!(
        (&pair["service"], &pair["allowed"], &pair["denied"]),
        (&GREETER.into(), &1.into(), &1.into())
    );

    // Where everybody is admitted, the service still sees no false identity.
    apply(&admin, &(workloads.clone() + &allow("anonymous"))).await;
    assert!(!claim("spiffe://test/admin/admin").await.unwrap().contains("admin"));
    apply(&admin, &(workloads + "mode: audit\ndefault: deny")).await;
    assert_eq!(claim("spiffe://test/workload/orders").await, denied);
    assert_eq!(caller_of(&orders, &[]).await.unwrap(), "spiffe://test/worker/web-1", "as without a policy");
    assert_eq!(caller_of(&certificates.anonymous(&w1).await.channel, &[]).await, Err(Code::Unauthenticated));
    at_w1.awaits_sample("p2p_access_decisions_total{result=\"audited\"}", 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_deny_ends_streams_and_bad_changes_change_nothing() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, mut w1) = two_nodes(&certificates, &service(&process, "")).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "w1").await;
    let request = RepeatRequest { name: "you".to_owned(), count: 1000, pause_ms: 50 };
    let mut stream = admin.greeter().repeat(request).await.unwrap().into_inner();
    apply(&admin, &allow("admin")).await;
    assert!(stream.message().await.unwrap().is_some());
    assert!(!w1.log().contains("user services are closed"), "the first policy interrupts no calls");
    apply(&admin, "default: deny").await;
    let ended = loop {
        match stream.message().await {
            Ok(message) => assert!(message.is_some()),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::PermissionDenied, "{ended}");

    let failing = "tests: [{from: anonymous, method: a.B/C, expect: allow}]";
    let huge = "#".repeat(300_000);
    for (base_version, document, text) in [
        (1, "default: allow", "is at version 2"),
        (2, "\ndefault: maybe", "line 2"),
        (2, failing, "this test fails"),
        (2, " ", "is empty"),
        (2, "# default: deny", "is empty"),
        (2, &huge, "256 KiB"),
    ] {
        let request =
            ApplyPolicyRequest { base_version, document: document.to_owned(), ..Default::default() };
        let refusal = policies(&admin).apply_policy(request).await.unwrap_err();
        assert!(refusal.message().contains(text), "{refusal}");
    }
    assert_eq!(
        (current_policy(&admin).await.version, admin.hello("you").await.unwrap_err().code()),
        (2, Code::PermissionDenied)
    );
    apply(&admin, "").await;
    assert_eq!(
        (current_policy(&admin).await.document, admin.hello("you").await.is_ok()),
        (allow("admin"), true)
    );
    w1.reloads(|config| config.set("access", "[{methods: ['demo.*'], allow: [node]}]"), "reload: done").await;
    assert_eq!(
        admin.hello("you").await.unwrap_err().code(),
        Code::PermissionDenied,
        "a node narrows the policy"
    );
    let explained = explain(&admin, "").await;
    assert!(!explained.allowed && explained.reason.contains("w1 refuses it"), "{explained:?}");
    assert_eq!(
        caller_of(&certificates.client(&w1, "c1").await.channel, &[]).await,
        Err(Code::PermissionDenied),
        "and never widens it"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delegated_subject_counts_only_within_may_issue() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, _w1) = two_nodes(&certificates, &service(&process, "")).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "w1").await;
    apply(&admin, &allow("ci-7, billing")).await;
    let issue = async |issuer: Option<&str>, subject: &str, may_issue: &[&str]| {
        let mut request = Request::new(IssueTokenRequest {
            subject: subject.to_owned(),
            scope: vec!["demo.*".to_owned(), "p2p.v1.AuthService/IssueToken".to_owned()],
            may_issue: may_issue.iter().map(|glob| (*glob).to_owned()).collect(),
            ttl_seconds: 0,
        });
        if let Some(token) = issuer {
            request.metadata_mut().insert("authorization", token.parse().unwrap());
        }
        let issued = AuthServiceClient::new(admin.channel.clone()).issue_token(request).await;
        issued.map(|issued| format!("Bearer {}", issued.into_inner().token)).map_err(|status| status.code())
    };
    let call = async |token: String| caller_of(&admin.channel, &[("authorization", &token)]).await;
    let (free, limited) =
        (issue(None, "old", &[]).await.unwrap(), issue(None, "ci", &["ci-*"]).await.unwrap());
    assert_eq!(call(issue(Some(&free), "billing", &[]).await.unwrap()).await, Err(Code::PermissionDenied));
    let job = issue(Some(&limited), "ci-7", &[]).await.unwrap();
    assert_eq!(call(job.clone()).await.unwrap(), "ci-7");
    for (minter, subject, may_issue) in [
        (&limited, "billing", &[][..]),
        (&job, "billing", &[]),
        (&limited, "ci-8", &["*"]),
        (&free, "x", &["billing"]),
    ] {
        assert_eq!(issue(Some(minter), subject, may_issue).await, Err(Code::PermissionDenied), "{subject}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_steer_by_labels_and_keys_from_every_entry_node() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_nodes(&certificates, "[]").await;
    let (admin, at_w1) = (certificates.client(&c1, "admin").await, certificates.client(&w1, "admin").await);
    let mut processes = Vec::new();
    for (client, name, release) in
        [(&admin, "old", "red"), (&at_w1, "b1", "blue"), (&at_w1, "b2", "blue"), (&at_w1, "g1", "green")]
    {
        processes.push(Process::start(name, Kind::default()).await);
        let request = named(&format!("{GREETER}@{name}"), processes.last().unwrap());
        let labels = [("release".to_owned(), release.to_owned())].into();
        register(client, RegisterServiceRequest { labels, ..request }).await.unwrap();
    }
    let route = |blue, green, more| {
        let split = format!(
            "[{{labels: {{release: blue}}, weight: {blue}}}, {{labels: {{release: green}}, weight: {green}}}]"
        );
        format!("routes: [{{methods: ['demo.*'], split: {split}{more}}}]")
    };
    let spread = async |client: &Client| {
        let mut served = Vec::new();
        for key in 0..60 {
            served.push(hello(&client.channel, &[("x-user-id", &key.to_string())]).await.unwrap().node);
        }
        served
    };
    apply(&admin, &route(0, 1, "")).await;
    let explain = async || {
        let endpoints = explain(&admin, "").await.endpoints;
        endpoints
            .into_iter()
            .map(|endpoint| format!("{} {}", endpoint.instance, endpoint.chosen))
            .collect::<Vec<_>>()
            .join(", ")
    };
    eventually("all instances", async || {
        Some(explain().await)
            .filter(|text| text != "old false, b1 false, b2 false, g1 true")
            .map_or(Ok(()), Err)
    })
    .await;
    assert!(spread(&admin).await.iter().all(|name| name == "g1"), "the split comes before locality");
    assert!(processes[3].last().get("p2p-subset").is_none());
    assert_eq!(hello(&admin.channel, &[("p2p-target-node", "c1")]).await.unwrap().node, "old");

    apply(&admin, &route(2, 1, ", hash_on: X-User-Id, idempotent: true")).await;
    let before = spread(&admin).await;
    assert_eq!(before, spread(&at_w1).await);
    assert!(["b1", "b2", "g1"].iter().all(|name| before.iter().any(|node| node == name)), "{before:?}");
    processes.pop().unwrap().kill().await;
    let after = spread(&admin).await;
    assert!(
        before.iter().zip(&after).all(|(was, is)| was == is || (was == "g1" && is.starts_with('b'))),
        "{after:?}"
    );

    apply(&admin, &route(1, 0, ", timeout: 200ms")).await;
    let _frozen = futures_util::future::join_all(processes.iter().map(Process::freeze)).await;
    assert!(admin.hello("you").await.unwrap_err().message().contains("`timeout` of its route"));
    apply(&admin, &route(0, 1, "")).await;
    assert_eq!(admin.hello("you").await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_a_damaged_file_and_a_new_node_never_fail_open_without_coordinators() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "g1:worker"]);
    let (mut c1, mut w1) = two_nodes(&certificates, &service(&process, "")).await;
    apply(&certificates.client(&c1, "admin").await, "default: deny").await;
    let file = w1.state_directory().join("policy.json");
    eventually("the policy on disk", async || {
        std::fs::metadata(&file).map(drop).map_err(|error| error.to_string())
    })
    .await;
    c1.signal(Signal::KILL);
    c1.ends().await;
    let restart = async |mut node: TestNode| {
        node.signal(Signal::KILL);
        node.ends().await;
        node.start_again(Binary::Node).await
    };
    w1 = restart(w1).await;
    awaits_refusal(&certificates.client(&w1, "admin").await, "its default is deny").await;
    let mut g1 =
        TestNode::start(Binary::Greeter, certificates.config("g1").seeds(&[&w1.address.to_string()])).await;
    awaits_refusal(&certificates.client(&g1, "admin").await, "its default is deny").await;
    g1.signal(Signal::KILL);
    g1.ends().await;

    let intact = std::fs::read_to_string(&file).unwrap();
    for damaged in [
        Some(intact.replacen("\"policy\": \"", "\"policy\": \"AAAA", 1)),
        Some(intact[..50].to_owned()),
        None,
    ] {
        if let Some(text) = damaged {
            std::fs::write(&file, text).unwrap();
        }
        w1 = restart(w1).await;
        awaits_refusal(&certificates.client(&w1, "admin").await, "policy.json was damaged").await;
    }
    let at_w1 = certificates.client(&w1, "admin").await;
    let examined = SystemServiceClient::new(at_w1.channel.clone()).examine(ExamineRequest {}).await.unwrap();
    assert!(examined.into_inner().findings.iter().any(|finding| finding.check == "policy"));
    c1.rewrite(|config| config.seeds(&[&w1.address.to_string()]));
    let _c1 = c1.start_again(Binary::Node).await;
    awaits_refusal(&at_w1, "its default is deny").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_lost_its_policy_stays_closed_until_an_admin_applies_one() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let mut c1 =
        TestNode::start(Binary::Node, certificates.config("c1").set("services", &service(&process, "")))
            .await;
    for (version, lost) in [(1, "policy.json"), (2, "")] {
        apply(&certificates.client(&c1, "admin").await, "default: deny").await;
        assert_eq!(current_policy(&certificates.client(&c1, "admin").await).await.version, version);
        c1.signal(Signal::KILL);
        c1.ends().await;
        let lost = c1.state_directory().join(lost);
        std::fs::remove_file(&lost).or_else(|_| std::fs::remove_dir_all(&lost)).unwrap();
        // The revocations go with the directory, and no other node has them.
        c1.config.arguments = vec!["--accept-state-loss".to_owned()];
        c1 = c1.start_again(Binary::Node).await;
        let admin = certificates.client(&c1, "admin").await;
        awaits_refusal(&admin, "policy.json is missing").await;
        assert!(current_policy(&admin).await.closed.contains("policy.json is missing"));
        assert_eq!(admin.http(true).get(admin.url("/readyz")).send().await.unwrap().status(), 503);
    }
    let admin = certificates.client(&c1, "admin").await;
    // Its first health check may still be under way.
    admin.awaits_provider(HELLO, "c1").await;
    apply(&admin, "default: allow").await;
    admin.hello("you").await.unwrap();
    assert_eq!(admin.http(true).get(admin.url("/readyz")).send().await.unwrap().status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workload_is_a_client_with_credentials() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator"]);
    let socket = certificates.path("node.sock");
    let config = certificates.config("c1").set("services", &service(&process, ""));
    let limits = "[{clients: [anonymous], requests: 1, burst: 1}, {clients: ['workload:orders'], methods: [demo.v1.Greeter/sayhello], requests: 1, burst: 3}]";
    let config = config.set("rate_limit_enabled", "true").set("rate_limit_overrides", limits);
    let c1 = TestNode::start(Binary::Node, config.set("listen_socket", &socket.display().to_string())).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider(HELLO, "c1").await;
    let workloads = format!("workloads: {{orders: {{nodes: [c1], user: {}}}}}\n", nix::unistd::geteuid());
    apply(&admin, &(workloads + &allow("authenticated"))).await;
    let orders = local::connect(&socket).await;
    for _ in 0..3 {
        assert_eq!(caller_of(&orders, &[]).await.unwrap(), "spiffe://test/workload/orders");
    }
    assert_eq!(
        caller_of(&orders, &[]).await,
        Err(Code::ResourceExhausted),
        "its own limit, in any letter case"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_outlives_its_evicted_signer() {
    let process = Process::start("stock", Kind::default()).await;
    let certificates = Certificates::new(&["c1:coordinator", "c0:coordinator", "w1:worker", "g1:worker"]);
    let (mut c1, w1) = two_nodes(&certificates, &service(&process, "")).await;
    let config = certificates.config("c0").set("coordinator_mode", "true").seeds(&[&c1.address.to_string()]);
    let c0 = TestNode::start(Binary::Node, config).await;
    let (admin, at_c0) = (certificates.client(&c1, "admin").await, certificates.client(&c0, "admin").await);
    at_c0.awaits_state("c1", MemberState::Alive).await;
    at_c0.awaits_state("w1", MemberState::Alive).await;
    admin.awaits_state("w1", MemberState::Alive).await;
    apply(&at_c0, "default: deny").await;
    let evict = EvictRequest { node_id: "c0".to_owned(), ..EvictRequest::default() };
    ClusterServiceClient::new(admin.channel.clone()).evict(evict).await.unwrap();
    c1.logs("signed the policy again").await;
    awaits_refusal(&certificates.client(&w1, "admin").await, "its default is deny").await;
    let g1 =
        TestNode::start(Binary::Greeter, certificates.config("g1").seeds(&[&w1.address.to_string()])).await;
    awaits_refusal(&certificates.client(&g1, "admin").await, "its default is deny").await;
    assert_eq!(current_policy(&admin).await.version, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_loser_of_a_partition_is_reported_and_can_be_read() {
    let certificates = Certificates::new(&["c1:coordinator", "c2:coordinator", "w1:worker"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let c2 = TestNode::start(Binary::Node, certificates.config("c2").set("coordinator_mode", "true")).await;
    let (loser, winner) = (certificates.client(&c1, "admin").await, certificates.client(&c2, "admin").await);
    apply(&loser, "default: allow").await;
    apply(&winner, "default: deny").await;
    let both = [c1.address.to_string(), c2.address.to_string()];
    let _bridge =
        TestNode::start(Binary::Node, worker(&certificates, &c1, "[]").seeds(&[&both[0], &both[1]])).await;
    eventually("one policy", async || {
        Some(current_policy(&loser).await.document)
            .filter(|document| document != "default: deny")
            .map_or(Ok(()), Err)
    })
    .await;
    let discarded = policies(&loser).get_policy(GetPolicyRequest { discarded: true }).await.unwrap();
    assert_eq!(discarded.into_inner().document, "default: allow");
    let examined = SystemServiceClient::new(loser.channel.clone()).examine(ExamineRequest {}).await.unwrap();
    assert!(examined.into_inner().findings.iter().any(|finding| finding.what.contains("lost to version 1")));
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_switch_between_blue_and_green_nor_the_restart_of_the_active_one_fails_a_call() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (c1, w1) = two_open_nodes(&certificates, "[]").await;
    let admin = certificates.client(&c1, "admin").await;
    let at_w1 = certificates.client(&w1, "admin").await;
    let mut processes = Vec::new();
    for (client, release) in [(&admin, "blue"), (&at_w1, "green"), (&at_w1, "dark")] {
        processes.push(Process::start(release, Kind::default()).await);
        let request = named(&format!("{GREETER}@{release}"), processes.last().unwrap());
        let labels = [("release".to_owned(), release.to_owned())].into();
        register(client, RegisterServiceRequest { labels, ..request }).await.unwrap();
    }
    admin.awaits_provider(HELLO, "w1").await;
    at_w1.awaits_provider(HELLO, "c1").await;
    let switch = async |weights: &[(&str, u8)]| {
        let split = weights
            .iter()
            .map(|(release, weight)| format!("{{labels: {{release: {release}}}, weight: {weight}}}"));
        apply(
            &admin,
            &format!("routes: [{{methods: ['demo.*'], split: [{}]}}]", Vec::from_iter(split).join(",")),
        )
        .await;
    };
    let calls = async |client: &Client| {
        loop {
            assert_ne!(client.hello("x").await.expect("no call fails").node, "dark");
        }
    };
    switch(&[("green", 1)]).await;
    let switches = async {
        switch(&[("blue", 1), ("green", 0)]).await;
        switch(&[("blue", 0), ("green", 1)]).await;
        switch(&[("blue", 1)]).await;
        switch(&[("green", 1)]).await;
    };
    tokio::select! {
        () = switches => {}
        () = calls(&admin) => {}
        () = calls(&at_w1) => {}
    }

    w1.signal(Signal::TERM);
    admin.awaits_state("w1", MemberState::Left).await;
    let (reply, _w1) = tokio::join!(admin.hello("x"), w1.start_again(Binary::Node));
    assert_eq!(reply.expect("held").node, "green");
}
