//! Rate limits, as seen by HTTP and gRPC clients.

use super::{assert_problem, call, get, post, rpc};
use crate::support::{Binary, Certificates, Cluster, TestNode, error_details};
use reqwest::StatusCode;
use serde_json::{Value, json};
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn the_rate_limit_returns_the_retry_delay_in_both_protocols() {
    let certificates = Certificates::new(&["g1:worker"]);
    // The limit is one request per minute, so only the burst passes, however slow the test is.
    let config =
        certificates.config("g1").set("rate_limit_enabled", "true").set("rate_limit_rpc_requests", "1");
    let node = TestNode::start(Binary::Greeter, config).await;
    let admin = certificates.client(&node, "admin").await;
    let http = admin.http(true);
    let body = call(json!(1), "p2p.v1.SystemService/Echo", json!({"message": "x"})).to_string();
    let mut refused = Vec::new();
    for _ in 0..30 {
        let request =
            http.post(admin.url("/rpc")).header("content-type", "application/json").body(body.clone());
        let response = request.send().await.expect("an answer");
        match response.status() {
            StatusCode::OK => assert!(refused.is_empty(), "none passes after the first refusal"),
            _ => refused.push(response),
        }
    }
    assert_eq!(refused.len(), 10, "the burst is 20");
    for response in refused {
        let delay: u64 = response.headers()["retry-after"].to_str().expect("text").parse().expect("seconds");
        assert!((1..=60).contains(&delay), "{delay}");
        assert_problem(response, 429, "RATE_LIMITED").await;
    }

    // gRPC calls use the same budget.
    let status = admin.call("p2p.v1.SystemService/Echo", "", "{}").await.expect_err("refused");
    assert_eq!(status.code(), Code::ResourceExhausted);
    let delay = error_details(&status).retry_info().and_then(|info| info.retry_delay).expect("RetryInfo");
    assert!(delay.as_secs() < 61 && delay.as_millis() > 0, "{delay:?}");
    let pushback =
        status.metadata().get("grpc-retry-pushback-ms").expect("a trailer").to_str().expect("text");
    let pushback: u128 = pushback.parse().expect("milliseconds");
    assert_eq!(pushback, delay.as_micros().div_ceil(1000));
    admin.awaits_sample("p2p_rate_limited_requests_total{class=\"rpc\"}", 11.0).await;
    // Other clients and other classes have their own budgets.
    let observer = certificates.observer(&node).await;
    assert!(observer.call("p2p.v1.SystemService/Echo", "", "{}").await.is_ok());
    assert_eq!(get(&admin, true, "/health").await.status(), 200);
    assert!(admin.hello("you").await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_charged_for_each_of_its_calls() {
    let certificates = Certificates::new(&["g1:worker"]);
    let config =
        certificates.config("g1").set("rate_limit_enabled", "true").set("rate_limit_rpc_requests", "1");
    let node = TestNode::start(Binary::Greeter, config).await;
    let admin = &certificates.client(&node, "admin").await;
    let echo = |id: usize| call(json!(id), "p2p.v1.SystemService/Echo", json!({"message": "x"}));
    let silent = json!({"jsonrpc": "2.0", "method": "p2p.v1.SystemService/Echo"});
    let mut calls: Vec<Value> = (0..30).map(echo).collect();
    // A notification counts towards the limit, too.
    calls[0] = silent.clone();
    let responses = rpc(admin, Value::Array(calls)).await;
    let responses = responses.as_array().expect("a batch");
    assert_eq!(responses.len(), 29);
    for (at, response) in responses.iter().enumerate() {
        assert_eq!(response["id"], at + 1);
        // The burst is 20.
        assert_eq!(response.get("result").is_some(), at + 1 < 20, "{response}");
    }
    let refused = &responses[28]["error"];
    assert_eq!((&refused["code"], &refused["data"]["reason"]), (&json!(-32008), &json!("RATE_LIMITED")));
    assert!(refused["data"]["retry_after_ms"].as_u64().is_some_and(|delay| delay > 0), "{refused}");
    admin.awaits_sample("p2p_rate_limited_requests_total{class=\"rpc\"}", 10.0).await;
    assert_problem(post(admin, silent.to_string()).await, 429, "RATE_LIMITED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_of_a_batch_counts_as_in_progress() {
    let certificates = Certificates::new(&["g1:worker"]);
    let node =
        TestNode::start(Binary::Greeter, certificates.config("g1").set("calls_per_client_max", "2")).await;
    let admin = &certificates.client(&node, "admin").await;
    let echo = |id: usize| call(json!(id), "p2p.v1.SystemService/Echo", json!({"message": "x"}));
    let responses = rpc(admin, Value::Array((0..4).map(echo).collect())).await;
    let responses = responses.as_array().expect("a batch").iter();
    let reasons: Vec<&Value> = responses.map(|response| &response["error"]["data"]["reason"]).collect();
    let too_many = &json!("TOO_MANY_CALLS");
    assert_eq!(reasons, [&Value::Null, &Value::Null, too_many, too_many]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_routed_call_is_charged_once_at_its_entry() {
    let cluster = Cluster::start_with(|config| {
        // Only the provider has a limit, a strict one.
        let limited = config.name == "g1";
        let config = config.set("rate_limit_enabled", if limited { "true" } else { "false" });
        config.set("rate_limit_grpc_requests", "1").set("rate_limit_grpc_burst", "1")
    })
    .await;
    let through_entry = cluster.admin(&cluster.c1).await;
    for _ in 0..5 {
        through_entry.hello("you").await.expect("charged at the entry, which has no limit");
    }
    let direct = cluster.admin(&cluster.g1).await;
    direct.hello("you").await.expect("the first");
    assert_eq!(direct.hello("you").await.expect_err("the second").code(), Code::ResourceExhausted);
}
