//! `SystemService/Examine`: the problems that a node finds with itself, and the members that it cannot reach.

use crate::support::{Binary, Certificates, Client, Cluster, NodeConfig, TestNode, eventually};
use p2p_proto::v1::{ExamineRequest, ExamineResponse, MemberState};
use rustix::process::Signal;
use std::{fs::Permissions, os::unix::fs::PermissionsExt as _};
use tonic::{Code, Status};

async fn examine(client: &Client) -> Result<ExamineResponse, Status> {
    client.system().examine(ExamineRequest {}).await.map(tonic::Response::into_inner)
}

/// The checks that reported a finding.
fn checks(response: &ExamineResponse) -> Vec<&str> {
    response.findings.iter().map(|finding| finding.check.as_str()).collect()
}

/// Limits connections to what fits the tests' limit of open files.
fn modest(config: NodeConfig) -> NodeConfig {
    config.set("connections_max", "100")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unresponsive_member_is_reported_until_it_responds() {
    let cluster = Cluster::start_with(modest).await;
    let admin = cluster.admin(&cluster.w1).await;
    let sound = examine(&admin).await.expect("an admin may");
    assert_eq!((sound.node_id.as_str(), sound.called, sound.legs.as_slice()), ("w1", 2, [].as_slice()));
    assert_eq!(checks(&sound), [""; 0]);

    cluster.g1.signal(Signal::STOP);
    let response = examine(&admin).await.expect("an answer in time");
    let legs: Vec<_> = response.legs.iter().map(|leg| (leg.node_id.as_str(), leg.address.as_str())).collect();
    assert_eq!(legs, [("g1", cluster.g1.address.to_string().as_str())]);
    assert!(!response.legs[0].reason.is_empty());

    cluster.g1.signal(Signal::CONT);
    eventually("an answer of the member", async || {
        let response = examine(&admin).await.map_err(|status| status.to_string())?;
        if response.legs.is_empty() { Ok(()) } else { Err(format!("{:?}", response.legs)) }
    })
    .await;
    admin.awaits_state("g1", MemberState::Alive).await;

    // Only admins may call it, and only directly.
    let worker = cluster.certificates.client(&cluster.w1, "g1").await;
    assert_eq!(examine(&worker).await.map(drop).map_err(|status| status.code()), Err(Code::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_finds_files_that_others_may_read_and_a_file_that_it_does_not_go_by() {
    let certificates = Certificates::new(&["w1:worker"]);
    let mut node = TestNode::start(Binary::Node, modest(certificates.config("w1"))).await;
    let admin = certificates.client(&node, "admin").await;
    let state = node.state_directory();
    let open = |mode| std::fs::set_permissions(&state, Permissions::from_mode(mode)).expect("ours");
    open(0o755);
    node.rewrite(|config| config.set("zone", "east").set("port", "1"));
    let response = examine(&admin).await.expect("an admin may");
    assert_eq!(checks(&response), ["file_permissions", "config_drift", "coordinator_addresses"]);
    assert!(response.findings.iter().all(|finding| finding.subject == "w1"));
    assert!(response.findings[0].what.contains("(mode 0755)"), "{response:?}");
    assert!(response.findings[1].what.ends_with("is not in force: zone, port"), "{response:?}");

    open(0o700);
    node.rewrite(|mut config| {
        config.keys.remove("zone");
        config.set("port", "0")
    });
    assert_eq!(checks(&examine(&admin).await.expect("an answer")), ["coordinator_addresses"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_to_open_at_start_is_reported_and_retried_and_blocks_no_reload() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let address = p2p_testkit::reserve_address();
    let other = p2p_testkit::reserve_address();
    let taken = std::net::TcpListener::bind(address).expect("a port");
    let config = modest(certificates.config("c1"))
        .set("listeners", &format!("[{{listen: '{address}'}}, {{listen: '{other}'}}]"))
        .set("access_log", "logs/access.jsonl")
        .set("services", "[{name: shop.Stock, upstream: 'http://127.0.0.1:1', proto: [stock.proto]}]");
    let mut node = TestNode::start(Binary::Node, config).await;
    let admin = certificates.client(&node, "admin").await;
    let unavailable = async || {
        let findings = examine(&admin).await.expect("a response").findings.into_iter();
        findings
            .filter(|finding| finding.check.starts_with("config_"))
            .map(|finding| finding.what)
            .collect::<Vec<_>>()
    };
    let problems = unavailable().await;
    let keys: Vec<_> = problems.iter().filter_map(|problem| problem.split(':').next()).collect();
    assert_eq!(keys, ["services", "access_log", "listeners"], "{problems:?}");
    node.logs(&format!("cannot listen on {address}")).await;
    std::net::TcpStream::connect(other).expect("the other listener is open");
    node.reloads(|config| config.set("zone", "west"), "reload: done").await;

    drop(taken);
    std::fs::create_dir(node.file("logs")).expect("created");
    let proto = "syntax = 'proto3'; package shop; message M {} service Stock { rpc Get(M) returns (M); }";
    std::fs::write(node.file("next"), proto).expect("written");
    std::fs::rename(node.file("next"), node.file("stock.proto")).expect("moved");
    eventually("all parts open", async || unavailable().await.pop().map_or(Ok(()), Err)).await;
    std::net::TcpStream::connect(address).expect("the listener is open");
    assert!(node.file("logs/access.jsonl").exists());
    // It would report the service as new if the retry had not started it.
    node.reloads(|config| config, "reload: nothing has changed").await;
}
