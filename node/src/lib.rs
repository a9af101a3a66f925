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
//! The items above are the public API. Everything else in this crate, and every crate below it, is internal and changes freely;
//! ARCHITECTURE.md maps them.

pub mod app;
#[doc(hidden)]
pub mod diagnose;
#[doc(hidden)]
pub mod gateway;
#[doc(hidden)]
pub mod host;
mod local_node;
mod routing;
mod rpc;
#[doc(hidden)]
pub mod server;

/// The settings of a node.
pub mod config {
    pub use p2p_config::{Config, ConfigErrors, ConfigFile};
}
