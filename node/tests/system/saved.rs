//! What operators write, and what their hosts do to a node.

use crate::support::{Binary, Certificates, TestNode, eventually};
use p2p_proto::v1::MemberState;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_prints_its_exit_reason_at_any_log_level() {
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
async fn a_coordinator_logs_that_it_creates_a_ca_and_can_store_key_and_certificate_in_one_file() {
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

#[tokio::test(flavor = "multi_thread")]
async fn a_file_shared_by_the_node_and_its_ca_is_never_replaced() {
    use p2p_identity::{IdentityFiles, renewed::RenewalKey};
    let certificates = Certificates::new(&["c1:coordinator"]);
    let both = certificates.path("both.pem");
    std::fs::write(&both, certificates.read("c1_cert.pem") + &certificates.read("ca_cert.pem")).unwrap();
    let name = both.display().to_string();
    let config = certificates.config("c1").set("ssl_cert_file", &name).set("ssl_ca_cert_file", &name);
    let log = TestNode::run(&config).await.log;
    assert!(log.contains("ssl_cert_file and ssl_ca_cert_file both name it"), "{log}");
    let [cert, key, ca_cert] =
        ["c1_cert.pem", "ca_key.pem", "ca_cert.pem"].map(|name| certificates.path(name));
    let files = IdentityFiles { cert, ca_key: key.clone(), key, ca_cert };
    let error = RenewalKey::prepare(&files, &"c1".parse().unwrap()).unwrap_err();
    assert!(error.to_string().contains("ssl_key_file and ssl_ca_key_file both name it"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_original_serves_again_soon_after_its_clone_stops() {
    let certificates = Certificates::new(&["c1:coordinator", "g1:worker"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let config = || certificates.config("g1").seeds(&[&c1.address.to_string()]);
    let admin = certificates.client(&c1, "admin").await;
    let mut first = TestNode::start(Binary::Greeter, config()).await;
    admin.awaits_provider("demo.v1.Greeter/SayHello", "g1").await;
    let mut second = first.start_duplicate(Binary::Greeter, config()).await;
    first.logs("another live node holds this node's id").await;
    let address = async || {
        let members = admin.members().await.unwrap();
        members.into_iter().find(|member| member.node_id == "g1").unwrap().addresses.remove(0)
    };
    // The process that is ahead stops. Otherwise the other process would stay silent for a minute, longer than any test waits.
    if address().await == first.address.to_string() {
        std::mem::swap(&mut first, &mut second);
    }
    second.signal(rustix::process::Signal::KILL);
    eventually("the other one's address", async || {
        let address = address().await;
        if address == first.address.to_string() { Ok(()) } else { Err(address) }
    })
    .await;
    eventually("a call", async || admin.hello("you").await.map(drop).map_err(|status| status.to_string()))
        .await;
}
