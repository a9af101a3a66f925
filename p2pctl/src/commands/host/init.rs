//! `p2pctl init`

use super::{
    HostOptions, certificates,
    certificates::NewCluster,
    install_root::{CERTIFICATES, CONFIG_FILE, InstallRoot},
    leave::PURGE_WARNING,
    options::NodeOptions,
    rights::Owners,
    settings::{DraftSettings, Settings},
    setup::{Setup, dialled_address, summary},
    steps::NodeSummary,
};
use crate::{
    context::Context,
    error::{Failure, Outcome},
    output::Output,
};
use clap::Args;
use p2p_identity::{DEFAULT_CLUSTER_ID, IdentityFiles, NodeIdentity, San};
use p2p_types::{ClusterId, Role};

/// Creates a cluster, with this host as the first coordinator and CA
///
/// Use it once, on the first host of the cluster.
///
/// The command writes /etc/p2p/node.yaml, and creates the CA and the certificates in /etc/p2p/certs. It then
/// enables and starts the systemd unit, and waits until the node is ready. It also saves a context, so that
/// p2pctl connects without flags.
///
/// Existing files are kept, so you can safely run the command again, for example after an interruption.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl init
  p2pctl init --cluster-id shop --node c-1 --san c-1.example.com
  p2pctl init --advertise 203.0.113.7 --port 9001 --dry-run")]
pub(crate) struct InitArgs {
    /// Name of the new cluster. By default, p2p-core
    #[arg(long, value_name = "ID")]
    cluster_id: Option<ClusterId>,
    /// Additional host name or IP address that clients use to reach this host; may be repeated
    #[arg(long = "san", value_name = "HOST|IP")]
    sans: Vec<San>,
    #[command(flatten)]
    node: NodeOptions,
    #[command(flatten)]
    host: HostOptions,
}

/// Runs the verb.
pub(crate) async fn run(args: &InitArgs, output: &Output) -> Outcome {
    let mut setup = Setup::new(&args.host, "init", output)?;
    let outcome = set_up(args, &mut setup).await;
    outcome.map_err(|failure| setup.steps.with_progress(failure))
}

/// Each step skips what exists already. With --dry-run, the steps only say what they would change.
async fn set_up(args: &InitArgs, setup: &mut Setup<'_>) -> Outcome {
    // 1. Check everything that can fail before anything is changed.
    let settings = load_settings(args, setup)?;
    let files = setup.install_root.identity(&settings.config);
    if !setup.steps.dry_run() {
        certificates::finish_interrupted_join(&files)?;
    }
    // The certificate of an earlier run, if there is one.
    let identity = certificates::find(&settings, &files)?;
    let cluster = cluster_id(args, identity.as_ref(), &files)?;
    if let Some(identity) = &identity {
        require_names(args, identity, &setup.install_root)?;
    }
    if setup.install_root.is_this_host() {
        // The port is opened only to check that it is free.
        drop(setup.reserve_port(&settings)?);
    }
    if identity.is_none() {
        settings.require_renewable(&setup.install_root)?;
        setup.check_address(&settings).await?;
    }

    // 2. User, directories, certificates.
    let owners = setup.create_directories()?;
    match &identity {
        Some(identity) => setup.keep_certificates(identity, &settings, owners)?,
        None => create_certificates(args, setup, &settings, &cluster, owners).await?,
    }

    // 3. The configuration, and the node itself.
    setup.write_configuration(&settings, owners)?;
    // A new cluster has no member that the node must reach before it is ready.
    let other_nodes = 0;
    let is_running = setup.start_service(&settings, other_nodes).await?;
    let node = summary(&setup.install_root, &settings, &cluster).await;
    let flags = save_context(setup, &settings, &node)?;
    let outcome = setup.steps.finish(&node, &node.to_string());
    if !setup.steps.dry_run() {
        setup.print_how_to_start(is_running);
        if setup.steps.any_changed() && setup.install_root.is_this_host() {
            setup.steps.output().note(&next_steps(&node, &flags));
        }
    }
    outcome
}

/// Creates the certificates of the node and the admin, and the CA unless this host has one already.
async fn create_certificates(
    args: &InitArgs,
    setup: &mut Setup<'_>,
    settings: &Settings,
    cluster: &ClusterId,
    owners: Owners,
) -> Result<(), Failure> {
    let files = setup.install_root.identity(&settings.config);
    let mut names = Vec::new();
    if let Some(address) = dialled_address(&setup.install_root, settings).await {
        names.push(San::Ip(address.ip()));
    }
    names.extend(args.sans.iter().cloned());
    let holders = if certificates::ca_exists(&files) { "node and admin" } else { "CA, node and admin" };
    if !setup.steps.dry_run() {
        NewCluster { id: cluster, names }.create(settings, &files, owners)?;
    }
    let directory = setup.install_root.at(CERTIFICATES);
    setup.steps.changed("certificate", format!("{holders} of cluster {cluster} in {}", directory.display()))
}

/// The existing configuration, or a new one for a coordinator. Fails if this host is a worker.
fn load_settings(args: &InitArgs, setup: &Setup<'_>) -> Result<Settings, Failure> {
    let draft = DraftSettings {
        role: Role::Coordinator,
        node: None,
        coordinator_addresses: Vec::new(),
        socket: setup.has_socket(),
    };
    let settings = match Settings::existing(&setup.install_root, &args.node)? {
        Some(settings) => settings,
        None => Settings::draft(&args.node, draft)?,
    };
    match settings.role() {
        Role::Coordinator => Ok(settings),
        Role::Worker | Role::Admin | Role::TokenSigner => {
            let message = format!(
                "this host is already a worker (see {})",
                setup.install_root.at(CONFIG_FILE).display()
            );
            Err(Failure::other(message)
                .hint_unchanged(&format!("Nothing was changed. To create a cluster here, run `p2pctl leave --purge` first. {PURGE_WARNING}")))
        }
    }
}

/// The cluster of this host, from its certificate or its CA. Fails if `--cluster-id` names another cluster.
fn cluster_id(
    args: &InitArgs,
    identity: Option<&NodeIdentity>,
    files: &IdentityFiles,
) -> Result<ClusterId, Failure> {
    let known =
        identity.map(NodeIdentity::cluster_id).cloned().or_else(|| certificates::cluster_of_ca(files));
    match (known, &args.cluster_id) {
        (Some(known), Some(requested)) if known != *requested => {
            Err(Failure::other(format!("this host already belongs to cluster {known}, not to {requested}"))
                .hint_unchanged(&format!(
                    "Nothing was changed. `p2pctl leave --purge` removes it from there. {PURGE_WARNING}"
                )))
        }
        (Some(known), _) => Ok(known),
        (None, Some(requested)) => Ok(requested.clone()),
        (None, None) => Ok(DEFAULT_CLUSTER_ID.parse().expect("the default is a valid id")),
    }
}

/// Fails if a requested name is missing in the existing certificate, which stays as it is.
fn require_names(
    args: &InitArgs,
    identity: &NodeIdentity,
    install_root: &InstallRoot,
) -> Result<(), Failure> {
    let missing = args.sans.iter().find(|san| !identity.certificate().names.contains(san));
    let Some(missing) = missing else { return Ok(()) };
    let node = &identity.spiffe().name;
    let directory = install_root.at(CERTIFICATES);
    let message = format!("this host already has a certificate, without the name {missing}");
    Err(Failure::usage(message).hint_unchanged(&format!(
        "Nothing was changed. `p2pctl certs generate --out {} --node {node}:coordinator --san {missing} --force` creates one \
         that includes it, and also a new key and certificate for admin, even if that was revoked; or omit --san",
        crate::output::quoted_path(&directory)
    )))
}

/// Saves a context for the cluster's admin. Returns the flags that p2pctl needs to use it, each after a space.
fn save_context(setup: &mut Setup<'_>, settings: &Settings, node: &NodeSummary) -> Result<String, Failure> {
    // Below --root, the files are for another host.
    if !setup.install_root.is_this_host() {
        return Ok(String::new());
    }
    let name = &node.cluster_id;
    let endpoint = settings.local_address().to_string();
    let context = Context::of_admin(name, Some(endpoint), &setup.install_root.at(CERTIFICATES));
    // The context of another cluster with this name is never replaced.
    if let Some(context) = &context
        && context.is_name_taken()
    {
        setup.steps.output().note(&context.not_saved());
        setup.steps.unchanged("context", name.as_str())?;
        return Ok(context.flags());
    }
    let is_change = !context.as_ref().is_some_and(Context::is_saved);
    if setup.steps.dry_run() {
        setup.steps.record_change_if("context", is_change, name.as_str())?;
        return Ok(String::new());
    }
    // There is no context without a home directory, or on a coordinator that joined, which has no admin certificate.
    let Some(is_current) = context.and_then(|context| context.save_with_note(setup.steps.output())) else {
        return Ok(String::new());
    };
    setup.steps.record_change_if("context", is_change, name.as_str())?;
    Ok(if is_current { String::new() } else { format!(" --context {name}") })
}

/// The next steps, with commands to paste. `flags` connect p2pctl to the new cluster.
fn next_steps(node: &NodeSummary, flags: &str) -> String {
    let sudo = if std::env::var_os("SUDO_USER").is_some() { "sudo " } else { "" };
    format!(
        "\nTo add a host, create a join token here:\n\n  {sudo}p2pctl{flags} cluster join-token create --node HOST\n\nand use it there:\n\n  \
         {sudo}p2pctl join TOKEN\n\nWhoever has {CERTIFICATES}/ca_key.pem controls the cluster. Keep a backup elsewhere:\n\n  \
         {sudo}p2pctl ca backup --ca-dir {CERTIFICATES} --out {}-ca.backup",
        node.cluster_id
    )
}
