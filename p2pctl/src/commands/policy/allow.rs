//! `p2pctl policy allow`

use super::{
    apply::report,
    check::CLUSTER_TIMEOUT,
    diff::between,
    grant::{Edited, Grant},
};
use crate::{
    commands::{config::file::FileOption, listeners},
    error::{Exit, Failure, Outcome},
    output::{Output, printable, quoted},
    session::Session,
};
use clap::Args;
use p2p_client::Connection;
use p2p_core::{NodeId, Protocol, policy::NameGlob};
use p2p_proto::v1::{ApplyPolicyRequest, GetPolicyRequest};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// How often the edit is redone because somebody else changed the policy first.
const MAX_CONFLICTS: usize = 100;

/// Lets a workload call a service
///
/// Use it after `listeners add`. It declares the workload, adds it to the service's rule, and prints the diff. Comments and
/// other rules stay, and repeating it changes nothing.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl policy allow db.orders --workload shop --user shop --nodes 'web-*'
  p2pctl policy allow shop-api/GET --workload cron --nodes web-1 --dry-run")]
pub(crate) struct AllowArgs {
    /// The service, or SERVICE/METHOD for one gRPC method or HTTP verb
    service: String,
    /// The callers' name in the policy
    #[arg(long, value_name = "NAME")]
    workload: NodeId,
    /// Their Unix user or uid; omit it for a listener with `workload`
    #[arg(long)]
    user: Option<String>,
    /// Their nodes, where * is any text; required for a new workload
    #[arg(long, value_delimiter = ',', num_args = 1..)]
    nodes: Vec<NameGlob>,
    /// grpc, http or tcp; by default as registered, or else grpc for names like shop.Orders
    #[arg(long)]
    protocol: Option<Protocol>,
    /// Edit this file instead of the policy in force
    #[arg(long)]
    pub(crate) file: Option<PathBuf>,
    /// Print the diff, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The structured output if nothing is applied.
#[derive(Serialize)]
struct Proposed<'a> {
    diff: &'a str,
    warnings: &'a [String],
}

/// Runs the verb.
pub(super) async fn run(args: &AllowArgs, session: &Session<'_>, output: &Output) -> Outcome {
    let (service, method) = args.service.split_once('/').unwrap_or((&args.service, "*"));
    let protocol = match args.protocol {
        Some(protocol) => protocol,
        None => protocol_of(service, session).await,
    };
    let invalid = |_| Failure::usage(format!("{:?} is neither SERVICE nor SERVICE/METHOD", args.service));
    let grant = Grant {
        methods: format!("{service}/{method}").parse().map_err(invalid)?,
        workload: args.workload.clone(),
        user: args.user.clone(),
        nodes: args.nodes.clone(),
        protocol,
    };
    let exit = match &args.file {
        Some(path) => edit_file(&grant, path, args.dry_run, output)?,
        None => edit_cluster(&grant, args.dry_run, session, output).await?,
    };
    output.note(&match &args.file {
        _ if args.dry_run => "Nothing was changed. Next: repeat this without --dry-run.".to_owned(),
        Some(path) => format!("Next: p2pctl policy apply {}", quoted(&path.to_string_lossy())),
        None => format!(
            "Next: connect to the listener on the workload's nodes. To add one: p2pctl listeners add {service} --listen PORT"
        ),
    });
    Ok(exit)
}

/// Asks the cluster. A service that is unknown there counts as gRPC if it is capitalized, as in Protobuf, and else as TCP.
async fn protocol_of(service: &str, session: &Session<'_>) -> Protocol {
    let list = async { session.connect().await.ok()?.list_services().await.ok() };
    let services = tokio::time::timeout(CLUSTER_TIMEOUT, list).await.ok().flatten().unwrap_or_default();
    let is_capitalized = service.rsplit('.').next().is_some_and(|name| name.starts_with(char::is_uppercase));
    listeners::protocol_of(&services, service).unwrap_or(if is_capitalized {
        Protocol::Grpc
    } else {
        Protocol::Tcp
    })
}

fn edit_file(grant: &Grant, path: &Path, dry_run: bool, output: &Output) -> Outcome {
    if matches!(path.try_exists(), Ok(false)) {
        let missing = Failure::not_found(format!("{} does not exist", path.display()));
        return Err(missing.hint("Start from `p2pctl policy get`, or from an empty file"));
    }
    let option = FileOption { file: path.to_owned() };
    let file = if dry_run { option.read() } else { option.read_to_change() }?;
    let edited =
        grant.add_to(&file.text).map_err(|error| Failure::usage(format!("{}: {error:#}", file.name())))?;
    if !dry_run && edited.text != file.text {
        file.replace(&edited.text)?;
    }
    show(&file.name(), &file.text, &edited, output)
}

async fn edit_cluster(grant: &Grant, dry_run: bool, session: &Session<'_>, output: &Output) -> Outcome {
    let read = async |connection: &Connection| {
        // Only coordinators answer this, so the base is never a worker's stale copy.
        connection.policy_history().await?;
        connection.policy(GetPolicyRequest::default()).await
    };
    let mut before = session.at_coordinator(output, read).await?;
    for _ in 0..MAX_CONFLICTS {
        if !before.closed.is_empty() {
            let closed = Failure::other(format!("this node lacks the cluster's policy: {}", before.closed));
            return Err(closed.hint("Ask another coordinator, or restore it with `p2pctl policy apply FILE`"));
        }
        let edited = grant.add_to(&before.document).map_err(|error| Failure::usage(format!("{error:#}")))?;
        if dry_run {
            return show("policy", &before.document, &edited, output);
        }
        let request = ApplyPolicyRequest {
            base_version: before.version,
            document: edited.text.clone(),
            rollback: false,
        };
        let apply = async |connection: &Connection| connection.apply_policy(request.clone()).await;
        let applied = session.at_coordinator(output, apply).await;
        // Another coordinator may have made the same version at the same time, and won.
        let current = session.at_coordinator(output, read).await?;
        match applied {
            Ok(after) if grant.add_to(&current.document).is_ok_and(|it| it.text == current.document) => {
                warn(&edited, output);
                return report(&before, &after, &edited.warnings, output);
            }
            Err(failure) if current.version == before.version => return Err(failure),
            Ok(_) | Err(_) => before = current,
        }
    }
    Err(Failure::other("others keep changing the policy").hint("Try again"))
}

fn warn(edited: &Edited, output: &Output) {
    for warning in &edited.warnings {
        output.note(&format!("warning: {warning}"));
    }
}

fn show(name: &str, before: &str, edited: &Edited, output: &Output) -> Outcome {
    warn(edited, output);
    let diff = between(name, before, name, &edited.text);
    if diff.is_empty() {
        output.note("The policy already allows this.");
    }
    let body = Proposed { diff: &diff, warnings: &edited.warnings };
    output.object("PolicyEdit", &body, |_| printable(&diff.replace("\r\n", "\n")))?;
    Ok(Exit::Success)
}
