//! The one instance to which an entry node sends the connections of a service with `one_active`.

use super::policy::apply;
use crate::support::{Binary, Certificates, Client, NodeConfig, TIMEOUT, TestNode, eventually};
use p2p_proto::v1::{
    MemberState, ServiceState, SetServiceStateRequest, registry_service_client::RegistryServiceClient,
};
use p2p_testkit::reserve_address;
use rustix::process::Signal;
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

/// A server that greets with one byte, and whose health URL passes while it is a primary.
struct Database {
    greeting: u8,
    address: SocketAddr,
    health: SocketAddr,
    is_primary: Arc<AtomicBool>,
}

impl Database {
    async fn start(greeting: u8) -> Self {
        let database = Self {
            greeting,
            address: reserve_address(),
            health: reserve_address(),
            is_primary: Arc::default(),
        };
        let server = TcpListener::bind(database.address).await.expect("a port");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = server.accept().await {
                tokio::spawn(async move {
                    stream.write_u8(greeting).await.ok();
                    stream.read_to_end(&mut Vec::new()).await.ok();
                });
            }
        });
        let agent = TcpListener::bind(database.health).await.expect("a port");
        let is_primary = database.is_primary.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = agent.accept().await {
                if stream.read(&mut [0; 1024]).await.unwrap_or_default() == 0 {
                    continue;
                }
                let status = if is_primary.load(Ordering::Relaxed) { "200 OK" } else { "503 No" };
                stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n").as_bytes()).await.ok();
            }
        });
        database
    }

    fn set_primary(&self, is_primary: bool) {
        self.is_primary.store(is_primary, Ordering::Relaxed);
    }

    /// Its entry of `services`, with `more` settings.
    fn service(&self, more: &str) -> String {
        let Self { address, health, .. } = self;
        format!(
            "{{name: db.orders, upstream: 'tcp://{address}', health_url: 'http://{health}/', health_interval: 100ms, one_active: true{more}}}"
        )
    }

    /// Waits until a connection to `listener` reaches this server, and returns it.
    async fn awaits_connection(&self, listener: SocketAddr) -> TcpStream {
        let mut connection = None;
        eventually("a connection to the primary", async || {
            let (greeting, stream) = connect(listener).await.map_err(|error| error.to_string())?;
            connection = Some(stream);
            if greeting == self.greeting { Ok(()) } else { Err(format!("reached {}", char::from(greeting))) }
        })
        .await;
        connection.expect("a connection")
    }

    async fn assert_gets_all(&self, listener: SocketAddr) {
        for _ in 0..20 {
            assert_eq!(connect(listener).await.expect("a greeting").0, self.greeting);
        }
    }
}

/// A new connection and its greeting.
async fn connect(listener: SocketAddr) -> std::io::Result<(u8, TcpStream)> {
    let mut stream = TcpStream::connect(listener).await?;
    Ok((timeout(TIMEOUT, stream.read_u8()).await??, stream))
}

async fn assert_is_reset(mut stream: TcpStream, within: Duration) {
    let error = timeout(within, stream.read_u8()).await.expect("an end").expect_err("a reset");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

/// Waits until the node of `admin` refuses calls for a reason that contains `text`.
async fn awaits_refusal(admin: &Client, text: &str) {
    eventually(text, async || {
        let mut grpc = tonic::client::Grpc::new(admin.channel.clone());
        grpc.ready().await.map_err(|error| error.to_string())?;
        let path = http::uri::PathAndQuery::from_static("/db.orders/Connect");
        let request = tonic::Request::new(tokio_stream::empty::<()>());
        match grpc.streaming(request, path, tonic_prost::ProstCodec::<(), ()>::default()).await {
            Err(status) if status.message().contains(text) => Ok(()),
            Err(status) => Err(status.to_string()),
            Ok(_) => Err("accepted".to_owned()),
        }
    })
    .await;
}

async fn drain(admin: &Client, name: &str) {
    let request = SetServiceStateRequest { name: name.to_owned(), state: ServiceState::Draining.into() };
    RegistryServiceClient::new(admin.channel.clone())
        .set_service_state(request)
        .await
        .expect("the state is set");
}

fn with_listener(config: NodeConfig, listener: SocketAddr) -> NodeConfig {
    config.set("listeners", &format!("[{{listen: '{listener}', service: db.orders}}]"))
}

/// Starts the coordinator with `config`, and lets this user and the admin connect at every node.
async fn coordinator(certificates: &Certificates, config: NodeConfig) -> TestNode {
    let c1 = TestNode::start(Binary::Node, config).await;
    let user = nix::unistd::geteuid();
    let policy = format!(
        "workloads: {{app: {{nodes: [c1, w1, w2], user: {user}}}}}\naccess: [{{methods: [db.*], allow: ['workload:app', admin]}}]"
    );
    apply(&certificates.client(&c1, "admin").await, &policy).await;
    c1
}

fn worker(certificates: &Certificates, name: &str, seed: &TestNode) -> NodeConfig {
    certificates.config(name).seeds(&[&seed.address.to_string()])
}

/// Waits until `entry` has stored a rival.
async fn awaits_rival(entry: &TestNode) {
    eventually("a stored rival", async || {
        let stored = std::fs::read_to_string(entry.state_directory().join("active_instances.json"));
        let stored = stored.map_err(|error| error.to_string())?;
        if stored.contains("rivals") { Ok(()) } else { Err(stored) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_resets_connections_and_the_old_primary_never_gets_them_back() {
    let old = Database::start(b'a').await;
    let new = Database::start(b'b').await;
    old.set_primary(true);
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w2:worker"]);
    let config = certificates.config("c1").set("services", &format!("[{}]", new.service("")));
    let c1 = coordinator(&certificates, config).await;
    let config = worker(&certificates, "w1", &c1).set("services", &format!("[{}]", old.service("")));
    let w1 = TestNode::start(Binary::Node, config).await;
    let listener = reserve_address();
    let mut entry =
        TestNode::start(Binary::Node, with_listener(worker(&certificates, "w2", &c1), listener)).await;
    let pooled = old.awaits_connection(listener).await;

    w1.signal(Signal::STOP);
    new.set_primary(true);
    let admin = certificates.client(&entry, "admin").await;
    admin.awaits_state("w1", MemberState::Down).await;
    assert_is_reset(pooled, Duration::from_secs(5)).await;
    new.awaits_connection(listener).await;

    w1.signal(Signal::CONT);
    admin.awaits_state("w1", MemberState::Alive).await;
    new.assert_gets_all(listener).await;

    awaits_rival(&entry).await;
    entry.signal(Signal::TERM);
    entry = entry.start_again(Binary::Node).await;
    let admin = certificates.client(&entry, "admin").await;
    admin.awaits_state("w1", MemberState::Alive).await;
    new.awaits_connection(listener).await;
    new.assert_gets_all(listener).await;

    new.set_primary(false);
    awaits_refusal(&admin, "c1 fails its check, and w1 may be a stale primary").await;
    drain(&certificates.client(&c1, "admin").await, "db.orders").await;
    old.awaits_connection(listener).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_entry_node_keeps_to_one_of_several_instances_at_a_node() {
    let a = Database::start(b'a').await;
    let b = Database::start(b'b').await;
    a.set_primary(true);
    let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "w2:worker"]);
    let services = format!("[{}, {}]", a.service(", instance: a"), b.service(", instance: b"));
    let listeners = [reserve_address(), reserve_address()];
    let config = with_listener(certificates.config("c1").set("services", &services), listeners[0]);
    let c1 = coordinator(&certificates, config).await;
    let w1 =
        TestNode::start(Binary::Node, with_listener(worker(&certificates, "w1", &c1), listeners[1])).await;
    let mut pooled = Vec::new();
    for listener in listeners {
        pooled.push(a.awaits_connection(listener).await);
    }

    b.set_primary(true);
    awaits_rival(&w1).await;
    for listener in listeners {
        a.assert_gets_all(listener).await;
    }

    // A node that joins now has no choice.
    let w2 = TestNode::start(Binary::Node, worker(&certificates, "w2", &c1)).await;
    awaits_refusal(&certificates.client(&w2, "admin").await, "c1/a and c1/b are healthy").await;

    drain(&certificates.client(&c1, "admin").await, "db.orders@a").await;
    for (listener, connection) in listeners.into_iter().zip(pooled) {
        assert_is_reset(connection, TIMEOUT).await;
        b.assert_gets_all(listener).await;
    }
}
