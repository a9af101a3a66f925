//! `p2pctl policy diff`

use super::{
    base::without_base,
    check::{Reviewed, review},
    lockouts, side_effects,
};
use crate::{
    error::{Exit, Outcome},
    output::{Output, printable},
    session::Session,
};
use clap::Args;
use p2p_config::policy;
use p2p_proto::v1::{GetPolicyRequest, PolicyInfo, Stats};
use serde::Serialize;
use std::{path::PathBuf, time::Duration};

/// After this time, the diff algorithm settles for a diff that may not be minimal.
const DIFF_TIMEOUT: Duration = Duration::from_secs(1);

/// Shows what applying a policy file would change
///
/// Use it to review a change before you apply it. The command also validates the file, like `policy check`.
/// It warns about the clients that have called within the last minute and would lose their access, and about
/// the providers that would lose their open connections and streams.
///
/// The output includes the current version of the policy. Pass that version to `policy apply --base-version`
/// to apply exactly the diff that you have reviewed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy diff config/policy.yaml
  p2pctl policy diff config/policy.yaml -o json")]
pub(crate) struct DiffArgs {
    /// Policy file in YAML, or - for stdin
    file: PathBuf,
    /// Exit with 6 if the file differs from the cluster's policy
    #[arg(long)]
    exit_code: bool,
}

/// The structured output.
#[derive(Serialize)]
struct Compared<'a> {
    base_version: u64,
    diff: &'a str,
    warnings: &'a [String],
}

/// Runs the verb.
pub(super) async fn run(args: &DiffArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let file = review(&args.file, session, output).await?;
    let connection = session.connect().await?;
    let base = session.response(connection.policy(GetPolicyRequest::default())).await?;
    if side_effects::is_stale(&file, &base) {
        output
            .note(&format!("The file has not seen version {}, so `policy apply` would stop.", base.version));
    }
    let Reviewed { document, mut warnings, .. } = file;
    let stats = lockouts::statistics(session).await;
    warnings.extend(warn_of_lockouts(&base, &document, stats.as_ref(), output));
    warnings.extend(warn_of_closed_listeners(&base, &document, output));
    let diff = unified(&base, &document, &args.file.display().to_string());
    if diff.is_empty() {
        output.note(&format!("The file is the same as version {}.", base.version));
    }
    output.object(
        "PolicyDiff",
        &Compared { base_version: base.version, diff: &diff, warnings: &warnings },
        |_| printable(&diff),
    )?;
    Ok(if args.exit_code && !diff.is_empty() { Exit::Degraded } else { Exit::Success })
}

/// Prints and returns a warning for each client in `stats` that loses access when `document` replaces `base`.
pub(super) fn warn_of_lockouts(
    base: &PolicyInfo,
    document: &str,
    stats: Option<&Stats>,
    output: &Output,
) -> Vec<String> {
    if base.document == document {
        return Vec::new();
    }
    let (Ok(before), Ok(after)) = (policy::parse(&base.document), policy::parse(document)) else {
        return Vec::new();
    };
    let warnings = lockouts::warnings(&before.policy, &after.policy, stats);
    super::edit::warn(&warnings, output);
    warnings
}

/// Prints and returns a warning for each listener that closes when `document` replaces `base`.
pub(super) fn warn_of_closed_listeners(base: &PolicyInfo, document: &str, output: &Output) -> Vec<String> {
    let (Ok(before), Ok(after)) = (policy::parse(&base.document), policy::parse(document)) else {
        return Vec::new();
    };
    let warnings = before.policy.listeners_closed_by(&after.policy);
    super::edit::warn(&warnings, output);
    warnings
}

/// The unified diff from `base` to `document`; empty if they are the same.
pub(super) fn unified(base: &PolicyInfo, document: &str, name: &str) -> String {
    between(
        &format!("version {}", base.version),
        &without_base(&base.document),
        name,
        &without_base(document),
    )
}

/// The unified diff between two texts.
pub(super) fn between(old_name: &str, old: &str, new_name: &str, new: &str) -> String {
    let diff = similar::TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    diff.unified_diff().header(old_name, new_name).to_string()
}
