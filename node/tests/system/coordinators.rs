//! Clusters with several coordinators, as real processes over real TLS.

use crate::support::{Binary, Certificates, Client, NodeConfig, TestNode, eventually};
use p2p_identity::{JoinToken, UnixTime, Validity, verify};
use p2p_proto::v1::{
    ControlServiceRequest, CreateJoinTokenRequest, EvictRequest, MemberState, ReadmitRequest,
    ReissueCaRequest, RenewRequest, TapRequest, cluster_service_client::ClusterServiceClient,
    enrollment_service_client::EnrollmentServiceClient, insight_service_client::InsightServiceClient,
    registry_service_client::RegistryServiceClient,
};
use rcgen::{CertificateParams, KeyPair};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use std::fs;
use tonic::Code;

fn for_a_coordinator() -> CreateJoinTokenRequest {
    named("c3", "coordinator")
}

fn named(name: &str, role: &str) -> CreateJoinTokenRequest {
    CreateJoinTokenRequest { role: role.to_owned(), node_id: name.to_owned(), ..Default::default() }
}

/// Starts a node that joins with a token from `admin`'s coordinator.
async fn join(certificates: &Certificates, admin: &Client, name: &str, role: &str) -> TestNode {
    join_with(certificates, admin, name, named(name, role)).await
}

async fn join_with(
    certificates: &Certificates,
    admin: &Client,
    name: &str,
    request: CreateJoinTokenRequest,
) -> TestNode {
    let file = certificates.path(&format!("{name}.token"));
    fs::write(&file, admin.join_token(request).await.expect("a token")).expect("written");
    TestNode::start(Binary::Node, NodeConfig::joining(name, &file)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_coordinator_joins_and_both_enrol_workers() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let first = certificates.client(&c1, "admin").await;
    let c2 = join(&certificates, &first, "c2", "coordinator").await;
    let second = certificates.client(&c2, "admin").await;
    second.awaits_state("c1", MemberState::Alive).await;
    let now = UnixTime::now().as_secs() as f64;
    second.awaits_sample("p2p_coordinator_ca_certificate_expiry_timestamp_seconds", now).await;

    let refused = second.join_token(for_a_coordinator()).await.expect_err("refused");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(
        refused.message().contains("c2 cannot add coordinators: this is coordinator c2's own CA"),
        "{refused}"
    );

    let w1 = join(&certificates, &first, "w1", "worker").await;
    let w2 = join(&certificates, &second, "w2", "worker").await;
    for node in [&c1, &c2, &w1, &w2] {
        let client = certificates.client(node, "admin").await;
        for member in ["c1", "c2", "w1", "w2"] {
            client.awaits_state(member, MemberState::Alive).await;
        }
    }

    // Certificates that c2 issued come with the certificate of its CA, and verify against the root alone.
    let chain = fs::read_to_string(w2.file("node_cert.pem")).expect("a chain");
    assert_eq!(chain.matches("BEGIN CERTIFICATE").count(), 2);
    let root = certificates.read("ca_cert.pem");
    let leaf = verify(root.as_bytes(), chain.as_bytes(), None, UnixTime::now()).expect("trusted");
    assert_eq!(leaf.spiffe.to_string(), "spiffe://test/worker/w2");
    let trusted = fs::read_to_string(w2.file("ca_cert.pem")).expect("roots");
    assert_eq!(trusted, fs::read_to_string(w1.file("ca_cert.pem")).expect("roots"), "both trust the root");
    let pins = async |admin: &Client| {
        let text = admin.join_token(named("w9", "worker")).await.expect("a token");
        text.parse::<JoinToken>().expect("a token").pins
    };
    assert_eq!(pins(&first).await, pins(&second).await);
    assert!(c2.file("ca_issuer_cert.pem").exists() && c2.file("ca_key.pem").exists());

    // It starts again without seeds or token: it remembers where it joined, and keeps its CA.
    c2.signal(rustix::process::Signal::TERM);
    first.awaits_state("c2", MemberState::Left).await;
    let c2 = c2.start_again(Binary::Node).await;
    first.awaits_state("c2", MemberState::Alive).await;
    let second = certificates.client(&c2, "admin").await;
    let w3 = join(&certificates, &second, "w3", "worker").await;
    certificates.client(&w3, "admin").await.awaits_state("w1", MemberState::Alive).await;

    // Evicting it also bans the nodes that it let in.
    for member in ["w2", "w3"] {
        first.awaits_state(member, MemberState::Alive).await;
    }
    let request = EvictRequest { node_id: "c2".to_owned(), unknown_too: false };
    let receipt = ClusterServiceClient::new(first.channel.clone()).evict(request).await.expect("evicted");
    let receipt = receipt.into_inner();
    assert_eq!(receipt.banned_with, ["w2", "w3"]);
    assert!(!receipt.may_hold_root);
    assert_eq!((receipt.enforced, receipt.nodes), (2, 2), "c1 and w1: {:?}", receipt.missing);
    let anonymous = certificates.client(&w1, "admin").await;
    anonymous.awaits_state("w2", MemberState::Down).await;
    let token = first.join_token(CreateJoinTokenRequest { replace: true, ..named("w2", "worker") });
    assert!(token.await.is_ok(), "w2 can be taken in again");

    // They know of it, although nobody gossips with them, and return if it is undone.
    let banned = certificates.client(&w2, "admin").await;
    eventually("the ban at w2", async || {
        let members = banned.members().await.expect("listed");
        members
            .iter()
            .any(|member| member.node_id == "c2" && member.evicted)
            .then_some(())
            .ok_or(format!("{members:?}"))
    })
    .await;
    w3.signal(rustix::process::Signal::TERM);
    let _w3 = w3.start_again(Binary::Node).await;
    let request = ReadmitRequest { node_id: "c2".to_owned() };
    ClusterServiceClient::new(first.channel.clone()).readmit(request).await.expect("readmitted");
    for member in ["c1", "c2", "w1", "w2", "w3"] {
        anonymous.awaits_state(member, MemberState::Alive).await;
        banned.awaits_state(member, MemberState::Alive).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_lost_its_id_to_another_host_gets_it_back_at_no_coordinator() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let first = certificates.client(&c1, "admin").await;
    let c2 = join(&certificates, &first, "c2", "coordinator").await;
    let second = certificates.client(&c2, "admin").await;
    let is_at = async |host: &TestNode| {
        for admin in [&first, &second] {
            eventually("w1 to be that host", async || {
                let members = admin.members().await.map_err(|status| status.to_string())?;
                let worker = members.iter().find(|member| member.node_id == "w1");
                let is_there = worker.is_some_and(|member| {
                    member.state() == MemberState::Alive
                        && member.addresses.contains(&host.address.to_string())
                });
                if is_there { Ok(()) } else { Err(format!("{worker:?}")) }
            })
            .await;
        }
    };
    let renew = async |host: &TestNode| {
        let read = |name: &str| fs::read_to_string(host.file(name)).expect("a file of the node");
        let pair = (read("node_cert.pem"), read("node_key.pem"));
        let client = Client::connect_lazily(c2.address, &certificates.read("ca_cert.pem"), pair);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let csr = CertificateParams::default().serialize_request(&key).expect("a request");
        let request = RenewRequest { csr: csr.der().to_vec().into() };
        EnrollmentServiceClient::new(client.channel).renew(request).await
    };
    let replace = || CreateJoinTokenRequest { node_id: "w1".to_owned(), replace: true, ..Default::default() };

    let former = join(&certificates, &first, "w1", "worker").await;
    is_at(&former).await;
    renew(&former).await.expect("it has the id");
    let holder = join_with(&certificates, &first, "w1", replace()).await;
    is_at(&holder).await;
    renew(&former).await.expect_err("it has lost the id");
    renew(&holder).await.expect("it has the id");

    // Nor does the former host get it back by restarting, although a later start takes precedence.
    // It runs even if it knows that it has lost the id: it may or may not have learned that before it was cut off.
    former.signal(rustix::process::Signal::KILL);
    let revocations = |host: &TestNode| host.state_directory().join("jwt_blacklist.json.journal");
    let journals = [&c1, &c2].map(|host| fs::read(revocations(host)).expect("a journal"));
    let hand_over = journals.iter().max_by_key(|journal| journal.len()).expect("two");
    fs::write(revocations(&former), hand_over).expect("written");
    let mut former = former.start_again(Binary::Node).await;
    former.logs("revocations loaded").await;
    let log = former.logs("does not gossip with this node").await;
    assert!(log.contains("our id was given to another host"), "it says why: {log}");
    is_at(&holder).await;

    // A stolen host is evicted. A newly set up host may take over its name.
    let request = EvictRequest { node_id: "w1".to_owned(), unknown_too: false };
    ClusterServiceClient::new(first.channel.clone()).evict(request).await.expect("evicted");
    renew(&holder).await.expect_err("it is evicted");
    let anew = join_with(&certificates, &second, "w1", replace()).await;
    is_at(&anew).await;
    for thief in [&former, &holder] {
        renew(thief).await.expect_err("it has lost the id");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_does_not_start_as_a_worker_under_its_old_id() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let state = certificates.path("state").display().to_string();
    let config = certificates.config("c1").set("state_directory", &state);
    let mut c1 = TestNode::start(Binary::Node, config.clone()).await;
    c1.signal(rustix::process::Signal::TERM);
    c1.ends().await;

    let day = Validity::days(UnixTime::now(), 1).expect("a day");
    certificates.issue("c1", "spiffe://test/worker/c1", day);
    let outcome = TestNode::run(&config.set("coordinator_mode", "false")).await;
    assert_eq!(outcome.code, Some(1));
    assert!(
        outcome.log.contains("c1 was a coordinator") && outcome.log.contains("set another node_id"),
        "{}",
        outcome.log
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_the_wrong_role_ends_the_start_with_one_sentence() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let admin = certificates.client(&c1, "admin").await;
    let file = certificates.path("token");
    for (name, request, expected) in [
        (
            "c2",
            named("c2", "worker"),
            "for a worker, and this node is a coordinator (coordinator_mode: true); create one with --role coordinator",
        ),
        (
            "w1",
            named("w1", "coordinator"),
            "for a coordinator, and this node is a worker (coordinator_mode: false); create one with --role worker",
        ),
    ] {
        fs::write(&file, admin.join_token(request).await.expect("a token")).expect("written");
        let outcome = TestNode::run(&NodeConfig::joining(name, &file)).await;
        assert_eq!(outcome.code, Some(1));
        assert!(outcome.log.contains(expected), "{}", outcome.log);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_joined_neither_taps_nor_drains_other_members() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = TestNode::start(Binary::Node, certificates.config("c1")).await;
    let c2 = join(&certificates, &certificates.client(&c1, "admin").await, "c2", "coordinator").await;
    let admin = certificates.client(&c2, "admin").await;
    admin.awaits_state("c1", MemberState::Alive).await;
    let drain = ControlServiceRequest { node_id: "c1".to_owned(), ..ControlServiceRequest::default() };
    for refusal in [
        InsightServiceClient::new(admin.channel.clone()).tap(TapRequest::default()).await.unwrap_err(),
        RegistryServiceClient::new(admin.channel.clone()).control_service(drain.clone()).await.unwrap_err(),
    ] {
        assert!(refusal.message().contains("ask a coordinator: c1"), "{refusal}");
    }

    let pair = ["node_cert.pem", "node_key.pem"].map(|file| fs::read_to_string(c2.file(file)).unwrap());
    let as_c2 =
        Client::connect(c1.address, &certificates.read("ca_cert.pem"), Some(pair.into())).await.channel;
    // The root has issued its first certificate, which therefore proves nothing about its CA.
    let proof = ["node_cert.pem", "ca_issuer_cert.pem"]
        .map(|file| CertificateDer::from_pem_file(c2.file(file)).unwrap().to_vec().into());
    for refusal in [
        InsightServiceClient::new(as_c2.clone()).tap_node(TapRequest::default()).await.unwrap_err(),
        RegistryServiceClient::new(as_c2.clone()).control_node_service(drain).await.unwrap_err(),
        EnrollmentServiceClient::new(as_c2)
            .reissue_ca(ReissueCaRequest { proof: proof.into() })
            .await
            .unwrap_err(),
    ] {
        assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
    }
}
