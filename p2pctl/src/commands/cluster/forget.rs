//! `p2pctl cluster forget`

use super::receipt::unconfirmed;
use crate::{
    error::{Exit, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use serde::Serialize;

/// Retires a member that is down or stopped, without banning it
///
/// Use it when a host is permanently gone and you did not run `p2pctl leave` on it. If an attacker may have
/// the host's key, use `cluster evict` instead.
///
/// A retired member triggers no alerts, and a CA rotation does not wait for it. A new host can immediately
/// join under a retired worker's name. The old host can still return until a new host takes the name.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster forget worker-1

Exit code 6 means that some nodes still show the member as down.")]
pub(crate) struct ForgetArgs {
    /// Id of the node, as shown by `cluster nodes`
    #[arg(value_name = "NODE")]
    node: p2p_types::NodeId,
    /// Accepted for scripts, as by `leave` and `cluster evict`; this command never asks for confirmation
    #[arg(id = "yes", long = "yes", short = 'y')]
    _yes: bool,
}

/// The structured output.
#[derive(Serialize)]
struct Forgotten<'a> {
    node_id: &'a str,
    nodes: u32,
    enforced: u32,
    missing: &'a [String],
}

/// Runs the verb.
pub(crate) async fn run(args: &ForgetArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let node_id = args.node.as_str();
    let forget = async |connection: &Connection| connection.forget(node_id).await;
    let receipt = session.at_coordinator(output, forget).await?;
    let body =
        Forgotten { node_id, nodes: receipt.nodes, enforced: receipt.enforced, missing: &receipt.missing };
    output.changed(true).object("ForgottenNode", &body, |_| {
        format!("forgot {node_id}: known to {} of {} nodes; it is not banned\n", body.enforced, body.nodes)
            + &unconfirmed(body.missing)
    })?;
    Ok(if body.missing.is_empty() { Exit::Success } else { Exit::Degraded })
}
