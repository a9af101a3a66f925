//! TCP services, through a listener of another node. `scripts/e2e/test_listeners.py` tries stock clients and servers.

use super::{calls::two_nodes_with, policy::apply};
use crate::support::{Certificates, Client, NodeConfig, TIMEOUT, TestNode, eventually, sample};
use p2p_testkit::reserve_address;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{
    io::ErrorKind,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// A listener at the entry node, and servers behind the provider.
struct Path {
    entry: TestNode,
    provider: TestNode,
    admin: Client,
    listener: SocketAddr,
    certificates: Certificates,
}

fn policy(allow: &str) -> String {
    let user = nix::unistd::geteuid();
    format!(
        "workloads: {{app: {{nodes: [c1], user: {user}}}}}\naccess: [{{methods: [db.*], allow: [{allow}]}}]"
    )
}

impl Path {
    async fn start(services: &str) -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker"]);
        // Neither of these limits is for TCP services.
        let limits =
            |config: NodeConfig| config.set("calls_per_client_max", "8").set("rpc_stream_idle_timeout", "1s");
        let (mut entry, provider) = two_nodes_with(&certificates, services, limits).await;
        let listener = reserve_address();
        let listeners = format!("[{{listen: '{listener}', service: db.orders}}]");
        entry.reloads(|config| config.set("listeners", &listeners), "a listener is open").await;
        let admin = certificates.client(&entry, "admin").await;
        admin.awaits_provider("db.orders/Connect", "w1").await;
        apply(&admin, &policy("'workload:app'")).await;
        Self { entry, provider, admin, listener, certificates }
    }

    async fn to_one_server() -> (Self, TcpListener) {
        let (server, address) = server().await;
        (
            Self::start(&format!("[{{name: db.orders, upstream: 'tcp://{address}', health: none}}]")).await,
            server,
        )
    }
}

async fn server() -> (TcpListener, SocketAddr) {
    let address = reserve_address();
    (TcpListener::bind(address).await.expect("a port"), address)
}

/// Both ends of a new connection to `address`, which leads to `server`.
async fn connect(address: SocketAddr, server: &TcpListener) -> (TcpStream, TcpStream) {
    let client = TcpStream::connect(address).await.expect("connected");
    (client, timeout(TIMEOUT, server.accept()).await.expect("dialled").expect("accepted").0)
}

/// All bytes until the end, and the error if the stream did not end cleanly.
async fn rest(stream: &mut (impl tokio::io::AsyncRead + Unpin)) -> (Vec<u8>, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let ended = timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await.expect("an end");
    (bytes, ended.err().map(|error| error.kind()))
}

/// A new connection and its first byte. A reset may come before `connect` has returned.
async fn greeting(address: SocketAddr) -> std::io::Result<(u8, TcpStream)> {
    let mut client = TcpStream::connect(address).await?;
    Ok((client.read_u8().await?, client))
}

async fn is_reset(stream: &mut TcpStream) -> bool {
    rest(stream).await.1 == Some(ErrorKind::ConnectionReset)
}

/// What both ends observe of the conversation that `seed` stands for.
async fn converse(seed: u64, (client, server): (TcpStream, TcpStream)) -> Vec<(Vec<u8>, Option<ErrorKind>)> {
    let mut rng = StdRng::seed_from_u64(seed);
    let (mut first, mut second) = if rng.random() { (client, server) } else { (server, client) };
    let [greeting, request, response] = [0; 3].map(|_| {
        let length = [0, 1, 5, 16_384, 65_531, 65_536, 3_000_000][rng.random_range(0..7)];
        Vec::from_iter((0..=250).cycle().skip(rng.random_range(0..250)).take(length))
    });
    // Both send at once, more than any window holds.
    let exchange = async |stream: &mut TcpStream, sent: &[u8], expected: usize| {
        let ((mut reader, mut writer), mut received) = (stream.split(), vec![0; expected]);
        let (written, read) = tokio::join!(writer.write_all(sent), reader.read_exact(&mut received));
        (received, written.and(read).err().map(|error| error.kind()))
    };
    let both = async {
        tokio::join!(
            exchange(&mut first, &greeting, request.len()),
            exchange(&mut second, &request, greeting.len())
        )
    };
    let mut outcomes: Vec<_> = <[_; 2]>::from(timeout(TIMEOUT, both).await.expect("no deadlock")).into();
    let (half_closes, resets) = (rng.random(), rng.random());
    if half_closes {
        first.shutdown().await.expect("open");
        outcomes.push(rest(&mut second).await);
    }
    if resets {
        rustix::net::sockopt::set_socket_linger(&second, Some(Duration::ZERO)).expect("open");
        drop(second);
        outcomes.push(rest(&mut first).await);
    } else {
        let respond = async move { second.write_all(&response).await.expect("written") };
        outcomes.push(tokio::join!(respond, rest(&mut first)).1);
    }
    outcomes
}

#[tokio::test(flavor = "multi_thread")]
async fn statistics_have_the_bytes_of_open_connections() {
    let (path, server) = Path::to_one_server().await;
    let (mut client, mut accepted) = connect(path.listener, &server).await;
    client.write_all(&[1; 70_000]).await.unwrap();
    accepted.read_exact(&mut vec![0; 70_000]).await.unwrap();
    accepted.write_u8(2).await.unwrap();
    client.read_u8().await.unwrap();
    let row = super::insight::rows(&path.admin, "caller").await.remove("workload:app").unwrap();
    assert_eq!((row.tcp, row.in_flight, row.request_bytes, row.response_bytes), (true, 1, 70_000, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn both_ends_observe_the_same_as_on_a_direct_connection() {
    let (path, server) = Path::to_one_server().await;
    for seed in 0..60 {
        let direct = converse(seed, connect(server.local_addr().unwrap(), &server).await).await;
        let routed = converse(seed, connect(path.listener, &server).await).await;
        let ends = |outcomes: &[(Vec<u8>, _)]| {
            Vec::from_iter(outcomes.iter().map(|(bytes, end)| (bytes.len(), *end)))
        };
        assert!(routed == direct, "seed {seed}: {:?} in place of {:?}", ends(&routed), ends(&direct));
    }
    path.admin.awaits_zero("p2p_tcp_connections").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_stay_until_a_rule_or_a_lost_node_resets_them() {
    let (mut path, server) = Path::to_one_server().await;
    let mut pool = Vec::new();
    for _ in 0..20 {
        pool.push(connect(path.listener, &server).await);
    }
    // Staying open is no event.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    for (client, accepted) in &mut pool {
        client.write_u8(7).await.unwrap();
        assert_eq!(accepted.read_u8().await.unwrap(), 7);
    }
    apply(&path.admin, &policy("admin")).await;
    for (client, accepted) in &mut pool {
        assert!(is_reset(client).await && is_reset(accepted).await);
    }

    // This default admits every workload, but not here.
    apply(&path.admin, &format!("default: allow\n{}", policy("admin").lines().next().unwrap())).await;
    assert_eq!(greeting(path.listener).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    path.entry.logs("allows only callers that a rule names").await;
    path.entry.logs("p2pctl policy allow db.orders --workload app").await;

    apply(&path.admin, &policy("authenticated")).await;
    let (mut client, mut accepted) = connect(path.listener, &server).await;
    let closed = "[{methods: [db.*], allow: [admin]}]";
    path.provider.reloads(|config| config.set("access", closed), "reload: done").await;
    assert!(is_reset(&mut client).await && is_reset(&mut accepted).await);
    path.provider.reloads(|config| config.set("access", "[]"), "reload: done").await;

    let (mut client, mut accepted) = connect(path.listener, &server).await;
    accepted.write_u8(7).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 7);
    path.provider.signal(rustix::process::Signal::KILL);
    assert!(is_reset(&mut client).await && is_reset(&mut accepted).await);
    path.entry.reloads(|config| config.set("listeners", "[]"), "reload: done").await;
    eventually("a closed port", async || {
        TcpStream::connect(path.listener).await.err().map(drop).ok_or("open".to_owned())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_closed_connection_ends_when_the_side_that_closed_is_gone() {
    let (path, server) = Path::to_one_server().await;
    for client_closes in [true, false] {
        let (client, accepted) = connect(path.listener, &server).await;
        let (mut closing, mut leaked) = if client_closes { (client, accepted) } else { (accepted, client) };
        closing.write_u8(7).await.unwrap();
        closing.shutdown().await.unwrap();
        assert_eq!(rest(&mut leaked).await, (vec![7], None));
        rustix::net::sockopt::set_socket_linger(&closing, Some(Duration::ZERO)).unwrap();
        drop(closing);
        eventually("no connection is left", async || {
            let open = sample(&path.admin.metrics().await, "p2p_tcp_connections");
            if open == Some(0.0) { Ok(()) } else { Err(format!("{open:?}")) }
        })
        .await;
    }
}

/// A database, which greets with its `name`, and its health URL, which passes while it is `primary`.
async fn database(name: u8, primary: &Arc<AtomicBool>) -> String {
    let ((database, address), (health, health_address)) = (server().await, server().await);
    let primary = primary.clone();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = database.accept().await {
            stream.write_u8(name).await.ok();
            open.push(stream);
        }
    });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = health.accept().await {
            let mut request = [0; 1024];
            assert!(stream.read(&mut request).await.is_ok() && request.starts_with(b"GET /primary HTTP/1.1"));
            let status = if primary.load(Ordering::Relaxed) { "200 OK" } else { "503 No" };
            stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n").as_bytes()).await.ok();
        }
    });
    let health = format!("health_url: 'http://{health_address}/primary', health_interval: 100ms");
    format!("{{name: db.orders, instance: i{name}, upstream: 'tcp://{address}', {health}}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_follow_the_primary_and_never_reach_a_replica() {
    let primary = [true, false].map(|is_primary| Arc::new(AtomicBool::new(is_primary)));
    let mut path =
        Path::start(&format!("[{}, {}]", database(0, &primary[0]).await, database(1, &primary[1]).await))
            .await;
    let greeted = async || greeting(path.listener).await.map_err(|error| error.to_string());
    let mut open = Vec::new();
    for _ in 0..10 {
        let (name, client) = greeted().await.unwrap();
        assert_eq!(name, 0);
        open.push(client);
    }
    primary[0].store(false, Ordering::Relaxed);
    for client in &mut open {
        assert!(is_reset(client).await);
    }
    assert!(greeted().await.is_err(), "no last resort");
    primary[1].store(true, Ordering::Relaxed);
    eventually("the new primary", async || greeted().await.map(|(name, _)| assert_eq!(name, 1))).await;
    path.provider.logs("HTTP 503").await;
    let log = path.provider.log();
    assert!(!log.lines().any(|line| line.contains("WARN") && line.contains("HTTP 503")), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_agrees_with_a_raw_listener() {
    use p2p_proto::v1::ExplainRequest;
    let (path, _server) = Path::to_one_server().await;
    let explain = async |principal: &str| {
        let request =
            ExplainRequest { method: "db.orders/Connect".to_owned(), principal: principal.to_owned() };
        super::policy::policies(&path.admin).explain(request).await.expect("a response").into_inner()
    };
    assert!(explain("workload:app").await.allowed);
    apply(&path.admin, &policy("'workload:app'").replace("db.*", "other.*")).await;
    assert!(greeting(path.listener).await.is_err());
    let explained = explain("workload:app").await;
    assert!(!explained.allowed && explained.reason.contains("that a rule names"), "{explained:?}");
    assert!(explain("admin").await.allowed, "it needs no listener");
}

/// A health URL whose checks the test serves one by one.
struct Agent(TcpListener);

impl Agent {
    /// Responds to the next check without reading its request; with an empty `response`, only closes.
    async fn responds(&self, response: &str) {
        let (mut check, _) = timeout(TIMEOUT, self.0.accept()).await.expect("a check").expect("accepted");
        check.write_all(response.as_bytes()).await.ok();
    }

    async fn passes_during<T>(&self, work: impl Future<Output = T>) -> T {
        let passing = async {
            loop {
                self.responds(PASS).await;
            }
        };
        tokio::select! {
            result = work => result,
            never = passing => never,
        }
    }
}

const PASS: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

fn checked_service(address: SocketAddr, health: SocketAddr, more: &str) -> String {
    format!(
        "[{{name: db.orders, upstream: 'tcp://{address}', health_url: 'http://{health}/', health_interval: 100ms{more}}}]"
    )
}

async fn assert_open((client, accepted): &mut (TcpStream, TcpStream)) {
    accepted.write_u8(7).await.expect("open");
    assert_eq!(client.read_u8().await.expect("open"), 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_outlives_definitions_and_two_missed_checks_but_not_three() {
    let (database, address) = server().await;
    let (agent, health) = server().await;
    let agent = Agent(agent);
    let setup = async {
        let mut path = Path::start(&checked_service(address, health, "")).await;
        let open = connect(path.listener, &database).await;
        let relabelled = checked_service(address, health, ", labels: {team: shop}");
        for services in [&relabelled, "[]", &relabelled] {
            path.provider.reloads(|config| config.set("services", services), "reload: done").await;
        }
        (path, open)
    };
    let (_path, mut open) = agent.passes_during(Box::pin(setup)).await;
    for response in [PASS, PASS, "", "", PASS, "", "", PASS] {
        agent.responds(response).await;
    }
    assert_open(&mut open).await;
    for response in ["", "", "", PASS] {
        agent.responds(response).await;
    }
    assert!(is_reset(&mut open.0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_port_fails_the_check_despite_the_health_url_and_fences_nothing() {
    let (database, address) = server().await;
    let (agent, health) = server().await;
    let agent = Agent(agent);
    let steps = async {
        let mut path = Path::start(&checked_service(address, health, "")).await;
        let mut open = connect(path.listener, &database).await;
        drop(database);
        path.provider.logs("refuses connections").await;
        let provider = path.certificates.client(&path.provider, "admin").await;
        provider.awaits_sample("p2p_upstream_healthy{service=\"db.orders\"}", 0.0).await;
        assert_open(&mut open).await;
    };
    agent.passes_during(Box::pin(steps)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_has_closed_its_port_finishes_its_connections() {
    let (server, address) = server().await;
    let mut path =
        Path::start(&format!("[{{name: db.orders, upstream: 'tcp://{address}', health: none}}]")).await;
    let mut open = connect(path.listener, &server).await;
    drop(server);
    let services = checked_service(address, address, "");
    path.provider.reloads(|config| config.set("services", &services), "reload: done").await;
    let provider = path.certificates.client(&path.provider, "admin").await;
    eventually("five refused checks", async || {
        let series = "p2p_upstream_check_failures_total{service=\"db.orders\",reason=\"unhealthy\"}";
        let failures = crate::support::sample(&provider.metrics().await, series);
        if failures >= Some(5.0) { Ok(()) } else { Err(format!("{failures:?}")) }
    })
    .await;
    assert_open(&mut open).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_sees_no_connection_of_a_default_check() {
    let (server, address) = server().await;
    let path = Path::start(&format!("[{{name: db.orders, upstream: 'tcp://{address}'}}]")).await;
    let (mut client, mut first_accepted) = connect(path.listener, &server).await;
    client.write_u8(7).await.unwrap();
    assert_eq!(first_accepted.read_u8().await.unwrap(), 7);
}
