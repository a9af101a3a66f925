//! HTTP services at a listener of another node, byte for byte. `scripts/e2e/test_http.py` tries stock clients and servers.

use super::{calls::two_nodes_with, policy::apply};
use crate::support::{Certificates, Client, TIMEOUT, TestNode};
use p2p_testkit::reserve_address;
use std::{io::ErrorKind, net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::timeout,
};

const HOST: &str = "host: shop-api.localhost";
const CHUNKED: &str = "HTTP/1.1 200 OK\nconnection: close\ntransfer-encoding: chunked\n\n4\npart\n";

/// One end of a connection. In its texts, `\n` stands for CRLF.
struct Wire(TcpStream);

impl Wire {
    async fn request(address: SocketAddr, text: &str) -> Self {
        let mut client = Self(TcpStream::connect(address).await.expect("connected"));
        client.send(text).await;
        client
    }

    async fn send(&mut self, text: &str) {
        self.0.write_all(text.replace('\n', "\r\n").as_bytes()).await.expect("sent");
    }

    async fn until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            let read = timeout(TIMEOUT, self.0.read_u8()).await;
            let Ok(Ok(byte)) = read else { panic!("{read:?} after {text:?}, before {end:?}") };
            text.extend((byte != b'\r').then_some(char::from(byte)));
        }
        text
    }

    /// The next head, which must contain `parts`.
    async fn head(&mut self, parts: &[&str]) -> String {
        let head = self.until("\n\n").await;
        assert!(parts.iter().all(|part| head.contains(part)), "{parts:?} in {head}");
        head
    }

    async fn rest(&mut self) -> Result<String, ErrorKind> {
        let mut text = String::new();
        let read = timeout(TIMEOUT, self.0.read_to_string(&mut text)).await.expect("an end");
        read.map(|_| text.replace('\r', "")).map_err(|error| error.kind())
    }

    /// Responds without a body. The next request then comes over a new connection.
    async fn respond(mut self, status: &str) {
        self.send(&format!("HTTP/1.1 {status}\nconnection: close\ncontent-length: 0\n\n")).await;
    }
}

struct Shop {
    entry: TestNode,
    provider: TestNode,
    admin: Client,
    server: TcpListener,
    by_name: SocketAddr,
    dedicated: SocketAddr,
    _certificates: Certificates,
}

impl Shop {
    async fn start() -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        let [upstream, by_name, dedicated] = [(); 3].map(|()| reserve_address());
        let server = TcpListener::bind(upstream).await.expect("a port");
        let services =
            format!("[{{name: shop-api, protocol: http, upstream: 'http://{upstream}', health: none}}]");
        let (entry, provider) = two_nodes_with(&certificates, &services, |config| config).await;
        let admin = certificates.client(&entry, "admin").await;
        admin.awaits_provider("shop-api/GET", "w1").await;
        let mut shop =
            Self { entry, provider, admin, server, by_name, dedicated, _certificates: certificates };
        shop.set_hosts("shop.example").await;
        shop.allow("shop-api/*").await;
        shop
    }

    async fn set_hosts(&mut self, hosts: &str) {
        let listeners = format!(
            "[{{listen: '{}'}}, {{listen: '{}', service: shop-api, protocol: http, hosts: [{hosts}], \
             allowed_origins: ['https://App.example/']}}]",
            self.by_name, self.dedicated
        );
        self.entry.reloads(|config| config.set("listeners", &listeners), "reload: done").await;
    }

    async fn allow(&self, methods: &str) {
        let workloads = format!("workloads: {{app: {{nodes: [c1], user: {}}}}}", nix::unistd::geteuid());
        apply(
            &self.admin,
            &format!("{workloads}\naccess: [{{methods: ['{methods}'], allow: ['workload:app']}}]"),
        )
        .await;
    }

    /// The server's end of the next request, and its head, which must contain `parts`.
    async fn accept(&self, parts: &[&str]) -> (Wire, String) {
        let mut server =
            Wire(timeout(TIMEOUT, self.server.accept()).await.expect("dialled").expect("accepted").0);
        let head = server.head(parts).await;
        (server, head)
    }

    /// The ends of client and server, after the head of `response` has passed.
    async fn begin(&self, request: &str, response: &str) -> (Wire, Wire) {
        let mut client = Wire::request(self.dedicated, &format!("{request}\n{HOST}\n\n")).await;
        let mut server = self.accept(&[]).await.0;
        server.send(response).await;
        client.head(&[response.split(' ').nth(1).expect("a status")]).await;
        (client, server)
    }

    async fn websocket(&self) -> (Wire, Wire) {
        let upgrade = "connection: upgrade\nupgrade: websocket";
        self.begin(&format!("GET / HTTP/1.1\n{upgrade}"), &format!("HTTP/1.1 101 Switching\n{upgrade}\n\n"))
            .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_and_responses_arrive_unchanged_but_for_the_caller() {
    let shop = Shop::start().await;
    let preserved =
        [HOST, "authorization: Bearer own", "cookie: a\ncookie: b", "grpc-timeout: 1n", "content-type: a/b"];
    let forged =
        "p2p-principal: forged\np2p_principal: forged\nx-hop: forged\nconnection: p2p-principal, x-hop";
    let mut client = Wire::request(shop.by_name, "").await;
    for line in ["POST /rpc", "PUT /health", "M-SEARCH //a/../%2f?q=%zz&", "A.B /a.B/C", "OPTIONS *"] {
        client
            .send(&format!("{line} HTTP/1.1\n{}\n{forged}\ncontent-length: 4\n\nbody", preserved.join("\n")))
            .await;
        let (mut server, head) = shop.accept(&preserved).await;
        assert!(
            head.starts_with(&format!("{line} "))
                && head.contains("/workload/app\n")
                && !head.contains("forged"),
            "{head}"
        );
        server.until("body").await;
        server.respond("400 Not So\nset-cookie: a\nset-cookie: b\ngrpc-status: 14\np2p-unprocessed: 1").await;
        client
            .head(&["400 Not So", "set-cookie: a\nset-cookie: b", "grpc-status: 14", "content-length: 0"])
            .await;
    }
    for (verb, status) in [("HEAD", "200 OK"), ("GET", "304 Not Modified")] {
        client.send(&format!("{verb} / HTTP/1.1\n{HOST}\nconnection: upgrade\nupgrade: h2c\n\n")).await;
        let (mut server, head) = shop.accept(&[verb]).await;
        assert!(!head.contains("h2c"), "{head}");
        server.send(&format!("HTTP/1.1 {status}\nconnection: close\ncontent-length: 9\n\n")).await;
        client.head(&[status, "content-length: 9"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_stream_and_a_cut_one_never_looks_whole() {
    let shop = Shop::start().await;
    let upload = format!("PUT / HTTP/1.1\n{HOST}\nexpect: 100-continue\ntransfer-encoding: chunked\n\n");
    let mut client = Wire::request(shop.by_name, &upload).await;
    client.head(&["100 Continue"]).await;
    client.send("4\npart\n").await;
    let mut server = shop.accept(&["chunked"]).await.0;
    server.until("part\n").await;
    drop(client);
    assert_eq!(server.rest().await.unwrap_or_default(), "");

    for (version, end, expected) in [
        ("1.1", "0\n\n", Ok("\n0\n\n")),
        ("1.1", "", Ok("\n")),
        ("1.0", "0\n\n", Ok("")),
        ("1.0", "", Err(ErrorKind::ConnectionReset)),
    ] {
        let (mut client, mut server) =
            shop.begin(&format!("GET / HTTP/{version}\nconnection: close"), CHUNKED).await;
        client.until("part").await;
        server.send(end).await;
        drop(server);
        assert_eq!(client.rest().await, expected.map(str::to_owned), "{version} {end:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_gets_an_expected_body_only_if_it_does_not_refuse_it() {
    let shop = Shop::start().await;
    let upload = format!("PUT / HTTP/1.1\n{HOST}\nexpect: 100-continue\ncontent-length: 4\n\nbody");
    let mut client = Wire::request(shop.by_name, &upload).await;
    let mut server = shop.accept(&["100-continue"]).await.0;
    server.send("HTTP/1.1 413 Too Large\ncontent-length: 6\n\nwhy").await;
    client.until("why").await;
    server.send("not").await;
    client.until("not").await;
    assert_eq!(server.rest().await.unwrap(), "");

    let mut client = Wire::request(shop.by_name, &upload).await;
    let mut server = shop.accept(&["content-length: 4"]).await.0;
    server.send("HTTP/1.1 100 Continue\n\n").await;
    server.until("body").await;
    server.respond("201 Created").await;
    client.until("201 Created").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_begins_with_a_request_line_reaches_a_server_that_reads_it() {
    let shop = Shop::start().await;
    let mut client = Wire::request(shop.by_name, "").await;
    for expect in ["", "expect: 100-continue\n"] {
        client.send(&format!("PUT / HTTP/1.1\n{HOST}\n{expect}content-length: 10\n\nGET milk\n")).await;
        let mut server = shop.accept(&["connection: close\n"]).await.0;
        server.until("GET milk\n").await;
        server.send("HTTP/1.1 201 Created\nconnection: keep-alive\ncontent-length: 0\n\n").await;
        client.until("201 Created").await;
        assert_eq!(server.rest().await.unwrap_or_default(), "", "the connection is not used again");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_responds_before_such_a_body_never_gets_all_of_it() {
    let mut shop = Shop::start().await;
    // The last byte never comes, so the response is early however busy this host is.
    let upload = format!("PUT / HTTP/1.1\n{HOST}\ncontent-length: 11\n\nGET milk\n");
    for (status, passed_on) in [("403 Forbidden", " 403 "), ("202 Accepted", " 502 "), ("302 Found", " 502 ")]
    {
        let mut client = Wire::request(shop.by_name, &upload).await;
        let mut server = shop.accept(&["connection: close\n"]).await.0;
        server.send(&format!("HTTP/1.1 {status}\nconnection: keep-alive\ncontent-length: 0\n\n")).await;
        client.head(&[passed_on]).await;
        if passed_on == " 502 " {
            client.until("`check_bodies: false`").await;
        }
    }
    shop.provider.logs("check_bodies: false").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_line_that_comes_after_its_head_has_left_is_refused() {
    let shop = Shop::start().await;
    let inner = "DELETE / HTTP/1.1\np2p-principal: forged\n\n";
    let length = inner.replace('\n', "\r\n").len();
    for (verb, at) in [("POST", 0), ("POST", 3), ("GET", 17)] {
        let (early, late) = inner.split_at(at);
        let request = format!("{verb} / HTTP/1.1\n{HOST}\ncontent-length: {length}\n\n{early}");
        let mut client = Wire::request(shop.by_name, &request).await;
        let mut server = shop.accept(&[verb]).await.0;
        client.send(late).await;
        client.head(&[" 400 "]).await;
        client.until("`check_bodies: false`").await;
        assert_eq!(server.rest().await.unwrap_or_default(), "");
    }
    let chunked =
        format!("POST / HTTP/1.1\n{HOST}\ntransfer-encoding: chunked\n\n{length:x}\n{inner}\n0\n\n");
    let _client = Wire::request(shop.by_name, &chunked).await;
    shop.accept(&["chunked"]).await.0.until(inner).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chunked_body_arrives_after_a_response_in_http_1_0() {
    let shop = Shop::start().await;
    let response = "HTTP/1.0 200 OK\nconnection: keep-alive\ncontent-length: 0\n\n";
    let (mut client, mut server) = shop.begin("GET / HTTP/1.1", response).await;
    client.send(&format!("POST / HTTP/1.1\n{HOST}\ntransfer-encoding: chunked\n\n4\nbody\n0\n\n")).await;
    assert_eq!(server.rest().await.unwrap_or_default(), "");
    shop.accept(&["POST / HTTP/1.1", "chunked"]).await.0.until("body\n0\n\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgraded_connection_lasts_until_both_sides_or_a_rule_end_it() {
    let shop = Shop::start().await;
    let (mut client, mut server) = shop.websocket().await;
    client.send("ping").await;
    client.0.shutdown().await.unwrap();
    assert_eq!(server.rest().await.unwrap(), "ping");
    server.send("pong").await;
    drop(server);
    assert_eq!(client.rest().await.unwrap(), "pong");

    let (mut client, mut server) = shop.websocket().await;
    shop.allow("shop-api/POST").await;
    assert_eq!(client.rest().await, Err(ErrorKind::ConnectionReset));
    assert_eq!(server.rest().await.unwrap_or_default(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_links_and_own_or_allowed_pages_have_the_listeners_rights() {
    let mut shop = Shop::start().await;
    let link = "sec-fetch-site: cross-site\nsec-fetch-mode: navigate\nsec-fetch-dest: document";
    let frame = link.replace("document", "iframe");
    let foreign = Some("allowed_origins");
    for (verb, host, headers, remedy) in [
        ("POST", "shop-api.localhost", "sec-fetch-site: none", None),
        ("POST", "[::1]:80", "sec-fetch-site: same-origin\norigin: null", None),
        ("POST", "172.17.0.1:80", "origin: http://172.17.0.1:80", None),
        ("POST", "127.0.0.1", "origin: https://shop.example", None),
        ("POST", "Shop.Example:80", "user-agent: Mozilla/5.0\naccept-language: en", None),
        ("POST", "shop.example", "sec-fetch-site: cross-site\norigin: https://app.example", None),
        ("GET", "shop.example", "sec-fetch-site: cross-site\nreferer: https://app.example/start", None),
        ("GET", "shop.example", link, None),
        ("POST", "shop.example", link, foreign),
        ("GET", "shop.example", &frame, foreign),
        ("GET", "shop-api.localhost", "sec-fetch-site: same-site", foreign),
        ("GET", "localhost:80", "origin: http://localhost:81\nupgrade: websocket", foreign),
        ("POST", "localhost", "origin: http://app.example", Some("--allow-origin 'http://app.example'")),
        ("POST", "localhost", "origin: http://a'$(id)", Some("--allow-origin '*'")),
        ("POST", "localhost", "origin: null", Some("--allow-origin '*'")),
        ("GET", "rebound.example", "origin: https://app.example", Some("`hosts`")),
    ] {
        let request = format!("{verb} / HTTP/1.1\nhost: {host}\n{headers}\n\n");
        let mut client = Wire::request(shop.dedicated, &request).await;
        if remedy.is_none() {
            shop.accept(&[host, "workload/app"]).await.0.respond("200 OK").await;
        }
        client.head(&[remedy.map_or("200 OK", |_| "403 Forbidden")]).await;
        client.until(remedy.unwrap_or_default()).await;
    }
    shop.entry.logs("--allow-origin 'http://app.example'").await;
    shop.entry.logs("p2pctl policy allow shop-api --workload WORKLOAD --listen ").await;
    shop.entry.logs("only for a listener that is not in the policy").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_another_listeners_name_is_told_which_name_to_use() {
    let shop = Shop::start().await;
    for path in ["/orders", "/health", "/v1.0/orders"] {
        let request = format!("GET {path} HTTP/1.1\nhost: shop-api.p2p.internal:80\n\n");
        let mut client = Wire::request(shop.by_name, &request).await;
        client.head(&[" 403 "]).await;
        client.until("shop-api.localhost").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_whose_client_closes_at_once_arrives_and_is_then_cancelled() {
    let shop = Shop::start().await;
    for _ in 0..3 {
        let request = format!("POST /event HTTP/1.1\n{HOST}\ncontent-length: 4\n\nbody");
        // The node sees the end of the stream. The socket stays open, since only the table of `p2p-host` names a closed one's user.
        let mut client = Wire::request(shop.dedicated, &request).await;
        client.0.shutdown().await.expect("connected");
        let mut server = shop.accept(&["POST /event"]).await.0;
        server.until("body").await;
        assert_eq!(server.rest().await.unwrap_or_default(), "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_outlasts_an_early_success_which_does_not_wait_for_it() {
    let shop = Shop::start().await;
    let rest = "x".repeat(8_000_000);
    for (response, end) in [
        ("202 Accepted\ncontent-length: 0\n\n", "\n\n"),
        ("200 OK\nconnection: close\ncontent-length: 4\n\ndone", "done"),
        ("303 See Other\ntransfer-encoding: chunked\n\n4\ndone\n0\n\n", "done\n0\n\n"),
    ] {
        let request = format!("PUT / HTTP/1.1\n{HOST}\ncontent-length: {}\n\n{{", rest.len() + 1);
        let mut client = Wire::request(shop.dedicated, &request).await;
        let mut server = shop.accept(&["PUT"]).await.0;
        server.send(&format!("HTTP/1.1 {response}")).await;
        client.until(end).await;
        let upload = async {
            client.send(&rest).await;
            drop(client);
        };
        let ((), arrived) = tokio::join!(upload, server.rest());
        assert_eq!(arrived.unwrap().len(), rest.len() + 1, "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_accepted_upload_that_the_server_cuts_is_an_error_and_ends_the_clients_connection() {
    let shop = Shop::start().await;
    // A redirect accepts nothing, so only the second status is a success.
    for status in ["302 Found", "202 OK"] {
        let response = format!("HTTP/1.1 {status}\ncontent-length: 0\n\n");
        let (mut client, server) = shop.begin("PUT / HTTP/1.1\ncontent-length: 9", &response).await;
        drop(server);
        assert_eq!(client.rest().await.unwrap_or_default(), "");
    }
    let metrics = shop.admin.metrics().await;
    let is_failure = |line: &str| {
        line.starts_with("p2p_requests_failed_total") && line.contains("shop-api") && line.ends_with(" 1")
    };
    assert!(metrics.lines().any(is_failure), "{metrics}");
}

#[tokio::test(flavor = "multi_thread")]
async fn text_that_follows_an_early_success_arrives_on_a_keep_alive_connection() {
    let shop = Shop::start().await;
    let accepted = "HTTP/1.1 202 OK\ncontent-length: 0\n\n";
    let mut client =
        Wire::request(shop.dedicated, &format!("PUT / HTTP/1.1\n{HOST}\ncontent-length: 9\n\n")).await;
    let (mut server, head) = shop.accept(&["PUT"]).await;
    server.send(accepted).await;
    assert!(!(head + &client.head(&["202"]).await).contains("close"));
    client.send(&format!("Dear you,GET /next HTTP/1.1\n{HOST}\n\n")).await;
    server.head(&["Dear you,GET /next"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sloppy_response_reaches_the_client_with_one_framing() {
    let shop = Shop::start().await;
    let chunked = "transfer-encoding: chunked\n";
    let chunks = "2\nok\n0\n\n";
    let length = "content-length: 2\n";
    for (headers, body, framing) in [
        (chunked.repeat(2), chunks, chunked),
        ("transfer-encoding: identity\n".to_owned(), "ok", chunked),
        (length.repeat(2), "ok", length),
        (format!("no colon\nbad name: 1\n{length}"), "ok", length),
    ] {
        let mut client = Wire::request(shop.dedicated, &format!("GET / HTTP/1.1\n{HOST}\n\n")).await;
        shop.accept(&[]).await.0.send(&format!("HTTP/1.1 200 OK\n{headers}\n{body}")).await;
        assert_eq!(client.head(&["200 OK"]).await.matches(framing).count(), 1, "{headers}");
        client.until(if framing == chunked { chunks } else { "ok" }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_denied_after_it_was_sent_gets_502() {
    let shop = Shop::start().await;
    let post = format!("POST / HTTP/1.1\n{HOST}\n\n");
    let mut client = Wire::request(shop.dedicated, &post).await;
    let _working = shop.accept(&["POST"]).await;
    shop.allow("shop-api/GET").await;
    client.head(&[" 502 ", "error=connection_terminated"]).await;
    Wire::request(shop.dedicated, &post).await.head(&[" 403 "]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_name_their_cause_and_ambiguous_framing_ends_the_connection() {
    let shop = Shop::start().await;
    shop.allow("shop-api/POST").await;
    for (request, status, cause) in [
        ("GET /health HTTP/1.1", " 403 ", "a rule names"),
        ("CONNECT shop-api.localhost:80 HTTP/1.1", " 403 ", "CONNECT"),
        ("POST / HTTP/1.1\np2p-authorization: Bearer wrong", " 401 ", "token"),
        ("POST http://other.localhost/ HTTP/1.1", " 404 ", "UNKNOWN"),
        ("POST / HTTP/1.1\ntransfer-encoding: identity, chunked", " 400 ", "Content-Length"),
    ] {
        let mut client = Wire::request(shop.by_name, &format!("{request}\n{HOST}\n\n")).await;
        client.head(&[status, "proxy-status: p2p; error="]).await;
        client.until(cause).await;
    }

    let post = format!("POST / HTTP/1.1\n{HOST}\n");
    let ambiguous = format!("{post}content-length: 50\ntransfer-encoding: chunked\n\n0\n\n{post}\n");
    let mut client = Wire::request(shop.by_name, &ambiguous).await;
    let (mut server, head) = shop.accept(&["chunked"]).await;
    assert!(!head.contains("content-length"), "{head}");
    server.until("0\n\n").await;
    drop(server);
    client.head(&[" 502 ", "error=connection_terminated"]).await;
    assert!(!client.rest().await.unwrap().contains("HTTP/1.1 "));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_outlasts_new_hosts_and_the_endless_responses_of_stopping_nodes() {
    let mut shop = Shop::start().await;
    let (mut client, mut server) = shop.begin("GET / HTTP/1.1", CHUNKED).await;
    let mut websocket = shop.websocket().await;
    let mut events =
        shop.begin("GET / HTTP/1.1", "HTTP/1.1 200 OK\ncontent-type: text/event-stream\n\n").await;
    shop.set_hosts("other.example").await;
    Wire::request(shop.dedicated, "GET / HTTP/1.1\nhost: shop.example\n\n").await.head(&[" 403 "]).await;
    for node in [&shop.entry, &shop.provider] {
        node.signal(rustix::process::Signal::TERM);
    }
    assert_eq!(websocket.0.rest().await, Err(ErrorKind::ConnectionReset));
    assert_eq!(events.0.rest().await.unwrap(), "");
    // Staying open is no event.
    tokio::time::sleep(Duration::from_millis(500)).await;
    server.send("0\n\n").await;
    client.until("part\n0\n\n").await;
}
