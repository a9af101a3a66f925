//! `p2pctl policy check`

use crate::{
    error::{Exit, Failure, Outcome},
    output::Output,
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_config::policy::{self, Document, providers};
use p2p_policy::Policy;
use p2p_proto::v1::CheckPolicyResponse;
use p2p_types::{MAX_POLICY_BYTES, text};
use serde::Serialize;
use std::{
    fs::File,
    io::{self, Read as _},
    path::{Path, PathBuf},
    time::Duration,
};

/// How long a check waits for the cluster. The check also works without a cluster.
pub(super) const CLUSTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Validates a policy file and runs the tests in it
///
/// Use it before a review, or in CI. You do not need a running node. The command reports the same errors as
/// `policy apply`, with line numbers, and warns about likely mistakes.
///
/// If p2pctl can connect to a cluster as an admin, it also warns about services, nodes, users, bridges and
/// labels that do not exist in the cluster.
///
/// A cluster rejects a policy that newly names a service without an entry in `providers`. Without a cluster,
/// the command cannot tell which services are new, so it warns about all that lack an entry.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy check config/policy.yaml
  p2pctl policy check config/policy.yaml -o json")]
pub(crate) struct CheckArgs {
    /// Policy file in YAML, or - for stdin
    file: PathBuf,
}

/// The structured output.
#[derive(Serialize)]
struct Checked<'a> {
    file: &'a Path,
    valid: bool,
    warnings: &'a [String],
}

/// Runs the verb.
pub(super) async fn run(args: &CheckArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let Reviewed { warnings, .. } = review(&args.file, session, output).await?;
    let text = |_: &Output| format!("{}: the policy is valid, and its tests pass\n", args.file.display());
    output.object("PolicyCheck", &Checked { file: &args.file, valid: true, warnings: &warnings }, text)?;
    Ok(Exit::Success)
}

/// A valid policy.
pub(super) struct Reviewed {
    pub(super) document: String,
    pub(super) warnings: Vec<String>,
}

/// Reads and checks a policy, and prints its warnings. A coordinator checks it if one responds.
pub(super) async fn review(path: &Path, session: &Session<'_>, output: &Output) -> Result<Reviewed, Failure> {
    let (document, parsed) = read(path)?;
    let (refusal, warnings) = match check_at_cluster(&document, session, output).await {
        Some(checked) => (checked.refusal, checked.warnings),
        // Without a coordinator, the current policy is unknown. So every pair of workloads that share a Unix user counts as new,
        // and is refused.
        None => (parsed.new_shared_users(&Policy::default()).join("\n"), offline_warnings(&parsed)),
    };
    if !refusal.is_empty() {
        return Err(Failure::usage(format!("{}: {refusal}", path.display())));
    }
    for warning in &warnings {
        output.note(&format!("warning: {}: {warning}", path.display()));
    }
    Ok(Reviewed { document, warnings })
}

/// The warnings of `document` if no coordinator responds.
pub(super) fn offline_warnings(document: &Document) -> Vec<String> {
    let mut warnings = document.warnings(None);
    warnings.extend(providers::warnings(&document.policy, None));
    warnings
}

/// A coordinator's check of `document`; `None` if no coordinator responds in time.
pub(super) async fn check_at_cluster(
    document: &str,
    session: &Session<'_>,
    output: &Output,
) -> Option<CheckPolicyResponse> {
    let check = async |connection: &Connection| connection.check_policy(document).await;
    let checked = tokio::time::timeout(CLUSTER_TIMEOUT, session.at_any_coordinator(output, check)).await;
    if let Ok(Ok(response)) = checked {
        return Some(response);
    }
    output.note("Its names were not compared with a cluster; that takes a coordinator, and an admin or a --policy token.");
    None
}

/// Reads the policy at `path`, or from stdin for `-`, and checks it without a cluster.
fn read(path: &Path) -> Result<(String, Document), Failure> {
    let invalid = |reason: &dyn std::fmt::Display| format!("{}: {reason}", path.display());
    let source: Box<dyn io::Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(|error| Failure::usage(invalid(&error)))?)
    };
    let mut bytes = Vec::new();
    // One byte beyond the limit lets the check see that the document is too large.
    let read = text::reader(source).take(MAX_POLICY_BYTES as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::usage(invalid(&error)))?;
    let document = String::from_utf8_lossy(&bytes);
    let parsed = policy::review(&document).map_err(|errors| {
        Failure::usage(errors.0.iter().map(|error| invalid(error)).collect::<Vec<_>>().join("\n"))
    })?;
    if let Err(error) = str::from_utf8(&bytes) {
        return Err(Failure::usage(invalid(&format!("byte {} is not UTF-8 text", error.valid_up_to() + 1))));
    }
    // Line endings are normalized, so that a diff shows only what was edited.
    Ok((document.replace("\r\n", "\n"), parsed))
}
