//! `p2pctl token revocations`

use super::revoke::rfc3339;
use crate::{
    error::{Exit, Outcome},
    output::{Output, table::Table},
    session::Session,
};
use clap::Args;
use p2p_proto::v1::RevocationInfo;
use p2p_types::unix::{relative, unix_now};

/// Lists the revocations that the connected node enforces: tokens, subjects, admins and evicted nodes
///
/// Use it to see whether a revocation has reached a node.
///
/// A revocation is removed from the list a few minutes after the last affected token expires. An eviction
/// stays in the list until you readmit the node.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl token revocations
  p2pctl --endpoint worker-1:8001 token revocations -o json | jq '.items[].name'")]
pub(crate) struct RevocationsArgs {}

/// Runs the verb.
pub(crate) async fn run(session: &Session<'_>, output: &Output) -> Outcome {
    let connection = session.connect().await?;
    let listed = session.response(connection.list_revocations()).await?;
    if listed.truncated {
        output.note("The list is incomplete: there are more tokens or subjects");
    }
    output.list("RevocationList", &listed.revocations, |_| table(&listed.revocations, unix_now()))?;
    Ok(Exit::Success)
}

fn table(revocations: &[RevocationInfo], now: i64) -> Table {
    let mut table = Table::new(&["KIND", "NAME", "ISSUED BEFORE", "KEPT UNTIL"]);
    for revocation in revocations {
        let before = revocation.before.as_ref().map(|before| rfc3339(before.seconds)).unwrap_or_default();
        let end = match (&revocation.expires_at, revocation.kind.as_str()) {
            (None, "node") => "a readmission".to_owned(),
            (None, "admin" | "admin-tokens") => "for good".to_owned(),
            (end, _) => relative(end.as_ref(), now),
        };
        table.row(vec![
            revocation.kind.as_str().into(),
            revocation.name.as_str().into(),
            before.into(),
            end.into(),
        ]);
    }
    table
}
