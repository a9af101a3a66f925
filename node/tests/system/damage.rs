//! State files that are damaged on disk: the node reports what is lost, and recovers it before relying on it.

use crate::support::{Binary, Certificates, Cluster, TestNode};
use p2p_proto::v1::{MemberState, revoke_token_request::What};
use rustix::process::Signal;

async fn stop(node: &mut TestNode) {
    node.signal(Signal::TERM);
    assert_eq!(node.ends().await.code(), Some(0), "{}", node.log());
}

fn damage(node: &TestNode) {
    std::fs::write(node.state_directory().join("jwt_blacklist.json"), "{\"version\": 1, \"segm")
        .expect("written");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_has_lost_revocations_accepts_no_token_until_a_peer_resends_them() {
    let mut cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let issue = async || admin.issue("ci", &["demo.v1.Greeter/*"]).await.expect("issued");
    let (good, leaked) = (issue().await, issue().await);
    let anonymous = cluster.certificates.anonymous(&cluster.w1).await;
    anonymous.awaits_verdict(&good, "").await;
    admin.revoke(What::Token(leaked.clone())).await.expect("revoked");
    anonymous.awaits_verdict(&leaked, "revoked").await;

    for node in [&mut cluster.w1, &mut cluster.g1, &mut cluster.c1] {
        stop(node).await;
    }
    damage(&cluster.w1);
    // All nodes listen on new ports now, so they do not find each other. The damaged file is moved aside, but the next
    // start still knows about the loss.
    cluster.c1 = cluster.c1.start_again(Binary::Node).await;
    for _ in 0..2 {
        cluster.w1 = cluster.w1.start_again(Binary::Node).await;
        let anonymous = cluster.certificates.anonymous(&cluster.w1).await;
        for token in [&good, &leaked] {
            assert_eq!(anonymous.verdict(token).await.expect("answered"), "state_lost");
        }
        stop(&mut cluster.w1).await;
    }
    cluster.w1 = cluster.w1.start_again(Binary::Node).await;
    let observer = cluster.certificates.observer(&cluster.w1).await;
    observer.awaits_sample("p2p_revocations_incomplete", 1.0).await;

    let seeds = [cluster.c1.address.to_string(), cluster.w1.address.to_string()];
    cluster.g1.config = cluster.g1.config.clone().seeds(&[&seeds[0], &seeds[1]]);
    cluster.g1 = cluster.g1.start_again(Binary::Greeter).await;
    observer.awaits_state("c1", MemberState::Alive).await;
    let anonymous = cluster.certificates.anonymous(&cluster.w1).await;
    anonymous.awaits_verdict(&leaked, "revoked").await;
    anonymous.awaits_verdict(&good, "").await;
    cluster.w1.logs("another node has sent all revocations").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_peer_to_resend_revocations_the_operator_accepts_the_loss() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let mut node = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let token = certificates.client(&node, "admin").await.issue("ci", &["*"]).await.expect("issued");
    stop(&mut node).await;
    damage(&node);
    node = node.start_again(Binary::Node).await;
    node.logs("if there is none, restart with --accept-state-loss").await;
    assert_eq!(certificates.anonymous(&node).await.verdict(&token).await.expect("answered"), "state_lost");
    stop(&mut node).await;
    node.config.arguments.push("--accept-state-loss".to_owned());
    node = node.start_again(Binary::Node).await;
    node.logs("tokens are accepted anyway").await;
    certificates.anonymous(&node).await.awaits_verdict(&token, "").await;
    stop(&mut node).await;
    // Accepting the loss once is enough.
    node.config.arguments.clear();
    node = node.start_again(Binary::Node).await;
    certificates.anonymous(&node).await.awaits_verdict(&token, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revocations_follow_a_new_file_name_and_a_missing_file_counts_as_damaged() {
    for lost in ["list.json", "list.json.journal"] {
        let certificates = Certificates::new(&["c1:coordinator"]);
        let mut node = TestNode::start(Binary::Node, certificates.config("c1")).await;
        let admin = certificates.client(&node, "admin").await;
        let token = admin.issue("ci", &["*"]).await.expect("issued");
        admin.revoke(What::Token(token.clone())).await.expect("revoked");
        stop(&mut node).await;
        node.config = node.config.clone().set("jwt_blacklist_file", "list.json");
        node = node.start_again(Binary::Node).await;
        assert_eq!(certificates.anonymous(&node).await.verdict(&token).await.as_deref(), Ok("revoked"));
        stop(&mut node).await;
        std::fs::remove_file(node.state_directory().join(lost)).expect("removed");
        node = node.start_again(Binary::Node).await;
        assert_eq!(certificates.anonymous(&node).await.verdict(&token).await.as_deref(), Ok("state_lost"));
    }
}
