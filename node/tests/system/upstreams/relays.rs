//! Calls to and from nodes that cannot be dialled.

use super::{
    calls::{ADMIN, HELLO, greets_in_every_kind, greets_in_every_kind_as, service},
    process::{Kind, Process},
};
use crate::support::{Binary, Certificates, Client, NAMELESS, NodeConfig, TestNode, eventually, sample};
use greeter_proto::RepeatRequest;
use p2p_proto::v1::{
    CreateJoinTokenRequest, EvictRequest, GetStatsRequest, MemberState, TunnelData,
    cluster_service_client::ClusterServiceClient, insight_service_client::InsightServiceClient,
    relay_service_client::RelayServiceClient,
};
use rustix::process::Signal;
use tonic::{Code, Request};

const NODES: [&str; 5] = ["c1:coordinator", "r1:worker", "r2:worker", "far:worker", "near:worker"];

async fn member(certificates: &Certificates, name: &str, seed: &TestNode, keys: &[(&str, &str)]) -> TestNode {
    let config = certificates.config(name).open_to_authenticated().seeds(&[&seed.address.to_string()]);
    let config = keys.iter().fold(config, |config: NodeConfig, (key, value)| config.set(key, value));
    TestNode::start(Binary::Node, config).await
}

async fn awaits_relays(client: &Client, node: &str, relays: &[&str]) {
    eventually("its relays", async || {
        let members = client.members().await.map_err(|status| status.to_string())?;
        let listed = members.iter().find(|member| member.node_id == node).ok_or("unknown")?;
        if listed.outbound_only && listed.via == relays { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await;
}

async fn awaits_greeting(client: &Client) {
    eventually("a greeting", async || {
        client.hello("you").await.map(drop).map_err(|status| status.to_string())
    })
    .await;
}

async fn awaits_advice(client: &Client, problem: &str, fix: &str) {
    eventually("the advice", async || {
        let stats =
            InsightServiceClient::new(client.channel.clone()).get_stats(GetStatsRequest::default()).await;
        let findings = stats.map_err(|status| status.to_string())?.into_inner().findings;
        let given =
            findings.iter().any(|finding| finding.what.contains(problem) && finding.fix.contains(fix));
        if given { Ok(()) } else { Err(format!("{findings:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outbound_only_nodes_call_each_other_and_outlive_a_relay() {
    let (process, certificates) =
        (Process::start("process", Kind::default()).await, Certificates::new(&NODES));
    let c1 = TestNode::start(Binary::Node, certificates.config("c1").set("relay_enabled", "false")).await;
    let r1 = member(&certificates, "r1", &c1, &[]).await;
    let services = service(&process, "");
    let far = member(&certificates, "far", &c1, &[("outbound_only", "true"), ("services", &services)]).await;
    let near = member(&certificates, "near", &c1, &[("outbound_only", "true")]).await;
    for (node, caller) in [(&c1, ADMIN), (&r1, NAMELESS), (&near, NAMELESS)] {
        let client = certificates.client(node, "admin").await;
        awaits_relays(&client, "far", &["r1"]).await;
        client.awaits_provider(HELLO, "far").await;
        greets_in_every_kind_as(&client, "process", caller).await;
    }
    let (admin, at_near) =
        (certificates.client(&c1, "admin").await, certificates.client(&near, "admin").await);
    assert_eq!(sample(&admin.metrics().await, "p2p_relay_bytes_total"), Some(0.0));
    assert!(sample(&at_near.metrics().await, "p2p_peer_connections_relayed{via=\"r1\"}") >= Some(1.0));

    let get = async |client: &Client, path| client.http(true).get(client.url(path)).send().await.unwrap();
    let targets: serde_json::Value = get(&admin, "/prometheus/targets").await.json().await.unwrap();
    let target =
        targets.as_array().unwrap().iter().find(|target| target["labels"]["__param_node"] == "far").unwrap();
    assert_eq!(target["targets"][0], r1.address.to_string());
    let metrics = get(&admin, "/metrics?node=far").await.text().await.unwrap();
    assert_eq!(sample(&metrics, "p2p_relays"), Some(1.0));
    assert_eq!(get(&certificates.anonymous(&c1).await, "/metrics?node=far").await.status(), 401);

    let _r2 = member(&certificates, "r2", &c1, &[]).await;
    awaits_relays(&at_near, "far", &["r1", "r2"]).await;
    r1.signal(Signal::KILL);
    awaits_relays(&at_near, "far", &["r2"]).await;
    awaits_greeting(&at_near).await;
    greets_in_every_kind_as(&at_near, "process", NAMELESS).await;
    for log in [c1.log(), near.log()] {
        assert!(
            !log.lines().any(|line| line.contains("member=far") && line.contains("to=\"down\"")),
            "{log}"
        );
    }
    far.signal(Signal::KILL);
    admin.awaits_state("far", MemberState::Down).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_joins_only_members_and_an_eviction_closes_their_tunnels() {
    let (process, certificates) =
        (Process::start("process", Kind::default()).await, Certificates::new(&NODES));
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let services = service(&process, "");
    let _far = member(&certificates, "far", &c1, &[("outbound_only", "true"), ("services", &services)]).await;
    let near = member(&certificates, "near", &c1, &[("outbound_only", "true")]).await;
    let (admin, at_near) =
        (certificates.client(&c1, "admin").await, certificates.client(&near, "admin").await);
    awaits_relays(&at_near, "far", &["c1"]).await;

    let tunnel = async |who, header: &'static str, value: &str| {
        let mut request = Request::new(tokio_stream::pending::<TunnelData>());
        request.metadata_mut().insert(header, value.parse().unwrap());
        let channel = certificates.client(&c1, who).await.channel;
        RelayServiceClient::new(channel).tunnel(request).await.map(drop).map_err(|status| status.code())
    };
    assert_eq!(
        tunnel("near", "p2p-tunnel-to", &process.address.to_string()).await,
        Err(Code::InvalidArgument)
    );
    assert_eq!(tunnel("near", "p2p-tunnel-to", "127.0.0.1").await, Err(Code::NotFound));
    assert_eq!(tunnel("near", "p2p-tunnel-id", "1").await, Err(Code::NotFound));
    assert_eq!(tunnel("r1", "p2p-tunnel-to", "far").await, Err(Code::NotFound), "it has not joined");
    assert_eq!(tunnel("admin", "p2p-tunnel-to", "far").await, Err(Code::PermissionDenied));

    // A tunnel that nobody reads holds up no other.
    awaits_greeting(&at_near).await;
    let flood = RepeatRequest { name: "x".repeat(500), count: 1000, pause_ms: 0 };
    let _unread = at_near.greeter().repeat(flood).await.unwrap();
    near.signal(Signal::STOP);
    greets_in_every_kind(&admin, "process").await;
    near.signal(Signal::CONT);
    admin.awaits_sample("p2p_relay_tunnels", 1.0).await;
    let evict = EvictRequest { node_id: "near".to_owned(), ..EvictRequest::default() };
    ClusterServiceClient::new(admin.channel.clone()).evict(evict).await.unwrap();
    eventually("no tunnels", async || match sample(&admin.metrics().await, "p2p_relay_tunnels") {
        Some(0.0) => Ok(()),
        open => Err(format!("{open:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_nobody_can_dial_reports_degraded() {
    let certificates = Certificates::new(&NODES);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let nowhere = format!("['{}']", p2p_testkit::reserve_address());
    let far = member(&certificates, "far", &c1, &[("advertise_addresses", &nowhere)]).await;
    let client = certificates.client(&far, "admin").await;
    client.awaits_sample("p2p_undialable", 1.0).await;
    let health = client.http(true).get(client.url("/health")).send().await.unwrap().text().await.unwrap();
    assert!(health.contains("degraded") && health.contains("outbound_only"), "{health}");
    awaits_advice(&client, "other nodes cannot connect", "open the port").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_relay_names_the_setting_that_gives_it_one() {
    let certificates = Certificates::new(&NODES);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1").set("relay_enabled", "false")).await;
    let far = member(&certificates, "far", &c1, &[("outbound_only", "true")]).await;
    let client = certificates.client(&far, "admin").await;
    awaits_advice(&client, "connected to no relay", "`p2pctl config set relay_enabled true`").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outbound_only_node_joins_by_token_and_renews_its_certificate() {
    let certificates = Certificates::new(&NODES);
    let c1 =
        TestNode::start(Binary::Node, certificates.config("c1").set("enrolled_certificate_ttl", "10s")).await;
    let (admin, token) = (certificates.client(&c1, "admin").await, certificates.path("token"));
    let request = CreateJoinTokenRequest { node_id: "new".to_owned(), ..Default::default() };
    std::fs::write(&token, admin.join_token(request).await.unwrap()).unwrap();
    let _new =
        TestNode::start(Binary::Node, NodeConfig::joining("new", &token).set("outbound_only", "true")).await;
    awaits_relays(&admin, "new", &["c1"]).await;
    let expiry = async || {
        let members = admin.members().await.unwrap();
        members.into_iter().find(|member| member.node_id == "new").unwrap().cert_expires_at
    };
    let first = expiry().await;
    eventually("a renewal and a call", async || {
        Some(expiry().await).filter(|now| *now != first).ok_or("the first certificate")?;
        let called = admin.call("p2p.v1.SystemService/Echo", "new", "{}").await;
        called.map(drop).map_err(|status| status.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_opens_tunnel_after_tunnel_loses_its_oldest() {
    let certificates = Certificates::new(&NODES);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let keys = [("outbound_only", "true"), ("tls_handshake_timeout", "10m")];
    let _far = member(&certificates, "far", &c1, &keys).await;
    let _r1 = member(&certificates, "r1", &c1, &[("relay_enabled", "false")]).await;
    let client = certificates.client(&c1, "r1").await;
    awaits_relays(&client, "far", &["c1"]).await;
    client.awaits_state("r1", MemberState::Alive).await;
    let mut tunnels = Vec::new();
    for _ in 0..72 {
        let mut request = Request::new(tokio_stream::pending::<TunnelData>());
        request.metadata_mut().insert("p2p-tunnel-to", "far".parse().unwrap());
        tunnels.push(
            RelayServiceClient::new(client.channel.clone()).tunnel(request).await.unwrap().into_inner(),
        );
    }
    for oldest in &mut tunnels[..8] {
        assert!(!matches!(oldest.message().await, Ok(Some(_))));
    }
    assert!(futures_util::FutureExt::now_or_never(tunnels[71].message()).is_none(), "the newest is open");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_move_to_a_relay_that_appears_in_their_zone() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&NODES);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1").set("zone", "west")).await;
    let _r1 = member(&certificates, "r1", &c1, &[("zone", "west")]).await;
    let services = service(&process, "");
    let keys = [("zone", "east"), ("outbound_only", "true"), ("services", &services)];
    let _far = member(&certificates, "far", &c1, &keys).await;
    let near = member(&certificates, "near", &c1, &keys[..2]).await;
    let client = certificates.client(&near, "admin").await;
    awaits_relays(&client, "far", &["c1", "r1"]).await;
    awaits_greeting(&client).await;

    let _r2 = member(&certificates, "r2", &c1, &keys[..1]).await;
    awaits_relays(&client, "far", &["c1", "r1", "r2"]).await;
    eventually("a connection through the zone's relay", async || {
        client.hello("you").await.expect("the move fails no call");
        let relayed = sample(&client.metrics().await, "p2p_peer_connections_relayed{via=\"r2\"}");
        relayed.map(drop).ok_or_else(|| "none".to_owned())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_reached_past_addresses_that_refuse_stall_or_lead_to_another_node() {
    let process = Process::start("process", Kind::default()).await;
    let certificates = Certificates::new(&NODES);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1").set("relay_enabled", "false")).await;
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let stalling = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = format!(
        "['{}', '{}', '{}', 127.0.0.1]",
        refusing.local_addr().unwrap(),
        stalling.local_addr().unwrap(),
        c1.address
    );
    let services = service(&process, "");
    let _r1 =
        member(&certificates, "r1", &c1, &[("advertise_addresses", &addresses), ("services", &services)])
            .await;
    let near = member(&certificates, "near", &c1, &[("outbound_only", "true")]).await;
    let client = certificates.client(&near, "admin").await;
    awaits_relays(&client, "near", &["r1"]).await;
    awaits_greeting(&client).await;
    greets_in_every_kind_as(&client, "process", NAMELESS).await;
}
