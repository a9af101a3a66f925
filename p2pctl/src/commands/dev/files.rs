//! The directory of a local cluster: its lock, certificates and configurations.

use super::plan::{CLUSTER_ID, Plan, PlannedNode};
use crate::{commands::config, error::Failure, files, output::Output};
use anyhow::Context as _;
use p2p_config::raw;
use p2p_identity::{GenerateRequest, UnixTime};
use p2p_types::Role;
use serde::Serialize;
use std::{
    fs::{self, DirBuilder, File, TryLockError},
    net::IpAddr,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

const DAYS: u32 = 3650;
/// Linux allows 107 bytes, and a node first binds a path that is a little longer. In a deeper directory, nodes get no socket.
const SOCKET_PATH_MAX: usize = 100;

/// Locks the directory for this process, until the returned file is dropped.
pub(super) fn lock(dir: &Path) -> Result<File, Failure> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let path = dir.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(Failure::other(format!("a cluster is already running in {}", dir.display()))
                .hint("Stop it with Ctrl-C, or choose another --dir and --base-port"))
        }
        Err(TryLockError::Error(error)) => {
            Err(Failure::other(format!("cannot lock {}: {error}", path.display())))
        }
    }
}

/// Creates missing files. Valid certificates of earlier runs are kept, and so are settings that were changed.
pub(super) fn write(plan: &Plan, output: &Output) -> Result<(), Failure> {
    issue_missing_certificates(plan)?;
    // Otherwise `doctor` would recommend a backup of this CA.
    let mark = p2p_identity::backup::disposable_mark(&plan.key("ca"));
    File::create(&mark).with_context(|| format!("cannot create {}", mark.display()))?;
    for node in &plan.nodes {
        let state = plan.state(&node.id);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&state);
        created.with_context(|| format!("cannot create {}", state.display()))?;
        configure(node, plan, output)?;
    }
    Ok(())
}

/// Creates the configuration of a node. In an existing configuration, only settings that do not fit the plan are changed, for
/// example after a change of --base-port.
fn configure(node: &PlannedNode, plan: &Plan, output: &Output) -> Result<(), Failure> {
    let path = plan.config(&node.id);
    let mut desired = Config::of(node, plan);
    if let Some(listeners) = &mut desired.listeners {
        listeners.extend(added_listeners(&path));
    }
    let yaml = serde_yaml::to_string(&desired).context("cannot write YAML")?;
    if !path.exists() {
        let written = files::create(&path, &yaml);
        return Ok(written.with_context(|| format!("cannot write {}", path.display()))?);
    }
    let planned = raw::entries(&yaml, "").expect("it was written as a mapping");
    let mut changed = config::update(&path, &planned)?;
    // The listener's port is chosen anew at each start and printed anyway, so its change needs no note.
    changed.retain(|key| *key != "listeners");
    if !changed.is_empty() {
        output.note(&format!("Updated {} in {}.", changed.join(", "), path.display()));
    }
    Ok(())
}

/// The listeners that the user has added to the configuration at `path`. The listener that `dev` has written is left out; it is
/// recognized by having only a port.
fn added_listeners(path: &Path) -> Vec<serde_json::Value> {
    // A file that cannot be read is reported when it is updated.
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let entries = raw::entries(&text, "").unwrap_or_default();
    let Some((_, listeners)) = entries.into_iter().find(|(key, _)| key == "listeners") else {
        return Vec::new();
    };
    let mut listeners: Vec<serde_json::Value> = serde_yaml::from_value(listeners).unwrap_or_default();
    let has_only_a_port =
        |listener: &serde_json::Value| listener.as_object().is_some_and(|fields| fields.len() == 1);
    if let Some(own) = listeners.iter().position(has_only_a_port) {
        listeners.remove(own);
    }
    listeners
}

/// Issues certificates to the nodes and the admin that lack a valid certificate, and creates the CA if it is missing.
fn issue_missing_certificates(plan: &Plan) -> Result<(), Failure> {
    let nodes: Vec<_> = plan
        .nodes
        .iter()
        .filter(|node| !has_valid_certificate(plan, node.id.as_str()))
        .map(|node| (node.id.clone(), node.role))
        .collect();
    if nodes.is_empty() && has_valid_certificate(plan, "admin") {
        return Ok(());
    }
    let request = GenerateRequest {
        out: plan.certificate_dir(),
        cluster_id: Some(CLUSTER_ID.parse().expect("a valid id")),
        nodes,
        sans: Vec::new(),
        days: DAYS,
        self_signed: false,
        // Replace invalid certificates, unless the CA itself is missing.
        force: plan.certificate("ca").exists(),
    };
    p2p_identity::generate(&request, UnixTime::now()).map(drop).map_err(|error| {
        Failure::other(format!("cannot create certificates in {}: {error}", request.out.display()))
            .hint("Delete that directory to start over")
    })
}

/// Whether `name` has a valid certificate from the current CA. After a rotation, the admin's certificate is still from the old
/// CA.
fn has_valid_certificate(plan: &Plan, name: &str) -> bool {
    let files =
        [plan.certificate("ca"), plan.certificate(name), plan.key(name)].map(|path| fs::read(path).ok());
    let [Some(ca), Some(certificate), Some(key)] = files else { return false };
    p2p_identity::verify(&ca, &certificate, Some(&key), UnixTime::now()).is_ok()
}

/// The configuration of a node, with the keys of p2p-node.
#[derive(Serialize)]
struct Config {
    node_id: String,
    cluster_id: &'static str,
    bind_address: IpAddr,
    port: u16,
    coordinator_mode: bool,
    coordinator_addresses: Vec<String>,
    advertise_addresses: Vec<String>,
    ssl_cert_file: PathBuf,
    ssl_key_file: PathBuf,
    ssl_ca_cert_file: PathBuf,
    #[serde(skip_serializing_if = "Option::is_none")]
    ssl_ca_key_file: Option<PathBuf>,
    state_directory: PathBuf,
    /// Virtual IPs need root, and serve one node on a host.
    names_on_loopback: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    listen_socket: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    listeners: Option<Vec<serde_json::Value>>,
}

impl Config {
    fn of(node: &PlannedNode, plan: &Plan) -> Self {
        let coordinator = plan.coordinator();
        let is_coordinator = node.role == Role::Coordinator;
        let seeds = if is_coordinator { vec![] } else { vec![coordinator.address.to_string()] };
        Self {
            node_id: node.id.to_string(),
            cluster_id: CLUSTER_ID,
            bind_address: node.address.ip(),
            port: node.address.port(),
            coordinator_mode: is_coordinator,
            coordinator_addresses: seeds,
            advertise_addresses: vec![node.address.to_string()],
            ssl_cert_file: plan.certificate(node.id.as_str()),
            ssl_key_file: plan.key(node.id.as_str()),
            ssl_ca_cert_file: plan.certificate("ca"),
            ssl_ca_key_file: is_coordinator.then(|| plan.key("ca")),
            state_directory: plan.state(&node.id),
            names_on_loopback: true,
            listeners: is_coordinator.then(|| vec![serde_json::json!({"listen": plan.listener})]),
            listen_socket: Some(plan.config(&node.id).with_file_name("node.sock"))
                .filter(|path| path.as_os_str().len() <= SOCKET_PATH_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn write(plan: &Plan) -> Result<(), Failure> {
        super::write(plan, &Output::new(Format::Table))
    }

    fn load(path: &Path) -> p2p_config::Config {
        let config = p2p_config::Config::load(path, std::iter::empty(), &[]);
        config.expect("p2p-node reads what dev writes")
    }

    #[test]
    fn a_directory_serves_one_cluster_at_a_time() {
        let dir = tempfile::tempdir().expect("a directory");
        let first = lock(dir.path()).expect("free");
        let failure = lock(dir.path()).expect_err("taken");
        assert!(failure.message.starts_with("a cluster is already running in "), "{failure:?}");
        drop(first);
        lock(dir.path()).expect("free again");
    }

    #[test]
    fn a_second_run_keeps_the_certificates_and_adds_those_of_new_workers() {
        let dir = tempfile::tempdir().expect("a directory");
        let plan = Plan::new(dir.path(), 1, 9001).expect("a plan");
        write(&plan).expect("written");
        let before = fs::read(plan.certificate("worker-1")).expect("made");
        let larger = Plan::new(dir.path(), 2, 9001).expect("a plan");
        write(&larger).expect("written");
        assert_eq!(fs::read(plan.certificate("worker-1")).expect("kept"), before);
        assert!(larger.key("worker-2").exists());
        for node in &larger.nodes {
            let config = load(&larger.config(&node.id));
            assert_eq!((config.node_id.as_str(), config.port), (node.id.as_str(), node.address.port()));
        }
        let config = fs::read_to_string(larger.config(&larger.last_worker().id)).expect("written");
        assert!(config.contains("port: 9003") && config.contains("coordinator_mode: false"), "{config}");
        assert!(config.contains("127.0.0.1:9001") && !config.contains("ca_key"), "{config}");
    }

    #[test]
    fn an_existing_directory_gets_names_on_loopback() {
        let dir = tempfile::tempdir().expect("a directory");
        let plan = Plan::new(dir.path(), 1, 9001).expect("a plan");
        write(&plan).expect("written");
        let path = plan.config(&plan.last_worker().id);
        let older = fs::read_to_string(&path).expect("written").replace("names_on_loopback: true\n", "");
        fs::write(&path, older).expect("ours");
        assert!(!load(&path).names_on_loopback);
        write(&plan).expect("written");
        assert!(load(&path).names_on_loopback);
    }

    #[test]
    fn an_added_listener_outlives_a_restart() {
        let dir = tempfile::tempdir().expect("a directory");
        let plan = Plan::new(dir.path(), 1, 9001).expect("a plan");
        write(&plan).expect("written");
        let path = plan.config(&plan.coordinator().id);
        let added = serde_json::json!({"listen": 8081, "service": "web"});
        let listeners = serde_yaml::to_value([&serde_json::json!({"listen": 1}), &added]).expect("YAML");
        config::update(&path, &[("listeners".to_owned(), listeners)]).expect("ours");
        for _restart in 0..2 {
            write(&plan).expect("written");
            assert_eq!(added_listeners(&path), std::slice::from_ref(&added));
        }
    }

    #[test]
    fn changed_settings_outlive_a_restart_also_on_other_ports() {
        let dir = tempfile::tempdir().expect("a directory");
        let plan = Plan::new(dir.path(), 1, 9001).expect("a plan");
        write(&plan).expect("written");
        let path = plan.config(&plan.last_worker().id);
        let changed = fs::read_to_string(&path).expect("written") + "zone: a # for a test\n";
        fs::write(&path, &changed).expect("ours");
        write(&Plan::new(dir.path(), 2, 9001).expect("a plan")).expect("written");
        assert_eq!(fs::read_to_string(&path).expect("kept"), changed);

        write(&Plan::new(dir.path(), 1, 9101).expect("a plan")).expect("written");
        let config = load(&path);
        assert_eq!((config.port, config.zone.as_str()), (9102, "a"));
        assert_eq!(config.coordinator_addresses[0].to_string(), "127.0.0.1:9101");
        let moved = fs::read_to_string(&path).expect("written");
        assert!(moved.ends_with("\nzone: a # for a test\n"), "comments stay, too: {moved}");

        fs::write(&path, "port: [").expect("ours");
        let failure = write(&plan).expect_err("not YAML");
        let has_advice =
            ["worker-1/config.yaml", "not valid YAML"].iter().all(|part| failure.message.contains(part));
        assert!(has_advice, "{failure:?}");
        assert_eq!(fs::read_to_string(&path).expect("kept"), "port: [");
    }

    #[test]
    fn who_was_left_below_the_old_ca_gets_a_new_certificate() {
        let (dir, rotated) =
            (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
        let plan = Plan::new(dir.path(), 1, 9001).expect("a plan");
        let other = Plan::new(rotated.path(), 1, 9001).expect("a plan");
        write(&plan).expect("written");
        write(&other).expect("written");
        fs::copy(other.certificate("ca"), plan.certificate("ca")).expect("ours");
        fs::copy(other.key("ca"), plan.key("ca")).expect("ours");
        assert!(!has_valid_certificate(&plan, "admin") && !has_valid_certificate(&plan, "worker-1"));
        write(&plan).expect("written");
        assert!(has_valid_certificate(&plan, "admin") && has_valid_certificate(&plan, "worker-1"));
    }
}
