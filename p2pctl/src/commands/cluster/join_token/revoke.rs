//! `p2pctl cluster join-token revoke`

use crate::{
    error::{Exit, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_client::Connection;

/// Revokes a join token, so that no more nodes can join with it
///
/// Use it when a token has leaked or is no longer needed. Nodes that already joined with the token stay in
/// the cluster. The output lists those nodes.
///
/// The command does not ask for confirmation, because a leak is urgent and a new token is easy to create.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl cluster join-token revoke 0f6c1d3a9b2e4c5d8e7f00112233445a
  p2pctl cluster join-token list")]
pub(crate) struct RevokeArgs {
    /// Id of the token, as shown by `join-token list`
    #[arg(value_name = "ID")]
    id: String,
}

/// Runs the verb.
pub(crate) async fn run(args: &RevokeArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let revoke = async |connection: &Connection| connection.revoke_join_token(&args.id).await;
    let info = session.at_coordinator(output, revoke).await?;
    if !info.joined.is_empty() {
        output.note(&format!("These nodes joined with it, and stay members: {}", info.joined.join(", ")));
    }
    output.changed(true).object("JoinToken", &info, |_| format!("revoked {}\n", info.id))?;
    Ok(Exit::Success)
}
