//! Why this host's node does not run, or would not start.

#[cfg(target_os = "linux")]
use super::impersonate::as_node;
use super::{
    install_root::{CONFIG_FILE, InstallRoot, preflight_of},
    rights::USER,
    service::NodeProcess,
};
use p2p_config::Config;
use rustix::{
    fs::{Access, AtFlags, CWD, accessat},
    io::Errno,
};
use std::{
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// The message that replaces a connection error, if this host is set up and its node does not run.
pub(crate) fn stopped_node_message() -> Option<String> {
    if !Path::new(CONFIG_FILE).exists() || NodeProcess::find(&InstallRoot::THIS_HOST).ok()?.is_some() {
        return None;
    }
    let errors = match load() {
        Ok(config) => preflight_of(Path::new(CONFIG_FILE), config, None).ok()?.errors,
        Err(errors) => errors,
    };
    let advice = if errors.is_empty() {
        "`systemctl start p2p-node` starts it, and `journalctl -u p2p-node` says why it stopped".to_owned()
    } else {
        format!("It would not start: {}", errors.join("; "))
    };
    Some(format!("the node of this host is not running. {advice}"))
}

/// Loads the configuration of this host's node, without overrides from the environment or `--set`.
fn load() -> Result<Config, Vec<String>> {
    let loaded = Config::load(Path::new(CONFIG_FILE), std::iter::empty(), &[]);
    loaded.map_err(|all| all.errors.iter().map(ToString::to_string).collect())
}

/// The errors about files that root can open, and the node's user cannot.
pub(super) fn denied_files(config: &Config) -> Vec<String> {
    let mut files = files_to_read(config);
    files.retain(|path| path.is_file());
    // An error that root gets too is not about rights, so it is not reported here.
    let loads_as_root = load().is_ok();
    let errors = as_node(|| {
        let mut errors = Vec::new();
        if let Err(load_errors) = load()
            && loads_as_root
        {
            errors.extend(load_errors);
        }
        for path in &files {
            if File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
                errors.push(format!("{} cannot be read by the node's user, {USER}", path.display()));
            }
        }
        if let Some(log) = &config.audit_log
            && let Some(path) = log.file()
            && is_unwritable(path)
        {
            errors.push(format!(
                "{} cannot be written by the node's user, {USER}; use /var/log/p2p",
                path.display()
            ));
        }
        errors
    });
    errors.unwrap_or_default()
}

/// The certificates, keys and schemas that `config` names.
fn files_to_read(config: &Config) -> Vec<&PathBuf> {
    let mut files = vec![&config.ssl_cert_file, &config.ssl_key_file, &config.ssl_ca_cert_file];
    files.extend(&config.public_cert_file);
    files.extend(&config.public_key_file);
    for service in config.services.entries() {
        files.extend(&service.descriptors);
        files.extend(&service.tls_ca);
        files.extend(&service.tls_cert);
        files.extend(&service.tls_key);
        files.extend(&service.proto);
    }
    files
}

/// Whether the effective user may neither write `file` nor create it.
fn is_unwritable(file: &Path) -> bool {
    // With "./" before it, a bare file name has a parent, too.
    let file = Path::new(".").join(file);
    let tested = if file.exists() { file.as_path() } else { file.parent().unwrap_or(&file) };
    // A path such as /dev/stderr leads to another file in the node's process, so it cannot be tested here.
    !file.starts_with("/dev")
        && accessat(CWD, tested, Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS)
}

/// Only on Linux does a node run as a user of its own.
#[cfg(not(target_os = "linux"))]
fn as_node<T>(_work: impl FnOnce() -> T) -> Option<T> {
    None
}
