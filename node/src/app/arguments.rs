//! The command line of `p2p-node`. It is in the library, not in `main.rs`, so that `p2pctl man` can generate its manual
//! page.

use clap::{Parser, error::ContextValue};
use p2p_cluster::enrol::JoinSource;
use p2p_types::{redact, redact::Redacted};
use std::path::PathBuf;

/// Runs a node of the P2P Core service mesh: gossip, RPC routing and an HTTP gateway on one TLS port.
///
/// The node reads its configuration from the file in --config. Environment variables named `P2PNODE_<KEY>`
/// override the file, and --set overrides both.
///
/// SIGTERM and SIGINT shut the node down gracefully. A second signal stops the node immediately.
///
/// SIGHUP and `p2pctl config reload` reload the configuration and the certificates. If any part is invalid,
/// the node keeps all current settings. The log lists the changes that need a restart.
#[derive(Debug, Parser)]
#[command(
    name = "p2p-node",
    version,
    after_help = "Examples:\n  \
        p2p-node --config config/coordinator.yaml\n  \
        p2p-node --config config/worker.yaml --set port=8003 --set zone=rack-7\n  \
        P2PNODE_LOG_LEVEL=debug p2p-node --config config/worker.yaml\n  \
        p2p-node --config config/worker.yaml --join @join-token\n  \
        p2p-node --config config/worker.yaml --check\n\n\
        Exit codes: 0 stopped by a signal, 1 failure, 2 usage, 78 invalid configuration or copied host"
)]
pub struct Arguments {
    /// The YAML configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,

    /// Override one configuration key. VALUE is YAML. An empty VALUE resets the key to its default
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub sets: Vec<String>,

    /// Join a cluster with a join token: the token itself, @FILE, or - for standard input
    ///
    /// Create the token with `p2pctl cluster join-token create --node NAME`. A node that already has a
    /// certificate ignores this option.
    ///
    /// Prefer a file or standard input, because every user of the host can see the command line in the
    /// process list.
    #[arg(long, value_name = "TOKEN|@FILE|-", value_parser = parse_join_source)]
    pub join: Option<JoinSource>,

    /// Accept admin certificates and access tokens even if the list of revocations on disk was lost
    ///
    /// If the list is damaged or the state directory is gone, the node rejects all admin certificates and
    /// access tokens until another node sends a copy. Use this option once when no other node has a copy.
    /// The node may then accept revoked admins and tokens again.
    #[arg(long)]
    pub accept_state_loss: bool,

    /// Check the configuration, including the files and ports in it, then exit
    #[arg(long)]
    pub check: bool,
}

fn parse_join_source(argument: &str) -> Result<JoinSource, !> {
    Ok(JoinSource::from_argument(argument))
}

/// Removes keys and passwords from the arguments that a usage error quotes.
pub fn redact_usage_error(error: clap::Error) -> clap::Error {
    let original = error.render().to_string();
    let mut text = original.clone();
    for (_, value) in error.context() {
        if let ContextValue::String(value) = value {
            text = text.replace(value, &Redacted::new(value).to_string());
        }
    }
    if text == original {
        return error;
    }
    // The value's parser may have quoted a part of it.
    clap::Error::raw(error.kind(), redact::message(text.trim_start_matches("error: ")))
}
