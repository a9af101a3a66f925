//! A node in this process whose service behaves as the request specifies.

use super::Way;
use crate::support::{
    Certificates, TestNode, eventually,
    greeter::{
        DESCRIPTORS, HelloReply, HelloRequest, RepeatRequest,
        greeter_server::{Greeter, GreeterServer},
    },
};
use p2p_config::Config;
use p2p_node::app::{Node, NodeBuilder};
use p2p_transport::error::{Fault, Reason};
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};
use tempfile::TempDir;
use tokio::{
    runtime::{Builder, Runtime},
    sync::Semaphore,
    task::JoinHandle,
};
use tonic::{
    Code, Request, Response, Status, Streaming,
    metadata::{MetadataMap, MetadataValue},
};
use tonic_types::{ErrorDetails, StatusExt as _};

/// A greeter whose behaviour depends on the name in the request:
///
/// - `wait`: responds when the test allows it
/// - `size:N`: responds with N bytes
/// - `head:N`: responds with N bytes of metadata in its headers
/// - `later`: responds only to a retry
/// - `relayed`: fails with the status of a call of its own, which a node has refused unprocessed
/// - `unavailable`: is never available
/// - `fail`: fails with error details and metadata
/// - `fail:N`: fails with N bytes of metadata; a stream does so after its first message
#[derive(Clone)]
pub(crate) struct ScriptedGreeter(Arc<Calls>);

struct Calls {
    waiting: AtomicUsize,
    given_up: AtomicUsize,
    let_go: Semaphore,
}

impl ScriptedGreeter {
    fn new() -> Self {
        let (waiting, given_up) = (AtomicUsize::new(0), AtomicUsize::new(0));
        Self(Arc::new(Calls { waiting, given_up, let_go: Semaphore::new(0) }))
    }

    /// The number of calls that are waiting.
    pub(crate) fn waiting_now(&self) -> usize {
        self.0.waiting.load(Ordering::SeqCst)
    }

    /// Lets `calls` waiting calls get their response.
    pub(crate) fn let_go(&self, calls: usize) {
        self.0.let_go.add_permits(calls);
    }

    /// Waits until `calls` calls are waiting.
    pub(crate) async fn awaits_waiting(&self, calls: usize) {
        self.awaits("waiting calls", &self.0.waiting, calls).await;
    }

    /// Waits until the callers have cancelled `calls` waiting calls.
    pub(crate) async fn awaits_given_up(&self, calls: usize) {
        self.awaits("calls to be given up", &self.0.given_up, calls).await;
    }

    async fn awaits(&self, description: &str, count: &AtomicUsize, expected: usize) {
        eventually(&format!("{expected} {description}"), async || match count.load(Ordering::SeqCst) {
            actual if actual == expected => Ok(()),
            actual => Err(format!("there are {actual}")),
        })
        .await;
    }

    async fn wait(&self) {
        struct Waiting<'a>(&'a Calls, bool);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.waiting.fetch_sub(1, Ordering::SeqCst);
                self.0.given_up.fetch_add(usize::from(!self.1), Ordering::SeqCst);
            }
        }
        self.0.waiting.fetch_add(1, Ordering::SeqCst);
        let mut waiting = Waiting(&self.0, false);
        self.0.let_go.acquire().await.expect("open").forget();
        waiting.1 = true;
    }
}

type Replies = tokio_stream::Iter<std::vec::IntoIter<Result<HelloReply, Status>>>;

/// Adds the metadata `x-large` with `size` bytes.
fn large(metadata: &mut MetadataMap, size: &str) {
    let value = "x".repeat(size.parse().expect("a number"));
    metadata.insert("x-large", value.parse().expect("a value"));
}

fn failure(size: &str) -> Status {
    let mut status = Status::aborted("as told");
    large(status.metadata_mut(), size);
    status
}

#[tonic::async_trait]
impl Greeter for ScriptedGreeter {
    async fn say_hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        let metadata = request.metadata().clone();
        let name = request.into_inner().name;
        let mut message = format!("Hello, {name}!");
        if name == "wait" {
            self.wait().await;
        } else if name == "fail" {
            let details = ErrorDetails::with_bad_request_violation("name", "must not be fail");
            let mut status = Status::with_error_details(Code::InvalidArgument, "as told: naïve", details);
            status.metadata_mut().insert_bin("x-trailer-bin", MetadataValue::from_bytes(&[0, 255, 10]));
            return Err(status);
        } else if name == "relayed" {
            return Err(Fault::new(Reason::ProviderUnreachable, "an inner call").to_status());
        } else if name == "unavailable" {
            return Err(Status::unavailable("as told"));
        } else if name == "later" {
            let Some(attempts) = metadata.get("grpc-previous-rpc-attempts") else {
                let mut status = Status::unavailable("in a moment");
                status.metadata_mut().insert("grpc-retry-pushback-ms", MetadataValue::from_static("300"));
                return Err(status);
            };
            message = format!("asked {} times before", attempts.to_str().expect("a number"));
        } else if let Some(size) = name.strip_prefix("fail:") {
            return Err(failure(size));
        } else if let Some(size) = name.strip_prefix("size:") {
            message = "x".repeat(size.parse().expect("a number"));
        }
        let caller = metadata.get("p2p-principal").and_then(|value| value.to_str().ok()).unwrap_or_default();
        let reply = HelloReply { message, node: "told".to_owned(), caller: caller.to_owned() };
        let mut response = Response::new(reply);
        if let Some(size) = name.strip_prefix("head:") {
            large(response.metadata_mut(), size);
        }
        for value in metadata.get_all_bin("x-echo-bin") {
            response.metadata_mut().append_bin("x-echo-bin", value.clone());
        }
        for value in metadata.get_all("x-echo") {
            response.metadata_mut().append("x-echo", value.clone());
        }
        Ok(response)
    }

    type RepeatStream = Replies;

    async fn repeat(&self, request: Request<RepeatRequest>) -> Result<Response<Replies>, Status> {
        let name = request.into_inner().name;
        if name == "wait" {
            self.wait().await;
        }
        let last = name.strip_prefix("fail:").map(|size| Err(failure(size)));
        let replies: Vec<_> = [Ok(HelloReply::default())].into_iter().chain(last).collect();
        let mut response = Response::new(tokio_stream::iter(replies));
        if let Some(size) = name.strip_prefix("head:") {
            large(response.metadata_mut(), size);
        }
        Ok(response)
    }

    async fn gather(&self, _: Request<Streaming<HelloRequest>>) -> Result<Response<HelloReply>, Status> {
        Err(Status::unimplemented("unary only"))
    }

    type ChatStream = Replies;

    async fn chat(&self, _: Request<Streaming<HelloRequest>>) -> Result<Response<Replies>, Status> {
        Err(Status::unimplemented("unary only"))
    }
}

/// A running node.
pub(crate) struct Provider {
    pub(crate) service: ScriptedGreeter,
    pub(crate) address: SocketAddr,
    node: Option<Node>,
    /// Separate from the test's, so that the node can die abruptly, like a process.
    runtime: Option<Runtime>,
    _state: TempDir,
}

impl Provider {
    pub(crate) async fn start(certificates: &Certificates, name: &str, seed: &TestNode, way: Way) -> Self {
        let state = tempfile::tempdir().expect("a temporary directory");
        let config = certificates
            .config(name)
            .open_to_authenticated()
            .set("port", &p2p_testkit::reserve_port().to_string())
            .seeds(&[&seed.address.to_string()])
            .set("peer_stream_enabled", way.enabled())
            .set("state_directory", &state.path().display().to_string());
        let config = Config::from_yaml(&config.yaml(), name).expect("valid");
        let service = ScriptedGreeter::new();
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
        let builder = NodeBuilder::new(config).add_service(GreeterServer::new(service.clone()), DESCRIPTORS);
        let start = builder.expect("a service").start();
        let node = runtime.spawn(start).await.expect("no panic").expect("started");
        let address = node.listening();
        Self { service, address, node: Some(node), runtime: Some(runtime), _state: state }
    }

    pub(crate) fn node(&self) -> &Node {
        self.node.as_ref().expect("it runs")
    }

    /// Begins a graceful shutdown.
    pub(crate) fn shut_down(&mut self) -> JoinHandle<()> {
        let node = self.node.take().expect("it runs");
        self.runtime.as_ref().expect("it runs").spawn(node.shutdown())
    }

    /// Ends the node abruptly.
    pub(crate) fn kill(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.kill();
    }
}
