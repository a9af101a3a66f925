//! `p2pctl ca rotate`

use crate::{
    error::{Exit, Failure, Outcome},
    output::{
        Output, confirm,
        progress::with_progress_since,
        table::{Cell, Table, Tone},
    },
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_proto::v1::{RotateCaAction, RotateCaRequest, RotateCaStatus, RotationStep};
use p2p_types::NodeId;
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval between status requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Replaces the cluster's root CA step by step, without downtime
///
/// Use it before the root CA expires, or if the root key may have leaked. Run the command against the
/// coordinator that holds the root key. Back up the new CA afterwards.
///
/// The rotation has three steps. First, every node starts to trust both the old and the new root. Next, each
/// node gets a certificate under the new root. Finally, the nodes stop trusting the old root.
///
/// The rotation waits for an offline node for up to 30 days. It skips retired nodes and the nodes that you list
/// with --force. A skipped node may have to join the cluster again.
///
/// If the command is interrupted, run it again to resume the rotation.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl ca rotate
  p2pctl ca rotate --no-wait --yes
  p2pctl ca rotate --status
  p2pctl ca rotate --force worker-1 --force worker-2")]
pub(crate) struct RotateArgs {
    /// Continue without waiting for these nodes
    #[arg(long = "force", value_name = "NODE", num_args = 1..)]
    force: Vec<NodeId>,
    /// Advance as far as possible, then list the nodes that the rotation is waiting for and exit. A new rotation
    /// always pauses at its first step, so that you can give clients both roots
    #[arg(long)]
    no_wait: bool,
    /// Only show the status of the rotation
    #[arg(long, conflicts_with_all = ["force", "no_wait"])]
    status: bool,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long, short)]
    yes: bool,
}

/// The structured output.
#[derive(Serialize)]
struct RotationOutput<'a> {
    step: &'a str,
    waiting_for: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    away: &'a [String],
    bundle_serial: u64,
}

/// Runs the verb.
pub(crate) async fn run(args: &RotateArgs, session: &Session<'_>, output: &Output) -> Outcome {
    confirm(&confirmation_prompt(&args.force), args.yes || args.status)?;
    let mut action = if args.status { RotateCaAction::Look } else { RotateCaAction::Begin };
    let started = Instant::now();
    let mut last_line = String::new();
    loop {
        // A new connection each time, because the coordinator's certificate changes during the rotation.
        let status = send_action(args, action, session, output).await?;
        let is_done =
            matches!(status.step(), RotationStep::Done | RotationStep::Idle | RotationStep::Unspecified);
        if is_done || args.no_wait || args.status {
            return print_status(&status, &output.changed(!args.status));
        }
        // If the final response is lost, repeating `Begin` would start another rotation.
        action = RotateCaAction::GoOn;
        let line = progress(&status);
        // The pause at the first step is not worth a line if it waits for nobody.
        if line != last_line && !status.waiting_for.is_empty() {
            output.note(&line);
            if last_line.is_empty() {
                output.note("To go on without a host that is gone, run this again with --force NODE.");
            }
            last_line = line;
        }
        with_progress_since(started, &awaited_count(&status), sleep(POLL_INTERVAL)).await;
    }
}

/// The confirmation prompt. `force` lists the nodes that the rotation skips.
fn confirmation_prompt(force: &[NodeId]) -> String {
    let forced: Vec<&str> = force.iter().map(NodeId::as_str).collect();
    let forced = if forced.is_empty() {
        String::new()
    } else {
        format!(" {} may have to join again.", forced.join(", "))
    };
    format!(
        "Replace the root of the cluster? Access tokens from coordinator hosts that were lost or replaced become void. \
         Admins will need new certificates, and clients the new ca_cert.pem.{forced}"
    )
}

/// Sends `action` to a coordinator, which responds with the status of the rotation.
async fn send_action(
    args: &RotateArgs,
    action: RotateCaAction,
    session: &Session<'_>,
    output: &Output,
) -> Result<RotateCaStatus, Failure> {
    let force_nodes = args.force.iter().map(ToString::to_string).collect();
    let request = RotateCaRequest { action: action.into(), force_nodes };
    let rotate = async |connection: &Connection| connection.rotate_ca(request.clone()).await;
    session.at_coordinator(output, rotate).await
}

fn step_label(step: RotationStep) -> &'static str {
    match step {
        RotationStep::Unspecified | RotationStep::Idle => "idle",
        RotationStep::Spreading => "spreading",
        RotationStep::Reissuing => "reissuing",
        RotationStep::Done => "done",
    }
}

fn progress(status: &RotateCaStatus) -> String {
    let description = match status.step() {
        RotationStep::Unspecified | RotationStep::Idle => "No rotation is in progress",
        RotationStep::Spreading => "Distributing the new root",
        RotationStep::Reissuing => "Reissuing certificates below the new root",
        RotationStep::Done => "The old root is dropped",
    };
    if status.waiting_for.is_empty() {
        description.to_owned()
    } else {
        format!("{description}; waiting for {}", awaited_names(status))
    }
}

/// The nodes that the rotation waits for.
fn awaited_names(status: &RotateCaStatus) -> String {
    let name =
        |node: &String| if status.away.contains(node) { format!("{node} (away)") } else { node.clone() };
    status.waiting_for.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// The number of nodes that the rotation waits for. The progress line must not wrap, and a note above it has the names.
fn awaited_count(status: &RotateCaStatus) -> String {
    match status.waiting_for.len() {
        0 => "waiting for the next step".to_owned(),
        1 => "waiting for 1 node".to_owned(),
        nodes => format!("waiting for {nodes} nodes"),
    }
}

/// Prints the status at which the command ends, and what is left to do.
fn print_status(status: &RotateCaStatus, output: &Output) -> Outcome {
    let body = RotationOutput {
        step: step_label(status.step()),
        waiting_for: &status.waiting_for,
        away: &status.away,
        bundle_serial: status.serial,
    };
    if status.step() == RotationStep::Done {
        output.note(
            "The old root is dropped. Back up the new CA (p2pctl ca backup --ca-dir DIR --out FILE), give clients the new \
             ca_cert.pem, and admins new certificates (p2pctl certs issue --admin NAME --force, on the host with the CA's key). \
             After `p2pctl init`, root needs one, too: `p2pctl certs issue --admin admin --days 3650 --force`. \
             Coordinators have kept the keys that sign access tokens: if a coordinator's disk has leaked, see docs/security.md.",
        );
    } else if matches!(status.step(), RotationStep::Spreading | RotationStep::Reissuing) {
        output.note("The rotation takes its next step only while `p2pctl ca rotate` runs.");
    }
    output.object("CaRotation", &body, |output| {
        let tone = if status.waiting_for.is_empty() { Tone::Good } else { Tone::Warn };
        let mut lines = Table::lines("");
        lines.row(vec!["step".into(), Cell::new(body.step, tone)]);
        lines.row(vec!["waiting for".into(), awaited_names(status).into()]);
        lines.row(vec!["bundle serial".into(), status.serial.to_string().into()]);
        output.render(&lines)
    })?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_not_waited_for_is_named_before_it_begins() {
        assert!(confirmation_prompt(&[]).ends_with("and clients the new ca_cert.pem."));
        let node = |id: &str| id.parse().expect("an id");
        assert!(
            confirmation_prompt(&[node("w-7"), node("w-8")]).ends_with(" w-7, w-8 may have to join again.")
        );
    }

    #[test]
    fn progress_names_the_step_and_whom_it_waits_for() {
        let status = |step: RotationStep, nodes: &[&str]| RotateCaStatus {
            step: step.into(),
            waiting_for: nodes.iter().map(ToString::to_string).collect(),
            serial: 1,
            away: vec!["w-2".to_owned()],
        };
        assert_eq!(
            progress(&status(RotationStep::Spreading, &["w-1", "w-2"])),
            "Distributing the new root; waiting for w-1, w-2 (away)"
        );
        assert_eq!(
            progress(&status(RotationStep::Reissuing, &["w-1"])),
            "Reissuing certificates below the new root; waiting for w-1"
        );
        assert_eq!(
            progress(&status(RotationStep::Reissuing, &[])),
            "Reissuing certificates below the new root"
        );
        assert_eq!(progress(&status(RotationStep::Done, &[])), "The old root is dropped");
    }
}
