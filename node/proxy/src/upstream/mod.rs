//! Upstreams: processes behind this node, in any language, that provide services through it.
//!
//! | file | what it holds |
//! |---|---|
//! | `definition` | an upstream, configured or registered |
//! | `spec` | the released API, as adapters |
//! | `channel` | its pool of connections, and who is blamed for their silence |
//! | `http_client` `http_socket` | the pool of an HTTP service; its sockets |
//! | `dial` `trust` `pinned` `client_certificate` | connecting: TCP, TLS and HTTP/2; whom this node trusts, and what it presents if asked |
//! | `own` | the node's own addresses, which it never dials |
//! | `preface` | detection of the protocol by the first bytes received |
//! | `call` `status` | a call to the process; its status if the process sent none |
//! | `traffic` | the open calls of an instance, which outlive its definitions |
//! | `learn` `reflection` | discovery of its methods, from descriptors or by reflection; the client of reflection |
//! | `descriptors` `imports` | validation of descriptors; repair of their imports |
//! | `health` | health checks; `p2p_core::instance` decides what they mean |
//! | `hang_up` | TCP connections that the server ends at once |
//! | `problem` | everything that can be wrong with it, with labels for metrics |
//! | `configured` | upstreams in the configuration: starting them, and applying a reload |
//! | `listing` | entries of the configuration without a name, which stand for all services of their process |
//! | `records` | whether other nodes will accept what they publish |
//! | `hosted` | all upstreams of the node, and their states |
//! | `orders` `dropped` | commands of admins: register, deregister, set the state; what registering again loses |
//! | `watch` | the task of each upstream: discovers methods, checks health, updates the registry |
//! | `state` | what survives a restart |
//!
//! ```text
//! configuration ┐                         ┌─ learn ─ check ─┐ (watch, one task for each)
//! RegisterService ┴─ Upstreams ── Upstream ┴── registry.host ┴─► published, routed, reflected like any service
//!                       └ service_state.json
//! ```
//!
//! The node passes bodies on as bytes. Descriptors from an upstream are accepted only within the limits in `descriptors`. If a
//! process gives invalid answers, its callers get a precise status, and nobody else is affected.

mod call;
mod channel;
mod client_certificate;
mod configured;
mod definition;
mod descriptors;
mod dial;
mod dropped;
pub(crate) mod hang_up;
mod health;
mod hosted;
mod http_client;
mod http_socket;
mod imports;
mod learn;
mod listing;
mod metrics;
mod orders;
mod own;
mod pinned;
mod preface;
mod problem;
mod records;
mod reflection;
mod spec;
mod state;
mod status;
mod traffic;
mod trust;
mod watch;

#[doc(hidden)]
pub use call::StreamEnd;
pub(crate) use call::Upstream;
pub use call::{Seat, TcpInstance};
#[doc(hidden)]
pub use client_certificate::ClientCertificateFiles;
pub use definition::LoadError;
#[doc(hidden)]
pub use definition::{Definition, Settings, UpstreamId};
pub use hosted::Upstreams;
pub(crate) use http_client::{CLIENT_CONNECTION, CLOSED_CONNECTIONS, KEEPS_CONNECTION, READS_CLOSED};
#[doc(hidden)]
pub use orders::{Registered, Selector};
pub use problem::Problem;
pub use spec::{Registration, Spec};
pub use state::ServiceFile;
