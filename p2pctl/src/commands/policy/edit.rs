//! What `allow`, `disallow` and `default` share: reading the policy, storing the edit, and printing it.

use super::{
    apply::{current_at_coordinator, report},
    diff::between,
    findings,
};
use crate::{
    commands::config::file::FileOption,
    error::{Exit, Failure},
    help::ADVANCED,
    output::{Output, printable, progress::with_progress, quoted},
    session::{Session, WAITING},
};
use clap::Args;
use p2p_proto::v1::{ApplyPolicyRequest, GetPolicyRequest, PolicyInfo};
use p2pctl_edit::policy::Draft;
use serde::Serialize;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// How often the edit is redone because somebody else changed the policy first.
const MAX_CONFLICTS: u32 = 100;
/// What each conflict adds to the maximum of the random delay before the next attempt.
const BACKOFF: Duration = Duration::from_millis(20);

#[derive(Debug, Args)]
pub(super) struct EditOptions {
    /// Edit this file instead of the cluster's current policy
    #[arg(long)]
    #[arg(help_heading = ADVANCED)]
    pub(super) file: Option<PathBuf>,
    /// Print the diff without applying the change
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// The structured output if nothing is applied.
#[derive(Serialize)]
struct Proposed<'a> {
    diff: &'a str,
    warnings: &'a [String],
}

/// The failure of an edit that the policy does not permit.
pub(super) fn refused_edit(error: anyhow::Error) -> Failure {
    Failure::usage(format!("{error:#}"))
}

/// A draft of the current policy. Fails if the node lacks the policy.
pub(super) fn draft_of(info: &PolicyInfo) -> Result<Draft, Failure> {
    if !info.closed.is_empty() {
        let closed = Failure::other(format!("this node lacks the cluster's policy: {}", info.closed));
        return Err(closed.hint("Ask another coordinator, or restore it with `p2pctl policy apply FILE`"));
    }
    Draft::new(&info.document).map_err(refused_edit)
}

pub(super) fn warn(warnings: &[String], output: &Output) {
    for warning in warnings {
        output.note(&format!("warning: {warning}"));
    }
}

impl EditOptions {
    /// Applies `edit` to the file or to the cluster's current policy, and prints the result. `edit` runs again after each
    /// conflict with another change.
    pub(super) async fn run(
        &self,
        session: &Session<'_>,
        output: &Output,
        edit: impl AsyncFn(&mut Draft) -> Result<(), Failure>,
    ) -> Result<(Draft, Exit), Failure> {
        match &self.file {
            Some(path) => self.edit_file(path, session, output, edit).await,
            None => self.edit_cluster(session, output, edit).await,
        }
    }

    /// Prints what is left to do before the edit takes effect, if anything.
    pub(super) fn print_next_step(&self, output: &Output) {
        match &self.file {
            _ if self.dry_run => output.note("Nothing was changed. Next: repeat this without --dry-run."),
            Some(path) => {
                output.note(&format!("Next: p2pctl policy apply {}", quoted(&path.to_string_lossy())))
            }
            None => {}
        }
    }

    async fn edit_file(
        &self,
        path: &Path,
        session: &Session<'_>,
        output: &Output,
        edit: impl AsyncFn(&mut Draft) -> Result<(), Failure>,
    ) -> Result<(Draft, Exit), Failure> {
        if matches!(path.try_exists(), Ok(false)) {
            let missing = Failure::not_found(format!("{} does not exist", path.display()));
            return Err(missing.hint("Start from `p2pctl policy get`, or from an empty file"));
        }
        let option = FileOption { file: path.to_owned() };
        let file = if self.dry_run { option.read() } else { option.read_to_change() }?;
        let mut draft = Draft::new(&file.text).map_err(|error| refused_edit(error.context(file.name())))?;
        edit(&mut draft).await?;
        let text = draft.finish().map_err(refused_edit)?;
        if !self.dry_run && draft.is_changed() {
            file.replace(&text)?;
        }
        let diff = between(&file.name(), &file.text, &file.name(), &text);
        // Dropping the file releases its lock before the cluster is asked for warnings.
        drop(file);
        propose(draft, &text, &diff, session, output).await
    }

    /// Edits the current policy at a coordinator, and starts over if somebody else has changed it meanwhile. Takes two requests
    /// unless there is a conflict or a new service, so that a script's edits stay within the default rate limit.
    async fn edit_cluster(
        &self,
        session: &Session<'_>,
        output: &Output,
        edit: impl AsyncFn(&mut Draft) -> Result<(), Failure>,
    ) -> Result<(Draft, Exit), Failure> {
        let (coordinator, mut before) = current_at_coordinator(session, output).await?;
        let read = async || session.response(coordinator.policy(GetPolicyRequest::default())).await;
        for conflicts in 0..MAX_CONFLICTS {
            if conflicts > 0 {
                tokio::time::sleep((BACKOFF * conflicts).mul_f64(rand::random())).await;
                before = read().await?;
            }
            let mut draft = draft_of(&before)?;
            edit(&mut draft).await?;
            let document = draft.finish().map_err(refused_edit)?;
            // An empty document means that the cluster has no policy, and that the edit has changed nothing. A coordinator would
            // refuse to apply it.
            if self.dry_run || document.is_empty() {
                let diff = between("policy", &before.document, "policy", &document);
                return propose(draft, &document, &diff, session, output).await;
            }
            let origin = Some(super::apply::DIRECT_EDIT);
            let request =
                ApplyPolicyRequest { base_version: before.version, document, rollback: false, origin };
            let after = match with_progress(WAITING, coordinator.apply_policy(request)).await {
                Ok(after) => after,
                // An error that is not marked as a conflict counts as one, too, if the policy has another version by now.
                Err(error) if error.is_conflict() || read().await?.version != before.version => continue,
                Err(error) => return Err(session.call_failure(&error)),
            };
            findings::add_new(&mut draft, &after.document, after.check.clone(), session, output).await;
            print_remarks(&draft, output);
            let exit = report(&before, &after, &draft.warnings, output)?;
            return Ok((draft, exit));
        }
        Err(Failure::other("others keep changing the policy").hint("Try again"))
    }
}

/// Prints the warnings and notes of `draft`.
fn print_remarks(draft: &Draft, output: &Output) {
    warn(&draft.warnings, output);
    for note in &draft.notes {
        output.note(note);
    }
}

/// Prints an edit that is not applied to the cluster.
async fn propose(
    mut draft: Draft,
    document: &str,
    diff: &str,
    session: &Session<'_>,
    output: &Output,
) -> Result<(Draft, Exit), Failure> {
    findings::add_new(&mut draft, document, None, session, output).await;
    print_remarks(&draft, output);
    if diff.is_empty() {
        output.note("The policy needs no change.");
    }
    output.changed(!diff.is_empty()).object(
        "PolicyEdit",
        &Proposed { diff, warnings: &draft.warnings },
        |_| printable(&diff.replace("\r\n", "\n")),
    )?;
    Ok((draft, Exit::Success))
}
