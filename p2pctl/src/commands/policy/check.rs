//! `p2pctl policy check`

use super::base::{Base, PolicyText};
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

/// The size up to which a file is read: the largest policy, and room for its base line.
const MAX_FILE_BYTES: usize = MAX_POLICY_BYTES + 1024;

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
    /// What the file says that it has seen.
    pub(super) base: Option<Base>,
    /// The text to store.
    pub(super) document: String,
    /// See [`PolicyText::aligned`].
    pub(super) aligned: String,
    pub(super) policy: Policy,
    /// The coordinator's check, if a coordinator has responded.
    pub(super) check: Option<CheckPolicyResponse>,
    pub(super) warnings: Vec<String>,
}

/// Reads and checks a policy, and prints its warnings. A coordinator checks it if one responds.
pub(super) async fn review(path: &Path, session: &Session<'_>, output: &Output) -> Result<Reviewed, Failure> {
    let (PolicyText { base, document, aligned }, parsed) = read(path)?;
    let mut check = check_at_cluster(&aligned, session, output).await;
    // A coordinator never refuses an earlier version, but recognizes it only by its exact text.
    if let Some(check) = &mut check
        && !check.refusal.is_empty()
        && base.is_some()
        && check_at_cluster(&document, session, output).await.is_some_and(|exact| exact.refusal.is_empty())
    {
        check.refusal.clear();
    }
    let (refusal, warnings) = match &check {
        Some(check) => (check.refusal.clone(), check.warnings.clone()),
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
    Ok(Reviewed { base, document, aligned, policy: parsed.policy, check, warnings })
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
fn read(path: &Path) -> Result<(PolicyText, Document), Failure> {
    let invalid = |reason: &dyn std::fmt::Display| format!("{}: {reason}", path.display());
    let source: Box<dyn io::Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(|error| Failure::usage(invalid(&error)))?)
    };
    let mut bytes = Vec::new();
    // One byte beyond the limit shows that the file is too large.
    let read = text::reader(source).take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::usage(invalid(&error)))?;
    if bytes.len() > MAX_FILE_BYTES {
        let reason = format!("the policy is larger than {} KiB", MAX_POLICY_BYTES / 1024);
        return Err(Failure::usage(invalid(&reason)));
    }
    // Line endings are normalized, so that a diff shows only what was edited.
    let parts = PolicyText::new(&String::from_utf8_lossy(&bytes).replace("\r\n", "\n"));
    let parsed = policy::review(&parts.aligned).map_err(|errors| {
        Failure::usage(errors.0.iter().map(|error| invalid(error)).collect::<Vec<_>>().join("\n"))
    })?;
    if let Err(error) = str::from_utf8(&bytes) {
        return Err(Failure::usage(invalid(&format!("byte {} is not UTF-8 text", error.valid_up_to() + 1))));
    }
    Ok((parts, parsed))
}
