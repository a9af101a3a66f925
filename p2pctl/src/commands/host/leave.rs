//! `p2pctl leave`
//!
//! A node that merely stops is expected back, and the others report it as missing. So `leave` *retires* the node: it leaves a
//! request in the state directory, and the node then announces at its stop that it will not return.

use super::{
    HostOptions, certificates, guard, helper,
    install_root::{CERTIFICATES, CONFIG_DIRECTORY, CONFIG_FILE, InstallRoot, STATE_DIRECTORY},
    last_provider,
    options::NodeOptions,
    service::{self, NodeProcess, ServiceManager, UNIT},
    settings::Settings,
    setup::dialled_address,
    steps::{NodeSummary, Steps},
};
use crate::{
    context::Contexts,
    error::{Failure, Outcome},
    output::{Output, confirm, quoted},
};
use clap::Args;
use p2p_identity::{IdentityFiles, backup};
use p2p_persist::marks;
use std::{fs, path::PathBuf};

/// Removes this host's node from the cluster, and disables the node
///
/// Use it before you decommission a host or move the host to another cluster. The node shuts down gracefully,
/// so calls in flight finish. The other nodes no longer expect the node to be running. Before it asks
/// for confirmation, the command names the services that no other host serves. Once you confirm, their
/// loss triggers no alert.
///
/// The node's configuration, certificates and state are kept unless you pass --purge. To bring the node back,
/// run `systemctl enable --now p2p-node`. Then repeat `p2pctl init` or `p2pctl join`, which restores
/// p2p-names.service.
///
/// Running `leave` a second time changes nothing.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl leave
  p2pctl leave --purge
  p2pctl leave --purge --yes -o json")]
pub(crate) struct LeaveArgs {
    /// Delete the node's configuration, certificates, keys and state. If the CA is on this host, the CA is
    /// deleted too
    #[arg(long)]
    purge: bool,
    /// Skip the confirmation prompt; required without a terminal
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    host: HostOptions,
}

/// Follows each advice to purge, because --yes skips the prompt that would give this warning.
pub(super) const PURGE_WARNING: &str =
    "That deletes this host's listeners, services and keys, and the cluster's CA if it is here";

/// The confirmation prompt without --purge.
const STOP_QUESTION: &str = "Take the node of this host out of the cluster, and disable it?";

/// Runs the verb.
pub(crate) async fn run(args: &LeaveArgs, output: &Output) -> Outcome {
    let install_root = InstallRoot::of(&args.host, "leave")?;
    let mut steps = Steps::new(output, args.host.dry_run);
    let outcome = retire(args, &install_root, &mut steps).await;
    outcome.map_err(|failure| steps.with_progress(failure))
}

async fn retire(args: &LeaveArgs, install_root: &InstallRoot, steps: &mut Steps<'_>) -> Outcome {
    // A node with an unreadable configuration can leave, too; only its identity is unknown.
    let settings = Settings::existing(install_root, &NodeOptions::default()).ok().flatten();
    let files = match &settings {
        Some(settings) => install_root.identity(&settings.config),
        None => default_identity_files(install_root),
    };
    let node = node_summary(install_root, settings.as_ref(), &files).await;
    if let Some(settings) = &settings
        && let Some(warning) = last_provider::warning(settings, &files).await
    {
        steps.output().note(&format!("warning: {warning}"));
    }
    if !args.host.dry_run {
        let question =
            if args.purge { purge_question(install_root, &files) } else { STOP_QUESTION.to_owned() };
        confirm(&question, args.yes)?;
    }

    // 1. Disable the unit and stop the node, which leaves the cluster after finishing the calls in flight.
    let manager = ServiceManager::of(install_root);
    if manager != ServiceManager::Unsupported {
        let enabled = service::is_enabled(install_root, UNIT).await?;
        if enabled && !steps.dry_run() {
            service::disable(install_root, UNIT).await?;
        }
        steps.record_change_if("unit", enabled, format!("{UNIT}: disabled"))?;
    }
    let by_systemd = manager == ServiceManager::Systemd;
    let is_running =
        (by_systemd && service::is_up(install_root).await?) || NodeProcess::find(install_root)?.is_some();
    let has_announced = steps.dry_run() || stop_for_good(install_root, by_systemd).await?;
    steps.record_change_if(
        "node",
        is_running,
        if is_running { "out of the cluster, and stopped" } else { "not running" },
    )?;

    // 2. What the guard and `p2p-host` have changed for the node. The guard goes first, or it could add its route again.
    if manager != ServiceManager::Unsupported {
        guard::remove(install_root, manager, steps).await?;
    }
    if install_root.is_this_host() && helper::undo(steps.dry_run())? {
        steps.changed("host", "the names in /etc/hosts, their routes and the nftables table removed")?;
    }

    // 3. The files. The name of a copy is still in use, so nobody should be advised to forget or replace that node.
    let is_copy = marks::copy_mark(&install_root.at(STATE_DIRECTORY)).exists();
    if args.purge {
        purge(install_root, steps)?;
    } else {
        let paths =
            [CONFIG_DIRECTORY, STATE_DIRECTORY].map(|path| install_root.at(path).display().to_string());
        steps.unchanged("files", format!("{} are kept; --purge deletes them", paths.join(" and ")))?;
    }
    let name = &node.node_id;
    let state = if name.is_empty() {
        "this host has no node".to_owned()
    } else if has_announced {
        format!("{name} is retired")
    } else {
        format!("{name} is stopped")
    };
    let outcome = steps.finish(&node, &state);
    if is_copy {
        steps.output().note(&format!("This host was a copy of {name}. The original keeps that name."));
        return outcome;
    }
    if !has_announced && !name.is_empty() {
        steps.output().note(&format!(
            "The node {}, so this run has not told the cluster. Unless an earlier one has, run \
             `p2pctl cluster forget {name}` as an admin; until then, the other nodes miss it.",
            if is_running { "was still starting" } else { "was not running" }
        ));
    }
    if args.purge && steps.any_changed() && !steps.dry_run() && node.role == "worker" {
        steps.output().note(&format!(
            "To reuse its name, create a join token with `p2pctl cluster join-token create --node {name} --replace`."
        ));
    }
    outcome
}

/// Stops the node, after leaving it a request to announce its retirement. Returns whether the node has read that request.
async fn stop_for_good(install_root: &InstallRoot, by_systemd: bool) -> Result<bool, Failure> {
    let state = install_root.at(STATE_DIRECTORY);
    // A full disk must not keep the node from stopping.
    let is_requested =
        NodeProcess::find(install_root)?.is_some() && marks::request_retirement(&state).is_ok();
    let stop = async {
        // The unit is stopped even if it was not running a moment ago, because systemd restarts a failed unit.
        if by_systemd {
            service::stop(install_root).await?;
        }
        // The node may also run without the unit.
        match NodeProcess::find(install_root)? {
            Some(process) => process.leave().await,
            None => Ok(()),
        }
    };
    let stop_result = stop.await;
    // The node removes the request when it announces its retirement, so a request that is still there was not read.
    let has_announced = is_requested && matches!(marks::take_retirement(&state), Ok(false));
    stop_result.map(|()| has_announced)
}

/// The identity of the node, as far as it is known from its files.
async fn node_summary(
    install_root: &InstallRoot,
    settings: Option<&Settings>,
    files: &IdentityFiles,
) -> NodeSummary {
    let Some(settings) = settings else { return NodeSummary::default() };
    let identity = certificates::find(settings, files).ok().flatten();
    NodeSummary {
        node_id: settings.config.node_id.to_string(),
        cluster_id: identity.map(|identity| identity.cluster_id().to_string()).unwrap_or_default(),
        role: settings.role().to_string(),
        address: dialled_address(install_root, settings).await,
    }
}

/// The default paths of certificates, for a host without a readable configuration.
fn default_identity_files(install_root: &InstallRoot) -> IdentityFiles {
    let [cert, key, ca_cert, ca_key] = ["node_cert.pem", "node_key.pem", "ca_cert.pem", "ca_key.pem"]
        .map(|name| install_root.at(CERTIFICATES).join(name));
    IdentityFiles { cert, key, ca_cert, ca_key }
}

/// Whether this host has the key of the root. A coordinator that has joined has a CA key, too, but with an issuer's
/// certificate.
pub(super) fn has_root_key(files: &IdentityFiles) -> bool {
    files.ca_key.exists() && !files.issuer_cert().exists()
}

/// The confirmation prompt with --purge.
fn purge_question(install_root: &InstallRoot, files: &IdentityFiles) -> String {
    let [config, certificates, state] =
        [CONFIG_FILE, CERTIFICATES, STATE_DIRECTORY].map(|path| install_root.at(path).display().to_string());
    let mut question = String::new();
    if has_root_key(files) {
        let cluster =
            certificates::cluster_of_ca(files).map(|id| format!(" of cluster {id}")).unwrap_or_default();
        let backup = match backup::last(&files.ca_key) {
            Ok(Some(_)) => "has a backup".to_owned(),
            Ok(None) | Err(_) => {
                format!(
                    "was never backed up (`p2pctl ca backup --ca-dir {} --out FILE`)",
                    quoted(&certificates)
                )
            }
        };
        question = format!("This host has the key of the CA{cluster}, which {backup}. ");
    }
    question + &format!("Permanently delete {config}, {certificates} and {state}?")
}

/// Deletes the node's state, certificates and configuration. Drop-ins are kept.
fn purge(install_root: &InstallRoot, steps: &mut Steps<'_>) -> Result<(), Failure> {
    // The configuration comes last, so that an interrupted run can be repeated.
    let all = [STATE_DIRECTORY, CERTIFICATES, CONFIG_FILE].map(|path| install_root.at(path));
    let existing: Vec<&PathBuf> = all.iter().filter(|path| path.symlink_metadata().is_ok()).collect();
    if !steps.dry_run() {
        for path in &existing {
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.map_err(|error| Failure::other(format!("cannot remove {}: {error}", path.display())))?;
        }
        Contexts::forget(&install_root.at(CERTIFICATES))?;
    }
    let names: Vec<String> = existing.iter().map(|path| path.display().to_string()).collect();
    let detail =
        if names.is_empty() { "none left".to_owned() } else { format!("{} removed", names.join(", ")) };
    steps.record_change_if("files", !names.is_empty(), detail)?;
    let drop_ins = install_root.at(CONFIG_FILE).with_extension("d");
    if fs::read_dir(&drop_ins).is_ok_and(|mut files| files.next().is_some()) {
        steps.unchanged(
            "drop-ins",
            format!("{} is kept, and applies to the next node here", drop_ins.display()),
        )?;
    }
    Ok(())
}
