//! The daemon of P2P Core as a library: one TLS port that gossips, serves and routes.
//!
//! # Embedding a service
//!
//! A service in a process of its own needs nothing from here: `p2pctl services register` puts it behind a node. To compile a
//! tonic service into the node instead:
//!
//! ```no_run
//! use greeter_proto::{DESCRIPTORS, greeter_server::{Greeter, GreeterServer}};
//! use p2p_node::{app, config::ConfigFile};
//! use std::{path::PathBuf, process::ExitCode};
//!
//! fn run(greeter: impl Greeter) -> ExitCode {
//!     let config = ConfigFile::new(PathBuf::from("node.yaml"), Vec::new());
//!     app::run_with_services(config, |node| node.add_service(GreeterServer::new(greeter), DESCRIPTORS))
//! }
//! ```
//!
//! | to | use |
//! |---|---|
//! | run a node as the whole process, with signals, logs and exit codes | [`app::run_with_services`] |
//! | start and stop a node in a runtime of your own | [`app::NodeBuilder`], [`app::Node`] |
//! | read its settings | [`config::ConfigFile`], [`config::Config`] |
//! | call services of the cluster | the crate `p2p-client` |
//!
//! `examples/greeter` is a complete program.
//!
//! # Internals
//!
//! This crate has the wiring ([`app`]), the listener ([`server`]), the built-in services ([`rpc`]), the HTTP [`gateway`] and
//! self-diagnosis ([`examine`]). The other modules are re-exported from the crates below it, which ARCHITECTURE.md maps.
//! A request's way reads top to bottom in [`server::stack`].

pub mod app;
pub mod examine;
pub mod gateway;
pub mod rpc;
pub mod server;

#[doc(no_inline)]
pub use {
    p2p_auth::{audit, auth, revocation, token},
    p2p_cluster::{enrol, gossip},
    p2p_config as config, p2p_identity as identity, p2p_peer as peer, p2p_persist as persist,
    p2p_proxy::{limit, registry, router, upstream},
    p2p_runtime::{cork, error, pace, shutdown, tap, telemetry},
    p2p_schema as schema,
};
