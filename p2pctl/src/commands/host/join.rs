//! `p2pctl join`

use super::{
    HostOptions, certificates,
    coordinator::{self, Coordinator},
    install_root::{CONFIG_FILE, InstallRoot, STATE_DIRECTORY},
    leave::{PURGE_WARNING, has_root_key},
    options::NodeOptions,
    rights::Owners,
    service::ServiceManager,
    settings::{DraftSettings, Settings},
    setup::{Setup, summary},
};
use crate::{
    context::Contexts,
    error::{Exit, Failure, Outcome},
    output::{Output, quoted},
    session::TokenSource,
};
use clap::Args;
use p2p_client::CertificateRejection;
use p2p_config::advertise;
use p2p_identity::{IdentityFiles, JoinToken, Joining, NodeIdentity, San, UnixTime, files::node_sans};
use p2p_persist::marks;
use p2p_proto::v1::{MemberState, NodeInfo};
use p2p_types::{
    ClusterId, NodeId, Role,
    unix::{short, unix_now},
};
use std::time::Duration;

/// The most `coordinator_addresses` that the configuration accepts.
const COORDINATOR_ADDRESSES_MAX: usize = 64;

/// Joins this host to a cluster as a new node, with a join token
///
/// Use it on each additional host, with a token from `p2pctl cluster join-token create --node NAME`.
///
/// p2pctl first tests the connection to the coordinator, and reports any step that fails. It then generates
/// the node's key. The coordinator checks that it can reach this host, and issues a certificate. With
/// --outbound-only, the coordinator skips that check.
///
/// Finally, p2pctl writes /etc/p2p/node.yaml, and enables and starts the systemd unit.
///
/// Existing files are kept, so you can safely run the command again, for example after an interruption.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  p2pctl join p2pjoin1.ChBxX
  p2pctl join @/root/join-token --zone rack-7 --dry-run
  p2pctl join - --service shop.Orders=http://127.0.0.1:50051

If you type the token on the command line, every user of this host can see it in the process list. Use @FILE \
or - (standard input) to keep the token private.")]
pub(crate) struct JoinArgs {
    /// The join token, @FILE, or - for standard input
    #[arg(value_name = "TOKEN|@FILE|-")]
    join_token: TokenSource,
    #[command(flatten)]
    node: NodeOptions,
    /// Join a host that other nodes cannot connect to, for example behind NAT. Other nodes then reach the
    /// host through relays. The node also tries the proxy in HTTPS_PROXY
    #[arg(long, conflicts_with = "advertise")]
    outbound_only: bool,
    #[command(flatten)]
    host: HostOptions,
}

/// Runs the verb. `step_timeout` is the time limit of each step towards the coordinator.
pub(crate) async fn run(args: &JoinArgs, step_timeout: Duration, output: &Output) -> Outcome {
    let mut setup = Setup::new(&args.host, "join", output)?;
    let outcome = set_up(args, step_timeout, &mut setup).await;
    outcome.map_err(|failure| setup.steps.with_progress(failure))
}

async fn set_up(args: &JoinArgs, step_timeout: Duration, setup: &mut Setup<'_>) -> Outcome {
    // 1. The identity of the node. A node that has a certificate needs no token, as with --join of p2p-node, so an invalid token
    // is not yet an error.
    let token = read_token(&args.join_token);
    let mut node = args.node.clone();
    node.outbound_only = args.outbound_only;
    let mut settings = match (Settings::existing(&setup.install_root, &node)?, &token) {
        (Some(settings), _) => settings,
        (None, Ok(token)) => Settings::draft(&node, draft(token, setup))?,
        (None, Err(failure)) => return Err(failure.clone()),
    };
    if settings.config.outbound_only {
        // An outbound-only node also tries the proxy in `HTTPS_PROXY`, and may have no other way to its coordinator.
        p2p_transport::connect::allow_proxy();
    }
    let files = setup.install_root.identity(&settings.config);
    if !setup.steps.dry_run() {
        certificates::finish_interrupted_join(&files)?;
    }
    let identity = certificates::find(&settings, &files)?;

    // 2. Its certificate.
    let (cluster, owners) = match (&identity, token) {
        (Some(identity), Err(failure)) => {
            warn_unchecked(identity, &failure.message, setup);
            keep_certificate(identity, &settings, setup)?
        }
        (Some(identity), Ok(token)) => {
            check_same_node(&token, identity, &files)?;
            check_key_is_current(&token, identity, &files, setup, step_timeout).await?;
            setup.steps.output().note("The join token was not used: this host already has its certificate.");
            keep_certificate(identity, &settings, setup)?
        }
        (None, token) => {
            let token = token?;
            let (coordinator, owners) = enrol(&token, step_timeout, &settings, setup).await?;
            // With its certificate, the node can list the members, so a new configuration gets the addresses of all
            // coordinators.
            if settings.is_new()
                && !setup.steps.dry_run()
                && let Some(identity) = certificates::find(&settings, &files)?
            {
                let mut draft = draft(&token, setup);
                match coordinator::members(coordinator.address, &identity, step_timeout).await {
                    Ok(members) => {
                        add_coordinators(&mut draft.coordinator_addresses, members, &settings.config.node_id)
                    }
                    Err(error) => setup.steps.output().note(&format!(
                        "warning: coordinator_addresses gets only the token's coordinator: {}",
                        error.message
                    )),
                }
                settings = Settings::draft(&node, draft)?;
            }
            (token.cluster, owners)
        }
    };

    // 3. The configuration, and the node itself.
    setup.write_configuration(&settings, owners)?;
    if settings.config.outbound_only {
        super::proxy::save_for_node(setup)?;
    }
    // The node must see at least its coordinator before it is ready.
    let other_nodes = 1;
    let is_running = setup.start_service(&settings, other_nodes).await?;
    let node = summary(&setup.install_root, &settings, &cluster).await;
    let outcome = setup.steps.finish(&node, &node.to_string());
    if !setup.steps.dry_run() {
        setup.print_how_to_start(is_running);
        if setup.install_root.is_this_host() {
            leave_dev(setup.steps.output());
        }
    }
    outcome
}

/// Deselects the context of `p2pctl dev`, which would take precedence over the socket of the node that has just joined.
fn leave_dev(output: &Output) {
    match Contexts::leave_dev() {
        Ok(true) => {
            output.note("The context dev is no longer the current one; p2pctl now uses this host's node.")
        }
        Ok(false) => {}
        Err(failure) => output.note(&format!("The contexts were not checked: {}", failure.message)),
    }
}

fn read_token(source: &TokenSource) -> Result<JoinToken, Failure> {
    source.read()?.parse().map_err(|reason| Failure::usage(format!("not a join token: {reason}")))
}

/// Fails if `token` is for another cluster, name or role than the certificate that this host has.
fn check_same_node(token: &JoinToken, identity: &NodeIdentity, files: &IdentityFiles) -> Result<(), Failure> {
    let own = identity.spiffe();
    if token.cluster != own.cluster {
        let message = format!(
            "this host already belongs to cluster {}, but the join token is for {}",
            own.cluster, token.cluster
        );
        return Err(Failure::other(message)
            .hint_unchanged(&format!("Nothing was changed. To join the other cluster, run `p2pctl leave --purge` first. {PURGE_WARNING}")));
    }
    if token.role != own.role || token.node.as_ref().is_some_and(|node| *node != own.name) {
        let message = format!(
            "this host already is {} {}, but the join token is for {}",
            own.role,
            own.name,
            token_holder(token)
        );
        let purge = format!("To join as that node, run `p2pctl leave --purge` first. {PURGE_WARNING}");
        let advice = if own.role == Role::Coordinator && token.node.as_ref() == Some(&own.name) {
            "A worker cannot take a coordinator's name, so create a token for another name".to_owned()
        } else if has_root_key(files) {
            "This host has the root's key, so use the token on another host".to_owned()
        } else if own.role == Role::Worker {
            format!("{purge}. To keep its name, the token needs --replace")
        } else {
            purge
        };
        return Err(Failure::other(message).hint_unchanged(&format!("Nothing was changed. {advice}")));
    }
    Ok(())
}

/// Fails if `token` is meant to replace this node's key, or the cluster has revoked that key. If the coordinator cannot confirm
/// either, this only warns: a script that runs at each boot must not depend on the coordinator.
async fn check_key_is_current(
    token: &JoinToken,
    identity: &NodeIdentity,
    files: &IdentityFiles,
    setup: &Setup<'_>,
    step_timeout: Duration,
) -> Result<(), Failure> {
    let install_root = &setup.install_root;
    let own = identity.spiffe();
    let warn_and_continue = |reason: &str| {
        warn_unchecked(identity, reason, setup);
        Ok(())
    };
    let addresses = match Coordinator::find(token, step_timeout).await {
        Ok(coordinator) if coordinator.would_replace(token, &own.name).await => {
            let failure = Failure::other(
                "the join token is meant to replace this node's key, but `join` replaces no file",
            );
            return Err(failure.hint_unchanged(&format!(
                "Nothing was changed, so the old key was not voided. {}",
                how_to_replace(files, install_root)
            )));
        }
        Ok(coordinator) => vec![coordinator.address],
        // A rotation of the CA outdates the token's pins, but not the roots that this host trusts.
        Err(failure) if failure.exit == Exit::Denied => coordinator::addresses(token, step_timeout).await,
        Err(failure) => return warn_and_continue(&failure.message),
    };
    let rejoin = how_to_rejoin(identity, files, install_root);
    let Err(error) = coordinator::check_accepted(addresses, identity, step_timeout).await else {
        return Ok(());
    };
    let reason = error.message;
    match error.distrust {
        Some(CertificateRejection::Revoked) => {
            Err(Failure::denied(format!("{} was evicted or replaced: {reason}", own.name))
                .hint_unchanged(&format!("Nothing was changed. {rejoin}")))
        }
        Some(CertificateRejection::OtherCa) => warn_and_continue(&format!(
            "{reason}. Either that is another cluster, or this host has missed a rotation of the CA and must join \
             again. {rejoin}"
        )),
        // This includes an expired certificate, from which the node recovers by itself.
        Some(CertificateRejection::WrongName) | None => warn_and_continue(&reason),
    }
}

/// Advice for a host whose certificate the cluster no longer accepts.
fn how_to_rejoin(identity: &NodeIdentity, files: &IdentityFiles, install_root: &InstallRoot) -> String {
    let own = identity.spiffe();
    if has_root_key(files) {
        "This host has the root's key, so keep its files, and see \"Disaster recovery\" in docs/backup.md"
            .to_owned()
    } else if own.role == Role::Coordinator {
        format!(
            "A coordinator joins again under a new name, with a token created with `--role coordinator --node NAME`. \
             Run `p2pctl leave --purge` first. {PURGE_WARNING}"
        )
    } else {
        format!(
            "On a coordinator, create a token with `--node {} --replace`, and put it into this command. {}",
            own.name,
            how_to_replace(files, install_root)
        )
    }
}

fn warn_unchecked(identity: &NodeIdentity, reason: &str, setup: &Setup<'_>) {
    let node = &identity.spiffe().name;
    setup.steps.output().note(&format!("warning: cannot check for an eviction of {node}: {reason}"));
}

/// Advice on which files to remove, so that `join` makes a new key. The root's key is never among them.
fn how_to_replace(files: &IdentityFiles, install_root: &InstallRoot) -> String {
    // The CA's certificate is removed, too, because the host may have missed a rotation of the root.
    let mut old = vec![files.cert.clone(), files.key.clone(), files.ca_cert.clone()];
    // Only a coordinator that has joined has an issuer's certificate, and its CA key is its own. Any other CA key is the root's.
    if files.issuer_cert().exists() {
        old.extend([files.ca_key.clone(), files.issuer_cert()]);
    } else if files.ca_key.exists() {
        return "This host has the root's key; if that has leaked, follow \"A stolen node\" in docs/security.md".to_owned();
    }
    let old: Vec<String> = old.iter().map(|file| quoted(&file.to_string_lossy())).collect();
    let remove = format!("rm {}", old.join(" "));
    if ServiceManager::of(install_root) == ServiceManager::Systemd {
        format!("Run `systemctl stop p2p-node; {remove}`, and repeat this command")
    } else {
        format!("Stop the node if it runs. Run `{remove}`, and repeat this command")
    }
}

/// Keeps the existing certificate, after checking the port and creating the directories. Returns the certificate's cluster, and
/// the owners of the node's files.
fn keep_certificate(
    identity: &NodeIdentity,
    settings: &Settings,
    setup: &mut Setup<'_>,
) -> Result<(ClusterId, Owners), Failure> {
    if setup.install_root.is_this_host() {
        drop(setup.reserve_port(settings)?);
    }
    let owners = setup.create_directories()?;
    setup.keep_certificates(identity, settings, owners)?;
    Ok((identity.cluster_id().clone(), owners))
}

/// Gets a new certificate, after all checks that change nothing.
async fn enrol(
    token: &JoinToken,
    step_timeout: Duration,
    settings: &Settings,
    setup: &mut Setup<'_>,
) -> Result<(Coordinator, Owners), Failure> {
    require_coordinator_addresses(settings, token, &setup.install_root)?;
    settings.require_renewable(&setup.install_root)?;
    // Detected as the node itself does at start: from the route to the coordinator.
    let advertised = advertise::addresses(&settings.config, settings.listen_address()).await;
    let mut joining = joining(settings, setup, &advertised);
    joining.check(token, UnixTime::now()).map_err(|error| Failure::usage(error.to_string()))?;
    setup.steps.checked("token", describe_token(token))?;
    let coordinator = Coordinator::find(token, step_timeout).await?;
    setup.steps.checked("coordinator", format!("{} answers, and matches the token", coordinator.address))?;
    // Held open until the coordinator has connected back.
    let reserved_port = setup.reserve_port(settings)?;
    let address_detail = if settings.config.outbound_only {
        "others will reach it through relays".to_owned()
    } else {
        format!("others will dial {}", joining.advertise)
    };
    setup.steps.checked("address", address_detail)?;
    let owners = setup.create_directories()?;
    let mut membership = None;
    if !setup.steps.dry_run() {
        let state = setup.install_root.at(STATE_DIRECTORY);
        // Records in the state directory whether the node is ephemeral.
        let record_ephemeral = |is_ephemeral| {
            let created_file = marks::set_ephemeral(&state, Some(is_ephemeral))
                .map_err(|error| Failure::other(format!("cannot write in {}: {error}", state.display())))?;
            match created_file {
                Some(path) => owners.owned_by_node(None).apply_to_file(&path),
                None => Ok(()),
            }
        };
        // `joining` has the first address.
        let other_addresses = advertised.into_iter().skip(1);
        let is_ephemeral = coordinator.enrol(token, &mut joining, other_addresses, record_ephemeral).await?;
        certificates::set_owner(&joining.files, owners)?;
        membership = Some(describe_membership(settings.config.ephemeral.unwrap_or(is_ephemeral)));
    }
    drop(reserved_port);
    let description = format!("{} {} of cluster {}", token.role, joining.node, token.cluster);
    setup.steps.changed("certificate", description)?;
    if let Some(description) = membership {
        setup.steps.checked("membership", description)?;
    }
    Ok((coordinator, owners))
}

fn describe_membership(is_ephemeral: bool) -> &'static str {
    if is_ephemeral {
        "ephemeral: no alert fires once it has stopped"
    } else {
        "permanent: the others expect it until `p2pctl leave`"
    }
}

/// Adds the addresses of the other coordinators, so that the node `own` also finds its cluster without the token's coordinator.
fn add_coordinators(addresses: &mut Vec<String>, members: Vec<NodeInfo>, own: &NodeId) {
    let coordinators = members.into_iter().filter(|member| {
        member.role == Role::Coordinator.as_str()
            && member.node_id != own.as_str()
            && member.state() != MemberState::Left
            && !member.evicted
    });
    for address in coordinators.flat_map(|node| node.addresses) {
        if addresses.len() < COORDINATOR_ADDRESSES_MAX && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
}

/// The settings of the new node that the token contains.
fn draft(token: &JoinToken, setup: &Setup<'_>) -> DraftSettings {
    DraftSettings {
        role: token.role,
        node: token.node.clone(),
        coordinator_addresses: token.coordinators.iter().map(ToString::to_string).collect(),
        socket: setup.has_socket(),
    }
}

/// The request for a certificate. The certificate names the `advertised` addresses, unless the node is outbound-only.
fn joining(settings: &Settings, setup: &Setup<'_>, advertised: &[std::net::SocketAddr]) -> Joining {
    let config = &settings.config;
    let advertise = advertised.first().copied().unwrap_or(settings.listen_address());
    let ips: Vec<San> = if config.outbound_only {
        Vec::new()
    } else {
        advertised.iter().map(|address| San::Ip(address.ip())).collect()
    };
    Joining {
        node: config.node_id.clone(),
        role: settings.role(),
        cluster: config.cluster_id.clone(),
        files: setup.install_root.identity(config),
        advertise,
        sans: node_sans(&config.node_id, &ips),
    }
}

/// Fails if an existing configuration names no other node, because this node would start without its cluster.
fn require_coordinator_addresses(
    settings: &Settings,
    token: &JoinToken,
    install_root: &InstallRoot,
) -> Result<(), Failure> {
    if !settings.config.coordinator_addresses.is_empty() {
        return Ok(());
    }
    let addresses: Vec<String> = token.coordinators.iter().map(|address| format!("\"{address}\"")).collect();
    Err(Failure::usage(format!("{CONFIG_FILE} names no other node in coordinator_addresses")).hint_unchanged(&format!(
        "Nothing was changed. `p2pctl config set coordinator_addresses '[{}]'{}` adds the coordinator of the join token",
        addresses.join(", "),
        install_root.config_flag()
    )))
}

/// Whom the token is for, as in "a worker" or "worker w-1".
fn token_holder(token: &JoinToken) -> String {
    token.node.as_ref().map_or_else(|| format!("a {}", token.role), |node| format!("{} {node}", token.role))
}

fn describe_token(token: &JoinToken) -> String {
    let holder = token_holder(token);
    let seconds_left = token.expires.as_secs().saturating_sub(u64::try_from(unix_now()).unwrap_or(0));
    format!("for {holder} of cluster {}, valid for {}", token.cluster, short(seconds_left))
}
