//! `p2pctl policy apply` and `p2pctl policy rollback`

use super::{
    check::{Reviewed, check_at_cluster, review},
    diff::warn_of_lockouts,
    lockouts, side_effects,
};
use crate::{
    consent::SideEffects,
    error::{Exit, Failure, Outcome},
    output::{Output, printable},
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::{ApplyPolicyRequest, GetPolicyRequest, PolicyInfo, PolicyOrigin};
use serde::Serialize;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

/// The origin of a version that does not come from a file.
pub(super) const DIRECT_EDIT: PolicyOrigin = PolicyOrigin { is_direct_edit: true, file_id: 0 };
/// How long new labels may take to reach a coordinator. `services register` returns before that, and a script applies its split
/// right after it.
const GOSSIP_DELAY: Duration = Duration::from_secs(2);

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
/// The command stops if it would undo a change that the file has not seen. It can tell from the comment with
/// which `policy get` begins a file. With --base-version, you state which version you have seen instead.
///
/// It also stops if a split would leave a serving service without any instance, if a service that the file
/// names would lose its entry in `providers`, or if two workloads would newly have the same Unix user. It does
/// not stop for clients that the file locks out.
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
    /// Apply the file even if that undoes a change or has another side effect
    #[arg(long, short)]
    yes: bool,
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
    let mut file = review(&args.file, session, output).await?;
    if !args.yes && file.check.as_ref().is_some_and(|check| !check.side_effects.is_empty()) {
        tokio::time::sleep(GOSSIP_DELAY).await;
        if let Some(check) = check_at_cluster(&file.aligned, session, output).await {
            file.check = Some(check);
        }
    }
    let stats = lockouts::statistics(session).await;
    let (coordinator, before) = current_at_coordinator(session, output).await?;
    side_effects_of(args, &file, &before).require_consent(args.yes)?;

    // The base version makes the coordinator refuse the file if the policy has changed since the consent.
    let request = ApplyPolicyRequest {
        base_version: args.base.base_version.unwrap_or(before.version),
        document: file.document,
        rollback: false,
        origin: Some(PolicyOrigin {
            is_direct_edit: false,
            file_id: file.base.map_or(0, |base| base.file_id),
        }),
    };
    let after = session.response(coordinator.apply_policy(request)).await?;
    let mut warnings = file.warnings;
    warnings.extend(warn_of_lockouts(&before, &after.document, stats.as_ref(), output));
    report(&before, &after, &warnings, output)
}

/// What replacing the `current` version with `file` would do besides what the file asks for.
fn side_effects_of(args: &ApplyArgs, file: &Reviewed, current: &PolicyInfo) -> SideEffects {
    let mut effects = SideEffects::default();
    // A user who names a base version has seen it, and the coordinator refuses any version but the current.
    if args.base.base_version.is_none() {
        let name =
            if args.file == Path::new("-") { "the file".to_owned() } else { args.file.display().to_string() };
        side_effects::add_unseen_change(&mut effects, file, &name, current);
    }
    side_effects::add_consequences(&mut effects, file, current);
    effects
}

/// Runs `rollback`.
pub(super) async fn roll_back(args: &RollbackArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let document = match args.to {
        Some(version) => Some(super::history::version(version, session, output).await?.document),
        None => None,
    };
    let stats = lockouts::statistics(session).await;
    let (coordinator, before) = current_at_coordinator(session, output).await?;
    let request = ApplyPolicyRequest {
        base_version: args.base.base_version.unwrap_or(before.version),
        rollback: document.is_none(),
        document: document.unwrap_or_default(),
        origin: Some(DIRECT_EDIT),
    };
    let after = session.response(coordinator.apply_policy(request)).await?;
    // A version from the history is applied even if its tests fail under this release, so errors are only warnings.
    let mut warnings = match p2p_config::policy::review(&after.document) {
        Ok(_) => Vec::new(),
        Err(errors) => errors.0,
    };
    super::edit::warn(&warnings, output);
    warnings.extend(warn_of_lockouts(&before, &after.document, stats.as_ref(), output));
    report(&before, &after, &warnings, output)
}

/// A connection to a coordinator, and the current version there.
pub(super) async fn current_at_coordinator(
    session: &Session<'_>,
    output: &Output,
) -> Result<(Connection, PolicyInfo), Failure> {
    let read = async |connection: &Connection| {
        let policy = connection.policy(GetPolicyRequest::default()).await?;
        // Without TLS, no certificate proves the role. Only coordinators respond to a request for the history, so that request
        // fails at a worker.
        if connection.endpoint().is_plain() && !policy.from_coordinator {
            connection.policy_history().await?;
        }
        Ok((connection.clone(), policy))
    };
    session.at_coordinator(output, read).await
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
