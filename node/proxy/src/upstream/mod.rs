//! Upstreams: processes behind this node, in any language, that provide services through it.
//!
//! | file | what it holds |
//! |---|---|
//! | `spec` | the definition of an upstream, configured or registered |
//! | `channel` `connection` | its pool of HTTP/2 connections; a single connection and its capacity for calls |
//! | `dial` | connecting: DNS, TCP, TLS and HTTP/2 |
//! | `preface` | detection of the protocol by the first bytes received |
//! | `relay` `body` `status` | a call to the process; its bodies; its status if the process sent none |
//! | `learn` `descriptors` | discovery of its methods by reflection or from descriptors; validation of descriptors |
//! | `health` | health checks |
//! | `problem` | everything that can be wrong with it, with labels for metrics |
//! | `configured` | upstreams in the configuration: starting them, and applying a reload |
//! | `hosted` | all upstreams of the node, and their states |
//! | `orders` | commands of admins: register, deregister, set the state |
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

mod body;
mod channel;
mod configured;
mod connection;
mod descriptors;
mod dial;
mod health;
mod hosted;
mod learn;
mod metrics;
mod orders;
mod preface;
mod problem;
mod relay;
mod spec;
mod state;
mod status;
mod watch;

pub use hosted::Upstreams;
pub use orders::Registration;
pub use problem::Problem;
pub(crate) use relay::Upstream;
pub use spec::{LoadError, Spec};
pub use state::ServiceFile;
