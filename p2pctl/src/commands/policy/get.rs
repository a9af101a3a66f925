//! `p2pctl policy get`

use super::base::{Base, without_base};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, printable},
    session::Session,
};
use clap::Args;
use p2p_proto::v1::{GetPolicyRequest, PolicyInfo};
use p2p_types::unix::{relative, unix_now};

/// Prints the policy that the connected node has
///
/// Use it to get the current policy for editing. p2pctl prints the policy to stdout as it was applied,
/// after a comment that names the version. Keep that line in your file: with it, `policy apply` notices
/// changes that were made in the meantime. The number of nodes that enforce the version goes to stderr.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy get
  p2pctl policy get -o json")]
pub(crate) struct GetArgs {
    /// Print the version that was discarded because another version was applied on the other side of a
    /// network partition
    #[arg(long)]
    discarded: bool,
    /// Print an earlier version, as shown by `policy history`
    #[arg(long, value_name = "VERSION", conflicts_with = "discarded")]
    at: Option<u64>,
}

/// Runs the verb.
pub(super) async fn run(args: &GetArgs, session: &Session<'_>, output: &Output) -> Outcome {
    if let Some(version) = args.at {
        return print(&super::history::version(version, session, output).await?, version, output);
    }
    let connection = session.connect().await?;
    let info = session.response(connection.policy(GetPolicyRequest { discarded: args.discarded })).await?;
    if !info.closed.is_empty() {
        let closed = format!(
            "this node lacks the cluster's policy, and denies calls of user services: {}",
            info.closed
        );
        if info.version == 0 {
            return Err(Failure::not_found(closed)
                .hint("Ask another node; if none has it, `p2pctl policy apply FILE`"));
        }
        output.note(&format!("warning: {closed}"));
    }
    if info.version == 0 {
        let message =
            if args.discarded { "this node has discarded no policy" } else { "the cluster has no policy" };
        return Err(Failure::not_found(message));
    }
    let when = relative(info.applied_at.as_ref(), unix_now());
    let version = info.version;
    let applied_by = &info.applied_by;
    output.note(&format!(
        "Version {version}, applied by {applied_by} {when}; enforced on {} of {} nodes.",
        info.enforced, info.nodes
    ));
    // A discarded version may have the number of the current version, which it has never seen.
    print(&info, if args.discarded { 0 } else { version }, output)
}

/// Prints the document as a file that is based on `base_version`. Tabs stay, although `printable` would replace them like other
/// control characters.
fn print(info: &PolicyInfo, base_version: u64, output: &Output) -> Outcome {
    output.object("Policy", info, |_| {
        let text = format!("{}\n{}", Base::new(base_version), without_base(&info.document));
        text.split('\t').map(printable).collect::<Vec<_>>().join("\t")
    })?;
    Ok(Exit::Success)
}
