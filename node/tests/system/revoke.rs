//! Revoking access tokens, with real processes over real TLS.

use crate::support::{
    Binary, Client, Cluster, TIMEOUT, error_details,
    greeter::{HelloReply, HelloRequest, RepeatRequest},
};
use p2p_proto::v1::{
    IssueTokenRequest, RevokeSubject, auth_service_client::AuthServiceClient, revoke_token_request::What,
};
use tonic::{Code, Request, Status, Streaming};

async fn issue(admin: &Client, subject: &str) -> String {
    admin.issue(subject, &["demo.v1.Greeter/*"]).await.expect("issued")
}

fn by_subject(subject: &str) -> What {
    What::Subject(RevokeSubject { subject: subject.to_owned(), before: 0 })
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().expect("a value"));
    request
}

async fn hello(client: &Client, token: &str) -> Result<HelloReply, Status> {
    let request = with_token(HelloRequest { name: "x".to_owned() }, token);
    client.greeter().say_hello(request).await.map(tonic::Response::into_inner)
}

async fn stream(client: &Client, token: &str) -> Streaming<HelloReply> {
    let request = RepeatRequest { name: "x".into(), count: 1_000_000, pause_ms: 20 };
    let mut stream = client.greeter().repeat(with_token(request, token)).await.expect("open").into_inner();
    assert!(stream.message().await.expect("flows").is_some());
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_is_refused_everywhere_within_a_second_and_its_streams_end() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let (leaked, other) = (issue(&admin, "ci").await, issue(&admin, "ci").await);
    let mut anonymous_clients = Vec::new();
    for node in cluster.nodes() {
        let anonymous = cluster.certificates.anonymous(node).await;
        anonymous.awaits_verdict(&leaked, "").await;
        anonymous.awaits_verdict(&other, "").await;
        anonymous_clients.push(anonymous);
    }
    // Two clients of the worker, one hop away from the greeter.
    let (thief, owner) = (
        cluster.certificates.anonymous(&cluster.w1).await,
        cluster.certificates.anonymous(&cluster.w1).await,
    );
    let mut stolen = stream(&thief, &leaked).await;
    let mut unaffected = stream(&owner, &other).await;

    let info = admin.revoke(What::Token(leaked.clone())).await.expect("revoked");
    assert_eq!(info.kind, "token");
    for anonymous in &anonymous_clients {
        anonymous.awaits_verdict(&leaked, "revoked").await;
    }
    let ended = tokio::time::timeout(TIMEOUT, async { while let Ok(Some(_)) = stolen.message().await {} });
    ended.await.expect("the stream of the revoked token ends");
    let refused = hello(&thief, &leaked).await.expect_err("revoked");
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    assert_eq!(refused.message(), "the access token is revoked");
    assert!(unaffected.message().await.expect("it goes on").is_some(), "the other token's stream");
    assert_eq!(hello(&owner, &other).await.expect("served").node, "g1");

    // Revoke all tokens of the subject. Those issued afterwards are valid.
    let info = admin.revoke(by_subject("ci")).await.expect("revoked");
    assert!(info.kind == "subject" && info.before.is_some());
    for anonymous in &anonymous_clients {
        anonymous.awaits_verdict(&other, "revoked").await;
    }
    let fresh = issue(&admin, "ci").await;
    anonymous_clients[1].awaits_verdict(&fresh, "").await;
    let unrelated = issue(&admin, "deploy").await;
    anonymous_clients[2].awaits_verdict(&unrelated, "").await;
}

/// Issues a token with `token` as the credential.
async fn mint(client: &Client, token: &str, scope: &[&str]) -> String {
    let scope = scope.iter().map(|&glob| glob.to_owned()).collect();
    let request =
        IssueTokenRequest { subject: "other".to_owned(), scope, ttl_seconds: 0, ..Default::default() };
    let response =
        AuthServiceClient::new(client.channel.clone()).issue_token(with_token(request, token)).await;
    response.expect("issued").into_inner().token
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_token_revokes_the_tokens_that_it_issued() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let scope = ["p2p.v1.AuthService/IssueToken", "demo.v1.Greeter/*"];
    for by_id in [true, false] {
        let deploy = admin.issue("deploy", &scope).await.expect("issued");
        // Each on its own connection, because a revocation closes it.
        let thief = cluster.certificates.anonymous(&cluster.c1).await;
        let stolen = mint(&thief, &mint(&thief, &deploy, &scope).await, &scope[1..]).await;
        let thief = cluster.certificates.anonymous(&cluster.g1).await;
        thief.awaits_verdict(&stolen, "").await;
        let mut open = stream(&thief, &stolen).await;
        let target = if by_id { What::Token(deploy) } else { by_subject("deploy") };
        admin.revoke(target).await.expect("revoked");
        let anonymous = cluster.certificates.anonymous(&cluster.g1).await;
        anonymous.awaits_verdict(&stolen, "revoked").await;
        let ended = tokio::time::timeout(TIMEOUT, async { while let Ok(Some(_)) = open.message().await {} });
        ended.await.expect("the stream of a token that it has issued ends");
    }
}

/// Reads a stream to its end and describes that.
async fn end(mut stream: Streaming<HelloReply>) -> String {
    loop {
        match stream.message().await {
            Ok(Some(_)) => {}
            Ok(None) => return "it ended well".to_owned(),
            Err(status) => return format!("{:?}: {}", status.code(), status.message()),
        }
    }
}

/// The node where calls enter may have been stolen, and keep its side of a stream open.
#[tokio::test(flavor = "multi_thread")]
async fn the_streams_that_a_node_passed_on_end_with_their_token() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let tokens = [issue(&admin, "ci").await, issue(&admin, "ci").await];
    let entry = cluster.certificates.client(&cluster.g1, "w1").await;
    entry.awaits_verdict(&tokens[0], "").await;
    entry.awaits_verdict(&tokens[1], "").await;
    let passed_on = async |token: &str, pause_ms: u32| {
        let request = RepeatRequest { name: "x".into(), count: 1_000_000, pause_ms };
        let mut request = with_token(request, token);
        request.metadata_mut().insert("p2p-hop", "1".parse().expect("a value"));
        let mut stream = entry.greeter().repeat(request).await.expect("open").into_inner();
        assert!(stream.message().await.expect("flows").is_some());
        stream
    };
    let (slow, pouring) = (passed_on(&tokens[0], 20).await, passed_on(&tokens[0], 0).await);
    let mut unaffected = passed_on(&tokens[1], 20).await;
    let (slow, pouring) = (tokio::spawn(end(slow)), tokio::spawn(end(pouring)));
    admin.revoke(What::Token(tokens[0].clone())).await.expect("revoked");
    for stream in [pouring, slow] {
        let ended = tokio::time::timeout(TIMEOUT, stream).await.expect("it ends").expect("read");
        assert_eq!(ended, "Unauthenticated: the access token is revoked");
    }
    assert!(unaffected.message().await.expect("it goes on").is_some(), "on the same connection");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_survives_the_end_of_every_node_right_after_it_was_acknowledged() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let token = issue(&admin, "ci").await;
    for node in cluster.nodes() {
        cluster.certificates.anonymous(node).await.awaits_verdict(&token, "").await;
    }
    admin.revoke(What::Token(token.clone())).await.expect("revoked");
    for node in cluster.nodes() {
        node.signal(rustix::process::Signal::KILL);
    }
    let Cluster { certificates, mut c1, mut w1, mut g1, .. } = cluster;
    for node in [&mut c1, &mut w1, &mut g1] {
        node.ends().await;
    }
    let c1 = c1.start_again(Binary::Node).await;
    let seed = c1.address.to_string();
    w1.config = w1.config.seeds(&[&seed]);
    let w1 = w1.start_again(Binary::Node).await;
    // The coordinator knows it from its disk, the worker from its disk or from the coordinator.
    let at_c1 = certificates.anonymous(&c1).await;
    assert_eq!(at_c1.verdict(&token).await.as_deref(), Ok("revoked"), "before the first question");
    certificates.anonymous(&w1).await.awaits_verdict(&token, "revoked").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unauthorized_or_invalid_revocation_is_refused_and_changes_nothing() {
    let cluster = Cluster::start().await;
    let admin = cluster.admin(&cluster.c1).await;
    let token = issue(&admin, "ci").await;
    let worker = cluster.certificates.client(&cluster.c1, "w1").await;
    let refused = worker.revoke(by_subject("ci")).await.expect_err("a worker");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    let anonymous = cluster.certificates.anonymous(&cluster.c1).await;
    assert_eq!(
        anonymous.revoke(by_subject("ci")).await.expect_err("a stranger").code(),
        Code::Unauthenticated
    );
    let elsewhere = cluster.admin(&cluster.w1).await;
    let refused = elsewhere.revoke(by_subject("ci")).await.expect_err("at a worker");
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    let info = error_details(&refused).error_info().cloned().expect("an ErrorInfo");
    assert_eq!(info.reason, "NOT_COORDINATOR");
    assert_eq!(info.metadata["coordinators"], cluster.c1.address.to_string());
    let far = u64::MAX;
    for target in [
        What::Jti(String::new()),
        What::Jti("with space".to_owned()),
        What::Token("nonsense".to_owned()),
        What::Token(format!("{token}x")),
        by_subject("spiffe://test/admin/admin"),
        What::Subject(RevokeSubject { subject: "ci".to_owned(), before: far }),
    ] {
        let refused = admin.revoke(target.clone()).await.expect_err("nonsense");
        assert_eq!(refused.code(), Code::InvalidArgument, "{target:?}: {refused}");
    }
    admin.awaits_verdict(&token, "").await;
    for _ in 0..2 {
        admin.revoke(What::Token(token.clone())).await.expect("revoked");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn more_revocations_in_a_row_than_a_log_has_segments_are_accepted() {
    let cluster = Cluster::start_with(|config| config.set("state_autosave_interval", "1h")).await;
    let admin = cluster.admin(&cluster.c1).await;
    let token = issue(&admin, "ci").await;
    for number in 0..=p2p_gossip::revocation::MAX_SEGMENTS {
        admin.revoke(What::Jti(format!("{number:032x}"))).await.expect("accepted");
    }
    admin.revoke(What::Token(token.clone())).await.expect("accepted");
    cluster.certificates.anonymous(&cluster.w1).await.awaits_verdict(&token, "revoked").await;
}
