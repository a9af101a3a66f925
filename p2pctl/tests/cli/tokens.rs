//! `p2pctl token` and `--token` against a local cluster, through a worker.

use crate::support::{Dev, p2pctl, text};

#[test]
fn a_token_is_issued_through_a_worker_inspected_and_presented() {
    let dev = Dev::start();
    let scope = "p2p.v1.ClusterService/ListNodes";
    let issued = dev.at_worker(true, &["token", "issue", "--subject", "viewer", "--scope", scope]);
    let (token, stderr) = (text(&issued.stdout), text(&issued.stderr));
    assert!(issued.status.success(), "{stderr}");
    assert!(token.ends_with('\n') && token.trim().split('.').count() == 3, "only the token: {token:?}");
    let coordinator = format!("trying 127.0.0.1:{}", dev.port);
    assert!(stderr.contains("is not a coordinator") && stderr.contains(&coordinator), "{stderr}");
    assert!(stderr.contains("viewer can call p2p.v1.ClusterService/ListNodes with this token"), "{stderr}");
    let token = token.trim();

    let nodes = dev.at_worker(false, &["--token", token, "cluster", "nodes", "-o", "json"]);
    assert!(nodes.status.success(), "{}", text(&nodes.stderr));
    assert!(text(&nodes.stdout).contains("worker-1"));
    let denied = dev.at_worker(false, &["--token", token, "cluster", "status"]);
    assert_eq!(denied.status.code(), Some(4));
    let denied = text(&denied.stderr);
    assert!(
        denied.contains("this token's scope does not include p2p.v1.ClusterService/GetStatus"),
        "{denied}"
    );
    assert!(denied.contains("`p2pctl token issue --view`"), "{denied}");

    let inspected = dev.at_worker(true, &["token", "inspect", token, "-o", "json"]);
    assert!(inspected.status.success(), "{}", text(&inspected.stderr));
    let inspected = text(&inspected.stdout);
    for part in [
        r#""schema": "p2pctl/v1""#,
        r#""kind": "AccessTokenInspection""#,
        r#""sub": "viewer""#,
        r#""alg": "EdDSA""#,
        r#""accepted": true"#,
    ] {
        assert!(inspected.contains(part), "{part} in {inspected}");
    }
    assert!(!inspected.contains(token), "the token itself is not repeated");

    // Changing the first character invalidates the signature.
    let (signed, signature) = token.rsplit_once('.').expect("dots");
    let first = if signature.starts_with('A') { "B" } else { "A" };
    let forged = format!("{signed}.{first}{}", &signature[1..]);
    let refused = dev.at_worker(true, &["token", "inspect", &forged]);
    assert_eq!(refused.status.code(), Some(4));
    let refused = text(&refused.stdout);
    assert!(
        refused.contains("refuses it: the signature was not made with the key that the token names"),
        "{refused}"
    );

    let listed = dev.at_worker(true, &["cluster", "join-token", "list", "-o", "json"]);
    assert!(
        listed.status.success() && text(&listed.stderr).contains(&coordinator),
        "{}",
        text(&listed.stderr)
    );

    a_token_makes_the_call_that_it_was_issued_for(&dev);
    only_a_token_that_is_typed_is_revoked(&dev);
}

/// It gives access to no other service.
fn a_token_makes_the_call_that_it_was_issued_for(dev: &Dev) {
    let echo = "p2p.v1.SystemService/Echo";
    let issued = dev.at_worker(true, &["token", "issue", "--subject", "ci", "--scope", echo]);
    let token = text(&issued.stdout);
    let call = |method: &str| {
        let output = dev.at_worker(false, &["--token", token.trim(), "rpc", "call", method]);
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let (code, response, stderr) = call(echo);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(response.contains("\"nodeId\": "), "{response}");
    for (other, refusal) in [
        ("p2p.v1.SystemService/GetInfo", "this token's scope does not include p2p.v1.SystemService/GetInfo"),
        ("p2p.v1.ClusterService/GetStatus", "scope includes neither a method of p2p.v1.ClusterService nor"),
        ("no.Such/Method", "scope includes neither a method of no.Such nor"),
    ] {
        let (code, _, stderr) = call(other);
        assert!(code == Some(4) && stderr.contains(refusal), "{code:?}: {stderr}");
    }
}

/// P2PCTL_TOKEN identifies the caller. A truncated command line must not revoke that token.
fn only_a_token_that_is_typed_is_revoked(dev: &Dev) {
    let scope = "p2p.v1.ClusterService/ListNodes";
    let issued = text(&dev.at_worker(true, &["token", "issue", "--subject", "ops", "--scope", scope]).stdout);
    let token = issued.trim();
    // The context of `p2pctl dev` leads to the coordinator, where a revocation takes effect once it is acknowledged.
    let run = |arguments: &[&str]| {
        let output = p2pctl(dev.directory.path()).env("P2PCTL_TOKEN", token).args(arguments).output();
        let output = output.expect("ran");
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    for unclear in [
        ["token", "revoke"].as_slice(),
        &["token", "revoke", "--token", token, "--subject", "ci"],
        &["--token", token, "token", "revoke", "--subject", "ci"],
        &["token", "revoke", "--token", token, "--jti", "6f0d"],
        &["token", "revoke", "--jti", "6f0d", "--subject", "ci"],
    ] {
        let (code, printed) = run(unclear);
        assert!(
            code == Some(2) && printed.contains("one of --jti ID, --token TOKEN and"),
            "{code:?}: {printed}"
        );
    }
    let (code, printed) = run(&["cluster", "nodes"]);
    assert!(code == Some(0) && printed.contains("worker-1"), "the token still holds: {printed}");

    let (code, printed) = run(&["token", "revoke", "--token", token]);
    assert!(code == Some(0) && printed.starts_with("revoked token "), "{printed}");
    let (code, printed) = run(&["cluster", "nodes"]);
    assert!(code == Some(4) && printed.contains("revoked"), "{code:?}: {printed}");
}

#[test]
fn a_token_is_inspected_without_any_node() {
    let directory = tempfile::tempdir().expect("a directory");
    // {"alg":"EdDSA"}.{"sub":"ci","exp":1}.x
    let token = "eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJjaSIsImV4cCI6MX0.x";
    let output = p2pctl(directory.path()).args(["token", "inspect", token]).output().expect("ran");
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("header.alg  EdDSA"), "{}", text(&output.stdout));
    assert!(text(&output.stderr).contains("Not checked by a node"), "{}", text(&output.stderr));
    let none = p2pctl(directory.path()).args(["token", "inspect", "no token"]).output().expect("ran");
    assert_eq!(none.status.code(), Some(2));
}
