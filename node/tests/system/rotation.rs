//! Rotating the CA, with real processes over real TLS.

use crate::support::{Binary, Certificates, Chat, Client, NodeConfig, TestNode, eventually};
use p2p_identity::{Ca, UnixTime, Validity};
use p2p_proto::v1::{
    ApplyPolicyRequest, CreateJoinTokenRequest, EvictRequest, IssueTokenRequest, MemberState, RotateCaAction,
    RotateCaRequest, RotateCaStatus, RotationStep, VerifyTokenRequest,
    auth_service_client::AuthServiceClient, cluster_service_client::ClusterServiceClient,
    enrollment_service_client::EnrollmentServiceClient, policy_service_client::PolicyServiceClient,
    revoke_token_request::What,
};
use std::fs;
use tonic::{Code, Status};

async fn rotate(admin: &Client, action: RotateCaAction, force: &[&str]) -> Result<RotateCaStatus, Status> {
    let force_nodes = force.iter().map(ToString::to_string).collect();
    let request = RotateCaRequest { action: action.into(), force_nodes };
    let response = EnrollmentServiceClient::new(admin.channel.clone()).rotate_ca(request).await;
    response.map(tonic::Response::into_inner)
}

fn roots(certificates: &Certificates, name: &str) -> usize {
    let text = fs::read_to_string(certificates.path(&format!("{name}_ca.pem"))).expect("roots");
    text.matches("BEGIN CERTIFICATE").count()
}

/// Starts a node with its own file of trusted certificates.
async fn start(certificates: &Certificates, name: &str, seeds: &[&str]) -> TestNode {
    TestNode::start(Binary::Node, with_own_roots(certificates, name).seeds(seeds)).await
}

fn with_own_roots(certificates: &Certificates, name: &str) -> NodeConfig {
    let own = certificates.path(&format!("{name}_ca.pem"));
    if !own.exists() {
        fs::copy(certificates.path("ca_cert.pem"), &own).expect("copied");
    }
    certificates.config(name).set("ssl_ca_cert_file", &own.display().to_string())
}

/// Starts a node that joins with a token from `admin`'s coordinator.
async fn join(certificates: &Certificates, admin: &Client, name: &str, role: &str) -> TestNode {
    let request =
        CreateJoinTokenRequest { role: role.to_owned(), node_id: name.to_owned(), ..Default::default() };
    let file = certificates.path(&format!("{name}.token"));
    fs::write(&file, admin.join_token(request).await.expect("a token")).expect("written");
    TestNode::start(Binary::Node, NodeConfig::joining(name, &file)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_under_a_banned_id_does_not_rotate_alone() {
    let certificates = Certificates::new(&["c1:coordinator", "c2:coordinator"]);
    let c2 = start(&certificates, "c2", &[]).await;
    let request = EvictRequest { node_id: "c1".to_owned(), unknown_too: true };
    let channel = certificates.client(&c2, "admin").await.channel;
    ClusterServiceClient::new(channel).evict(request).await.expect("evicted");
    let c1 = start(&certificates, "c1", &[&c2.address.to_string()]).await;
    let refusal =
        rotate(&certificates.client(&c1, "admin").await, RotateCaAction::Begin, &[]).await.unwrap_err();
    assert!(refusal.message().contains("is evicted"), "{refusal}");
    assert_eq!(roots(&certificates, "c1"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_comes_to_trust_the_new_root_also_one_that_was_away() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w2:worker"]);
    let c1 = start(&certificates, "c1", &[]).await;
    let seed = c1.address.to_string();
    let w1 = start(&certificates, "w1", &[&seed]).await;
    let mut w2 = start(&certificates, "w2", &[&seed]).await;
    let admin = certificates.client(&c1, "admin").await;
    for node in ["w1", "w2"] {
        admin.awaits_state(node, MemberState::Alive).await;
    }
    let issue = IssueTokenRequest {
        subject: "ci".to_owned(),
        scope: vec!["demo.*".to_owned()],
        ttl_seconds: 3600,
        ..Default::default()
    };
    let issued = AuthServiceClient::new(admin.channel.clone()).issue_token(issue).await.expect("issued");
    let token = issued.into_inner().token;
    w2.signal(rustix::process::Signal::KILL);
    w2.ends().await;
    admin.awaits_state("w2", MemberState::Down).await;

    let idle = rotate(&admin, RotateCaAction::GoOn, &[]).await.expect("an answer");
    assert_eq!((idle.step(), idle.serial), (RotationStep::Idle, 0));
    rotate(&admin, RotateCaAction::Begin, &[]).await.expect("begun");
    eventually("all but w2 to trust both roots", async || {
        let status = rotate(&admin, RotateCaAction::GoOn, &[]).await.map_err(|status| status.to_string())?;
        assert_eq!((status.step(), status.serial), (RotationStep::Spreading, 1));
        if status.waiting_for == ["w2"] { Ok(()) } else { Err(format!("{:?}", status.waiting_for)) }
    })
    .await;
    assert_eq!(
        (roots(&certificates, "c1"), roots(&certificates, "w1"), roots(&certificates, "w2")),
        (2, 2, 1)
    );

    // Once w2 is back, it receives the bundle. Then the rest happens automatically: the new root issues certificates,
    // every node gets one, and the old root is dropped.
    let w2 = start(&certificates, "w2", &[&seed]).await;
    eventually("the rotation to be done", async || {
        let status = rotate(&admin, RotateCaAction::GoOn, &[]).await.map_err(|status| status.to_string())?;
        if status.step() == RotationStep::Done { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    eventually("all to trust the new root alone", async || {
        let trusted = ["c1", "w1", "w2"].map(|name| roots(&certificates, name));
        if trusted == [1, 1, 1] { Ok(()) } else { Err(format!("{trusted:?}")) }
    })
    .await;
    let new_roots = certificates.read("c1_ca.pem");
    assert_ne!(new_roots, certificates.read("ca_cert.pem"));
    // No member was lost. The admin's certificate is below the old root, so issue another with the CA's key.
    let ca =
        Ca::load(&certificates.path("c1_ca.pem"), &certificates.path("ca_key.pem")).expect("the new root");
    let validity = Validity::days(UnixTime::now(), 1).expect("a day");
    certificates.issue_by(&ca, "root", "spiffe://test/admin/root", validity);
    let again = Client::connect(c1.address, &new_roots, Some(certificates.pair("root"))).await;
    for node in ["w1", "w2"] {
        again.awaits_state(node, MemberState::Alive).await;
    }
    // Existing tokens are still valid: their signing key has a certificate below the new root.
    for node in [&c1, &w1, &w2] {
        let client = Client::connect(node.address, &new_roots, Some(certificates.pair("root"))).await;
        eventually("the token to be accepted", async || {
            let request = VerifyTokenRequest { token: token.clone() };
            let response = AuthServiceClient::new(client.channel.clone()).verify_token(request).await;
            let verdict = response.map_err(|status| status.to_string())?.into_inner();
            if verdict.accepted { Ok(()) } else { Err(verdict.message) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_rotate_and_only_at_a_coordinator() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
    let c1 = start(&certificates, "c1", &[]).await;
    let w1 = start(&certificates, "w1", &[&c1.address.to_string()]).await;
    let node = certificates.client(&c1, "w1").await;
    let refused = rotate(&node, RotateCaAction::Begin, &[]).await.expect_err("refused");
    assert_eq!(refused.code(), Code::PermissionDenied);
    let admin = certificates.client(&w1, "admin").await;
    admin.awaits_state("c1", MemberState::Alive).await;
    let refused = rotate(&admin, RotateCaAction::Begin, &[]).await.expect_err("refused");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("w1 is not a coordinator; ask a coordinator: c1 at"), "{refused}");
    let admin = certificates.client(&c1, "admin").await;
    let refused = rotate(&admin, RotateCaAction::Begin, &["../x"]).await.expect_err("refused");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().starts_with("force_nodes: "), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_coordinators_come_through_a_whole_rotation_by_themselves() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = start(&certificates, "c1", &[]).await;
    let admin = certificates.client(&c1, "admin").await;
    let c2 = join(&certificates, &admin, "c2", "coordinator").await;
    admin.awaits_state("c2", MemberState::Alive).await;
    let before = fs::read_to_string(c2.file("ca_issuer_cert.pem")).expect("a CA");

    let mut action = RotateCaAction::Begin;
    eventually("the rotation to be done", async || {
        let status = rotate(&admin, action, &[]).await.map_err(|status| status.to_string())?;
        action = RotateCaAction::GoOn;
        if status.step() == RotationStep::Done { Ok(()) } else { Err(format!("{status:?}\n{}", c2.log())) }
    })
    .await;
    let after = fs::read_to_string(c2.file("ca_issuer_cert.pem")).expect("a CA");
    assert_ne!(before, after, "the CA of c2 is below the new root");
    eventually("c2 to drop the old root", async || {
        let roots = fs::read_to_string(c2.file("ca_cert.pem")).expect("roots");
        let same = roots == certificates.read("c1_ca.pem");
        if same { Ok(()) } else { Err(c2.log()) }
    })
    .await;

    // The old admin certificate is below the old root, so connect with a worker's certificate that c2's CA issued, which
    // c1 accepts.
    let ca = Ca::load(&c2.file("ca_cert.pem"), &c2.file("ca_key.pem")).expect("a CA");
    let validity = Validity::days(UnixTime::now(), 1).expect("a day");
    certificates.issue_by(&ca, "root", "spiffe://test/worker/w9", validity);
    let identity = Some(certificates.pair("root"));
    let again = Client::connect(c1.address, &certificates.read("c1_ca.pem"), identity).await;
    again.awaits_state("c2", MemberState::Alive).await;
    let old = Client::connect_lazily(c1.address, &certificates.read("c1_ca.pem"), certificates.pair("admin"));
    assert!(old.members().await.is_err(), "the old root is dropped");
}

#[tokio::test(flavor = "multi_thread")]
async fn revocations_of_a_departed_coordinator_apply_to_nodes_that_join_under_the_new_root() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let c1 = start(&certificates, "c1", &[]).await;
    let admin = certificates.client(&c1, "admin").await;
    let mut c2 = join(&certificates, &admin, "c2", "coordinator").await;
    admin.awaits_state("c2", MemberState::Alive).await;
    let leaked = admin.issue("ci", &["demo.*"]).await.expect("issued");
    let second = certificates.client(&c2, "admin").await;
    second.awaits_verdict(&leaked, "").await;
    second.revoke(What::Token(leaked.clone())).await.expect("revoked");
    admin.awaits_verdict(&leaked, "revoked").await;
    let policy = ApplyPolicyRequest { document: "default: deny".to_owned(), ..Default::default() };
    PolicyServiceClient::new(second.channel.clone()).apply_policy(policy).await.expect("applied");
    admin.awaits_sample("p2p_policy_version", 1.0).await;
    c2.signal(rustix::process::Signal::KILL);
    c2.ends().await;
    admin.awaits_state("c2", MemberState::Down).await;

    let mut action = RotateCaAction::Begin;
    eventually("the rotation to be done", async || {
        let status = rotate(&admin, action, &["c2"]).await.map_err(|status| status.to_string())?;
        action = RotateCaAction::GoOn;
        if status.step() == RotationStep::Done { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    let ca =
        Ca::load(&certificates.path("c1_ca.pem"), &certificates.path("ca_key.pem")).expect("the new root");
    let validity = Validity::days(UnixTime::now(), 1).expect("a day");
    certificates.issue_by(&ca, "root", "spiffe://test/admin/root", validity);
    let new_roots = certificates.read("c1_ca.pem");
    let identity = || Some(certificates.pair("root"));
    let admin = Client::connect(c1.address, &new_roots, identity()).await;
    let w9 = join(&certificates, &admin, "w9", "worker").await;
    let client = Client::connect(w9.address, &new_roots, identity()).await;
    client.awaits_verdict(&leaked, "revoked").await;
    // So does the policy that it has signed.
    client.awaits_sample("p2p_policy_version", 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relayed_stream_outlives_the_old_root_and_a_certificate_below_it_does_not() {
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "g1:worker"]);
    let c1 = start(&certificates, "c1", &[]).await;
    let behind_nat = |name| {
        with_own_roots(&certificates, name).seeds(&[&c1.address.to_string()]).set("outbound_only", "true")
    };
    let w1 = TestNode::start(Binary::Node, behind_nat("w1")).await;
    let g1 = TestNode::start(Binary::Greeter, behind_nat("g1").open_to_authenticated()).await;
    let client = certificates.client(&w1, "admin").await;
    client.awaits_provider("demo.v1.Greeter/SayHello", "g1").await;
    eventually("a tunnel", async || client.hello("you").await.map(drop).map_err(|status| status.to_string()))
        .await;
    let admin = certificates.client(&c1, "admin").await;
    let token = admin.issue("app", &["demo.*"]).await.expect("issued");
    client.awaits_verdict(&token, "").await;
    certificates.client(&g1, "admin").await.awaits_verdict(&token, "").await;
    let app = Client::connect_without_identity(w1.address, &certificates.read("ca_cert.pem"));
    let mut relayed = Chat::with_token(&app, Some(&token)).await;
    let mut by_old_keys = Vec::new();
    for (node, name) in [(&g1, "w1"), (&c1, "w1"), (&w1, "g1"), (&w1, "admin")] {
        by_old_keys.push(Chat::open(&certificates.client(node, name).await).await);
    }

    rotate(&admin, RotateCaAction::Begin, &[]).await.expect("begun");
    eventually("the last step", async || match rotate(&admin, RotateCaAction::GoOn, &[]).await {
        Ok(status) if status.step() == RotationStep::Done => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    for chat in by_old_keys {
        chat.ends().await;
    }
    assert!(relayed.responds().await, "{}", w1.log());
}
