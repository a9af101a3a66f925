//! `/rpc`: JSON-RPC 2.0.

use super::{call, json_of, post, raw, rpc};
use crate::support::{Binary, Certificates, Cluster, TestNode};
use rustix::process::Signal;
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn json_rpc_calls_any_unary_method() {
    let cluster = Cluster::start().await;
    let admin = &cluster.admin(&cluster.c1).await;
    let hello = |id: u32, name: &str| call(json!(id), "demo.v1.Greeter/SayHello", json!({"name": name}));

    let response = rpc(admin, hello(1, "you")).await;
    let expected = json!({"message": "Hello, you!", "node": "g1", "caller": "spiffe://test/admin/admin"});
    assert_eq!(response, json!({"jsonrpc": "2.0", "id": 1, "result": expected}));

    let silent = json!({"jsonrpc": "2.0", "method": "demo.v1.Greeter/SayHello", "params": {"name": "x"}});
    let batch =
        rpc(admin, json!([hello(1, "a"), silent, call(json!("b"), "no.Such/Method", json!({}))])).await;
    assert_eq!(batch.as_array().map(Vec::len), Some(2), "a notification has no answer: {batch}");
    assert_eq!((&batch[0]["result"]["message"], &batch[1]["id"]), (&json!("Hello, a!"), &json!("b")));
    assert_eq!(batch[1]["error"]["code"], -32601);
    let notified = post(admin, silent.to_string()).await;
    assert_eq!(notified.status(), 204);
    assert_eq!(notified.headers()["p2p-call-id"].len(), 16);
    assert_eq!(notified.bytes().await.expect("a body").len(), 0);
    assert_eq!(post(admin, json!([silent, silent]).to_string()).await.status(), 204);
    let null = rpc(admin, call(Value::Null, "demo.v1.Greeter/SayHello", json!({"name": "you"}))).await;
    assert_eq!((&null["id"], &null["result"]["node"]), (&Value::Null, &json!("g1")), "a null id is an id");

    for (body, code) in [
        ("{", -32700),
        ("", -32700),
        ("[]", -32600),
        ("7", -32600),
        (r#"{"jsonrpc": "1.0", "id": 1, "method": "a.B/C"}"#, -32600),
        (r#"{"jsonrpc": "2.0", "id": {}, "method": "a.B/C"}"#, -32600),
        (r#"{"jsonrpc": "2.0", "id": 1}"#, -32600),
        (r#"{"jsonrpc": "2.0", "id": 1, "method": "nonsense"}"#, -32601),
        // Nested generic calls would overflow the stack.
        (r#"{"jsonrpc": "2.0", "id": 1, "method": "p2p.v1.RpcService/Call"}"#, -32602),
    ] {
        let response = json_of(post(admin, body).await).await;
        assert_eq!(response["error"]["code"], code, "{body} → {response}");
        assert_eq!(
            response["id"] == 1,
            body.contains("\"id\": 1"),
            "the call's id, if it has one: {response}"
        );
    }
    let response = rpc(admin, call(json!(2), "demo.v1.Greeter/SayHello", json!({"nam": 1}))).await;
    assert_eq!(response["error"]["code"], -32602);
    assert_eq!(response["error"]["data"]["field"], "nam", "{response}");
    admin.awaits_sample("p2p_generic_call_faults_total{reason=\"INVALID_ARGUMENT\"}", 1.0).await;
    let response = rpc(admin, hello(3, "")).await;
    assert_eq!(response["error"]["code"], -32003, "the service's own INVALID_ARGUMENT: {response}");
    assert_eq!(response["error"]["data"]["grpc_code"], 3);
    let response = rpc(admin, call(json!(4), "demo.v1.Greeter/Repeat", json!({}))).await;
    assert_eq!(response["error"]["code"], -32602, "{response}");
    let response = rpc(admin, Value::Array(vec![hello(5, "x"); 51])).await;
    assert_eq!(response["error"]["code"], -32600, "a batch is bounded: {response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_without_a_response_does_not_lose_the_other_responses() {
    let cluster = Cluster::start_with(|config| config.set("rpc_default_timeout", "1s")).await;
    let admin = &cluster.admin(&cluster.c1).await;
    let hello = call(json!(1), "demo.v1.Greeter/SayHello", json!({"name": "you"}));
    assert_eq!(rpc(admin, hello.clone()).await["result"]["node"], "g1");
    cluster.g1.signal(Signal::STOP);
    let echo = call(json!(2), "p2p.v1.SystemService/Echo", json!({"message": "here"}));
    let responses = rpc(admin, json!([hello, echo])).await;
    assert_eq!(responses[0]["error"]["data"]["reason"], "DEADLINE_EXCEEDED", "{responses}");
    assert_eq!(responses[1]["result"]["message"], "here", "{responses}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_does_not_come_is_its_clients_fault() {
    let certificates = Certificates::new(&["w1:worker"]);
    let config = certificates.config("w1").set("rpc_default_timeout", "300ms");
    let node = TestNode::start(Binary::Node, config).await;
    let head =
        "POST /rpc HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ncontent-length: 50\r\n\r\n{";
    // A connection with an unfinished request cannot be reused, so the node closes it.
    let response = raw(&certificates, &node, head).await;
    assert!(response.starts_with("HTTP/1.1 408 Request Timeout\r\n"), "{response}");
    let (_head, problem) = response.split_once("\r\n\r\n").expect("a body");
    let problem: Value = serde_json::from_str(problem).expect("a problem document");
    assert_eq!(problem["reason"], "REQUEST_TIMEOUT");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_body_is_explained_in_a_sentence() {
    let certificates = Certificates::new(&["w1:worker"]);
    let node = TestNode::start(Binary::Node, certificates.config("w1")).await;
    let head =
        "POST /rpc HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ntransfer-encoding: chunked";
    let response = raw(&certificates, &node, &format!("{head}\r\n\r\nno length\r\n\r\n")).await;
    assert!(response.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{response}");
    assert!(response.contains("the request body is incomplete or malformed: "), "{response}");
    assert!(!response.contains("hyper"), "nothing about libraries: {response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn json_rpc_keeps_ids_and_the_target_node_and_runs_no_array() {
    let cluster = Cluster::start().await;
    let admin = &cluster.admin(&cluster.w1).await;
    let echo = |id: &str| format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"p2p.v1.SystemService/Echo"}}"#);
    for id in ["18446744073709551617", "1.10", "1e400"] {
        let response = post(admin, echo(id)).await.text().await.unwrap();
        assert!(response.contains(&format!(r#""id":{id},"result""#)), "{response}");
    }
    let array = rpc(admin, json!([["2.0", "p2p.v1.SystemService/Echo", {}, 7]])).await;
    assert_eq!(array[0]["error"]["code"], -32600, "{array}");

    let request = admin.http(true).post(admin.url("/rpc")).header("content-type", "application/json");
    let named = json_of(request.header("p2p-target-node", "c1").body(echo("1")).send().await.unwrap()).await;
    assert_eq!(named["result"]["nodeId"], "c1", "{named}");
}

#[tokio::test(flavor = "multi_thread")]
async fn json_rpc_serves_the_requests_of_stock_libraries() {
    let cluster = Cluster::start().await;
    let admin = &cluster.admin(&cluster.w1).await;
    let send = async |media: &str| {
        let request = admin.http(true).post(admin.url("/rpc")).header("content-type", media);
        let body = r#"{"jsonrpc":"2.0","id":1,"method":"p2p.v1.SystemService/Echo","params":[ ]}"#;
        request.header("accept", "application/json-rpc").body(body).send().await.unwrap()
    };
    for media in ["application/json-rpc", "application/jsonrequest; charset=utf-8"] {
        assert_eq!(json_of(send(media).await).await["result"]["nodeId"], "w1");
    }
    for media in
        ["text/plain; application/json-rpc", "application/x-www-form-urlencoded", "multipart/form-data"]
    {
        assert_eq!(send(media).await.status(), 415);
    }
}
