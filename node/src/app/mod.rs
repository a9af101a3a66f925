//! Builds and wires all parts of a node; the only module that depends on every one of them.
//!
//! | file | contents |
//! |---|---|
//! | `builder` `start` | start-up, in order; its steps |
//! | `parts` `built_in` | the parts that a start has built; the built-in services, each with the handles that it uses |
//! | `node` `stop` `tunnel_ends` | a running node; the steps of its stop, in order; a relay's part in them |
//! | `error` | errors that keep a node from starting |
//! | `state` | the state on disk at start |
//! | `listen` | the port and the local socket, and their security |
//! | `certificate` | the node's certificate at start: loaded, created or obtained by joining |
//! | `copy` | keeping a copy of a host out of the cluster |
//! | `publish` | the node's own records, and the certificates in them |
//! | `address` | how other nodes reach this one, kept up to date |
//! | `source` | the network facts from which the upstreams choose their source address |
//! | `ready` | what a start waits for before it serves clients |
//! | `upkeep` | renewal of certificates, and reloads when their files change |
//! | `preflight` | whether a configuration will work |
//! | `reload` | applying a configuration, at start and at reloads |
//! | `listeners` `taken_ports` | the node's own listeners together with those of the policy; the ports that it leaves to other programs |
//! | `host` | what `p2p-host` changes on the host for those listeners |
//! | `buffers` `trim` | the budget for buffered data; returning free memory to the kernel |
//! | `systemd` | notifications to the service manager |
//! | `run` | a node as a process: configuration, signals, exit codes |
//! | `arguments` `name` | the command line of that process; its name in a container |

mod address;
mod arguments;
mod buffers;
mod builder;
mod built_in;
mod certificate;
mod copy;
mod error;
mod host;
mod listen;
mod listeners;
mod name;
mod node;
mod parts;
#[doc(hidden)]
pub mod preflight;
mod publish;
mod ready;
mod reload;
mod run;
mod source;
mod start;
mod state;
mod stop;
mod systemd;
mod taken_ports;
mod trim;
mod tunnel_ends;
mod upkeep;

pub use builder::NodeBuilder;
pub use error::StartError;
pub use node::Node;
pub use p2p_proxy::registry::ServiceError;
use reload::ReloadError;
pub use run::run_with_services;
// For the daemon's binary and p2pctl.
#[doc(hidden)]
pub use {
    arguments::{Arguments, redact_usage_error},
    name::named_config_file,
    run::{EXIT_CONFIG, main_with},
};
