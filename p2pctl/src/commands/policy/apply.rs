//! `p2pctl policy apply` and `p2pctl policy rollback`

use crate::{
    error::{Exit, Outcome},
    output::{Output, printable},
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::{ApplyPolicyRequest, GetPolicyRequest};
use serde::Serialize;
use std::path::PathBuf;

/// Replaces the cluster's policy with a file
///
/// Use it to change who may call which service, or to move calls between releases. It prints the diff, and how many nodes
/// enforce the new version. Mistakes, a failing test, a stale base version, or members that are too old refuse the change.
/// Only coordinators apply policies; if necessary, p2pctl finds one.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy apply config/policy.yaml
  p2pctl policy apply config/policy.yaml --base-version 1")]
pub(crate) struct ApplyArgs {
    /// The policy in YAML; - for stdin
    file: PathBuf,
    #[command(flatten)]
    base: Base,
}

/// Applies the policy that was in force before the present one
///
/// Use it to undo the last change. The earlier document becomes a new version, so a second rollback undoes the first. Rolling
/// back the first version leaves the cluster without rules.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy rollback
  p2pctl policy rollback -o json")]
pub(crate) struct RollbackArgs {
    #[command(flatten)]
    base: Base,
}

#[derive(Debug, Args)]
struct Base {
    /// Refuse unless the policy in force has this version; 0 for none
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
}

/// Runs `apply`.
pub(super) async fn run(args: &ApplyArgs, session: &Session<'_>, output: &Output) -> Outcome {
    change(Some(super::check::read(&args.file, output)?), &args.base, session, output).await
}

/// Runs `rollback`.
pub(super) async fn roll_back(args: &RollbackArgs, session: &Session<'_>, output: &Output) -> Outcome {
    change(None, &args.base, session, output).await
}

async fn change(document: Option<String>, base: &Base, session: &Session<'_>, output: &Output) -> Outcome {
    let apply = async |connection: &Connection| {
        let before = connection.policy(GetPolicyRequest::default()).await?;
        let request = ApplyPolicyRequest {
            base_version: base.base_version.unwrap_or(before.version),
            document: document.clone().unwrap_or_default(),
            rollback: document.is_none(),
        };
        Ok((connection.apply_policy(request).await?, before))
    };
    let (after, before) = session.at_coordinator(output, apply).await?;
    let (version, nodes, enforced) = (after.version, after.nodes, after.enforced);
    let diff = super::diff::unified(&before, &after.document, &format!("version {version}"));
    let body = Applied { version, diff: &diff, nodes, enforced, missing: &after.missing };
    output.object("PolicyChange", &body, |_| {
        format!("{}version {version} is enforced on {enforced} of {nodes} nodes\n", printable(&diff))
    })?;
    if after.missing.is_empty() {
        return Ok(Exit::Success);
    }
    output.note(&format!("These nodes get it as soon as they can be reached: {}", after.missing.join(", ")));
    Ok(Exit::Degraded)
}
