//! The processes behind nodes in these tests. Each has its own runtime and loopback port, so that it can be killed with
//! all its connections, and knows nothing of nodes.

use crate::support::{eventually, service::Greetings};
use greeter_proto::{DESCRIPTORS, greeter_server::GreeterServer};
use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{
    metadata::MetadataMap,
    service::{Routes, interceptor::InterceptedService},
    transport::{Certificate, Identity, Server, ServerTlsConfig},
};
use tonic_health::server::HealthReporter;

pub(crate) const GREETER: &str = "demo.v1.Greeter";

/// The reflection protocol that a process offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reflection {
    V1,
    V1Alpha,
    None,
}

/// The features of a process.
#[derive(Clone, Debug)]
pub(crate) struct Kind {
    pub(crate) reflection: Reflection,
    pub(crate) health: bool,
    /// Certificate and key, PEM.
    pub(crate) tls: Option<(String, String)>,
    /// The CA of the client certificates that it demands, PEM.
    pub(crate) client_ca: Option<String>,
    /// The maximum number of concurrent calls per connection.
    pub(crate) streams: Option<u32>,
}

impl Default for Kind {
    fn default() -> Self {
        Self { reflection: Reflection::V1, health: false, tls: None, client_ca: None, streams: None }
    }
}

/// A running greeter.
pub(crate) struct Process {
    pub(crate) address: SocketAddr,
    pub(crate) health: HealthReporter,
    /// The number of calls that it received.
    calls: Arc<AtomicUsize>,
    /// The number of reflection requests (v1) that it received.
    described: Arc<AtomicUsize>,
    /// The metadata of the last call.
    last: Arc<Mutex<MetadataMap>>,
    /// The status with which it fails all calls.
    failure: Arc<Mutex<Option<tonic::Code>>>,
    runtime: Option<Runtime>,
}

impl Process {
    pub(crate) async fn start(name: &str, kind: Kind) -> Self {
        Self::start_at(name, kind, p2p_testkit::reserve_address()).await
    }

    pub(crate) async fn start_at(name: &str, kind: Kind, address: SocketAddr) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let listener = runtime.spawn(TcpListener::bind(address)).await.expect("bound").expect("a port");
        let address = listener.local_addr().expect("an address");
        let (calls, last) = (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(MetadataMap::new())));
        let failure = Arc::new(Mutex::new(None));
        let (count, keep, fail) = (calls.clone(), last.clone(), failure.clone());
        let greeter = GreeterServer::with_interceptor(
            Greetings { node: name.to_owned() },
            move |request: tonic::Request<()>| {
                count.fetch_add(1, Ordering::Relaxed);
                *keep.lock().expect("not poisoned") = request.metadata().clone();
                fail.lock()
                    .expect("not poisoned")
                    .map_or(Ok(request), |code| Err(tonic::Status::new(code, "it fails")))
            },
        );
        let described = Arc::new(AtomicUsize::new(0));
        let count = described.clone();
        let count_described = move |request: tonic::Request<()>| {
            count.fetch_add(1, Ordering::Relaxed);
            Ok::<_, tonic::Status>(request)
        };
        let mut routes = Routes::new(greeter);
        let builder = || {
            tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(DESCRIPTORS)
        };
        routes = match kind.reflection {
            Reflection::V1 => {
                let service = builder().build_v1().expect("reflection");
                routes.add_service(InterceptedService::new(service, count_described))
            }
            Reflection::V1Alpha => routes.add_service(builder().build_v1alpha().expect("reflection")),
            Reflection::None => routes,
        };
        let (health, service) = tonic_health::server::health_reporter();
        if kind.health {
            health.set_service_status(GREETER, tonic_health::ServingStatus::Serving).await;
            routes = routes.add_service(service);
        }
        let mut server = Server::builder().max_concurrent_streams(kind.streams);
        if let Some((certificate, key)) = &kind.tls {
            let mut tls = ServerTlsConfig::new().identity(Identity::from_pem(certificate, key));
            if let Some(ca) = &kind.client_ca {
                tls = tls.client_ca_root(Certificate::from_pem(ca));
            }
            server = server.tls_config(tls).expect("TLS");
        }
        let serving = server.add_routes(routes).serve_with_incoming(TcpListenerStream::new(listener));
        runtime.spawn(async move { serving.await.expect("serves") });
        Self { address, health, calls, described, last, failure, runtime: Some(runtime) }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }

    pub(crate) fn described(&self) -> usize {
        self.described.load(Ordering::Relaxed)
    }

    pub(crate) fn last(&self) -> MetadataMap {
        self.last.lock().expect("not poisoned").clone()
    }

    pub(crate) fn fail_with(&self, code: Option<tonic::Code>) {
        *self.failure.lock().expect("not poisoned") = code;
    }

    /// Blocks it for `time`, as if the system had suspended it: its only thread sleeps.
    pub(crate) fn stall(&self, time: Duration) {
        let runtime = self.runtime.as_ref().expect("it runs");
        runtime.spawn(async move { std::thread::sleep(time) });
    }

    /// Blocks its only thread until the result is dropped.
    pub(crate) async fn freeze(&self) -> std::sync::mpsc::Sender<()> {
        let ((resume, resumed), (freeze, frozen)) =
            (std::sync::mpsc::channel(), tokio::sync::oneshot::channel());
        self.runtime
            .as_ref()
            .expect("it runs")
            .spawn(async move { freeze.send(()).map(|()| resumed.recv()) });
        frozen.await.expect("it runs");
        resume
    }

    /// Kills it with all its connections.
    pub(crate) async fn kill(self) -> SocketAddr {
        let address = self.address;
        drop(self);
        eventually("the process to end", async || match TcpStream::connect(address).await {
            Err(_) => Ok(()),
            Ok(_) => Err("it accepts".to_owned()),
        })
        .await;
        address
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
