//! `p2pctl policy apply` and `p2pctl policy rollback`

use super::{
    check::{Reviewed, review},
    diff::warn_of_lockouts,
    lockouts,
};
use crate::{
    error::{Exit, Failure, Outcome},
    output::{Output, printable},
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::{ApplyPolicyRequest, GetPolicyRequest, PolicyInfo};
use serde::Serialize;
use std::{collections::BTreeMap, path::PathBuf};

/// Replaces the cluster's policy with a file
///
/// Use it to change who may call which service, or to shift traffic between releases. The output shows the
/// diff, the recent clients that lose their access, and how many nodes enforce the new version. If a node
/// cannot open a listener that the change adds, the change still applies. The output names that node, and the
/// exit code is 6.
///
/// The change is rejected if the file has errors, a policy test fails, or --base-version is out of date. It is
/// also rejected if the file newly names a service without an entry in `providers`; the error shows the lines
/// to add. If the file matches the current policy, no new version is created.
///
/// p2pctl warns you when you replace a version that another person applied. To avoid the warning, pass that
/// version as --base-version.
///
/// Only coordinators apply policies. If necessary, p2pctl finds a coordinator automatically.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy apply config/policy.yaml
  p2pctl policy apply config/policy.yaml --base-version 1")]
pub(crate) struct ApplyArgs {
    /// Policy file in YAML, or - for stdin
    file: PathBuf,
    #[command(flatten)]
    base: BaseVersionArgs,
}

/// Applies an earlier version of the policy again
///
/// Use it to undo the last change. The earlier policy is saved as a new version, so a second rollback undoes
/// the first rollback.
///
/// If you roll back the very first version, the cluster is left without rules.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy rollback
  p2pctl policy rollback -o json")]
pub(crate) struct RollbackArgs {
    /// Version to restore, as shown by `policy history`. By default, the previous version
    #[arg(long, value_name = "VERSION")]
    to: Option<u64>,
    #[command(flatten)]
    base: BaseVersionArgs,
}

#[derive(Debug, Args)]
struct BaseVersionArgs {
    /// Make the change only if the current policy has this version. Use 0 if the cluster has no policy yet
    #[arg(long, value_name = "VERSION")]
    base_version: Option<u64>,
}

/// The structured output.
#[derive(Serialize)]
struct Applied<'a> {
    version: u64,
    diff: &'a str,
    nodes: u32,
    enforced: u32,
    missing: &'a [String],
    absent: &'a [String],
    /// The nodes that have not opened a new listener, each with the reason.
    unopened: &'a BTreeMap<String, String>,
    warnings: &'a [String],
}

/// Runs `apply`.
pub(super) async fn run(args: &ApplyArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let Reviewed { document, mut warnings } = review(&args.file, session, output).await?;
    let stats = lockouts::statistics(session).await;
    let PolicyChange { before, after } = change(Some(document), &args.base, session, output).await?;
    warnings.extend(warn_of_lockouts(&before, &after.document, stats.as_ref(), output));
    // A user who names the current version as the base has seen it, and needs no warning.
    if args.base.base_version.is_none() && replaces_version_of_another_user(&before, &after) {
        let warning = printable(&format!(
            "this replaces version {}, which {} has made. A change of theirs that is not in {} is undone; check the diff",
            before.version,
            before.applied_by,
            args.file.display()
        ));
        output.note(&format!("warning: {warning}"));
        warnings.push(warning);
    }
    report(&before, &after, &warnings, output)
}

/// Whether the change has replaced a version that somebody else applied. Version 0 means that there was no policy.
fn replaces_version_of_another_user(before: &PolicyInfo, after: &PolicyInfo) -> bool {
    before.version != 0 && before.version != after.version && before.applied_by != after.applied_by
}

/// Runs `rollback`.
pub(super) async fn roll_back(args: &RollbackArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let document = match args.to {
        Some(version) => Some(super::history::version(version, session, output).await?.document),
        None => None,
    };
    let stats = lockouts::statistics(session).await;
    let PolicyChange { before, after } = change(document, &args.base, session, output).await?;
    // A version from the history is applied even if its tests fail under this release, so errors are only warnings.
    let mut warnings = match p2p_config::policy::review(&after.document) {
        Ok(_) => Vec::new(),
        Err(errors) => errors.0,
    };
    super::edit::warn(&warnings, output);
    warnings.extend(warn_of_lockouts(&before, &after.document, stats.as_ref(), output));
    report(&before, &after, &warnings, output)
}

struct PolicyChange {
    before: PolicyInfo,
    after: PolicyInfo,
}

/// Applies `document`. With `None`, rolls back to the previous version.
async fn change(
    document: Option<String>,
    base: &BaseVersionArgs,
    session: &Session<'_>,
    output: &Output,
) -> Result<PolicyChange, Failure> {
    let apply = async |connection: &Connection| {
        let before = connection.policy(GetPolicyRequest::default()).await?;
        let request = ApplyPolicyRequest {
            base_version: base.base_version.unwrap_or(before.version),
            document: document.clone().unwrap_or_default(),
            rollback: document.is_none(),
        };
        Ok(PolicyChange { before, after: connection.apply_policy(request).await? })
    };
    session.at_coordinator(output, apply).await
}

/// Prints an applied change, and the nodes that lack it.
pub(super) fn report(
    before: &PolicyInfo,
    after: &PolicyInfo,
    warnings: &[String],
    output: &Output,
) -> Outcome {
    let version = after.version;
    let nodes = after.nodes;
    let enforced = after.enforced;
    let diff = super::diff::unified(before, &after.document, &format!("version {version}"));
    let mut warnings = warnings.to_vec();
    warnings.extend(super::diff::warn_of_closed_listeners(before, &after.document, output));
    let body = Applied {
        version,
        diff: &diff,
        nodes,
        enforced,
        missing: &after.missing,
        absent: &after.absent,
        unopened: &after.unopened,
        warnings: &warnings,
    };
    if version == before.version {
        output.note(&format!("Nothing was changed: this is version {version}."));
    }
    output.changed(version != before.version).object("PolicyChange", &body, |_| {
        format!("{}version {version} is enforced on {enforced} of {nodes} nodes\n", printable(&diff))
    })?;
    if !after.absent.is_empty() {
        output.note(&format!(
            "These nodes are down or stopped, and get it when they return: {}",
            after.absent.join(", ")
        ));
    }
    super::unopened::warn(after, output);
    if after.missing.is_empty() {
        return Ok(if after.unopened.is_empty() { Exit::Success } else { Exit::Degraded });
    }
    output.note(&format!(
        "These nodes get it as soon as they can be reached, and can read it: {}",
        after.missing.join(", ")
    ));
    Ok(Exit::Degraded)
}
