//! The steps that `init` and `join` share, before and after the certificate.
//!
//! The *install root* is the file system that is set up: that of this host, or of another, such as an image.

use super::{
    HostOptions, certificates, guard,
    install_root::{CERTIFICATES, CONFIG_DIRECTORY, CONFIG_FILE, InstallRoot, STATE_DIRECTORY},
    rights::{Owners, USER},
    service::{self, NodeProcess, ServiceManager, UNIT},
    settings::Settings,
    steps::{NodeSummary, Steps},
};
use crate::{
    commands::members::alive_at,
    error::Failure,
    output::{Output, progress::with_progress},
};
use p2p_client::CallError;
use p2p_config::advertise;
use p2p_identity::NodeIdentity;
use p2p_types::ClusterId;
use std::{
    fs, io,
    net::{SocketAddr, TcpListener},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The time limit for a started node to see the cluster.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The polling interval while the node is not ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The file that contains the first port that does not require root.
const UNPRIVILEGED_PORT_START: &str = "/proc/sys/net/ipv4/ip_unprivileged_port_start";

/// A host that is being set up.
pub(super) struct Setup<'a> {
    pub(super) install_root: InstallRoot,
    pub(super) steps: Steps<'a>,
    manager: ServiceManager,
}

impl<'a> Setup<'a> {
    /// Prepares the setup, without changing anything.
    pub(super) fn new(options: &HostOptions, verb: &str, output: &'a Output) -> Result<Self, Failure> {
        let install_root = InstallRoot::of(options, verb)?;
        install_root.require_daemon()?;
        let manager = ServiceManager::of(&install_root);
        Ok(Self { install_root, steps: Steps::new(output, options.dry_run), manager })
    }

    /// Whether the directory of the node's socket is created at each start: by systemd, or by the command that is printed.
    pub(super) fn has_socket(&self) -> bool {
        self.install_root.is_this_host() || self.manager != ServiceManager::Unsupported
    }

    /// Checks the address that other nodes will dial: a detected address must not be a loopback address.
    pub(super) async fn check_address(&mut self, settings: &Settings) -> Result<(), Failure> {
        let Some(address) = dialled_address(&self.install_root, settings).await else { return Ok(()) };
        if address.ip().is_loopback() && !has_configured_address(settings) {
            let message = "this host has no default route, so its address for other nodes cannot be detected";
            return Err(Failure::usage(message).hint(
                "Set it with --advertise IP: `ip -brief address` lists the candidates; 127.0.0.1 limits the cluster to this host",
            ));
        }
        if address.is_ipv6() && settings.listen_address().is_ipv4() {
            let message = format!("others would dial {address}, but the node listens on IPv4 only");
            let flag = self.install_root.config_flag();
            return Err(Failure::usage(message)
                .hint(&format!("`p2pctl config set bind_address '\"::\"'{flag}` fixes it")));
        }
        self.steps.checked("address", format!("others will dial {address}"))
    }

    /// Opens the node's port, to check that it is free, and to let the coordinator connect to it. `None` if the node itself is
    /// already listening.
    pub(super) fn reserve_port(&mut self, settings: &Settings) -> Result<Option<TcpListener>, Failure> {
        if NodeProcess::find(&self.install_root)?.is_some() {
            return Ok(None);
        }
        let address = settings.listen_address();
        let port = address.port();
        let first_unprivileged =
            fs::read_to_string(UNPRIVILEGED_PORT_START).ok().and_then(|text| text.trim().parse().ok());
        if first_unprivileged.is_some_and(|first_unprivileged: u16| port < first_unprivileged) {
            return Err(Failure::usage(format!("port {port} requires root, but the node runs as {USER}"))
                .hint("Choose a port above 1023 with --port"));
        }
        let listener = TcpListener::bind(address).map_err(|error| {
            if error.kind() != io::ErrorKind::AddrInUse {
                return Failure::other(format!("the node cannot listen on {address}: {error}"));
            }
            Failure::other(format!("port {port} is in use by another process")).hint(&format!(
                "`ss -ltnp 'sport = :{port}'` shows it: stop it, or choose another port with --port"
            ))
        })?;
        self.steps.checked("port", format!("{port} is free"))?;
        Ok(Some(listener))
    }

    /// Creates the node's user and directories.
    pub(super) fn create_directories(&mut self) -> Result<Owners, Failure> {
        let dry_run = self.steps.dry_run();
        let existing_owners = Owners::find(&self.install_root)?;
        let names = [CONFIG_DIRECTORY, STATE_DIRECTORY]
            .map(|path| self.install_root.at(path).display().to_string())
            .join(", ");
        let owners = match existing_owners {
            Some(owners) => owners,
            None if dry_run => {
                self.steps.changed("user", USER)?;
                self.steps.changed("directories", names)?;
                return Ok(Owners::NONE);
            }
            None => {
                let owners = Owners::create(&self.install_root)?;
                self.steps.changed("user", USER)?;
                owners
            }
        };
        let expected = [
            (CONFIG_DIRECTORY, owners.readable_by_node(0o750)),
            (CERTIFICATES, owners.owned_by_node(Some(certificates::DIRECTORY_MODE))),
            (STATE_DIRECTORY, owners.owned_by_node(Some(0o700))),
        ];
        let expected = expected.map(|(path, rights)| (self.install_root.at(path), rights));
        let wrong: Vec<_> = expected.iter().filter(|(path, rights)| !rights.are_set_on(path)).collect();
        if !dry_run {
            for (path, rights) in &wrong {
                rights.create_directory(path)?;
            }
        }
        self.steps.record_change_if("directories", !wrong.is_empty(), names)?;
        Ok(owners)
    }

    /// Keeps the existing certificate, and corrects only its owner.
    pub(super) fn keep_certificates(
        &mut self,
        identity: &NodeIdentity,
        settings: &Settings,
        owners: Owners,
    ) -> Result<(), Failure> {
        let files = self.install_root.identity(&settings.config);
        let has_owner = certificates::have_owner(&files, owners);
        if !has_owner && !self.steps.dry_run() {
            certificates::set_owner(&files, owners)?;
        }
        self.steps.record_change_if("certificate", !has_owner, certificates::describe(identity.spiffe()))
    }

    /// Writes the configuration if there is none.
    pub(super) fn write_configuration(&mut self, settings: &Settings, owners: Owners) -> Result<(), Failure> {
        let path = self.install_root.at(CONFIG_FILE);
        let rights = owners.readable_by_node(0o640);
        let is_change = settings.is_new() || !rights.are_set_on(&path);
        if !self.steps.dry_run() {
            settings.write(&self.install_root)?;
            rights.apply_to_file(&path)?;
        }
        self.steps.record_change_if("configuration", is_change, path.display().to_string())
    }

    /// Enables and starts the node, and waits until it is serving and sees `other_nodes` more nodes. Returns whether it is
    /// running.
    pub(super) async fn start_service(
        &mut self,
        settings: &Settings,
        other_nodes: usize,
    ) -> Result<bool, Failure> {
        let dry_run = self.steps.dry_run();
        if self.manager == ServiceManager::Unsupported {
            return Ok(NodeProcess::find(&self.install_root)?.is_some());
        }
        guard::install(&self.install_root, self.manager, &mut self.steps).await?;
        let is_newly_installed = service::install_unit(&self.install_root, dry_run)?;
        // A new unit is neither enabled nor active, and after a dry run it does not even exist, so systemd is not asked.
        let enabled = !is_newly_installed && service::is_enabled(&self.install_root, UNIT).await?;
        if !enabled && !dry_run {
            service::enable(&self.install_root, UNIT).await?;
        }
        self.steps.record_change_if("unit", !enabled, format!("{UNIT}: enabled"))?;
        // systemd runs only once this file system is booted, so the unit can be enabled, but not started.
        if self.manager == ServiceManager::SystemdLater {
            return Ok(NodeProcess::find(&self.install_root)?.is_some());
        }
        let active = !is_newly_installed && service::is_active(&self.install_root).await?;
        if !active && !dry_run {
            service::start(&self.install_root).await?;
        }
        // Waits even if the node was already running: the previous run may have failed because the node saw no other nodes.
        if !dry_run {
            self.wait_until_ready(settings, other_nodes).await?;
        }
        self.steps.record_change_if("node", !active, format!("{UNIT}: running"))?;
        Ok(true)
    }

    /// Polls the node, with its own certificate, until it sees `other_nodes` more nodes alive. Fails after `READY_TIMEOUT`.
    async fn wait_until_ready(&self, settings: &Settings, other_nodes: usize) -> Result<(), Failure> {
        let files = self.install_root.identity(&settings.config);
        let options = certificates::connect_as_node(settings, &files)?;
        let poll = async {
            let deadline = Instant::now() + READY_TIMEOUT;
            loop {
                let alive = alive_at(&options).await;
                if alive.as_ref().is_ok_and(|(_, alive)| *alive > other_nodes) || Instant::now() >= deadline {
                    return alive.map(|(_, alive)| alive);
                }
                sleep(READY_POLL_INTERVAL).await;
            }
        };
        check_ready(with_progress("waiting until the node sees the cluster", poll).await, other_nodes)
    }

    /// Explains how to start the node without systemd.
    pub(super) fn print_how_to_start(&self, is_running: bool) {
        if is_running || !self.install_root.is_this_host() {
            return;
        }
        self.steps.output().note(&format!(
            "\nsystemd is not running here. Start the node by other means, now and at boot:\n\n  {}\n",
            service::command()
        ));
    }
}

/// Fails unless the node has responded, and sees `other_nodes` more nodes. The count `alive` includes the node itself.
fn check_ready(alive: Result<usize, CallError>, other_nodes: usize) -> Result<(), Failure> {
    let seconds = READY_TIMEOUT.as_secs();
    let advice = "It keeps trying; see `journalctl -u p2p-node`";
    match alive {
        Ok(alive) if alive > other_nodes => Ok(()),
        Ok(_) => {
            Err(Failure::timed_out(format!("the node is running, but sees no other node after {seconds} s"))
                .hint(advice))
        }
        Err(error) => Err(Failure::timed_out(format!("the node does not answer after {seconds} s: {error}"))
            .hint("See `journalctl -u p2p-node`; a changed port needs `systemctl restart p2p-node`")),
    }
}

/// Describes the node in the output.
pub(super) async fn summary(
    install_root: &InstallRoot,
    settings: &Settings,
    cluster: &ClusterId,
) -> NodeSummary {
    NodeSummary {
        node_id: settings.config.node_id.to_string(),
        cluster_id: cluster.to_string(),
        role: settings.role().to_string(),
        address: dialled_address(install_root, settings).await,
    }
}

/// The address that others will dial. For another host, it is known only from the configuration.
pub(super) async fn dialled_address(install_root: &InstallRoot, settings: &Settings) -> Option<SocketAddr> {
    if settings.config.outbound_only || (!install_root.is_this_host() && !has_configured_address(settings)) {
        return None;
    }
    advertise::addresses(&settings.config, settings.listen_address()).await.first().copied()
}

/// Whether the configuration sets the address that others will dial.
fn has_configured_address(settings: &Settings) -> bool {
    !settings.config.advertise_addresses.is_empty() || !settings.config.bind_address.is_unspecified()
}
