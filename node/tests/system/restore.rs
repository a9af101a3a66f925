//! Hosts that are restored from snapshots.

use crate::support::{Binary, Certificates, Client, NodeConfig, TestNode, eventually, in_days};
use p2p_identity::{JoinToken, Validity};
use p2p_proto::v1::{
    CreateJoinTokenRequest, EvictRequest, ExamineRequest, ListJoinTokensRequest, MemberState,
    RevokeJoinTokenRequest, cluster_service_client::ClusterServiceClient,
    enrollment_service_client::EnrollmentServiceClient, revoke_token_request::What,
};
use rustix::process::Signal;
use std::{fs, path::Path, process::Command};

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp runs").success());
}

async fn kill(node: &mut TestNode) {
    node.signal(Signal::KILL);
    node.ends().await;
}

async fn renewal_findings(client: &Client) -> Vec<String> {
    let findings = client.system().examine(ExamineRequest {}).await.expect("examined").into_inner().findings;
    findings
        .into_iter()
        .filter(|finding| finding.what.starts_with("it cannot renew"))
        .map(|finding| finding.subject)
        .collect()
}

async fn awaits_findings(client: &Client, subjects: &[&str]) {
    eventually(&format!("findings about {subjects:?}"), async || {
        let findings = renewal_findings(client).await;
        if findings == subjects { Ok(()) } else { Err(format!("{findings:?}")) }
    })
    .await;
}

/// Two coordinators, and a worker `w` that has renewed since its snapshot was taken.
struct Renewed {
    certificates: Certificates,
    coordinators: [TestNode; 2],
    original: TestNode,
    snapshot: NodeConfig,
}

impl Renewed {
    async fn start(outbound_only: bool) -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "c2:coordinator"]);
        let coordinator = |name| certificates.config(name).set("audit_log", "audit.jsonl");
        let first = TestNode::start(Binary::Node, coordinator("c1")).await;
        let seed = first.address.to_string();
        let second = TestNode::start(Binary::Node, coordinator("c2").seeds(&[&seed])).await;
        let due = Validity { not_before: in_days(-22), not_after: in_days(8) };
        certificates.issue("w", "spiffe://test/worker/w", due);
        for file in ["cert.pem", "key.pem"] {
            copy(&certificates.path(&format!("w_{file}")), &certificates.path(&format!("snapshot_{file}")));
        }
        let worker = |files| {
            let config = certificates.config(files).seeds(&[&seed]);
            config.set("node_id", "w").set("outbound_only", &outbound_only.to_string())
        };
        let original = TestNode::start(Binary::Node, worker("w")).await;
        let snapshot = worker("snapshot");
        let coordinators = [first, second];
        for coordinator in &coordinators {
            let admin = certificates.client(coordinator, "admin").await;
            eventually("the renewed certificate to be published", async || {
                let members = admin.members().await.expect("members");
                let end = members
                    .iter()
                    .find(|member| member.node_id == "w")
                    .and_then(|member| member.cert_expires_at);
                let renewed = end.filter(|end| end.seconds.cast_unsigned() > due.not_after.as_secs());
                renewed.map(drop).ok_or_else(|| original.log())
            })
            .await;
        }
        Self { certificates, coordinators, original, snapshot }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_restored_at_its_address_renews_and_is_audited() {
    let mut cluster = Renewed::start(false).await;
    kill(&mut cluster.original).await;
    let in_place = cluster.snapshot.set("port", &cluster.original.address.port().to_string());
    let mut restored = TestNode::start(Binary::Node, in_place).await;
    restored.logs("certificate renewed").await;
    eventually("the audit entry", async || {
        let logs = cluster
            .coordinators
            .iter()
            .map(|coordinator| fs::read_to_string(coordinator.file("audit.jsonl")));
        let logs: String = logs.map(|log| log.expect("a log")).collect();
        if logs.contains("worker/w, restored from a snapshot") { Ok(()) } else { Err(logs) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_elsewhere_is_refused_and_reported_although_the_original_is_silent() {
    for outbound_only in [false, true] {
        let mut cluster = Renewed::start(outbound_only).await;
        kill(&mut cluster.original).await;
        let copy = TestNode::start(Binary::Node, cluster.snapshot).await;
        for node in cluster.coordinators.iter().chain([&copy]) {
            awaits_findings(&cluster.certificates.client(node, "admin").await, &["w"]).await;
        }
        assert!(!copy.log().contains("certificate renewed"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_outbound_only_worker_is_refused_by_every_coordinator() {
    let cluster = Renewed::start(true).await;
    let copy = cluster.original.start_duplicate(Binary::Node, cluster.snapshot).await;
    for coordinator in &cluster.coordinators {
        awaits_findings(&cluster.certificates.client(coordinator, "admin").await, &["w"]).await;
    }
    assert!(!copy.log().contains("certificate renewed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_stays_out_although_its_original_has_renewed_since() {
    let cluster = Renewed::start(false).await;
    let outcome = TestNode::run(&cluster.snapshot).await;
    assert_eq!(outcome.code, Some(78), "{}", outcome.log);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_restored_after_its_eviction_reports_that_it_cannot_renew() {
    let mut cluster = Renewed::start(false).await;
    kill(&mut cluster.original).await;
    let admin = cluster.certificates.client(&cluster.coordinators[0], "admin").await;
    let request = EvictRequest { node_id: "w".to_owned(), unknown_too: false };
    ClusterServiceClient::new(admin.channel).evict(request).await.expect("evicted");
    let restored = TestNode::start(Binary::Node, cluster.snapshot).await;
    awaits_findings(&cluster.certificates.client(&restored, "admin").await, &["w"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_coordinator_knows_the_state_of_its_join_tokens_from_its_first_request() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").set("port", &p2p_testkit::reserve_port().to_string());
    let mut coordinator = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&coordinator, "admin").await;
    for (name, uses) in [("used", 1), ("revoked", 1), ("twice", 2)] {
        let request = CreateJoinTokenRequest { node_id: "*".to_owned(), uses, ..Default::default() };
        let token = admin.join_token(request).await;
        fs::write(certificates.path(name), token.expect("a token")).expect("written");
    }
    let access_token = admin.issue("ann", &["demo.*"]).await.expect("a token");
    // The snapshot has no member's address.
    coordinator.signal(Signal::STOP);
    copy(&coordinator.state_directory(), &coordinator.file("snapshot"));
    coordinator.signal(Signal::CONT);

    let joining = |node: &str, token: &str| NodeConfig::joining(node, &certificates.path(token));
    let id = certificates.read("revoked").parse::<JoinToken>().expect("a token").id.to_string();
    let mut enrollment = EnrollmentServiceClient::new(admin.channel.clone());
    enrollment.revoke_join_token(RevokeJoinTokenRequest { id }).await.expect("revoked");
    let longest_id = "w".repeat(63);
    let workers = [
        TestNode::start(Binary::Node, joining("w1", "used")).await,
        TestNode::start(Binary::Node, joining(&longest_id, "twice")).await,
    ];
    // The last entry of the log shows that the workers have it.
    admin.revoke(What::Token(access_token.clone())).await.expect("revoked");
    for worker in &workers {
        certificates.client(worker, "admin").await.awaits_sample("p2p_revocations", 1.0).await;
    }
    kill(&mut coordinator).await;
    for worker in &workers {
        certificates.client(worker, "admin").await.awaits_state("c1", MemberState::Down).await;
    }
    fs::remove_dir_all(coordinator.state_directory()).expect("removed");
    copy(&coordinator.file("snapshot"), &coordinator.state_directory());
    let coordinator = coordinator.start_again(Binary::Node).await;

    let is_refused = async |token: &str| {
        let log = TestNode::run(&joining("x", token)).await.log;
        assert!(log.contains("the join token is not valid"), "{token}: {log}");
    };
    tokio::join!(is_refused("used"), is_refused("revoked"));
    TestNode::start(Binary::Node, joining("w3", "twice")).await;
    is_refused("twice").await;
    let admin = certificates.client(&coordinator, "admin").await;
    assert_eq!(admin.verdict(&access_token).await.as_deref(), Ok("revoked"));
    let listed = EnrollmentServiceClient::new(admin.channel).list_join_tokens(ListJoinTokensRequest {}).await;
    let joined: Vec<_> =
        listed.expect("a list").into_inner().tokens.into_iter().map(|token| token.joined).collect();
    assert_eq!(joined, [vec!["w1"], vec![], vec!["w3", &longest_id]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_without_members_accepts_its_join_tokens_after_a_restart() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").set("port", &p2p_testkit::reserve_port().to_string());
    let mut coordinator = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&coordinator, "admin").await;
    let request = CreateJoinTokenRequest { node_id: "w".to_owned(), ..Default::default() };
    let token = admin.join_token(request).await.expect("a token");
    fs::write(certificates.path("token"), token).expect("written");
    kill(&mut coordinator).await;
    let coordinator = coordinator.start_again(Binary::Node).await;
    let _worker = TestNode::start(Binary::Node, NodeConfig::joining("w", &certificates.path("token"))).await;
    certificates.client(&coordinator, "admin").await.awaits_state("w", MemberState::Alive).await;
}
