//! `p2pctl rpc call|broadcast|describe` against a local cluster, through a worker.

use crate::support::{Dev, text};
use std::{io::Write as _, process::Stdio};

#[test]
fn methods_of_every_kind_are_called_and_all_nodes_at_once() {
    let dev = Dev::start();
    let run = |arguments: &[&str]| {
        let output = dev.at_worker(true, arguments);
        (output.status.code().expect("a code"), text(&output.stdout), text(&output.stderr))
    };

    // Unary.
    let echo = "p2p.v1.SystemService/Echo";
    let call =
        ["rpc", "call", echo, r#"{"message": "hi"}"#, "--node", "coordinator-1", "-H", "x-request-id: 7"];
    let (code, out, stderr) = run(&call);
    assert_eq!(
        (code, out.as_str()),
        (0, "{\n  \"message\": \"hi\",\n  \"nodeId\": \"coordinator-1\"\n}\n"),
        "{stderr}"
    );
    let (code, out, stderr) = run(&["rpc", "call", "p2p.v1.ClusterService/Why", r#"{"nodeId": "nobody"}"#]);
    assert_eq!((code, out.as_str()), (64 + 5, ""));
    assert!(stderr.contains("p2p.v1.ClusterService/Why on worker-1 returned NOT_FOUND: "), "{stderr}");
    for (arguments, code, reason) in [
        (["rpc", "call", echo, r#"{"massage": 1}"#].as_slice(), 2, "field massage"),
        (&["rpc", "call", echo, "{} {}"], 2, "more than one JSON value"),
        (
            &["rpc", "call", "p2p.v1.SystemService/Ecco"],
            3,
            "has no method Ecco. Did you mean p2p.v1.SystemService/Echo?",
        ),
        (&["rpc", "call", "no.Such/Method"], 3, "no node of this cluster provides no.Such"),
        (&["rpc", "call", echo, "--node", "nobody"], 3, "no node nobody is alive"),
        (
            &["rpc", "call", echo, "--node", "worker-9"],
            3,
            "no node worker-9 is alive; did you mean worker-1?",
        ),
    ] {
        let (actual, _, stderr) = run(arguments);
        assert_eq!(actual, code, "{arguments:?}: {stderr}");
        assert!(stderr.contains(reason), "{stderr}");
    }

    // Streams: each response is a line of JSON.
    let (code, out, stderr) = run(&["rpc", "call", "p2p.v1.ClusterService/Events", "-o", "json"]);
    assert_eq!(code, 0, "{stderr}");
    assert!(out.lines().count() >= 1, "{out}");
    assert!(out.lines().all(|line| line.starts_with("{\"evidence\":{") && line.ends_with('}')), "{out}");
    let reflection =
        ["rpc", "call", "grpc.reflection.v1.ServerReflection/ServerReflectionInfo", "-", "-o", "json"];
    let with_input = |input: &str| {
        let mut command = dev.worker_command(true, &reflection);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("started");
        child.stdin.take().expect("piped").write_all(input.as_bytes()).expect("written");
        let output = child.wait_with_output().expect("ran");
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    };
    let (code, out, stderr) =
        with_input("{\"listServices\": \"\"}\n{\"fileContainingSymbol\": \"p2p.v1.SystemService\"}");
    assert_eq!((code, out.lines().count()), (Some(0), 2), "{stderr}");
    assert!(out.contains("\"p2p.v1.RpcService\"") && out.contains("fileDescriptorResponse"), "{out}");
    let (code, _, stderr) = with_input("{\"listServices\": \"\"}\n{\"nonsense\": 1}");
    assert_eq!(code, Some(2), "{stderr}");
    assert!(stderr.contains("field nonsense"), "{stderr}");

    // All nodes.
    let (code, out, stderr) = run(&["rpc", "broadcast", "p2p.v1.SystemService/GetInfo", "-o", "json"]);
    assert_eq!((code, out.lines().count()), (0, 2), "{stderr}");
    for node in ["coordinator-1", "worker-1"] {
        let line = out.lines().find(|line| line.contains(&format!("\"node_id\":\"{node}\""))).expect(node);
        assert!(line.starts_with(r#"{"schema":"p2pctl/v1","kind":"BroadcastResult","#), "{line}");
        assert!(line.contains("\"ok\":true") && line.contains(&format!("\"nodeId\":\"{node}\"")), "{line}");
    }
    let (code, out, _) = run(&["rpc", "broadcast", echo, r#"{"message": "hi"}"#, "--role", "worker"]);
    let lines: Vec<&str> = out.lines().collect();
    assert_eq!((code, lines.len()), (0, 2), "{out}");
    assert!(lines[0].starts_with("NODE ") && lines[1].starts_with("worker-1 "), "{out}");
    assert!(lines[1].ends_with(r#"{"message":"hi","nodeId":"worker-1"}"#), "{out}");
    // This method is for admins, and only the node that sees the admin's certificate accepts the call.
    let (code, out, stderr) = run(&["rpc", "broadcast", "p2p.v1.AuthService/ListRevocations"]);
    assert_eq!(code, 7, "{stderr}");
    assert!(
        out.contains("permission_denied") && stderr.contains("1 of 2 nodes failed: coordinator-1"),
        "{stderr}"
    );
    let (code, _, stderr) = run(&["rpc", "broadcast", "p2p.v1.ClusterService/Why"]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("all 2 nodes failed"), "{stderr}");
    let (code, _, stderr) = run(&["rpc", "broadcast", echo, "--label", "disk=ssd"]);
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("no live node with label disk=ssd provides"), "{stderr}");

    let (code, out, stderr) = run(&["rpc", "describe", "p2p.v1.RpcService/Broadcast"]);
    assert_eq!(code, 0, "{stderr}");
    assert!(out.contains("rpc Broadcast(BroadcastRequest) returns (stream BroadcastResponse);"), "{out}");
    assert!(out.contains("message BroadcastResponse {"), "{out}");
}

#[test]
fn every_command_but_a_call_waits_for_the_rate_limit() {
    let mut node = crate::support::node::Node::new(60);
    let limits = [("P2PNODE_RATE_LIMIT_ENABLED", "true"), ("P2PNODE_RATE_LIMIT_DEFAULT_BURST", "1")];
    node.start(&[limits[0], limits[1], ("P2PNODE_RATE_LIMIT_HEALTH_BURST", "1")]);
    let run = |line: &str| node.p2pctl(&line.split(' ').collect::<Vec<_>>());
    for line in [
        "health",
        "cluster nodes",
        "cluster events",
        "token revoke --subject a",
        "policy allow db --workload a --nodes c --providers c",
    ] {
        for output in [run(line), run(line)] {
            assert!(output.status.success(), "{line}: {output:?}");
        }
    }
    // The request for the schema uses up the burst.
    let mut strict = crate::support::node::Node::new(60);
    strict.start(&[limits[0], limits[1], ("P2PNODE_RATE_LIMIT_DEFAULT_REQUESTS", "2")]);
    let refused = strict.p2pctl(&["rpc", "call", "p2p.v1.SystemService/Echo", "{}"]);
    assert!(text(&refused.stderr).contains("rate limit"), "{refused:?}");
}
