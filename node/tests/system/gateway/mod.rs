//! The HTTP endpoints, as curl and scrapers see them, over HTTP/1.1 and HTTP/2.
//!
//! | file | what it tests |
//! |---|---|
//! | `endpoints` | health, the list of nodes, and requests that match no endpoint |
//! | `json_rpc` | `/rpc`: JSON-RPC 2.0 |
//! | `limits` | rate limits, as seen by HTTP and gRPC clients |
//! | `metrics` | `/metrics` and `/prometheus/targets` |
//! | `openapi` | the OpenAPI document, compared with actual responses |
//! | `ui` | the web page, and the data it needs |

mod endpoints;
mod json_rpc;
mod limits;
mod metrics;
mod openapi;
mod ui;

use crate::support::{Binary, Certificates, Client, TestNode};
use reqwest::{Response, StatusCode};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// A node that provides the greeter, with an admin and an anonymous client as its clients.
struct Setup {
    _certificates: Certificates,
    _node: TestNode,
    admin: Client,
    anonymous: Client,
}

async fn start() -> Setup {
    let certificates = Certificates::new(&["g1:worker"]);
    let node = TestNode::start(Binary::Greeter, certificates.config("g1")).await;
    let (admin, anonymous) = (certificates.client(&node, "admin").await, certificates.anonymous(&node).await);
    Setup { _certificates: certificates, _node: node, admin, anonymous }
}

async fn get(client: &Client, http2: bool, path: &str) -> Response {
    client.http(http2).get(client.url(path)).send().await.expect("an answer")
}

/// Sends `request` verbatim as an admin over HTTP/1.1, and returns the response, read until the node closes the connection.
async fn raw(certificates: &Certificates, node: &TestNode, request: &str) -> String {
    let tls = tokio_rustls::TlsConnector::from(certificates.tls_client(Some("admin"), &[b"http/1.1"]));
    let tcp = TcpStream::connect(node.address).await.expect("connected");
    let mut stream = tls.connect("localhost".try_into().expect("a name"), tcp).await.expect("a handshake");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok();
    response
}

#[track_caller]
fn content_type(response: &Response) -> &str {
    response.headers()["content-type"].to_str().expect("text")
}

async fn json_of(response: Response) -> Value {
    response.json().await.expect("JSON")
}

/// Asserts that the response is a problem document (RFC 9457) that gives the reason.
async fn assert_problem(response: Response, status: u16, reason: &str) -> Value {
    assert_eq!(response.status(), status);
    assert_eq!(content_type(&response), "application/problem+json");
    let problem = json_of(response).await;
    assert_eq!(problem["status"], status, "{problem}");
    assert_eq!(problem["reason"], reason, "{problem}");
    assert!(problem["detail"].as_str().is_some_and(|detail| !detail.is_empty()), "{problem}");
    problem
}

async fn post(client: &Client, body: impl Into<String>) -> Response {
    let request = client.http(true).post(client.url("/rpc")).header("content-type", "application/json");
    request.body(body.into()).send().await.expect("an answer")
}

async fn rpc(client: &Client, body: Value) -> Value {
    let response = post(client, body.to_string()).await;
    assert_eq!((response.status(), content_type(&response)), (StatusCode::OK, "application/json"));
    json_of(response).await
}

fn call(id: Value, method: &str, params: Value) -> Value {
    json!({"jsonrpc": "2.0", "id": id, "method": method, "params": params})
}
