//! The connection layer below the client library, the peers and the upstreams. Internal: programs use `p2p-client`.
//!
//! This crate is internal to P2P Core, and may change in any release.
//!
//! ```text
//! Pool ──► Connection ──► flow control ──► a byte stream from a connector
//! ```
//!
//! | module | contents |
//! |---|---|
//! | [`pool`] | the connections to one destination: dial, stream limits, replacement |
//! | [`connection`] [`liveness`] | one HTTP/2 client connection; whether it still responds |
//! | [`settings`] | every HTTP/2 setting, of clients and servers |
//! | [`flow`] | windows that follow the link, under one memory budget; bodies in both directions |
//! | [`resets`] | detection of clients that cancel calls as soon as they have made them |
//! | [`frame_head`] | the head of an HTTP/2 frame |
//! | [`connect`] | TCP with last known addresses, and HTTP proxies |
//! | `interfaces` | this host's interfaces and routes |
//! | [`tcp`] [`http_call`] | a TCP connection as a call; an HTTP request as a call |
//! | [`outgoing`] [`replay`] [`resumed`] | requests that can be resent |
//! | [`head`] [`lookup`] [`status`] | limits of headers; quick lookups of their names; statuses of servers that do not follow the specification |
//! | [`cork`] [`read_ahead`] [`tap`] [`lane`] | byte streams that batch writes, batch reads or inspect them; the runtime of a connection |
//! | `tls` | the key exchange groups of all TLS connections |
//! | `arena` | short byte strings without an allocation of their own |
//! | [`count`] [`last_use`] | how many calls or connections are in some state; when something was last used |
//! | [`error`](mod@error) | faults, and the one table that turns them into gRPC and HTTP responses |
//! | [`shutdown`] [`seldom`] | the stop signal; waiting for such a signal beside a busy future |
//!
//! Two modules have no I/O, and run under property tests: [`window`] decides the sizes of windows, and [`pump`] what an end of a
//! TCP connection does next.
//!
//! Whom to trust is not decided here: each [`pool::Connector`] brings its own TLS.

pub mod arena;
pub mod connect;
pub mod connection;
pub mod cork;
pub mod count;
pub mod error;
pub mod flow;
pub mod frame_head;
pub mod head;
pub mod http_call;
pub mod interfaces;
pub mod lane;
pub mod last_use;
pub mod liveness;
pub mod lookup;
pub mod outgoing;
pub mod pool;
pub mod pump;
pub mod read_ahead;
pub mod replay;
pub mod resets;
pub mod resumed;
pub mod seldom;
pub mod settings;
pub mod shutdown;
mod skew;
pub mod status;
pub mod tap;
pub mod tcp;
pub mod tls;
pub mod window;
