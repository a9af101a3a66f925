//! Dials without a response, dropped connections, and late responses.

mod relay;

use crate::{
    BackgroundDial, DIAL_TIMEOUT, IDLE_MAX, PeerPool, SlotKey, connector::TIMEOUT_SHARED, dialler::DialLabels,
};
use http::{Request, Response};
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use p2p_auth::revocation::Revocations;
use p2p_identity::{ExpectedIdentity, GenerateRequest, IdentityFiles, IdentityStore, UnixTime, generate};
use p2p_telemetry::Metrics;
use p2p_types::Role;
use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::watch,
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;
use tonic::body::Body;
use tower::ServiceExt as _;

/// The pool of a node `c` of cluster `shop`, a few minutes old.
fn pool(directory: &std::path::Path, limit: usize) -> Arc<PeerPool> {
    let request = GenerateRequest {
        out: directory.to_path_buf(),
        cluster_id: Some("shop".parse().unwrap()),
        nodes: vec![("c".parse().unwrap(), Role::Coordinator)],
        sans: vec![],
        days: 100,
        self_signed: false,
        force: false,
    };
    generate(&request, UnixTime::now()).unwrap();
    let at = |name: &str| directory.join(name);
    let files = IdentityFiles {
        cert: at("c_cert.pem"),
        key: at("c_key.pem"),
        ca_cert: at("ca_cert.pem"),
        ca_key: at("ca_key.pem"),
    };
    let expected = ExpectedIdentity {
        node_id: "c".parse().unwrap(),
        cluster_id: None,
        coordinator: true,
        may_be_standalone: false,
    };
    let identity = Arc::new(IdentityStore::load(files, expected, UnixTime::now()).unwrap());
    let metrics = Metrics::default();
    let start = std::time::Instant::now() - 3 * IDLE_MAX;
    Arc::new(PeerPool::started_at(start, identity, Revocations::new(&metrics), limit, &metrics))
}

/// An address at which that node accepts one connection, and the task that ends with it.
async fn accepting(pool: &PeerPool) -> (SocketAddr, JoinHandle<()>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = TlsAcceptor::from(pool.identity().current().server_config());
    let serving = tokio::spawn(async move {
        let tls = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
        let service = service_fn(async |_| Ok::<_, !>(Response::new(Body::empty())));
        let serving = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(tls), service);
        // The closing side may not wait for the last frame.
        serving.await.ok();
    });
    (address, serving)
}

impl PeerPool {
    /// Marks the connection to `address` as last used when the pool was `age` old.
    fn unused_since(&self, address: SocketAddr, age: Duration) {
        let slots = self.slots.all();
        let (_, slot) = slots.iter().find(|(key, _)| key.peer_address.1 == address).unwrap();
        slot.connector().last_used.store(age.as_millis() as u64, Ordering::Relaxed);
    }
}

async fn ends(connection: JoinHandle<()>) {
    tokio::time::timeout(Duration::from_secs(30), connection).await.expect("it is closed").unwrap();
}

#[tokio::test]
async fn a_connection_that_nothing_has_used_for_long_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let (pool, node) = (pool(directory.path(), 8), "c".parse().unwrap());
    let ((idle, ended), (busy, _busy), (recent, _recent)) =
        (accepting(&pool).await, accepting(&pool).await, accepting(&pool).await);
    let _in_use = pool.get(&node, busy).await.unwrap();
    for address in [idle, recent] {
        drop(pool.get(&node, address).await.unwrap());
    }
    for address in [idle, busy] {
        pool.unused_since(address, IDLE_MAX);
    }
    pool.close_idle();
    ends(ended).await;
    let left =
        pool.slots.all().keys().map(|key| key.peer_address.1).collect::<std::collections::HashSet<_>>();
    assert_eq!(left, [busy, recent].into());
    assert_eq!(pool.slots.open(), 2);
}

#[tokio::test]
async fn beyond_the_limit_the_connection_unused_for_longest_is_let_go() {
    let directory = tempfile::tempdir().unwrap();
    let (pool, node) = (pool(directory.path(), 2), "c".parse().unwrap());
    let ((first, _first), (second, ended), (third, _third)) =
        (accepting(&pool).await, accepting(&pool).await, accepting(&pool).await);
    for (address, age) in [(first, 2), (second, 1)] {
        drop(pool.get(&node, address).await.unwrap());
        pool.unused_since(address, Duration::from_secs(age));
    }
    drop(pool.get(&node, third).await.unwrap());
    ends(ended).await;
    let left =
        pool.slots.all().keys().map(|key| key.peer_address.1).collect::<std::collections::HashSet<_>>();
    assert_eq!(left, [first, third].into());
}

#[tokio::test]
async fn connections_in_use_do_not_evict_others() {
    let directory = tempfile::tempdir().unwrap();
    let (pool, node) = (pool(directory.path(), 2), "c".parse().unwrap());
    let ((first, _first), (second, _second), (third, _third), (fourth, _fourth)) =
        (accepting(&pool).await, accepting(&pool).await, accepting(&pool).await, accepting(&pool).await);
    let _in_use = (pool.get(&node, first).await.unwrap(), pool.get(&node, second).await.unwrap());
    for _ in 0..10 {
        for address in [third, fourth] {
            drop(pool.get(&node, address).await.unwrap());
        }
    }
    assert_eq!(pool.dialler.dials.get_or_create(&DialLabels { result: "ok" }).get(), 4);
    assert_eq!(pool.slots.open(), 4);
}

#[tokio::test]
async fn connections_that_are_in_use_no_more_count_again() {
    let directory = tempfile::tempdir().unwrap();
    let (pool, node) = (pool(directory.path(), 1), "c".parse().unwrap());
    let ((first, ended), (second, ended_too), (third, _third)) =
        (accepting(&pool).await, accepting(&pool).await, accepting(&pool).await);
    let in_use = (pool.get(&node, first).await.unwrap(), pool.get(&node, second).await.unwrap());
    assert_eq!(pool.slots.open(), 2);
    drop(in_use);
    drop(pool.get(&node, third).await.unwrap());
    ends(ended).await;
    ends(ended_too).await;
    assert_eq!(pool.slots.open(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_dial_goes_on_without_its_caller_and_its_timeout_is_shared_for_a_moment() {
    let directory = tempfile::tempdir().unwrap();
    let pool = pool(directory.path(), 8);
    // The kernel accepts the connection, but nobody speaks TLS.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (node, address) = ("w".parse().unwrap(), silent.local_addr().unwrap());
    let timeouts = || pool.dialler.dials.get_or_create(&DialLabels { result: "timeout" }).get();

    let impatient = tokio::time::timeout(Duration::from_secs(2), pool.get(&node, address)).await;
    assert!(impatient.is_err() && timeouts() == 0);
    tokio::time::sleep(DIAL_TIMEOUT - Duration::from_secs(1)).await;
    assert_eq!(timeouts(), 1, "the dial went on");
    let error = pool.get(&node, address).await.unwrap_err();
    assert!(error.is_timeout() && error.to_string().contains("MTU"), "{error}");
    assert_eq!(timeouts(), 1, "nobody dialled again");
    tokio::time::sleep(TIMEOUT_SHARED).await;
    assert!(pool.slots.all().is_empty(), "the slot of a failed dial is not kept");
}

/// A seed may be dialled by its address while others dial the same node.
#[tokio::test]
async fn a_dial_that_failed_leaves_a_connection_alone_that_another_has_opened() {
    let directory = tempfile::tempdir().unwrap();
    let (pool, node) = (pool(directory.path(), 8), "c".parse().unwrap());
    let (address, _serving) = accepting(&pool).await;
    drop(pool.get(&node, address).await.unwrap());
    let peer_address = (node, address);
    let slot = pool.slots.for_calls(&peer_address);
    pool.slots.forget(&slot);
    assert!(pool.slots.all().contains_key(&SlotKey::of_calls(&peer_address)));
}

/// Frame types (RFC 9113 § 6).
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;

/// A complete response: a HEADERS frame with status 200, END_HEADERS and END_STREAM.
fn respond(stream: [u8; 4]) -> Vec<u8> {
    [&[0, 0, 1, HEADERS, 5][..], &stream, &[0x88]].concat()
}

/// A server that responds to each call only after it was cancelled, and the first call after `late` of those. Returns its address
/// and the number of calls that have started.
async fn responding_late(pool: &PeerPool, late: usize) -> (SocketAddr, watch::Receiver<usize>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = TlsAcceptor::from(pool.identity().current().server_config());
    let (started, receiver) = watch::channel(0);
    tokio::spawn(async move {
        let mut tls = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
        tls.read_exact(&mut [0; 24]).await.unwrap();
        tls.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.unwrap();
        let (mut head, mut responded) = ([0; 9], 0);
        while tls.read_exact(&mut head).await.is_ok() {
            let [_, high, low, kind, _, stream @ ..] = head;
            tls.read_exact(&mut vec![0; usize::from(high) << 8 | usize::from(low)]).await.unwrap();
            if kind == HEADERS {
                started.send_modify(|started| *started += 1);
            } else if kind == RST_STREAM {
                tls.write_all(&respond(stream)).await.unwrap();
                responded += 1;
            }
            if responded == late {
                tls.write_all(&respond([0, 0, 0, 1])).await.unwrap();
                responded = 0;
            }
            tls.flush().await.unwrap();
        }
    });
    (address, receiver)
}

/// All calls between two nodes share one connection.
#[tokio::test]
async fn responses_to_cancelled_calls_end_no_other_call() {
    const LATE: usize = 2_000;
    let directory = tempfile::tempdir().unwrap();
    let (pool, node) = (pool(directory.path(), 8), "c".parse().unwrap());
    let (address, mut started) = responding_late(&pool, LATE).await;
    let connection = pool.get(&node, address).await.unwrap();
    let call = || {
        let response = connection.channel().oneshot(Request::new(Body::empty()));
        tokio::spawn(async move { response.await.is_ok() })
    };
    let surviving = call();
    started.wait_for(|started| *started == 1).await.unwrap();
    let taken_back: Vec<_> = (0..LATE).map(|_| call()).collect();
    started.wait_for(|started| *started == 1 + LATE).await.unwrap();
    taken_back.iter().for_each(JoinHandle::abort);
    let surviving = tokio::time::timeout(Duration::from_secs(30), surviving).await.expect("in time");
    assert!(surviving.unwrap(), "it has its answer");
}

#[tokio::test(start_paused = true)]
async fn only_a_call_marks_a_silent_peer_unreachable() {
    let directory = tempfile::tempdir().unwrap();
    let pool = pool(directory.path(), 8);
    let node = "w".parse().unwrap();
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    let unreachable = pool.unreachable();
    pool.connection_for_monitoring(&node, address).await.unwrap_err();
    pool.connection_for_visit(&node, address).await.unwrap_err();
    assert!(!unreachable.has_changed().unwrap());
    pool.connection_for_call(&node, address).await.unwrap_err();
    assert!(unreachable.has_changed().unwrap());
}

#[tokio::test]
async fn a_visit_leaves_no_connection_open() {
    let directory = tempfile::tempdir().unwrap();
    let pool = pool(directory.path(), 8);
    let (address, ended) = accepting(&pool).await;
    drop(pool.connection_for_visit(&"c".parse().unwrap(), address).await.unwrap());
    ends(ended).await;
    assert_eq!(pool.slots.open(), 0);
}

#[tokio::test]
async fn a_call_does_not_wait_behind_a_background_dial() {
    let directory = tempfile::tempdir().unwrap();
    let pool = pool(directory.path(), 8);
    let node = "c".parse().unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let call = async {
        let _stalled = listener.accept().await.unwrap();
        let acceptor = TlsAcceptor::from(pool.identity().current().server_config());
        let serve = async { acceptor.accept(listener.accept().await.unwrap().0).await.unwrap() };
        tokio::join!(pool.connection_for_call(&node, address), serve).0
    };
    let options = BackgroundDial { seeks_relay: true, replaces_silent: false };
    tokio::select! {
        ended = pool.get_in_background(&node, address, options) => panic!("{ended:?}"),
        connected = call => assert_eq!(connected.unwrap().node, node),
    }
}
