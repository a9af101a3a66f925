//! `p2pctl policy history`

use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, table::Table},
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::PolicyInfo;
use p2p_types::unix::{relative, unix_now};

/// Lists the last versions of the policy
///
/// Use it to find the version for `policy rollback --to`, `policy get --at` or `policy who --at`.
///
/// Each coordinator keeps the last 100 versions that it has received. If they exceed 3 MiB in total, it keeps
/// fewer, but at least ten. If necessary, p2pctl finds a coordinator automatically.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy history
  p2pctl policy history -o json")]
pub(crate) struct HistoryArgs {}

async fn fetch(session: &Session<'_>, output: &Output) -> Result<Vec<PolicyInfo>, Failure> {
    session.at_coordinator(output, async |connection: &Connection| connection.policy_history().await).await
}

/// One version from the history.
pub(super) async fn version(
    number: u64,
    session: &Session<'_>,
    output: &Output,
) -> Result<PolicyInfo, Failure> {
    let versions = fetch(session, output).await?;
    versions.into_iter().find(|info| info.version == number).ok_or_else(|| {
        Failure::not_found(format!("version {number} is not kept"))
            .hint("`p2pctl policy history` lists those that are")
    })
}

/// Runs the verb.
pub(super) async fn run(session: &Session<'_>, output: &Output) -> Outcome {
    let versions = fetch(session, output).await?;
    output.list("PolicyHistory", &versions, |_| {
        let mut table = Table::new(&["VERSION", "APPLIED", "BY", "LINES"]);
        for info in &versions {
            let when = relative(info.applied_at.as_ref(), unix_now());
            let cells = [
                info.version.to_string(),
                when,
                info.applied_by.clone(),
                info.document.lines().count().to_string(),
            ];
            table.row(cells.map(Into::into).into());
        }
        table
    })?;
    Ok(Exit::Success)
}
