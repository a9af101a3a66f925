//! The command line of `p2p-node`. It is in the library, not in `main.rs`, so that `p2pctl man` can generate its manual
//! page.

use crate::enrol::JoinSource;
use clap::{Parser, error::ContextValue};
use p2p_core::redact::{self, Redacted};
use std::{convert::Infallible, path::PathBuf};

/// A node of a P2P Core cluster: gossip, RPC routing and an HTTP gateway on one TLS port.
///
/// The configuration comes from FILE; `P2PNODE_<KEY>` in the environment overrides it, and --set overrides both.
/// SIGTERM and SIGINT shut the node down gracefully, a second signal at once. SIGHUP and `p2pctl config reload` reload
/// the configuration and certificates, all or nothing; the log says what needs a restart.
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
        Exit codes: 0 stopped by a signal, 1 failure, 2 usage, 78 invalid configuration"
)]
pub struct Arguments {
    /// The YAML configuration file
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,

    /// Override one key; VALUE is YAML, an empty one resets the key to its default
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub sets: Vec<String>,

    /// Join a cluster with a token from `p2pctl cluster join-token create`: the token, @FILE, or - for standard input
    ///
    /// Ignored if the node has a certificate. Prefer a file or standard input: every user of the host can see the command
    /// line in the list of processes.
    #[arg(long, value_name = "TOKEN|@FILE|-", value_parser = source)]
    pub join: Option<JoinSource>,

    /// Accept access tokens even if revocations on disk were lost
    ///
    /// A node with damaged revocations refuses all tokens until another node has sent it the revocations again. Use this
    /// if there is no such node; revoked tokens may then be accepted again.
    #[arg(long)]
    pub accept_state_loss: bool,

    /// Check the configuration and the files and ports that it names, then exit
    #[arg(long)]
    pub check: bool,
}

fn source(argument: &str) -> Result<JoinSource, Infallible> {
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
