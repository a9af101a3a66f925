//! Certificates with a lifetime of seconds: renewed, recovered and replaced during calls.

use crate::support::{
    Binary, Certificates, Client, Cluster, TestNode, eventually,
    greeter::{HelloReply, HelloRequest, RepeatRequest},
    in_days, sample,
};
use p2p_identity::{UnixTime, Validity};
use p2p_proto::v1::MemberState;
use rustix::process::Signal;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// The lifetime of the certificates in these tests.
const LIFE: Duration = Duration::from_secs(12);
/// The time that calls of an expired certificate have to finish, and a margin.
const LAST_CALLS: Duration = Duration::from_secs(10);

/// A greeting every 20 ms, endlessly.
fn endless() -> RepeatRequest {
    RepeatRequest { name: "you".to_owned(), count: u32::MAX, pause_ms: 20 }
}

async fn next(replies: &mut Streaming<HelloReply>) {
    let reply = tokio::time::timeout(LAST_CALLS, replies.message()).await.expect("in time");
    assert!(reply.expect("the stream holds").is_some(), "the stream goes on");
}

pub(super) fn short_lived(certificates: &Certificates, node: &str) {
    let spiffe = format!("spiffe://test/worker/{node}");
    certificates.issue(node, &spiffe, Validity::lasting(UnixTime::now(), LIFE));
}

/// Starts the coordinator `c1`, which issues certificates with a lifetime of [`LIFE`].
pub(super) async fn coordinator(certificates: &Certificates) -> TestNode {
    let config = certificates.config("c1").set("enrolled_certificate_ttl", "12s");
    TestNode::start(Binary::Node, config).await
}

async fn expiry(observer: &Client, node: &str) -> i64 {
    let members = observer.members().await.expect("a list");
    let listed = members.iter().find(|member| member.node_id == node).expect("a member");
    listed.cert_expires_at.as_ref().expect("a time").seconds
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_renew_by_themselves_and_no_call_notices() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = coordinator(&certificates).await;
    for node in ["w1", "g1"] {
        short_lived(&certificates, node);
    }
    let seeds = c1.address.to_string();
    let w1 = TestNode::start(Binary::Node, certificates.config("w1").seeds(&[&seeds])).await;
    let g1 =
        TestNode::start(Binary::Greeter, certificates.config("g1").open_to_authenticated().seeds(&[&seeds]))
            .await;
    let client = certificates.client(&w1, "admin").await;
    client.awaits_provider("demo.v1.Greeter/SayHello", "g1").await;
    let observer = certificates.observer(&c1).await;
    for node in ["w1", "g1"] {
        observer.awaits_state(node, MemberState::Alive).await;
    }

    let (since, first_end) = (Instant::now(), expiry(&observer, "w1").await);
    let mut replies = client.greeter().repeat(endless()).await.expect("open").into_inner();
    // Longer than the certificates with which the stream was opened are valid, plus the grace period.
    let long_enough = LIFE + LAST_CALLS + Duration::from_secs(4);
    while since.elapsed() < long_enough {
        for _ in 0..10 {
            next(&mut replies).await;
        }
        client.hello("you").await.expect("new calls find their way, too");
    }
    for (node, name) in [(&w1, "w1"), (&g1, "g1")] {
        let renewed_until = expiry(&observer, name).await;
        assert!(renewed_until >= first_end + 12, "{name} has renewed at least twice:\n{}", node.log());
        let metrics = certificates.client(node, "admin").await.metrics().await;
        let renewals = sample(&metrics, "p2p_certificate_renewals_total{result=\"ok\"}");
        assert!(renewals >= Some(2.0), "{name}: {renewals:?}");
        for result in ["recovered", "unreachable", "refused", "invalid", "files", "ca"] {
            let name = format!("p2p_certificate_renewals_total{{result=\"{result}\"}}");
            assert_eq!(sample(&metrics, &name), Some(0.0), "{}", node.log());
        }
        let time = |name| sample(&metrics, name).expect("a sample");
        assert!(time("p2p_ca_certificate_expiry_timestamp_seconds") > UnixTime::now().as_secs() as f64);
        let end = time("p2p_certificate_expiry_timestamp_seconds");
        let spare = end - time("p2p_certificate_renewal_timestamp_seconds");
        assert!(spare > 0.0 && spare < LIFE.as_secs_f64() / 2.0, "{spare} s between renewal and end");
        observer.awaits_state(name, MemberState::Alive).await;
    }
    let suspected = sample(&observer.metrics().await, "p2p_member_transitions_total{state=\"down\"}");
    assert_eq!(suspected, Some(0.0), "nobody was declared down:\n{}", c1.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_found_no_coordinator_in_time_recovers_while_it_runs() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let mut c1 = coordinator(&certificates).await;
    c1.config = c1.config.set("port", &c1.address.port().to_string());
    short_lived(&certificates, "w1");
    let seeds = c1.address.to_string();
    let w1 = TestNode::start(Binary::Node, certificates.config("w1").seeds(&[&seeds])).await;
    let observer = certificates.observer(&c1).await;
    observer.awaits_state("w1", MemberState::Alive).await;
    let client = certificates.client(&w1, "admin").await;
    c1.signal(Signal::KILL);
    c1.ends().await;
    let expired = UnixTime::now().as_secs() + LIFE.as_secs();
    eventually("the certificate to expire", async || {
        if UnixTime::now().as_secs() > expired { Ok(()) } else { Err("it is in time".to_owned()) }
    })
    .await;
    let c1 = c1.start_again(Binary::Node).await;
    client.awaits_sample("p2p_certificate_renewals_total{result=\"recovered\"}", 1.0).await;
    let metrics = client.metrics().await;
    assert!(sample(&metrics, "p2p_certificate_renewals_total{result=\"unreachable\"}") >= Some(1.0));
    let issued = certificates.observer(&c1).await.metrics().await;
    assert_eq!(sample(&issued, "p2p_enrolments_total{result=\"recovered\"}"), Some(1.0), "{}", w1.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_with_an_expired_certificate_issues_itself_another_at_start() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let validity = Validity { not_before: in_days(-2), not_after: in_days(-1) };
    certificates.issue("c1", "spiffe://test/coordinator/c1", validity);
    let mut c1 = coordinator(&certificates).await;
    c1.logs("recovered; a new certificate and key are written").await;
    certificates.anonymous(&c1).await;
    // Later it renews this one without help, too.
    c1.logs("certificate renewed; open connections stay").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_expires_during_the_start_is_replaced() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    // Its first check delays the node's first publication by a second.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let upstream = silent.local_addr().expect("an address");
    let services = format!("[{{name: api, protocol: http, upstream: 'http://{upstream}', health_url: /}}]");
    let start_in_last_second = async |role: &str, node: &str, seeds: &[&str]| {
        let not_after = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + 1));
        let validity = Validity { not_before: in_days(-1), not_after };
        certificates.issue(node, &format!("spiffe://test/{role}/{node}"), validity);
        while UnixTime::now() < not_after {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        TestNode::start(Binary::Node, certificates.config(node).set("services", &services).seeds(seeds)).await
    };
    let c1 = start_in_last_second("coordinator", "c1", &[]).await;
    let w1 = start_in_last_second("worker", "w1", &[&c1.address.to_string()]).await;
    for (node, peer) in [(&c1, "w1"), (&w1, "c1")] {
        certificates.observer(node).await.awaits_state(peer, MemberState::Alive).await;
        assert!(!node.log().contains("could not be published"), "{}", node.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_certificate_does_not_keep_a_connection_for_ever() {
    let certificates = Certificates::new(&["g1:worker"]);
    let g1 = TestNode::start(Binary::Greeter, certificates.config("g1")).await;
    let life = Duration::from_secs(2);
    certificates.issue("guest", "spiffe://test/admin/guest", Validity::lasting(UnixTime::now(), life));
    let guest = certificates.client(&g1, "guest").await;
    let since = Instant::now();
    let mut replies = guest.greeter().repeat(endless()).await.expect("open").into_inner();
    while let Ok(Some(_)) = replies.message().await {
        assert!(since.elapsed() < life + 2 * LAST_CALLS, "it goes on");
    }
    assert!(since.elapsed() > LAST_CALLS, "calls in flight get some time: {:?}", since.elapsed());
    guest.hello("again").await.expect_err("the certificate has expired");
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_files_are_taken_up_without_a_signal_and_streams_stay() {
    let certificates = Certificates::new(&["g1:worker"]);
    let mut g1 = TestNode::start(Binary::Greeter, certificates.config("g1")).await;
    let client = certificates.client(&g1, "admin").await;
    let (sender, receiver) = mpsc::channel(1);
    let mut replies = client.greeter().chat(ReceiverStream::new(receiver)).await.expect("open").into_inner();

    let key = certificates.read("g1_key.pem");
    let week = Validity { not_before: in_days(-1), not_after: in_days(7) };
    certificates.issue("g1", "spiffe://test/worker/g1", week);
    let new_key = certificates.read("g1_key.pem");
    std::fs::write(certificates.path("g1_key.pem"), key).expect("written");
    g1.logs("files have changed but cannot be used").await;
    std::fs::write(certificates.path("g1_key.pem"), new_key).expect("written");
    g1.logs("new certificates in force: their files have changed").await;
    assert_eq!(g1.log().matches("files have changed but cannot be used").count(), 1, "{}", g1.log());

    sender.send(HelloRequest { name: "still there".to_owned() }).await.expect("sent");
    let reply = replies.message().await.expect("no error").expect("a reply");
    assert_eq!(reply.message, "Hello, still there!");
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_but_a_worker_itself_renews_its_certificate() {
    use p2p_proto::v1::{RenewRequest, enrollment_service_client::EnrollmentServiceClient};
    let cluster = Cluster::start().await;
    let request = || RenewRequest { csr: vec![1].into() };
    for (client, expected) in [
        (cluster.certificates.anonymous(&cluster.c1).await, "needs a client certificate"),
        (cluster.admin(&cluster.c1).await, "it requires a node's certificate"),
        (cluster.certificates.client(&cluster.c1, "c1").await, "is not DER-encoded PKCS #10"),
    ] {
        let status =
            EnrollmentServiceClient::new(client.channel).renew(request()).await.expect_err("refused");
        assert!(status.message().contains(expected), "{status}");
    }
}
