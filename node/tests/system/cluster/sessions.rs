//! Connections between nodes last as long as both ends prove valid certificates.

use super::renewal::{coordinator, short_lived};
use crate::support::{Binary, Certificates, Chat, Client, TestNode, eventually, in_days, sample};
use p2p_auth::{
    revocation::LiveConnections,
    session::{ProofError, Session, Side},
};
use p2p_identity::{
    ExpectedIdentity, IdentityFiles, IdentityStore, NodeIdentity, TrustError, UnixTime, Validity,
};
use p2p_proto::v1::{EvictRequest, cluster_service_client::ClusterServiceClient};
use rustix::process::Signal;
use std::{assert_matches, sync::Arc};

const RENEWALS: &str = "p2p_certificate_renewals_total{result=\"ok\"}";

/// The entry node `w1` and the provider `g1`. They and their relay `c1` have certificates that last for seconds.
struct Renewing {
    certificates: Certificates,
    c1: TestNode,
    w1: TestNode,
    g1: TestNode,
    client: Client,
}

impl Renewing {
    async fn start(outbound_only: &str) -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "late:worker"]);
        let expired = Validity { not_before: in_days(-2), not_after: in_days(-1) };
        certificates.issue("c1", "spiffe://test/coordinator/c1", expired);
        let c1 = coordinator(&certificates).await;
        let start = async |binary, name| {
            short_lived(&certificates, name);
            let config = certificates.config(name).open_to_authenticated().seeds(&[&c1.address.to_string()]);
            TestNode::start(binary, config.set("outbound_only", outbound_only)).await
        };
        let w1 = start(Binary::Node, "w1").await;
        let g1 = start(Binary::Greeter, "g1").await;
        let client = served_at(&certificates, &w1).await;
        Self { certificates, c1, w1, g1, client }
    }

    /// Opens a stream after each of several renewals, as a growing pool does, and checks that they need no new connections.
    async fn streams_across_renewals(&self) -> Vec<Chat> {
        let observer = self.certificates.observer(&self.w1).await;
        let mut chats = vec![Chat::open(&self.client).await];
        let mut dials = Vec::new();
        for renewals in 1..=4 {
            observer.awaits_sample(RENEWALS, renewals.into()).await;
            chats.push(Chat::open(&self.client).await);
            self.client.hello("you").await.expect("a greeting");
            for chat in &mut chats {
                assert!(chat.responds().await, "after {renewals} renewals:\n{}", self.w1.log());
            }
            dials.push(
                sample(&observer.metrics().await, "p2p_peer_dials_total{result=\"ok\"}").expect("a sample"),
            );
        }
        assert_eq!(dials[1], dials[3], "{dials:?}");
        chats
    }
}

/// A client of `node`, once that reaches the provider.
async fn served_at(certificates: &Certificates, node: &TestNode) -> Client {
    let client = certificates.client(node, "admin").await;
    client.awaits_provider("demo.v1.Greeter/SayHello", "g1").await;
    eventually("a greeting", async || {
        client.hello("you").await.map(drop).map_err(|status| status.to_string())
    })
    .await;
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_outlive_renewals_until_a_certificate_expires() {
    let cluster = Renewing::start("false").await;
    let chats = cluster.streams_across_renewals().await;
    cluster.c1.signal(Signal::KILL);
    for chat in chats {
        chat.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relayed_streams_outlive_renewals_until_an_eviction_and_new_tunnels_arrive() {
    let cluster = Renewing::start("true").await;
    let chats = cluster.streams_across_renewals().await;
    let config = cluster.certificates.config("late").seeds(&[&cluster.c1.address.to_string()]);
    let late = TestNode::start(Binary::Node, config.set("outbound_only", "true")).await;
    Chat::open(&served_at(&cluster.certificates, &late).await).await;
    assert!(!cluster.g1.log().contains("relay lost"), "{}", cluster.g1.log());

    let admin = cluster.certificates.client(&cluster.c1, "admin").await;
    let evict = EvictRequest { node_id: "g1".to_owned(), ..EvictRequest::default() };
    ClusterServiceClient::new(admin.channel).evict(evict).await.expect("evicted");
    for chat in chats {
        chat.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_an_old_key_loses_its_streams_although_the_node_renews() {
    let cluster = Renewing::start("false").await;
    cluster.certificates.observer(&cluster.w1).await.awaits_sample(RENEWALS, 1.0).await;
    let mut own = Chat::open(&cluster.client).await;
    let copy = cluster.certificates.client(&cluster.g1, "w1").await;
    Chat::open(&copy).await.ends().await;
    copy.hello("again").await.expect_err("the certificate has expired");
    assert!(own.responds().await);
}

fn identity(certificates: &Certificates, name: &str) -> Arc<NodeIdentity> {
    let files = IdentityFiles {
        cert: certificates.path(&format!("{name}_cert.pem")),
        key: certificates.path(&format!("{name}_key.pem")),
        ca_cert: certificates.path("ca_cert.pem"),
        ca_key: certificates.path("ca_key.pem"),
    };
    let expected = ExpectedIdentity {
        node_id: name.parse().expect("an id"),
        cluster_id: None,
        coordinator: false,
        may_be_standalone: false,
    };
    IdentityStore::load(files, expected, UnixTime::now()).expect("an identity").current()
}

#[test]
fn a_proof_counts_only_for_its_session_side_and_holder() {
    let certificates = Certificates::new(&["a:worker", "b:worker"]);
    let old = identity(&certificates, "a");
    certificates.issue(
        "a",
        "spiffe://test/worker/a",
        Validity { not_before: in_days(-1), not_after: in_days(60) },
    );
    let renewed = identity(&certificates, "a");
    let own = identity(&certificates, "b");
    let session = |side, binding| {
        let live = LiveConnections::default().register_holder(old.certificate());
        Session::new(side, [binding; 32], Arc::new(old.certificate().clone()), old.chain_der().to_vec(), live)
    };
    let server = session(Side::Server, 1);
    let client = session(Side::Client, 1);
    let accept = |proof, days| server.accept(&proof, &own, in_days(days));

    let mut by_old_key = client.prove(&renewed);
    by_old_key.signature = client.prove(&old).signature;
    for proof in [by_old_key, session(Side::Client, 2).prove(&renewed), server.prove(&renewed)] {
        assert_matches!(accept(proof, 0), Err(ProofError::Untrusted(TrustError::Signature(_))));
    }
    let foreign = identity(&Certificates::new(&["a:worker"]), "a");
    assert_matches!(
        accept(client.prove(&foreign), 0),
        Err(ProofError::Untrusted(TrustError::OtherCa { .. }))
    );
    assert_matches!(accept(client.prove(&renewed), 61), Err(ProofError::Untrusted(TrustError::Expired(_))));
    assert_matches!(accept(client.prove(&own), 0), Err(ProofError::OtherHolder(_)));
    assert_eq!(server.certificate().not_after, old.not_after());

    accept(client.prove(&renewed), 0).expect("accepted");
    assert_eq!(server.certificate().not_after, renewed.not_after());
}
