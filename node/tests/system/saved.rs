//! What operators write, and what their hosts do to a node.

use crate::support::{Binary, Certificates, TestNode, eventually};
use p2p_proto::v1::MemberState;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_says_why_it_exits_at_any_log_level() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    for level in ["warning", "off", "p2p_node::gossip=debug", "chatty"] {
        let config = certificates
            .config("c1")
            .set("ssl_key_file", "missing.pem")
            .set("log_level", &format!("'{level}'"));
        let log = TestNode::run(&config).await.log;
        assert!(log.contains("missing.pem"), "{level}: {log}");
        assert_eq!(log.contains("taken for the name of a crate"), level == "chatty", "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_is_saved_long_before_the_autosave_interval() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let c1 =
        TestNode::start(Binary::Node, certificates.config("c1").set("state_autosave_interval", "1h")).await;
    let w1 = TestNode::start(Binary::Node, certificates.config("w1").seeds(&[&c1.address.to_string()])).await;
    certificates.observer(&c1).await.awaits_state("w1", MemberState::Alive).await;
    eventually("w1 on disk", async || {
        let saved = std::fs::read_to_string(c1.state_directory().join("gossip_state.json")).unwrap();
        if saved.contains(&w1.address.to_string()) { Ok(()) } else { Err(saved) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_creates_a_ca_says_so_and_can_keep_key_and_certificate_in_one_file() {
    let config = Certificates::new(&["c1:coordinator"]).config("c1");
    let files = [
        ("ssl_cert_file", "both"),
        ("ssl_key_file", "both"),
        ("ssl_ca_cert_file", "ca"),
        ("ssl_ca_key_file", "ca"),
    ];
    let config =
        files.into_iter().fold(config, |config, (key, name)| config.set(key, &format!("{name}.pem")));
    let mut node = TestNode::start(Binary::Node, config).await;
    node.logs("there was no CA, so this coordinator has created one").await;
    for name in ["both.pem", "ca.pem"] {
        let text = std::fs::read_to_string(node.file(name)).unwrap();
        assert!(text.contains("PRIVATE KEY") && text.contains("CERTIFICATE"), "{name}");
    }
}
