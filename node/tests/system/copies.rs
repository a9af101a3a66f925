//! Copies of a host, and the starts that must not be taken for one. `restore` has the snapshots whose key is outdated.

use crate::support::{Binary, Certificates, Client, NodeConfig, TestNode, eventually};
use p2p_proto::v1::{CreateJoinTokenRequest, MemberState, NodeInfo};
use rustix::process::Signal;
use std::{fs, path::PathBuf, process::Command};

const MARK: &str = "copy_of_another_host";

/// The coordinator `c1`, and the worker `w1`.
struct Cluster {
    certificates: Certificates,
    coordinator: TestNode,
    admin: Client,
}

impl Cluster {
    async fn start() -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        let coordinator = TestNode::start(Binary::Node, certificates.config("c1")).await;
        let admin = certificates.client(&coordinator, "admin").await;
        Self { certificates, coordinator, admin }
    }

    fn worker(&self) -> NodeConfig {
        self.certificates.config("w1").seeds(&[&self.coordinator.address.to_string()])
    }

    async fn start_worker(&self, config: NodeConfig) -> TestNode {
        let worker = TestNode::start(Binary::Node, config).await;
        self.admin.awaits_state("w1", MemberState::Alive).await;
        worker
    }

    /// The state directory of the copy.
    fn copied_state(&self) -> PathBuf {
        self.certificates.path("copied_state")
    }

    /// Takes a snapshot of `original`, and returns the configuration that boots it at another address.
    fn snapshot(&self, original: &TestNode) -> NodeConfig {
        original.signal(Signal::STOP);
        let status =
            Command::new("cp").arg("-a").arg(original.state_directory()).arg(self.copied_state()).status();
        original.signal(Signal::CONT);
        assert!(status.expect("cp runs").success());
        original.config.clone().set("state_directory", &self.copied_state().display().to_string())
    }

    async fn assert_stays_out(&self, copy: &NodeConfig) {
        let outcome = TestNode::run(copy).await;
        assert_eq!(outcome.code, Some(78), "{}", outcome.log);
        let advice = format!("delete {}", self.copied_state().join(MARK).display());
        assert!(outcome.log.contains(&advice), "{}", outcome.log);
    }

    async fn listed_worker(&self) -> NodeInfo {
        let members = self.admin.members().await.expect("members");
        members.into_iter().find(|member| member.node_id == "w1").expect("a member")
    }

    async fn awaits_worker_at(&self, node: &TestNode) {
        eventually("the worker's address", async || {
            let listed = self.listed_worker().await;
            let is_there = listed.addresses == [node.address.to_string()];
            if is_there && listed.state() == MemberState::Alive { Ok(()) } else { Err(format!("{listed:?}")) }
        })
        .await;
    }
}

async fn kill(node: &mut TestNode) {
    node.signal(Signal::KILL);
    node.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_stays_out_while_its_original_reboots_until_its_mark_is_deleted() {
    let cluster = Cluster::start().await;
    let mut original = cluster.start_worker(cluster.worker()).await;
    let epoch = cluster.listed_worker().await.epoch;
    let copy = cluster.snapshot(&original);
    cluster.assert_stays_out(&copy).await;
    assert_eq!(cluster.listed_worker().await.epoch, epoch, "the cluster has not heard of the copy");

    kill(&mut original).await;
    cluster.assert_stays_out(&copy).await;
    let mut original = original.start_again(Binary::Node).await;
    cluster.awaits_worker_at(&original).await;

    kill(&mut original).await;
    fs::remove_file(cluster.copied_state().join(MARK)).expect("the mark");
    let successor = TestNode::start(Binary::Node, copy).await;
    cluster.awaits_worker_at(&successor).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outbound_only_original_keeps_its_name_and_its_relay() {
    let cluster = Cluster::start().await;
    let mut original = cluster.start_worker(cluster.worker().set("outbound_only", "true")).await;
    original.logs("reachable through a relay").await;
    let epoch = cluster.listed_worker().await.epoch;
    cluster.assert_stays_out(&cluster.snapshot(&original)).await;
    assert_eq!(cluster.listed_worker().await.epoch, epoch);
    assert!(!original.log().contains("relay lost"), "{}", original.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_only_coordinator_finds_its_original_through_a_saved_member() {
    let cluster = Cluster::start().await;
    let worker = cluster.start_worker(cluster.worker()).await;
    eventually("the worker on disk", async || {
        let file = cluster.coordinator.state_directory().join("gossip_state.json");
        let saved: serde_json::Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        let members = saved["members"].to_string();
        if members.contains(&worker.address.to_string()) { Ok(()) } else { Err(saved.to_string()) }
    })
    .await;
    cluster.assert_stays_out(&cluster.snapshot(&cluster.coordinator)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_finds_an_original_that_is_its_only_seed() {
    let cluster = Cluster::start().await;
    let copy = cluster.snapshot(&cluster.coordinator).seeds(&[&cluster.coordinator.address.to_string()]);
    cluster.assert_stays_out(&copy).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_host_returns_at_its_address_at_a_new_one_and_from_a_snapshot() {
    let cluster = Cluster::start().await;
    let mut node = cluster.start_worker(cluster.worker()).await;
    let snapshot = cluster.snapshot(&node);
    for port in [node.address.port(), 0] {
        kill(&mut node).await;
        node.rewrite(|config| config.set("port", &port.to_string()));
        node = node.start_again(Binary::Node).await;
        cluster.awaits_worker_at(&node).await;
    }
    kill(&mut node).await;
    let restored = TestNode::start(Binary::Node, snapshot).await;
    cluster.awaits_worker_at(&restored).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_starts_beside_a_process_that_is_stopping() {
    let cluster = Cluster::start().await;
    let predecessor = cluster.start_worker(cluster.worker()).await;
    let config = cluster.snapshot(&predecessor);
    predecessor.signal(Signal::TERM);
    let successor = TestNode::start(Binary::Node, config).await;
    cluster.awaits_worker_at(&successor).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_removes_the_mark() {
    let cluster = Cluster::start().await;
    let mut original = cluster.start_worker(cluster.worker()).await;
    cluster.assert_stays_out(&cluster.snapshot(&original)).await;
    original.signal(Signal::TERM);
    original.ends().await;

    let request = CreateJoinTokenRequest { node_id: "w1".to_owned(), replace: true, ..Default::default() };
    let token = cluster.certificates.path("token");
    fs::write(&token, cluster.admin.join_token(request).await.expect("a token")).expect("written");
    let state = cluster.copied_state().display().to_string();
    let joining = NodeConfig::joining("w1", &token).set("state_directory", &state);
    let joined = TestNode::start(Binary::Node, joining).await;
    cluster.awaits_worker_at(&joined).await;
    assert!(!cluster.copied_state().join(MARK).exists());
}
