//! HTTP services from the router to their servers: balancing, retries, health, drains, and the telemetry of each request.

use super::{
    client_certificates::pair,
    collector::{Collector, Manner},
    insight::{next_call, rows},
    policy::apply,
};
use crate::support::{Binary, Certificates, Client, NodeConfig, TIMEOUT, TestNode, eventually, sample};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use p2p_proto::v1::{
    ControlServiceRequest, ServiceState, TapRequest, insight_service_client::InsightServiceClient,
    registry_service_client::RegistryServiceClient,
};
use p2p_testkit::reserve_address;
use p2p_types::lock;
use reqwest::RequestBuilder;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream, UnixListener},
    sync::SetOnce,
    time::timeout,
};

/// An HTTP/1.1 server that responds with its name. Some paths misbehave.
#[derive(Default)]
struct Server {
    name: &'static str,
    url: String,
    /// The requests of clients.
    heads: Mutex<Vec<String>>,
    accepted: AtomicUsize,
    closed: AtomicUsize,
    is_failing: AtomicBool,
    /// Completes the responses to `/slow` and `/events`.
    finish: SetOnce<()>,
}

async fn read_head(stream: &mut BufReader<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

impl Server {
    fn new(name: &'static str, url: String) -> Arc<Self> {
        Arc::new(Self { name, url, ..Self::default() })
    }

    async fn start(name: &'static str) -> Arc<Self> {
        let address = reserve_address();
        let listener = TcpListener::bind(address).await.expect("a port");
        let server = Self::new(name, format!("http://{address}"));
        let serving = server.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(stream));
            }
        });
        server
    }

    async fn serve(self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin) {
        self.accepted.fetch_add(1, SeqCst);
        self.respond(BufReader::new(stream)).await.ok();
        self.closed.fetch_add(1, SeqCst);
    }

    async fn respond(&self, mut stream: BufReader<impl AsyncRead + AsyncWrite + Unpin>) -> io::Result<()> {
        let mut is_logged_in = false;
        loop {
            let head = read_head(&mut stream).await?;
            if head.contains("user-agent: p2p-node") {
                return stream.write_all(b"HTTP/1.1 404 X\r\n\r\n").await.and(stream.flush().await);
            }
            lock(&self.heads).push(head.clone());
            let mut status = if self.is_failing.load(SeqCst) { 500 } else { 200 };
            match head.split([' ', '?']).nth(1).unwrap_or_default() {
                "/drop" => return Ok(()),
                "/fresh" if is_logged_in => return Ok(()),
                "/garbage" => return stream.write_all(b"SSH-2.0\r\n\r\n").await,
                "/reject" => return stream.write_all(b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n").await,
                "/login" => is_logged_in = true,
                "/private" if !is_logged_in => status = 401,
                "/missing" => status = 404,
                "/slow" => *self.finish.wait().await,
                "/events" => {
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\na").await?;
                    self.finish.wait().await;
                    return stream.write_all(b"b").await;
                }
                "/socket" => {
                    stream
                        .write_all(b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
                        .await?;
                    let (mut reader, mut writer) = tokio::io::split(stream);
                    return tokio::io::copy(&mut reader, &mut writer).await.map(drop);
                }
                _ => {}
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await?;
            let name = self.name;
            let response = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{name}", name.len());
            stream.write_all(response.as_bytes()).await?;
            stream.flush().await?;
        }
    }

    /// Its entry in `services`.
    fn service(&self, more: &str) -> String {
        let Self { name, url, .. } = self;
        format!(
            "{{name: shop-api, protocol: http, instance: {name}, labels: {{release: {name}}}, upstream: '{url}', {more}}}"
        )
    }

    fn count(&self, start: &str) -> usize {
        lock(&self.heads).iter().filter(|head| head.starts_with(start)).count()
    }
}

async fn until(description: &str, holds: impl Fn() -> bool) {
    eventually(description, async || holds().then_some(()).ok_or_else(String::new)).await;
}

/// A listener at c1, and servers behind w1.
struct Cluster {
    certificates: Certificates,
    entry: TestNode,
    provider: TestNode,
    admin: Client,
    listener: SocketAddr,
    client: reqwest::Client,
}

impl Cluster {
    async fn start(services: &[String]) -> Self {
        Self::start_with(services, |config| config).await
    }

    async fn start_with(services: &[String], adjust: impl Fn(NodeConfig) -> NodeConfig) -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w2:worker"]);
        let listener = reserve_address();
        let config = certificates.config("c1").set("listeners", &listeners(listener));
        let entry = TestNode::start(Binary::Node, adjust(config)).await;
        let config = super::calls::worker(&certificates, &entry, &format!("[{}]", services.join(", ")));
        let provider = TestNode::start(Binary::Node, adjust(config)).await;
        let admin = certificates.client(&entry, "admin").await;
        admin.awaits_provider("shop-api/GET", "w1").await;
        let client = reqwest::Client::builder().no_proxy().timeout(TIMEOUT).build().expect("a client");
        let cluster = Self { certificates, entry, provider, admin, listener, client };
        cluster.route("").await;
        cluster
    }

    async fn route(&self, route: &str) {
        let user = nix::unistd::geteuid();
        let policy = format!(
            "workloads: {{app: {{nodes: [c1], user: {user}}}}}\n\
             access: [{{methods: ['shop-api/*', 'staging.*'], allow: ['workload:app']}}]\nroutes: [{route}]"
        );
        apply(&self.admin, &policy).await;
    }

    fn request(&self, verb: &str, target: &str) -> RequestBuilder {
        self.client.request(verb.parse().expect("a verb"), format!("http://{}{target}", self.listener))
    }

    /// Waits until 20 requests in a row succeed, at exactly these servers.
    async fn is_served_by(&self, names: &[&str]) {
        eventually("requests to reach their servers", async || {
            let mut responses = BTreeSet::new();
            for _ in 0..20 {
                responses.insert(send(self.request("POST", "/").body("order")).await);
            }
            let expected = names.iter().map(|name| (200, (*name).to_owned())).collect();
            if responses == expected { Ok(()) } else { Err(format!("{responses:?}")) }
        })
        .await;
    }

    async fn metric(&self, name: &str) -> Option<f64> {
        sample(&self.certificates.client(&self.provider, "admin").await.metrics().await, name)
    }

    async fn awaits_no_requests(&self) {
        eventually("no request in flight", async || {
            let open = self.metric("p2p_upstream_calls_in_flight{service=\"shop-api@blue\"}").await;
            if open == Some(0.0) { Ok(()) } else { Err(format!("{open:?}")) }
        })
        .await;
    }

    /// Sends a request that begins with `head` on a connection of its own.
    async fn request_once(&self, head: &str) {
        let mut stream = BufReader::new(TcpStream::connect(self.listener).await.expect("connected"));
        stream.write_all(format!("{head}\r\nhost: localhost\r\n\r\n").as_bytes()).await.expect("sent");
        let response = read_head(&mut stream).await.expect("a response");
        assert!(response.contains(" 200 "), "{response}");
        stream.read_exact(&mut [0; "blue".len()]).await.expect("a body");
    }

    async fn websocket(&self) -> BufReader<TcpStream> {
        let mut stream = BufReader::new(TcpStream::connect(self.listener).await.expect("connected"));
        let request =
            b"GET /socket HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
        stream.write_all(request).await.expect("sent");
        let head = timeout(TIMEOUT, read_head(&mut stream)).await.expect("in time").expect("a response");
        assert!(head.starts_with("HTTP/1.1 101"), "{head}");
        stream
    }
}

fn listeners(address: SocketAddr) -> String {
    format!("[{{listen: '{address}', service: shop-api, protocol: http}}]")
}

async fn send(request: RequestBuilder) -> (u16, String) {
    let response = request.send().await.expect("a response");
    (response.status().as_u16(), response.text().await.expect("a whole body"))
}

async fn echoes(socket: &mut BufReader<TcpStream>) -> bool {
    socket.write_u8(7).await.is_ok()
        && timeout(TIMEOUT, socket.read_u8()).await.expect("in time").ok() == Some(7)
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_one_connection_are_balanced_and_steered_and_avoid_a_failing_server() {
    let blue = Server::start("blue").await;
    let green = Server::start("green").await;
    let mut cluster = Cluster::start(&[blue.service(""), green.service("")]).await;
    cluster.is_served_by(&["blue", "green"]).await;

    cluster.route("{methods: ['shop-api/*'], split: [{labels: {release: green}, weight: 1}]}").await;
    cluster.is_served_by(&["green"]).await;

    for header in ["x-user", "content-type"] {
        cluster.route(&format!("{{methods: ['shop-api/*'], hash_on: {header}}}")).await;
        let mut assignments = BTreeSet::new();
        for user in (0..15).flat_map(|user| [user; 3]) {
            assignments.insert((user, send(cluster.request("GET", "/").header(header, user)).await.1));
        }
        assert_eq!(assignments.len(), 15, "{header}: {assignments:?}");
        assert_eq!(BTreeSet::from_iter(assignments.iter().map(|(_, name)| name)).len(), 2);
    }

    cluster.route("").await;
    green.is_failing.store(true, SeqCst);
    eventually("an ejection", async || {
        cluster.is_served_by(&["blue"]).await;
        let ejections = cluster.metric("p2p_provider_ejections_total").await;
        if ejections >= Some(1.0) { Ok(()) } else { Err(format!("{ejections:?}")) }
    })
    .await;
    cluster.provider.logs("calls fail with HTTP 500").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_unsent_requests_and_safe_verbs_are_retried_unless_a_route_overrides_that() {
    let blue = Server::start("blue").await;
    let mut cluster = Cluster::start(&[blue.service("")]).await;
    let attempts = async |verb: &str, target: &str| {
        assert_eq!(send(cluster.request(verb, target)).await.0, 502, "{verb} {target}");
        assert_eq!(send(cluster.request(verb, "/")).await.0, 200);
        blue.count(&format!("{verb} {target} "))
    };
    for verb in ["POST", "PUT", "DELETE", "PURGE"] {
        assert_eq!(attempts(verb, "/drop").await, 1, "{verb}");
    }
    assert_eq!(attempts("GET", "/drop").await, 2);
    assert_eq!(attempts("GET", "/garbage").await, 1);
    cluster.route("{methods: [shop-api/PUT], idempotent: true}").await;
    assert_eq!(attempts("PUT", "/drop?again").await, 2);

    let dead = Server::new("dead", format!("http://{}", reserve_address()));
    let services = format!("[{}, {}]", blue.service(""), dead.service("health: none"));
    cluster.provider.reloads(|config| config.set("services", &services), "reload: done").await;
    eventually("a refused connection", async || {
        assert_eq!(send(cluster.request("POST", "/").body("order")).await.0, 200);
        let name = "p2p_upstream_call_failures_total{service=\"shop-api@dead\",reason=\"refused\"}";
        let refused = cluster.metric(name).await;
        if refused >= Some(1.0) { Ok(()) } else { Err(format!("{refused:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_reused_and_closed_when_idle_and_get_no_probes() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("health: none")]).await;
    cluster.is_served_by(&["blue"]).await;
    assert!(blue.accepted.load(SeqCst) < blue.count("POST / "));
    until("idle connections to close", || blue.closed.load(SeqCst) == blue.accepted.load(SeqCst)).await;
    assert_eq!(blue.count(""), blue.count("POST / "));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_that_either_side_ends_early_is_no_failure_of_the_server() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("")]).await;
    let upload = async |path: &str| {
        let mut stream = TcpStream::connect(cluster.listener).await.unwrap();
        let head = format!("PUT {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9000000\r\n\r\nfirst");
        stream.write_all(head.as_bytes()).await.unwrap();
        stream
    };
    for _ in 0..10 {
        let (reader, mut writer) = upload("/reject").await.into_split();
        tokio::spawn(async move { writer.write_all(&vec![0; 8_999_995]).await.map(|()| writer.forget()) });
        let head = timeout(TIMEOUT, read_head(&mut BufReader::new(reader))).await.unwrap().unwrap();
        assert!(head.starts_with("HTTP/1.1 413"), "{head}");
    }
    let abandoned = upload("/file").await;
    until("the upload to begin", || blue.count("PUT /file") == 1).await;
    drop(abandoned);
    cluster.awaits_no_requests().await;
    let lost = "p2p_upstream_call_failures_total{service=\"shop-api@blue\",reason=\"lost\"}";
    assert_eq!(cluster.metric(lost).await, Some(0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_health_url_stops_new_requests_and_lets_running_ones_finish() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("health_url: /healthz, health_interval: 1s")]).await;
    let slow = tokio::spawn(send(cluster.request("POST", "/slow")));
    let events = cluster.request("GET", "/events").send().await.unwrap();
    let mut socket = cluster.websocket().await;
    until("the slow request", || blue.count("POST /slow") == 1).await;

    blue.is_failing.store(true, SeqCst);
    eventually("a refusal", async || match send(cluster.request("GET", "/missing")).await {
        (503, _) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(echoes(&mut socket).await);
    blue.finish.set(()).unwrap();
    assert_eq!(slow.await.unwrap().0, 200);
    assert_eq!(events.text().await.unwrap(), "ab");

    blue.is_failing.store(false, SeqCst);
    cluster.is_served_by(&["blue"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_ends_streams_and_long_polls_and_finishes_while_clients_keep_their_connections() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("")]).await;
    let slow = tokio::spawn(send(cluster.request("POST", "/slow")));
    let events = cluster.request("GET", "/events").send().await.unwrap();
    let mut socket = cluster.websocket().await;
    until("the slow request", || blue.count("POST /slow") == 1).await;

    let drain = ControlServiceRequest {
        node_id: "w1".to_owned(),
        name: "shop-api".to_owned(),
        state: ServiceState::Draining.into(),
        end_streams: true,
    };
    let drained = RegistryServiceClient::new(cluster.admin.channel.clone()).control_service(drain).await;
    assert_eq!(drained.unwrap().into_inner().ended, 3);
    assert!(!events.text().await.unwrap_err().is_timeout());
    timeout(TIMEOUT, socket.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(slow.await.unwrap().0, 502);
    cluster.awaits_no_requests().await;
    assert_eq!(rows(&cluster.admin, "service").await[""].failed, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_limits_requests_but_not_websockets() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("")]).await;
    cluster.route("{methods: ['shop-api/*'], timeout: 200ms}").await;
    let mut socket = cluster.websocket().await;
    assert_eq!(send(cluster.request("GET", "/slow")).await.0, 504);
    let ignored =
        cluster.request("GET", "/slow").header("connection", "upgrade").header("upgrade", "websocket");
    assert_eq!(send(ignored).await.0, 504);
    assert!(echoes(&mut socket).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_and_health_checks_reach_servers_over_tls_and_unix_sockets() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("http.sock");
    let socket = UnixListener::bind(&path).unwrap();
    let unix = Server::new("unix", format!("unix:{}", path.display()));

    let (certificate, key) = pair("localhost");
    let ca = folder.path().join("ca.pem");
    let other_ca = folder.path().join("other.pem");
    std::fs::write(&ca, &certificate).unwrap();
    std::fs::write(&other_ca, pair("localhost").0).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(p2p_identity::tls::provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_no_client_auth().with_single_cert(chain, key).unwrap();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let address = reserve_address();
    let port = TcpListener::bind(address).await.unwrap();
    let tls = Server::new("tls", format!("https://localhost:{}", address.port()));

    let services = [
        unix.service("health_url: /healthz"),
        tls.service(&format!("health_url: /healthz, tls_ca: '{}'", ca.display())),
        Server::new("untrusted", tls.url.clone()).service(&format!("tls_ca: '{}'", other_ca.display())),
    ];
    let late = Server::new("late", tls.url.clone()).service(&format!("tls_ca: '{}'", other_ca.display()));
    tokio::spawn(async move {
        while let Ok((stream, _)) = socket.accept().await {
            tokio::spawn(unix.clone().serve(stream));
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = port.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                tokio::spawn(tls.clone().serve(stream));
            }
        }
    });
    let mut cluster = Cluster::start(&services).await;
    assert!(cluster.provider.logs("no TLS connection").await.contains("untrusted"));
    cluster.is_served_by(&["tls", "unix"]).await;

    // An instance that joins other instances of its service is checked before it starts.
    let more = format!("[{}, {late}]", services.join(", "));
    let logged = cluster.provider.reloads(|config| config.set("services", &more), "no TLS connection").await;
    assert!(logged.contains("shop-api@late"), "{logged}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_in_a_namespace_is_reached_through_a_relay() {
    let blue = Server::start("blue").await;
    let green = Server::start("green").await;
    let mut cluster = Cluster::start(&[blue.service("")]).await;
    let config = cluster.certificates.config("w2").seeds(&[&cluster.entry.address.to_string()]);
    let services = format!("[{}]", green.service("namespace: staging"));
    let _far =
        TestNode::start(Binary::Node, config.set("outbound_only", "true").set("services", &services)).await;
    cluster.admin.awaits_provider("staging.shop-api/GET", "w2").await;
    cluster.is_served_by(&["blue"]).await;

    cluster.listener = reserve_address();
    let staging = listeners(cluster.listener).replace("shop-api", "shop-api, namespace: staging");
    cluster.entry.reloads(|config| config.set("listeners", &staging), &cluster.listener.to_string()).await;
    cluster.is_served_by(&["green"]).await;
    assert!(echoes(&mut cluster.websocket().await).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn statistics_metrics_taps_and_traces_have_the_http_status_and_never_the_query() {
    let collector = Collector::start(Manner::Takes).await;
    let blue = Server::start("blue").await;
    let traced = |config: NodeConfig| config.variable("OTEL_EXPORTER_OTLP_ENDPOINT", &collector.url());
    let cluster = Cluster::start_with(&[blue.service("")], traced).await;
    let mut insight = InsightServiceClient::new(cluster.admin.channel.clone());
    let mut tap = insight.tap(TapRequest::default()).await.unwrap().into_inner();
    let requests = [("/orders", 200), ("/missing", 404), ("/a", 500), ("/b", 500), ("/c", 500)];
    for (trace, (path, status)) in (1..).zip(requests) {
        blue.is_failing.store(status == 500, SeqCst);
        let request = cluster.request("GET", &format!("{path}?key=hunter2"));
        let parent = format!("00-{trace:032}-00f067aa0ba902b7-01");
        assert_eq!(send(request.header("traceparent", parent)).await.0, status);
        let call = next_call(&mut tap).await;
        assert_eq!([&call.method, &call.http_path, &call.source], ["shop-api/GET", path, "service"]);
        assert_eq!(
            (call.status, call.http_status, call.attempts),
            (format!("HTTP {status}"), status.into(), 1)
        );
    }
    let row = &rows(&cluster.admin, "instance").await["w1/blue"];
    assert_eq!((row.calls, row.failed, row.errors["HTTP 404"], row.errors["HTTP 500"]), (5, 3, 1, 3));
    assert!(row.p50_seconds.is_some() && row.why.contains("most with HTTP 500"), "{row:?}");

    cluster.admin.awaits_sample("p2p_requests_failed_total{method=\"shop-api/GET\"}", 3.0).await;
    let provider = cluster.certificates.client(&cluster.provider, "admin").await;
    for (code, count) in [("OK", 1.0), ("INTERNAL", 3.0)] {
        let name = format!("p2p_requests_total{{method=\"shop-api/GET\",at=\"entry\",code=\"{code}\"}}");
        cluster.admin.awaits_sample(&name, count).await;
        let name = format!("p2p_upstream_requests_total{{service=\"shop-api@blue\",code=\"{code}\"}}");
        provider.awaits_sample(&name, count).await;
    }
    for (trace, (path, status)) in (1..).zip(requests) {
        for exported in collector.awaits(&format!("{trace:032}"), 4).await {
            let is_error = status == 500 || (status == 404 && exported.span.kind() == SpanKind::Client);
            assert_eq!(exported.span.name, "shop-api/GET");
            assert_eq!(exported.attribute("url.path").as_deref(), Some(path));
            assert_eq!(exported.attribute("http.response.status_code"), Some(status.to_string()));
            assert_eq!(exported.attribute("error.type"), is_error.then(|| status.to_string()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handwritten_call_yields_at_most_one_request_with_its_verb_and_its_true_caller() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("")]).await;
    apply(&cluster.admin, "access: [{methods: [shop-api/PUT, shop-api/CONNECT], allow: [admin]}, {methods: [shop-api/*], allow: []}]").await;
    let second = b"DELETE / HTTP/1.1\r\n\r\n";
    let messages = [&[0, 0, 0, 0, second.len() as u8][..], second, &[0; 5]].concat();
    let client = cluster.admin.http(true);
    let is_served = async |method: &str, target: &str, metadata: &[(&str, &str)]| {
        let mut call = client.post(cluster.admin.url(&format!("/shop-api/{method}"))).body(messages.clone());
        for (name, value) in
            [("content-type", "application/grpc"), ("p2p-http-target", target)].iter().chain(metadata)
        {
            call = call.header(*name, *value);
        }
        call.send().await.unwrap().headers().contains_key("p2p-http-status")
    };
    let names = ["p2p-principal", "p2p_principal", "p2p-h-p2p-principal", "p2p-h-connection"];
    assert!(is_served("PUT?/DELETE", "/", &names.map(|name| (name, "forged"))).await);
    let head = lock(&blue.heads)[0].clone();
    assert!(
        head.contains("p2p-principal: spiffe://test/admin/admin\r\n") && !head.contains("forged"),
        "{head}"
    );

    let length = "p2p-h-content-length";
    for metadata in [
        &[(length, "1")][..],
        &[(length, "99")],
        &[(length, "0"), (length, "21")],
        &[(length, "21"), ("p2p-h-transfer-encoding", "chunked")],
        &[("p2p-h-upgrade", "h2c")],
    ] {
        assert!(!is_served("PUT", "/", metadata).await, "{metadata:?}");
    }
    for (method, target) in
        [("DELETE", "/"), ("CONNECT", "/"), ("PUT", "/ HTTP/1.0"), ("PUT", &blue.url), ("PUT", "/socket")]
    {
        assert!(!is_served(method, target, &[]).await, "{method} {target}");
    }
    assert_eq!(blue.count(""), blue.count("PUT /"));
    let lost = "p2p_upstream_call_failures_total{service=\"shop-api@blue\",reason=\"lost\"}";
    assert_eq!(cluster.metric(lost).await, Some(0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_of_a_connection_reaches_other_clients_only_with_share_connections() {
    for (setting, expected) in [("", 401), ("share_connections: true", 200)] {
        let blue = Server::start("blue").await;
        let cluster =
            Cluster::start_with(&[blue.service(setting)], |config| config.set("call_threads", "1")).await;
        let other = reqwest::Client::builder().no_proxy().build().unwrap();
        // A round proves nothing if the server's connection has expired meanwhile.
        let mut of_other = 0;
        eventually("the login to last", async || {
            send(cluster.request("GET", "/login")).await;
            of_other = send(other.get(format!("http://{}/private", cluster.listener))).await.0;
            let own = send(cluster.request("GET", "/private").header("connection", "close")).await.0;
            if own == 200 { Ok(()) } else { Err(own.to_string()) }
        })
        .await;
        assert_eq!(of_other, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_provider_is_called_when_a_client_closes_unless_its_request_announced_the_close() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("health: none")]).await;
    let notices = async || {
        let metrics = cluster.certificates.client(&cluster.provider, "admin").await.metrics().await;
        let lines =
            metrics.lines().filter(|line| line.contains("CloseConnections") && line.contains("\"OK\""));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u32>().ok()).sum::<u32>()
    };
    for head in ["GET / HTTP/1.0", "GET / HTTP/1.1\r\nconnection: TE, Close"] {
        cluster.request_once(head).await;
        until("the server's connection to close", || blue.closed.load(SeqCst) == blue.accepted.load(SeqCst))
            .await;
    }
    assert_eq!(notices().await, 0);
    cluster.request_once("GET / HTTP/1.1").await;
    eventually("a notice", async || (notices().await == 1).then_some(()).ok_or_else(String::new)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_takes_one_connection_at_a_time_does_not_wait_for_the_idle_timeout() {
    let address = reserve_address();
    let listener = TcpListener::bind(address).await.unwrap();
    let blue = Server::new("blue", format!("http://{address}"));
    let serving = blue.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            serving.clone().serve(stream).await;
        }
    });
    let cluster = Cluster::start(&[blue.service("health: none")]).await;
    // Each would otherwise wait a second.
    let requests = async {
        for head in ["GET / HTTP/1.1", "GET / HTTP/1.1", "GET / HTTP/1.0"].repeat(40) {
            cluster.request_once(head).await;
        }
    };
    timeout(TIMEOUT, requests).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn websockets_and_event_streams_count_as_connections_at_both_nodes() {
    let blue = Server::start("blue").await;
    let cluster =
        Cluster::start_with(&[blue.service("")], |config| config.set("calls_per_client_max", "4")).await;
    let mut open_streams = Vec::new();
    for _ in 0..5 {
        let events = cluster.request("GET", "/events").send().await.unwrap().error_for_status().unwrap();
        open_streams.push((events, cluster.websocket().await));
    }
    assert_eq!(cluster.metric("p2p_tcp_connections").await, Some(10.0));
    cluster.is_served_by(&["blue"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_upload_takes_a_connection_of_its_own() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start_with(&[blue.service("")], |config| config.set("call_threads", "1")).await;
    let connections = async || sample(&cluster.admin.metrics().await, "p2p_peer_connections").unwrap();
    cluster.is_served_by(&["blue"]).await;
    let before = connections().await;
    assert_eq!(send(cluster.request("PUT", "/").body(vec![0; 200_000])).await.0, 200);
    assert!(connections().await > before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_sees_neither_a_cluster_token_nor_anonymous_clients_of_the_tls_port() {
    let blue = Server::start("blue").await;
    let cluster = Cluster::start(&[blue.service("")]).await;
    apply(&cluster.admin, "access: [{methods: [shop-api/*], allow: [anonymous]}]").await;
    let token = cluster.admin.issue("ci", &["*"]).await.unwrap();
    assert_eq!(send(cluster.request("GET", "/").bearer_auth(token)).await.0, 200);
    assert!(!lock(&blue.heads)[0].contains("authorization"));

    let anonymous = cluster.certificates.anonymous(&cluster.entry).await;
    let call = anonymous.http(true).post(anonymous.url("/shop-api/GET"));
    let call = call.header("content-type", "application/grpc").header("p2p-http-target", "/");
    assert_eq!(call.send().await.unwrap().headers()["grpc-status"], "16");
    assert_eq!(blue.count(""), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_check_bodies_gives_a_body_that_reads_like_a_request_a_connection_of_its_own() {
    for (setting, closing) in [("", 1), ("check_bodies: false", 0)] {
        let blue = Server::start("blue").await;
        let cluster = Cluster::start(&[blue.service(&format!("health: none, {setting}"))]).await;
        assert_eq!(send(cluster.request("PUT", "/").body("GET /users\n")).await.0, 200);
        let heads = lock(&blue.heads);
        assert_eq!(heads.iter().filter(|head| head.contains("connection: close")).count(), closing);
    }
}

/// Four are behind the entry node and one is behind the provider, so each is an endpoint of the entry node.
async fn five_servers() -> (Cluster, Vec<Arc<Server>>) {
    let names = ["a", "b", "c", "d", "e"];
    let servers = futures_util::future::join_all(names.map(Server::start)).await;
    let services: Vec<_> = servers.iter().map(|server| server.service("")).collect();
    let local = format!("[{}]", services[1..].join(", "));
    let with_local =
        |config: NodeConfig| if config.name == "c1" { config.set("services", &local) } else { config };
    let cluster = Cluster::start_with(&services[..1], with_local).await;
    cluster.is_served_by(&names).await;
    (cluster, servers)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_that_every_server_cuts_is_sent_twice_without_an_ejection() {
    let (cluster, servers) = five_servers().await;
    for sent in 1..=40 {
        assert_eq!(send(cluster.request("GET", "/drop")).await.0, 502);
        assert_eq!(servers.iter().map(|server| server.count("GET /drop")).sum::<usize>(), 2 * sent);
    }
    for node in [&cluster.entry, &cluster.provider] {
        assert!(!node.log().contains("ejected"), "{}", node.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_meets_a_stale_connection_is_repeated_over_a_new_one() {
    let (cluster, _servers) = five_servers().await;
    for target in [&["/login"; 9][..], &["/fresh"]].concat().repeat(5) {
        assert_eq!(send(cluster.request("GET", target)).await.0, 200);
    }
}
