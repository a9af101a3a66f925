//! Lost hosts, and admins who leave.

use crate::support::{Binary, Certificates, Client, Cluster, NodeConfig, TestNode, eventually};
use p2p_identity::{UnixTime, Validity};
use p2p_proto::v1::{
    CreateJoinTokenRequest, EventsRequest, EvictRequest, EvictResponse, ExamineRequest, ForgetNodeRequest,
    MemberState, RevokeAdminRequest, cluster_service_client::ClusterServiceClient,
    trust_service_client::TrustServiceClient,
};
use rustix::process::Signal;
use std::fs;
use tonic::Code;

pub(crate) async fn kill(node: &mut TestNode) {
    node.signal(Signal::KILL);
    node.ends().await;
}

pub(crate) async fn evict(client: &Client, node: &str) -> EvictResponse {
    let request = EvictRequest { node_id: node.to_owned(), unknown_too: true };
    ClusterServiceClient::new(client.channel.clone()).evict(request).await.expect("evicted").into_inner()
}

pub(crate) async fn revoke_admin(client: &Client, name: &str) -> Result<(), Code> {
    let request = RevokeAdminRequest { name: name.to_owned(), revoke_tokens: true };
    TrustServiceClient::new(client.channel.clone())
        .revoke_admin(request)
        .await
        .map(drop)
        .map_err(|status| status.code())
}

async fn forget(client: &Client, node: &str) -> Result<(), Code> {
    let request = ForgetNodeRequest { node_id: node.to_owned() };
    TrustServiceClient::new(client.channel.clone())
        .forget_node(request)
        .await
        .map(drop)
        .map_err(|status| status.code())
}

pub(crate) fn issue_admin(certificates: &Certificates, name: &str) -> (String, String) {
    let validity = Validity::days(UnixTime::now(), 1).expect("a day");
    certificates.issue("issued", &format!("spiffe://test/admin/{name}"), validity);
    certificates.pair("issued")
}

pub(crate) async fn admits(
    certificates: &Certificates,
    node: &TestNode,
    identity: &(String, String),
) -> bool {
    Client::connect_lazily(node.address, &certificates.read("ca_cert.pem"), identity.clone())
        .members()
        .await
        .is_ok()
}

fn named(name: &str) -> CreateJoinTokenRequest {
    CreateJoinTokenRequest { node_id: name.to_owned(), ..Default::default() }
}

pub(crate) async fn joining(
    certificates: &Certificates,
    admin: &Client,
    name: &str,
    request: CreateJoinTokenRequest,
) -> NodeConfig {
    let file = certificates.path(&format!("{name}.token"));
    fs::write(&file, admin.join_token(request).await.expect("a token")).expect("written");
    NodeConfig::joining(name, &file)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_admin_loses_connections_and_sessions_and_a_later_certificate_works() {
    let mut cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let certificates = &cluster.certificates;
    // The worker of that name is not affected.
    let revoked = issue_admin(certificates, "g1");
    let open = certificates.client(&cluster.w1, "issued").await;
    let events = ClusterServiceClient::new(open.channel.clone()).events(EventsRequest { follow: true }).await;
    let mut events = events.expect("a stream").into_inner();

    assert_eq!(revoke_admin(&admin, "admin").await, Err(Code::FailedPrecondition));
    assert_eq!(revoke_admin(&admin, "g1").await, Ok(()));
    let later = issue_admin(certificates, "g1");
    let ends = async { while let Ok(Some(_)) = events.message().await {} };
    tokio::time::timeout(crate::support::TIMEOUT, ends).await.expect("the stream ends");
    open.members().await.expect_err("the session is not resumed");
    for node in cluster.nodes() {
        assert!(!admits(certificates, node, &revoked).await);
        assert!(admits(certificates, node, &later).await);
        assert!(admits(certificates, node, &certificates.pair("g1")).await);
    }
    cluster.c1.logs("it is a revoked admin").await;
    for node in [&mut cluster.c1, &mut cluster.w1, &mut cluster.g1] {
        kill(node).await;
    }
    let restarted = cluster.c1.start_again(Binary::Node).await;
    assert!(!admits(certificates, &restarted, &revoked).await);
    assert!(admits(certificates, &restarted, &later).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_worker_may_return_until_another_host_takes_its_name() {
    let mut cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let at_worker = cluster.admin(&cluster.w1).await;
    let lose = async |node: &mut TestNode| {
        admin.awaits_state("g1", MemberState::Alive).await;
        assert_eq!(forget(&admin, "g1").await, Err(Code::FailedPrecondition));
        kill(node).await;
        admin.awaits_state("g1", MemberState::Down).await;
        assert_eq!(forget(&admin, "g1").await, Ok(()));
        at_worker.awaits_state("g1", MemberState::Left).await;
    };
    lose(&mut cluster.g1).await;
    lose(&mut cluster.g1.start_again(Binary::Greeter).await).await;

    let certificates = &cluster.certificates;
    let successor = joining(certificates, &admin, "g1", named("g1")).await;
    let _successor = TestNode::start(Binary::Node, successor).await;
    admin.awaits_state("g1", MemberState::Alive).await;
    assert!(!admits(certificates, &cluster.c1, &certificates.pair("g1")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_has_met_no_saved_member_keeps_their_names_until_they_are_forgotten() {
    let Cluster { certificates, mut c1, w1, g1, .. } = Cluster::start().await;
    eventually("the worker's key on disk", async || {
        let state = fs::read_to_string(c1.state_directory().join("identity_state.json")).expect("a file");
        state.contains("\"w1\"").then_some(()).ok_or_else(String::new)
    })
    .await;
    c1.signal(Signal::TERM);
    c1.ends().await;
    drop((w1, g1));
    let c1 = c1.start_again(Binary::Node).await;
    let admin = certificates.client(&c1, "admin").await;
    let newcomer = joining(&certificates, &admin, "w2", named("w2")).await;
    let _newcomer = TestNode::start(Binary::Node, newcomer).await;
    for node_id in ["w1", "w*"] {
        let request = named(node_id);
        let log = TestNode::run(&joining(&certificates, &admin, "w1", request).await).await.log;
        assert!(log.contains("node id w1 is taken"), "{log}");
    }
    assert_eq!(forget(&admin, "w1").await, Ok(()));
    TestNode::start(Binary::Node, joining(&certificates, &admin, "w1", named("w1")).await).await;
    assert!(!admits(&certificates, &c1, &certificates.pair("w1")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_evicted_node_reports_its_eviction_also_after_a_restart() {
    let mut cluster = Cluster::start().await;
    evict(&cluster.admin(&cluster.c1).await, "w1").await;
    let awaits_finding = async |node: &TestNode| {
        let admin = cluster.certificates.client(node, "admin").await;
        eventually("the finding", async || {
            let examined = admin.system().examine(ExamineRequest {}).await.expect("examined").into_inner();
            let is_reported = examined.findings.iter().any(|finding| finding.check == "evicted")
                && examined.legs.is_empty();
            if is_reported { Ok(()) } else { Err(format!("{examined:?}")) }
        })
        .await;
    };
    awaits_finding(&cluster.w1).await;
    kill(&mut cluster.w1).await;
    awaits_finding(&cluster.w1.start_again(Binary::Node).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_host_to_boot_keeps_its_name() {
    let Cluster { certificates, mut c1, mut w1, g1, .. } = Cluster::start().await;
    c1.signal(Signal::TERM);
    c1.ends().await;
    kill(&mut w1).await;
    drop(g1);
    let c1 = c1.start_again(Binary::Node).await;
    w1.config = w1.config.clone().seeds(&[&c1.address.to_string()]);
    let _w1 = w1.start_again(Binary::Node).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_state("w1", MemberState::Alive).await;
    let request = CreateJoinTokenRequest { node_id: "g*".to_owned(), ..Default::default() };
    let log = TestNode::run(&joining(&certificates, &admin, "g1", request).await).await.log;
    assert!(log.contains("its holder was a member before"), "{log}");
}
