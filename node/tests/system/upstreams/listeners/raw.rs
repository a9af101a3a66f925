//! Which server a raw listener's connections reach, and what is reported if they reach no server.

use crate::{
    support::{Binary, Certificates, TestNode, eventually},
    upstreams::{calls::two_nodes, policy::apply},
};
use p2p_proto::v1::{ExamineRequest, RegisterServiceRequest, registry_service_client::RegistryServiceClient};
use p2p_testkit::reserve_address;
use rustix::process::Signal;
use std::{assert_matches, collections::BTreeSet, fs, net::SocketAddr};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

const POLICY: &str =
    "workloads: {app: {nodes: ['*']}}\naccess: [{methods: [db.*], allow: ['workload:app']}]\n";

/// An entry of `services` with these `keys`, whose server sends `tag`.
async fn service(keys: &str, tag: u8) -> String {
    let address = reserve_address();
    let server = TcpListener::bind(address).await.expect("a port");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = server.accept().await {
            stream.write_u8(tag).await.ok();
        }
    });
    format!("{{{keys}, upstream: 'tcp://{address}'}}")
}

/// The tags that twenty connections get; `None` for a reset.
async fn tags(listener: SocketAddr) -> Vec<Option<u8>> {
    let mut tags = BTreeSet::new();
    for _ in 0..20 {
        tags.insert(async { TcpStream::connect(listener).await?.read_u8().await }.await.ok());
    }
    Vec::from_iter(tags)
}

async fn listen(node: &mut TestNode, address: SocketAddr, keys: &str) {
    let listeners = format!("[{{listen: '{address}', {keys}}}]");
    node.reloads(|config| config.set("listeners", &listeners), "a listener is open").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hash_on_the_entry_node_keeps_its_connections_together() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let first = service("name: db.orders, instance: a", 1).await;
    let second = service("name: db.orders, instance: b", 2).await;
    let (mut c1, _w1) = two_nodes(&certificates, &format!("[{first}, {second}]")).await;
    let admin = certificates.client(&c1, "admin").await;
    let listener = reserve_address();
    listen(&mut c1, listener, "service: db.orders, workload: app").await;
    apply(&admin, POLICY).await;
    eventually("both take turns", async || {
        let reached = tags(listener).await;
        if reached == [Some(1), Some(2)] { Ok(()) } else { Err(format!("{reached:?}")) }
    })
    .await;
    apply(&admin, &format!("{POLICY}routes: [{{methods: [db.*], hash_on: p2p-entry-node}}]")).await;
    assert_matches!(tags(listener).await[..], [Some(_)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_that_takes_over_a_registered_port_is_never_dialled() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let services =
        format!("[{}, {}]", service("name: db.orders", 1).await, service("name: db.other", 2).await);
    let (mut c1, _w1) = two_nodes(&certificates, &services).await;
    let entry = reserve_address();
    c1.reloads(|config| config.set("register_remote_upstreams", "true"), "reload: done").await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider("db.orders/Connect", "w1").await;
    apply(&admin, POLICY).await;
    for host in ["127.0.0.1", "localhost", "[::ffff:127.0.0.1]"] {
        let listener = reserve_address();
        let request = RegisterServiceRequest {
            name: "db.orders".to_owned(),
            upstream: format!("tcp://{host}:{}", listener.port()),
            health: "none".to_owned(),
            ..RegisterServiceRequest::default()
        };
        RegistryServiceClient::new(admin.channel.clone()).register_service(request).await.unwrap();
        // A connection that came back to this listener would reach the other service.
        let listeners = format!(
            "[{{listen: '{entry}', service: db.orders, workload: app}}, {{listen: '{listener}', service: db.other, workload: app}}]"
        );
        c1.reloads(|config| config.set("listeners", &listeners), "reload: done").await;
        assert_eq!(tags(entry).await, [Some(1)], "{host}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_a_client_that_closed_before_its_user_was_known_is_not_lost_in_silence() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let (mut c1, _w1) = two_nodes(&certificates, &format!("[{}]", service("name: db.orders", 1).await)).await;
    certificates.client(&c1, "admin").await.awaits_provider("db.orders/Connect", "w1").await;
    let listener = reserve_address();
    listen(&mut c1, listener, "service: db.orders").await;
    c1.signal(Signal::STOP);
    let stat = format!("/proc/{}/stat", c1.process_id().unwrap());
    eventually("it is stopped", async || {
        let state = fs::read_to_string(&stat).unwrap();
        if state.contains(") T ") { Ok(()) } else { Err(state) }
    })
    .await;
    let mut client = TcpStream::connect(listener).await.unwrap();
    client.write_u8(1).await.unwrap();
    let addresses = format!(":{:04X} 0100007F:{:04X} ", client.local_addr().unwrap().port(), listener.port());
    drop(client);
    // A process that another test is just starting holds a copy of the socket until its exec.
    eventually("the socket has no inode", async || {
        let table = fs::read_to_string("/proc/net/tcp").unwrap();
        let socket = table.lines().find(|line| line.contains(&addresses)).unwrap_or_default();
        if socket.split_whitespace().nth(9) == Some("0") { Ok(()) } else { Err(socket.to_owned()) }
    })
    .await;
    c1.signal(Signal::CONT);
    c1.logs("its data was dropped; `p2pctl doctor` says what this host lacks").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_namespace_and_a_package_that_clash_share_no_connection_and_are_reported() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let seed = reserve_address();
    // Each publishes its service before it has met the other.
    let inside = format!("[{}]", service("name: orders, namespace: db", 1).await);
    let config = certificates.config("w1").seeds(&[&seed.to_string()]).set("services", &inside);
    let mut w1 = TestNode::start(Binary::Node, config).await;
    let outside = format!("[{}]", service("name: db.orders", 2).await);
    let config = certificates.config("c1").set("port", &seed.port().to_string()).set("services", &outside);
    w1.signal(Signal::STOP);
    let c1 = TestNode::start(Binary::Node, config).await;
    w1.signal(Signal::CONT);
    let admin = certificates.client(&w1, "admin").await;
    admin.awaits_provider("db.orders/Connect", "c1").await;
    let at_c1 = certificates.client(&c1, "admin").await;
    at_c1.awaits_state("w1", p2p_proto::v1::MemberState::Alive).await;
    apply(&at_c1, POLICY).await;
    for (keys, expected) in [("service: db.orders", Some(2)), ("service: orders, namespace: db", None)] {
        let listener = reserve_address();
        listen(&mut w1, listener, &format!("{keys}, workload: app")).await;
        assert_eq!(tags(listener).await, [expected], "{keys}");
    }
    let findings = format!("{:?}", admin.system().examine(ExamineRequest {}).await.unwrap());
    assert!(findings.contains("clashes with db.orders of c1"), "{findings}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_that_adds_a_clashing_service_takes_no_connections_and_is_reported() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let inside = format!("[{}]", service("name: orders, namespace: db", 1).await);
    let (mut c1, _w1) = two_nodes(&certificates, &inside).await;
    let admin = certificates.client(&c1, "admin").await;
    admin.awaits_provider("db.orders/Connect", "w1").await;
    apply(&admin, POLICY).await;
    let listener = reserve_address();
    listen(&mut c1, listener, "service: orders, namespace: db, workload: app").await;
    let outside = format!("[{}]", service("name: db.orders", 2).await);
    let refusal = "w1 provides db.orders in the namespace db";
    c1.reloads(|config| config.set("services", &outside), refusal).await;
    assert_eq!(tags(listener).await, [Some(1)]);
    let findings = format!("{:?}", admin.system().examine(ExamineRequest {}).await.unwrap());
    assert!(findings.contains(refusal), "{findings}");
}
