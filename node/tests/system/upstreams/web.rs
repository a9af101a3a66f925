//! Connect and gRPC-Web, through two nodes.

use super::{
    calls::{HELLO, service, two_nodes_with},
    process::{Kind, Process},
};
use crate::support::{Binary, Certificates, Client, NodeConfig, TestNode, eventually};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use greeter_proto::{HelloReply, HelloRequest};
use prost::Message as _;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};

const JSON: &str = "application/json";
const STREAM: &str = "application/connect+json";
const APP: &str = "https://app.example";

struct Web {
    process: Process,
    certificates: Certificates,
    nodes: (TestNode, TestNode),
    admin: Client,
}

impl Web {
    async fn start(more: &str, adjust: impl Fn(NodeConfig) -> NodeConfig) -> Self {
        let process = Process::start("process", Kind::default()).await;
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        let nodes = two_nodes_with(&certificates, &service(&process, more), adjust).await;
        let admin = certificates.client(&nodes.0, "admin").await;
        eventually("a greeting", async || {
            admin.hello("you").await.map(drop).map_err(|status| status.to_string())
        })
        .await;
        Self { process, certificates, nodes, admin }
    }

    fn post(&self, http2: bool, method: &str, media: &str, body: impl Into<Vec<u8>>) -> RequestBuilder {
        let url = self.admin.url(&format!("/demo.v1.Greeter/{method}"));
        self.admin.http(http2).post(url).header("content-type", media).body(body.into())
    }

    fn get(&self, path: &str) -> RequestBuilder {
        self.admin
            .http(true)
            .get(self.admin.url(&format!("/{path}?encoding=json&message=%7B%22name%22:%22a+b%22%7D")))
    }
}

fn envelope(flags: u8, message: &[u8]) -> Vec<u8> {
    [&[flags][..], &u32::try_from(message.len()).expect("a short message").to_be_bytes(), message].concat()
}

fn envelopes(mut body: &[u8]) -> Vec<(u8, Vec<u8>)> {
    let next = || {
        let (&[flags, length @ ..], rest) = body.split_first_chunk::<5>()?;
        let message;
        (message, body) = rest.split_at(u32::from_be_bytes(length) as usize);
        Some((flags, message.to_vec()))
    };
    std::iter::from_fn(next).collect()
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(plain).expect("written");
    encoder.finish().expect("compressed")
}

async fn unary(request: RequestBuilder) -> (u16, Value) {
    let response = request.send().await.expect("a response");
    (response.status().as_u16(), response.json().await.expect("JSON"))
}

/// The messages of a Connect stream, with its end as the last.
async fn stream(request: RequestBuilder) -> Vec<Value> {
    let response = request.send().await.expect("status 200").error_for_status().expect("status 200");
    let envelopes = envelopes(&response.bytes().await.expect("a body"));
    assert_eq!(envelopes.last().expect("an end").0, 2);
    envelopes.iter().map(|(_, message)| serde_json::from_slice(message).expect("JSON")).collect()
}

fn hello(name: &str) -> Vec<u8> {
    HelloRequest { name: name.to_owned() }.encode_to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_carries_messages_metadata_timeouts_and_errors() {
    let web = Web::start("", |config| config).await;
    for http2 in [false, true] {
        let request =
            web.post(http2, "SayHello", "application/json; charset=utf-8", "\u{feff}{\"name\": \"you\"}");
        let request =
            request.header("x-demo", "kept").header("cookie", "a=b").header("connect-timeout-ms", "9000");
        let response = request.send().await.unwrap();
        assert_eq!([&response.headers()["x-demo"], &response.headers()["content-type"]], ["kept", JSON]);
        let reply =
            json!({"message": "Hello, you!", "node": "process", "caller": "spiffe://test/admin/admin"});
        assert_eq!(response.json::<Value>().await.unwrap(), reply);
        let received = web.process.last();
        assert!(received.contains_key("grpc-timeout") && !received.contains_key("cookie"), "{received:?}");

        let (status, error) = unary(web.post(http2, "SayHello", JSON, "{}")).await;
        assert_eq!((status, &error["code"]), (400, &json!("invalid_argument")));
        assert_eq!(error["details"][0]["type"], "google.rpc.BadRequest");

        let replies =
            stream(web.post(http2, "Repeat", STREAM, envelope(0, br#"{"name": "x", "count": 3}"#))).await;
        assert_eq!((replies.len(), replies[3].get("error")), (4, None));
        let names = [envelope(0, br#"{"name": "a"}"#), envelope(1, &gzip(br#"{"name": "b"}"#))].concat();
        let replies =
            stream(web.post(http2, "Gather", STREAM, names).header("connect-content-encoding", "gzip")).await;
        assert_eq!(replies[0]["message"], "Hello, a and b!");
        let slow =
            web.post(http2, "Repeat", STREAM, envelope(0, br#"{"name": "x", "count": 999, "pauseMs": 500}"#));
        let replies = stream(slow.header("connect-timeout-ms", "100")).await;
        assert_eq!(replies.last().unwrap()["error"]["code"], "deadline_exceeded");
        let chat = stream(web.post(http2, "Chat", STREAM, envelope(0, br#"{"name": "a"}"#))).await;
        assert_eq!(
            chat.last().unwrap()["error"]["code"],
            if http2 { Value::Null } else { json!("unimplemented") }
        );
    }
    let health = web.admin.http(true).post(web.admin.url("/grpc.health.v1.Health/Check"));
    assert_eq!(unary(health.json(&json!({"service": "x".repeat(65_536)}))).await.0, 429);
    assert_eq!(unary(web.get(HELLO)).await.1["message"], "Hello, a b!");
    assert_eq!(unary(web.get("p2p.v1.AuthService/IssueToken")).await.0, 405);

    let name = "x".repeat(2000);
    let request = web
        .post(true, "SayHello", "application/proto", gzip(&hello(&name)))
        .header("content-encoding", "gzip");
    let response = request.header("accept-encoding", "gzip").send().await.unwrap();
    assert_eq!(response.headers()["content-encoding"], "gzip");
    let mut plain = Vec::new();
    flate2::read::GzDecoder::new(&response.bytes().await.unwrap()[..]).read_to_end(&mut plain).unwrap();
    assert_eq!(HelloReply::decode(&plain[..]).unwrap().message, format!("Hello, {name}!"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_upload_gets_its_status_and_keeps_its_connection() {
    let listener = p2p_testkit::reserve_address();
    let certificates = Certificates::new(&["c1:coordinator"]);
    let config = certificates.config("c1").set("listeners", &format!("[{{listen: '{listener}'}}]"));
    let _c1 = TestNode::start(Binary::Node, config).await;
    let upload = move || {
        let mut stream = std::net::TcpStream::connect(listener).unwrap();
        for connection in ["keep-alive", "close"] {
            let head = format!(
                "host: localhost\r\nconnection: {connection}\r\ncontent-type: {JSON}\r\ncontent-length: 9000000"
            );
            write!(stream, "POST /p2p.v1.SystemService/Echo HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
            stream.write_all(&vec![b' '; 9_000_000]).unwrap();
        }
        std::io::read_to_string(stream).unwrap()
    };
    let responses = tokio::task::spawn_blocking(upload).await.unwrap();
    assert_eq!(responses.matches("HTTP/1.1 401").count(), 2, "{responses}");
}

#[tokio::test(flavor = "multi_thread")]
async fn binary_calls_need_no_schema() {
    let web = Web::start(", reflection: false", |config| config).await;
    for (http2, media) in [(false, "application/grpc-web-text"), (true, "application/grpc-web+proto")] {
        let (text, mut body) = (media.ends_with("text"), envelope(0, &hello("you")));
        if text {
            body = body.chunks(4).map(|chunk| STANDARD.encode(chunk)).collect::<String>().into_bytes();
        }
        let response = web.post(http2, "SayHello", media, body).send().await.unwrap();
        assert_eq!(response.headers()["content-type"], media);
        let mut body = response.bytes().await.unwrap().to_vec();
        if text {
            body = body.chunks(4).flat_map(|quartet| STANDARD.decode(quartet).unwrap()).collect();
        }
        let [(0, reply), (0x80, trailers)] = &envelopes(&body)[..] else { panic!("{body:?}") };
        assert_eq!(HelloReply::decode(&reply[..]).unwrap().message, "Hello, you!");
        assert!(String::from_utf8_lossy(trailers).contains("grpc-status:0"));
    }
    let response = web.post(false, "SayHello", "application/proto", hello("you")).send().await.unwrap();
    assert_eq!(HelloReply::decode(response.bytes().await.unwrap()).unwrap().message, "Hello, you!");
    assert!(unary(web.post(false, "SayHello", JSON, "{}")).await.1["message"].to_string().contains("schema"));
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_requests_get_the_error_of_their_protocol() {
    let web = Web::start("", |config| config.set("rpc_max_message_bytes", "10000")).await;
    let post = |body: &[u8]| web.post(true, "SayHello", JSON, body);
    for (request, status, code, text) in [
        (post(b"{\"nam\": 1}"), 400, "invalid_argument", "nam"),
        (post(b"{\"name\": \"\xff\"}"), 400, "invalid_argument", "UTF-8"),
        (post(b""), 400, "invalid_argument", "JSON"),
        (post(&[b' '; 10_001]), 429, "resource_exhausted", "rpc_max_message_bytes"),
        (
            post(&gzip(&vec![b' '; 1 << 20])).header("content-encoding", "gzip"),
            429,
            "resource_exhausted",
            "10000",
        ),
        (post(b"{}").header("content-encoding", "gzip"), 400, "invalid_argument", "decompressed"),
        (post(b"{}").header("content-encoding", "br"), 501, "unimplemented", "gzip"),
        (post(b"{}").header("connect-timeout-ms", "1s"), 400, "invalid_argument", "connect-timeout-ms"),
        (web.post(false, "Repeat", JSON, "{}"), 415, "invalid_argument", STREAM),
        (web.post(false, "SayHallo", JSON, "{}"), 404, "unimplemented", "SayHello"),
    ] {
        let (actual, error) = unary(request).await;
        assert_eq!((actual, error["code"].as_str().unwrap()), (status, code), "{error}");
        assert!(error["message"].as_str().unwrap().contains(text), "{error}");
    }
    assert_eq!(web.post(true, "SayHello", "text/plain", "{}").send().await.unwrap().status(), 415);
    let delete = web.admin.http(false).delete(web.admin.url(&format!("/{HELLO}")));
    assert_eq!(delete.send().await.unwrap().status(), 405);
    let good = envelope(0, br#"{"name": "a"}"#);
    for method in ["Repeat", "Gather", "Chat"] {
        for (bad, code) in [
            (good[..7].to_vec(), "invalid_argument"),
            (b"\0\xff\xff\xff\xff".to_vec(), "resource_exhausted"),
            (envelope(1, b"{}"), "internal"),
        ] {
            let replies = stream(web.post(true, method, STREAM, [&good[..], &bad].concat())).await;
            assert_eq!(replies.last().unwrap()["error"]["code"], code, "{method}: {replies:?}");
        }
    }
    for (media, body) in
        [("application/grpc-web", &b"\0\0\0\0\x09a"[..]), ("application/grpc-web-text", b"!!!!")]
    {
        assert_eq!(
            web.post(false, "SayHello", media, body).send().await.unwrap().headers()["grpc-status"],
            "3"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_sites_need_a_token_and_limits_apply() {
    let limit = "[{methods: ['demo.v1.Greeter/SayHello'], requests: 1, burst: 20}]";
    let web = Web::start("", |config| config.set("cors_allowed_origins", &format!("['{APP}/']"))).await;
    let token = web.admin.issue("app", &["demo.*"]).await.unwrap();
    let post = || web.post(true, "SayHello", JSON, r#"{"name": "you"}"#);
    for request in [
        post().header("origin", APP),
        post().header("origin", "https://other.example").header("sec-fetch-site", "cross-site"),
        web.get(HELLO).header("sec-fetch-site", "same-site"),
        web.get(HELLO).header("user-agent", "Mozilla/5.0"),
    ] {
        assert_eq!(unary(request).await.1["code"], "unauthenticated");
    }
    let native =
        web.post(true, "SayHello", "application/grpc", envelope(0, &hello("you"))).header("origin", APP);
    assert_eq!(native.send().await.unwrap().headers()["grpc-status"], "16");
    assert_eq!(unary(post().header("origin", web.admin.url(""))).await.0, 200);

    for (origin, allowed) in [(APP, true), ("https://other.example", false)] {
        let preflight = |path: &str| {
            let request = web.admin.http(false).request(Method::OPTIONS, web.admin.url(path));
            request.header("origin", origin).header("access-control-request-headers", "authorization").send()
        };
        let response = preflight(&format!("/{HELLO}")).await.unwrap();
        assert_eq!(response.status(), 204);
        assert_eq!(response.headers().contains_key("access-control-allow-headers"), allowed);
        assert!(!preflight("/rpc").await.unwrap().headers().contains_key("access-control-allow-origin"));
        let response = post().header("origin", origin).bearer_auth(&token).send().await.unwrap();
        assert_eq!(response.headers().contains_key("access-control-allow-origin"), allowed);
        assert_eq!(response.json::<Value>().await.unwrap()["caller"], "app");
    }

    let Web { nodes: (mut c1, _w1), certificates, process: _process, .. } = web;
    c1.reloads(
        |config| config.set("rate_limit_enabled", "true").set("rate_limit_overrides", limit),
        "reload: done",
    )
    .await;
    let anonymous = certificates.anonymous(&c1).await;
    let (http, url) = (anonymous.http(true), anonymous.url(&format!("/{HELLO}")));
    for _ in 0..100 {
        let preflight = http.request(Method::OPTIONS, &url).header("origin", APP);
        assert_eq!(preflight.send().await.unwrap().status(), 204);
    }
    eventually("a refusal", async || {
        let response =
            http.post(&url).bearer_auth(&token).json(&json!({"name": "you"})).send().await.unwrap();
        let refused = response.status() == 429 && response.headers().contains_key("retry-after");
        if refused { Ok(()) } else { Err(format!("{response:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_public_certificate_is_chosen_by_name_and_follows_its_files() {
    let certificates = Certificates::new(&["c1:coordinator"]);
    let (cert, key) = (certificates.path("fullchain.pem"), certificates.path("privkey.pem"));
    let issue = || {
        let issued = rcgen::generate_simple_self_signed(["*.shop.example".to_owned()]).unwrap();
        std::fs::write(&cert, issued.cert.pem()).unwrap();
        std::fs::write(&key, issued.signing_key.serialize_pem()).unwrap();
        reqwest::Certificate::from_der(issued.cert.der()).unwrap()
    };
    let first = issue();
    let config = certificates.config("c1").set("public_cert_file", cert.to_str().unwrap());
    let mut c1 =
        TestNode::start(Binary::Node, config.clone().set("public_key_file", key.to_str().unwrap())).await;
    let address = c1.address;
    let trusts = async |root: &reqwest::Certificate| {
        let client = reqwest::Client::builder().no_proxy().add_root_certificate(root.clone());
        let client = client.resolve("api.shop.example", address).build().unwrap();
        client.get(format!("https://api.shop.example:{}/livez", address.port())).send().await.is_ok()
    };
    assert!(trusts(&first).await);
    certificates.client(&c1, "admin").await.members().await.expect("other names get the cluster's");
    std::fs::write(&key, certificates.read("c1_key.pem")).unwrap();
    c1.logs("is the key of another certificate").await;
    assert!(trusts(&first).await);
    let second = issue();
    c1.logs("new public certificate in force").await;
    assert!(trusts(&second).await && !trusts(&first).await);
}
