//! The local socket, where the operating system identifies the caller, and the audit log of admin actions.

use crate::support::{self, Binary, Certificates, Cluster, TestNode, eventually};
use hyper_util::rt::TokioIo;
use p2p_proto::v1::{
    BroadcastRequest, CreateJoinTokenRequest, EvictRequest, GossipFrame, ListNodesRequest, MemberState,
    ServiceState, SetServiceStateRequest, broadcast_request::Payload,
    cluster_service_client::ClusterServiceClient, enrollment_service_client::EnrollmentServiceClient,
    gossip_service_client::GossipServiceClient, registry_service_client::RegistryServiceClient,
    revoke_token_request::What, rpc_service_client::RpcServiceClient,
};
use serde_json::Value;
use std::path::{Path, PathBuf};
use tokio::net::UnixStream;
use tonic::{
    Code,
    transport::{Channel, Endpoint},
};

/// Opens a gRPC channel over a socket, in plain HTTP/2, like `grpcurl -plaintext -unix`.
pub(crate) async fn connect(socket: &Path) -> Channel {
    let socket = socket.to_owned();
    let dial = tower::service_fn(move |_| {
        let socket = socket.clone();
        async move { UnixStream::connect(socket).await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://localhost");
    endpoint.connect_with_connector(dial).await.expect("connected")
}

/// The SPIFFE id of the admin as whom the user that runs this test is identified.
fn own_admin() -> String {
    format!("spiffe://test/admin/uid-{}", rustix::process::geteuid().as_raw())
}

fn lines(path: &Path) -> Result<Vec<Value>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
    text.lines().map(|line| serde_json::from_str(line).map_err(|error| error.to_string())).collect()
}

/// Waits until the audit log has `count` lines, and returns them.
async fn audited(path: &Path, count: usize) -> Vec<Value> {
    let mut entries = Vec::new();
    eventually("lines of the audit log", async || {
        entries = lines(path)?;
        if entries.len() >= count { Ok(()) } else { Err(format!("{entries:?}")) }
    })
    .await;
    entries
}

async fn start(name: &str, role: &str) -> (Certificates, TestNode, PathBuf, PathBuf) {
    let certificates = Certificates::new(&[&format!("{name}:{role}")]);
    let (socket, log) = (certificates.path("node.sock"), certificates.path("audit.jsonl"));
    let config = certificates
        .config(name)
        .set("listen_socket", &socket.display().to_string())
        .set("audit_log", &log.display().to_string());
    let node = TestNode::start(Binary::Node, config).await;
    (certificates, node, socket, log)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_user_of_a_coordinator_is_an_admin_and_its_actions_are_audited() {
    let (certificates, mut node, socket, log) = start("c1", "coordinator").await;
    let channel = connect(&socket).await;
    let request = CreateJoinTokenRequest { node_id: "w1".to_owned(), ..CreateJoinTokenRequest::default() };
    let created = EnrollmentServiceClient::new(channel.clone()).create_join_token(request).await;
    let token = created.expect("made").into_inner().token;
    let evict = EvictRequest { node_id: "no-such".to_owned(), ..EvictRequest::default() };
    let evicted = ClusterServiceClient::new(channel).evict(evict).await;
    let code = evicted.err().map_or(Code::Ok, |status| status.code());

    let http = reqwest::Client::builder().no_proxy().unix_socket(socket.clone()).build().expect("a client");
    let health: Value =
        http.get("http://localhost/health").send().await.expect("an answer").json().await.expect("JSON");
    assert_eq!(health["cluster"]["node_id"], "c1", "details are for members: {health}");
    // DNS rebinding: a web page that resolved its own name to this node still sends that name.
    let rebound = http.get("http://site.example/cluster/nodes").send().await.expect("an answer");
    assert_eq!(rebound.status(), 403);
    // The same over the port, by an anonymous client and by an admin with a certificate.
    let anonymous = certificates.anonymous(&node).await;
    let refused = anonymous.join_token(CreateJoinTokenRequest::default()).await.expect_err("refused");
    assert_eq!(refused.code(), Code::Unauthenticated);
    let admin = certificates.client(&node, "admin").await;
    let bearer = admin.issue("ci", &["demo.*"]).await.expect("issued");

    let entries = audited(&log, 4).await;
    let uid = rustix::process::geteuid().as_raw();
    let line = |at: usize, field: &str| entries[at][field].as_str().unwrap_or_default().to_owned();
    assert_eq!(line(0, "act"), "p2p.v1.EnrollmentService/CreateJoinToken");
    assert_eq!(
        (line(0, "by"), line(0, "evidence"), line(0, "result")),
        (own_admin(), "local".into(), "OK".into())
    );
    assert_eq!(entries[0]["uid"], uid);
    assert!(line(0, "note").contains("worker"), "{}", entries[0]);
    assert_eq!(
        (line(1, "act"), line(1, "note")),
        ("p2p.v1.ClusterService/Evict".into(), "node no-such".into())
    );
    assert_eq!(line(1, "result") == "OK", code == Code::Ok, "{}", entries[1]);
    assert_eq!(
        (line(2, "by"), line(2, "evidence"), line(2, "result")),
        ("anonymous".into(), "none".into(), "UNAUTHENTICATED".into())
    );
    assert_eq!(
        (line(3, "act"), line(3, "by"), line(3, "evidence")),
        ("p2p.v1.AuthService/IssueToken".into(), "spiffe://test/admin/admin".into(), "certificate".into())
    );
    assert!(line(3, "note").contains("subject ci"), "{}", entries[3]);
    let text = std::fs::read_to_string(&log).expect("the log");
    assert!(!text.contains(&token) && !text.contains(&bearer), "no token is ever in it");
    node.signal(rustix::process::Signal::TERM);
    node.ends().await;
    assert!(!socket.exists(), "the socket goes with its node");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_is_audited_by_its_id() {
    let (certificates, node, _socket, log) = start("c1", "coordinator").await;
    let admin = certificates.client(&node, "admin").await;
    let bearer = admin.issue("ci", &["demo.*"]).await.expect("issued");
    let revoked = admin.revoke(What::Token(bearer)).await.expect("revoked");
    let entries = audited(&log, 2).await;
    let line = entries.iter().find(|line| line["act"] == "p2p.v1.AuthService/RevokeToken");
    assert_eq!(line.expect("its line")["note"], format!("token {}", revoked.name));
}

#[tokio::test(flavor = "multi_thread")]
async fn generic_calls_are_audited_with_their_targets() {
    let (certificates, node, _socket, log) = start("c1", "coordinator").await;
    let admin = certificates.client(&node, "admin").await;
    let (path, params) = ("p2p.v1.ClusterService/Evict", r#"{"nodeId": "no-such"}"#);
    admin.call(path, "", params).await.expect("called");
    let body = format!(r#"{{"jsonrpc": "2.0", "id": 1, "method": "{path}", "params": {params}}}"#);
    let post = admin.http(true).post(admin.url("/rpc")).header("content-type", "application/json");
    assert_eq!(post.body(body).send().await.expect("an answer").status(), 200);
    let payload = Some(Payload::Json(params.to_owned()));
    let request = BroadcastRequest { method: path.to_owned(), payload, ..BroadcastRequest::default() };
    let mut rpc = RpcServiceClient::new(admin.channel.clone());
    let mut results = rpc.broadcast(request).await.expect("begun").into_inner();
    while results.message().await.expect("no error").is_some() {}
    for line in audited(&log, 3).await {
        assert_eq!((&line["act"], &line["note"]), (&path.into(), &"node no-such".into()), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limited_anonymous_clients_leave_no_audit_lines() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let log = certificates.path("audit.jsonl");
    // The limit is one request per minute, so only the burst passes, however slow the test is.
    let config = certificates
        .config("c1")
        .set("audit_log", &log.display().to_string())
        .set("rate_limit_enabled", "true")
        .set("rate_limit_default_requests", "1")
        .set("rate_limit_default_burst", "30");
    let node = TestNode::start(Binary::Node, config).await;
    let anonymous = certificates.anonymous(&node).await;
    let call = |_| {
        let mut cluster = ClusterServiceClient::new(anonymous.channel.clone());
        tokio::spawn(async move { cluster.evict(EvictRequest::default()).await.map(drop) })
    };
    for call in (0..2_000).map(call).collect::<Vec<_>>() {
        call.await.expect("no panic").expect_err("refused");
    }
    certificates.client(&node, "admin").await.issue("ci", &["demo.*"]).await.expect("issued");
    let mut line_count = 0;
    eventually("the line of the admin", async || {
        let entries = lines(&log)?;
        line_count = entries.len();
        let last = entries.iter().any(|line| line["act"] == "p2p.v1.AuthService/IssueToken");
        if last { Ok(()) } else { Err(format!("{line_count} lines")) }
    })
    .await;
    assert!((30..40).contains(&line_count), "{line_count} lines");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_may_go_where_the_log_goes() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let mut node = TestNode::start(Binary::Node, certificates.config("c1").set("audit_log", "stderr")).await;
    certificates.client(&node, "admin").await.issue("ci", &["demo.*"]).await.expect("issued");
    let line: Value = serde_json::from_str(&node.logs("AuthService/IssueToken").await).expect("JSON");
    assert_eq!((&line["by"], &line["result"]), (&"spiffe://test/admin/admin".into(), &"OK".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_user_of_a_worker_operates_that_node_and_nothing_else() {
    let (_certificates, _node, socket, log) = start("w1", "worker").await;
    let channel = connect(&socket).await;
    let mut cluster = ClusterServiceClient::new(channel.clone());
    let nodes = cluster.list_nodes(ListNodesRequest {}).await.expect("a list").into_inner().nodes;
    assert_eq!(nodes.len(), 1);
    let state = ServiceState::Draining.into();
    let set = SetServiceStateRequest { name: "no.Such".to_owned(), state };
    let refused =
        RegistryServiceClient::new(channel.clone()).set_service_state(set).await.expect_err("unknown");
    assert_ne!(refused.code(), Code::PermissionDenied, "it may: {refused}");
    let evict = EvictRequest { node_id: "w2".to_owned(), ..EvictRequest::default() };
    assert_eq!(cluster.evict(evict).await.expect_err("refused").code(), Code::PermissionDenied);
    let frames = tokio_stream::iter([GossipFrame::default()]);
    let gossip = GossipServiceClient::new(channel).exchange(frames).await;
    assert_eq!(gossip.expect_err("nobody speaks for a node").code(), Code::PermissionDenied);
    // A line is written once the response has ended, possibly after the caller received it, so the order may vary.
    let mut entries = audited(&log, 2).await;
    entries.sort_by_key(|line| line["act"].to_string());
    assert_eq!(entries[1]["by"], "spiffe://test/worker/w1");
    assert_eq!(
        (&entries[0]["act"], &entries[0]["result"]),
        (&"p2p.v1.ClusterService/Evict".into(), &"PERMISSION_DENIED".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_user_of_a_worker_calls_services_of_other_nodes_only_by_a_rule() {
    let socket = tempfile::tempdir().expect("a directory");
    let path = |name: &str| socket.path().join(name);
    let mut cluster = Cluster::start_with(|config| {
        let file = path(&config.name);
        config.set("listen_socket", &file.display().to_string())
    })
    .await;
    let mut greeter = support::greeter::greeter_client::GreeterClient::new(connect(&path("w1")).await);
    let hello = support::greeter::HelloRequest { name: "you".to_owned() };
    let refused = greeter.say_hello(hello.clone()).await.expect_err("it is a worker, which needs a rule");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    cluster
        .g1
        .reloads(|config| config.set("access", "[{methods: ['demo.*'], allow: [node]}]"), "reload: done")
        .await;
    let reply = greeter.say_hello(hello).await.expect("greeted by g1").into_inner();
    assert_eq!((reply.node.as_str(), reply.caller.as_str()), ("g1", "spiffe://test/worker/w1"));
    let observer = cluster.certificates.observer(&cluster.w1).await;
    observer.awaits_state("g1", MemberState::Alive).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_has_no_rate_limit_on_the_socket() {
    let (certificates, mut node, socket, _log) = start("w1", "worker").await;
    let limited = |config: support::NodeConfig| {
        config.set("rate_limit_enabled", "true").set("rate_limit_default_requests", "1")
    };
    node.reloads(limited, "reload: done").await;
    let admin = certificates.client(&node, "admin").await;
    for (channel, is_limited) in [(connect(&socket).await, false), (admin.channel.clone(), true)] {
        let mut cluster = ClusterServiceClient::new(channel);
        let mut refused = false;
        for _ in 0..40 {
            refused |= cluster.list_nodes(ListNodesRequest {}).await.is_err();
        }
        assert_eq!(refused, is_limited);
    }
}
