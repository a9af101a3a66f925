//! Why this host's node does not run, or would not start.

#[cfg(target_os = "linux")]
use super::impersonate::as_node;
use super::{
    place::{CONFIG, Place, preflight_of},
    rights::USER,
    service::Process,
};
use p2p_node::config::Config;
use rustix::{
    fs::{Access, AtFlags, CWD, accessat},
    io::Errno,
};
use std::{fs::File, io::ErrorKind, path::Path};

/// What to say instead of a connection error, if this host is set up and its node does not run.
pub(crate) fn why_stopped() -> Option<String> {
    if !Path::new(CONFIG).exists() || Process::find(&Place::THIS_HOST).ok()?.is_some() {
        return None;
    }
    let errors = match load() {
        Ok(config) => preflight_of(Path::new(CONFIG), config, None).ok()?.errors,
        Err(errors) => errors,
    };
    let advice = match errors.is_empty() {
        true => "`systemctl start p2p-node` starts it, and `journalctl -u p2p-node` says why it stopped"
            .to_owned(),
        false => format!("It would not start: {}", errors.join("; ")),
    };
    Some(format!("the node of this host is not running. {advice}"))
}

fn load() -> Result<Config, Vec<String>> {
    let loaded = Config::load(Path::new(CONFIG), std::iter::empty(), &[]);
    loaded.map_err(|all| all.errors.iter().map(ToString::to_string).collect())
}

/// The errors about files that root can open, and the node's user cannot.
pub(super) fn denied_files(config: &Config) -> Vec<String> {
    let own = [&config.ssl_cert_file, &config.ssl_key_file, &config.ssl_ca_cert_file];
    let of_services = config.services.entries().iter().flat_map(|it| {
        [&it.descriptors, &it.tls_ca, &it.tls_cert, &it.tls_key].into_iter().flatten().chain(&it.proto)
    });
    let named =
        own.into_iter().chain(&config.public_cert_file).chain(&config.public_key_file).chain(of_services);
    let existing: Vec<_> = named.filter(|path| path.is_file()).collect();
    let is_valid = load().is_ok();
    let check = || {
        let denied = existing
            .iter()
            .filter(|path| File::open(path).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied));
        let denied =
            denied.map(|path| format!("{} cannot be read by the node's user, {USER}", path.display()));
        let log = config.audit_log.as_ref().and_then(|it| it.file()).filter(|path| is_unwritable(path));
        let log = log.map(|path| {
            format!("{} cannot be written by the node's user, {USER}; use /var/log/p2p", path.display())
        });
        load().err().filter(|_| is_valid).into_iter().flatten().chain(denied).chain(log).collect()
    };
    as_node(check).unwrap_or_default()
}

/// Whether the effective user may neither write `file` nor create it.
fn is_unwritable(file: &Path) -> bool {
    let file = Path::new(".").join(file);
    let tested = file.parent().filter(|_| !file.exists()).unwrap_or(&file);
    // /dev/stderr is another file for the node.
    !file.starts_with("/dev")
        && accessat(CWD, tested, Access::WRITE_OK, AtFlags::EACCESS) == Err(Errno::ACCESS)
}

/// Only on Linux does a node run as a user of its own.
#[cfg(not(target_os = "linux"))]
fn as_node<T>(_work: impl FnOnce() -> T) -> Option<T> {
    None
}
