//! Unary calls between two nodes, over a peer stream and passed through: both behave in the same way.
//!
//! | file | what it tests |
//! |---|---|
//! | `provider` | support: a node in this process whose service behaves as the request specifies |
//! | `responses` | metadata, errors, sizes, slow readers |
//! | `ends` | cancellation, deadlines, crashes, draining, renewal, eviction |
//! | `stream` | properties of the peer stream alone: both directions, limits, and peers that violate the protocol |

mod ends;
mod idle;
mod provider;
mod responses;
mod stream;

use crate::support::{self, Binary, Certificates, Client, TestNode, sample};
use provider::Provider;

/// How unary calls go from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Stream,
    Passthrough,
}

/// Makes two tests of each function, one for each way.
macro_rules! both_ways {
    ($($test:ident),+ $(,)?) => {
        mod over_the_stream {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                super::$test(crate::hop::Way::Stream).await;
            })+
        }
        mod passed_through {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $test() {
                super::$test(crate::hop::Way::Passthrough).await;
            })+
        }
    };
}
pub(crate) use both_ways;

/// The coordinator `c1`, where calls enter, and the provider `p1`.
struct Pair {
    way: Way,
    certificates: Certificates,
    c1: TestNode,
    p1: Provider,
    /// A client of `c1`.
    client: Client,
}

impl Pair {
    /// Starts both nodes and waits until calls go the given way.
    async fn start(way: Way) -> Self {
        let certificates = Certificates::new(&["c1:coordinator", "p1:worker", "p2:worker"]);
        let config = certificates
            .config("c1")
            .set("peer_stream_enabled", way.enabled())
            // All clients share one peer stream.
            .set("call_threads", "1")
            .set("calls_per_client_max", "2048")
            .set("buffer_max_bytes", "33554432")
            // The tests decide how long calls take, however busy the host is.
            .set("rpc_default_timeout", "10m");
        let c1 = TestNode::start(Binary::Node, config).await;
        let p1 = Provider::start(&certificates, "p1", &c1, way).await;
        let client = certificates.client(&c1, "admin").await;
        client.awaits_provider("demo.v1.Greeter/SayHello", "p1").await;
        let pair = Self { way, certificates, c1, p1, client };
        pair.awaits_way().await;
        pair
    }

    /// Makes calls until they go over a stream, if they should.
    async fn awaits_way(&self) {
        let before = self.sent(Way::Stream).await;
        support::eventually("a call over the stream", async || {
            self.client.hello("you").await.map_err(|status| status.to_string())?;
            match self.way {
                Way::Stream if self.sent(Way::Stream).await <= before => Err("passed through".to_owned()),
                Way::Stream | Way::Passthrough => Ok(()),
            }
        })
        .await;
    }

    /// The number of calls that `c1` has sent this way.
    async fn sent(&self, way: Way) -> f64 {
        sent(&self.client, way).await
    }

    /// Asserts that the test's calls went the intended way.
    async fn went_its_way(&self) {
        let (stream, passthrough) = (self.sent(Way::Stream).await, self.sent(Way::Passthrough).await);
        match self.way {
            Way::Stream => assert!(stream >= 2.0, "{stream} over the stream, {passthrough} passed through"),
            Way::Passthrough => assert!(stream == 0.0 && passthrough >= 2.0, "{stream}, {passthrough}"),
        }
    }
}

async fn sent(client: &Client, way: Way) -> f64 {
    let name = match way {
        Way::Stream => "p2p_peer_calls_total{way=\"stream\"}",
        Way::Passthrough => "p2p_peer_calls_total{way=\"passthrough\"}",
    };
    sample(&client.metrics().await, name).expect("a sample")
}

impl Way {
    fn enabled(self) -> &'static str {
        match self {
            Self::Stream => "true",
            Self::Passthrough => "false",
        }
    }
}
