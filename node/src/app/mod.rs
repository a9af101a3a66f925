//! Builds and wires all parts of a node; the only module that depends on every one of them.
//!
//! | file | contents |
//! |---|---|
//! | [`builder`] `start` | start-up, in order; its steps |
//! | [`node`] `stop` `tunnel_ends` | a running node; the steps of its stop, in order; a relay's part in them |
//! | [`error`] | errors that keep a node from starting |
//! | `state` | the state on disk at start |
//! | `listen` | the port and the local socket, and their security |
//! | `certificate` | the node's certificate at start: loaded, created or obtained by joining |
//! | `publish` | the node's own records, and the certificates in them |
//! | `address` | how other nodes reach this one, kept up to date |
//! | `ready` | what a start waits for before it serves clients |
//! | `upkeep` | renewal of certificates, and reloads when their files change |
//! | [`preflight`] | whether a configuration will work |
//! | [`reload`] | applying a configuration, at start and at reloads |
//! | `listeners` | the node's own listeners together with those of the policy |
//! | `buffers` `trim` | the budget for buffered data; returning free memory to the kernel |
//! | `systemd` | notifications to the service manager |
//! | `run` | a node as a process: configuration, signals, exit codes |
//! | `arguments` `name` | the command line of that process; its name in a container |

mod address;
mod arguments;
mod buffers;
pub mod builder;
mod certificate;
pub mod error;
mod listen;
mod listeners;
mod name;
pub mod node;
pub mod preflight;
mod publish;
mod ready;
pub mod reload;
mod run;
mod start;
mod state;
mod stop;
mod systemd;
mod trim;
mod tunnel_ends;
mod upkeep;

pub use arguments::{Arguments, redact_usage_error};
pub use builder::NodeBuilder;
pub use error::StartError;
#[doc(hidden)]
pub use name::named_config_file;
pub use node::Node;
pub use reload::ReloadError;
pub use run::{EXIT_CONFIG, EXIT_FAILURE, main_with, run_with_services};
