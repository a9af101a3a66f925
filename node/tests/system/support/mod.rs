//! A cluster of real processes, and clients for it.
//!
//! | file | contents |
//! |---|---|
//! | `certificates` | the certificates of a test's cluster, and bad ones |
//! | `process` | a node as a child process: its log, its signals, its end |
//! | `client` | gRPC channels, HTTP clients and metrics of a node |
//! | `chat` | a stream that stays open |
//!
//! Nothing here sleeps and hopes that something has happened: [`eventually`] polls until a condition holds, and fails
//! after a time that only a defect exceeds.

#![expect(unreachable_pub, reason = "a test binary exports nothing")]

mod certificates;
mod chat;
mod client;
mod process;

#[path = "../../../examples/greeter/service.rs"]
pub mod service;

pub use certificates::{CLUSTER, Certificates, in_days, write_with_mode};
pub use chat::Chat;
pub use client::{Client, endpoint, error_details, sample};
pub use greeter_proto as greeter;
pub use process::{Binary, NodeConfig, TestNode};

use p2p_proto::v1::{MemberState, NodeInfo};
use std::time::{Duration, Instant};

/// A time that only a defect exceeds.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// The caller that the greeter reports if it gets no `p2p-principal`, as for an admin that enters at another worker.
pub const NAMELESS: &str = "unknown";
/// The first polling interval. A long wait backs off, because polling takes CPU time from other tests.
const LOOK: Duration = Duration::from_millis(25);

/// Polls `check` until it returns `Ok`, and returns how long that took. Fails with the last `Err`, which says what is
/// missing.
pub async fn eventually(description: &str, check: impl AsyncFnMut() -> Result<(), String>) -> Duration {
    within(TIMEOUT, description, check).await
}

/// Like [`eventually`], with another limit than [`TIMEOUT`].
pub async fn within(
    timeout: Duration,
    description: &str,
    mut check: impl AsyncFnMut() -> Result<(), String>,
) -> Duration {
    let started = Instant::now();
    loop {
        let missing = match check().await {
            Ok(()) => return started.elapsed(),
            Err(missing) => missing,
        };
        assert!(started.elapsed() < timeout, "waited {timeout:?} in vain for {description}: {missing}");
        tokio::time::sleep((started.elapsed() / 20).clamp(LOOK, 10 * LOOK)).await;
    }
}

/// A cluster of three processes: the coordinator `c1`, the worker `w1`, and the worker `g1`, which provides
/// `demo.v1.Greeter`.
pub struct Cluster {
    pub certificates: Certificates,
    pub c1: TestNode,
    pub w1: TestNode,
    pub g1: TestNode,
    /// The time from the start of the first process until all saw each other.
    pub joined: Duration,
}

impl Cluster {
    /// Starts the cluster and waits until every node sees all others alive and routes to the greeter.
    pub async fn start() -> Self {
        Self::start_with(|config| config).await
    }

    /// Like [`Self::start`], with every node [open](NodeConfig::open_to_authenticated), so that an admin can call through `w1`.
    pub async fn start_open() -> Self {
        Self::start_with(NodeConfig::open_to_authenticated).await
    }

    /// Like [`Self::start`], with the configuration of every node changed by `adjust`.
    pub async fn start_with(adjust: impl Fn(NodeConfig) -> NodeConfig) -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "w1:worker", "g1:worker"]);
        let started = Instant::now();
        let c1 = TestNode::start(Binary::Node, adjust(certificates.config("c1"))).await;
        let seed = c1.address.to_string();
        let (w1, g1) = tokio::join!(
            TestNode::start(Binary::Node, adjust(certificates.config("w1").seeds(&[&seed]))),
            TestNode::start(Binary::Greeter, adjust(certificates.config("g1").seeds(&[&seed]))),
        );
        let cluster = Self { certificates, c1, w1, g1, joined: Duration::ZERO };
        for node in cluster.nodes() {
            let client = cluster.certificates.observer(node).await;
            for member in ["c1", "w1", "g1"] {
                client.awaits_state(member, MemberState::Alive).await;
            }
            client.awaits_provider("demo.v1.Greeter/SayHello", "g1").await;
        }
        Self { joined: started.elapsed(), ..cluster }
    }

    pub fn nodes(&self) -> [&TestNode; 3] {
        [&self.c1, &self.w1, &self.g1]
    }

    /// A client of `node` with the admin's certificate.
    pub async fn admin(&self, node: &TestNode) -> Client {
        self.certificates.client(node, "admin").await
    }
}

/// The state of a member in a list of nodes.
pub fn state_of(nodes: &[NodeInfo], member: &str) -> Option<MemberState> {
    nodes.iter().find(|node| node.node_id == member).map(NodeInfo::state)
}
